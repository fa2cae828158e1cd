//! Reads a full export and checks that it is complete.

use std::io::BufRead;

use anyhow::{Context, Result, bail, ensure};
use borough_proto::data::document::{flags, inspect};
use borough_proto::rest::http_api::Record;

use super::lines::Lines;
use super::sink::Sink;
use crate::cli::ImportArgs;
use crate::export::format::{Line, References, VERSION, version};
use crate::import::rows::{Body, Destination, Item};

/// An export between its header and its end marker. A file may hold several in a row.
#[derive(Default)]
struct Export {
    all: bool,
    collections: u64,
    documents: u64,
    /// Whether the current collection is imported.
    selected: bool,
}

pub fn read(mut lines: Lines<impl BufRead>, args: &ImportArgs, sink: &mut Sink) -> Result<()> {
    ensure!(
        args.id == "id" && args.sort.is_none() && args.expires.is_none() && args.rename_id.is_none(),
        "a full export has its own keys and expiry times: remove --id, --sort, --rename-id and --expires"
    );
    ensure!(args.generate_ids.is_none(), "a full export has its own keys: remove --generate-ids");
    sink.note("format: full export");
    let (mut open, mut complete, mut source) = (None::<Export>, false, None);
    while let Some((number, text)) = lines.next()? {
        let text =
            text.with_context(|| format!("line {number}: the line is too long; the export is damaged"))?;
        if text.is_empty() {
            continue;
        }
        if open.is_none()
            && let Some(version) = version(text)
        {
            ensure!(
                version == VERSION,
                "the export has format version {version}, but this build reads version {VERSION}: upgrade borough"
            );
        }
        let line = serde_json::from_slice(text).with_context(|| {
            format!("line {number}: the export is truncated, damaged or from a newer version")
        })?;
        complete = matches!(line, Line::End { .. });
        match (line, &mut open) {
            (Line::BoroughExport { all, .. }, None) => open = Some(Export { all, ..Export::default() }),
            (
                Line::Collection { name, options, changes, quotas, rules, indexes, mut references },
                Some(export),
            ) => {
                let target = args.collection().unwrap_or(&name).to_owned();
                export.collections += 1;
                export.selected = !export.all || target == name;
                if export.selected {
                    let is_first = *source.get_or_insert_with(|| name.clone()) == name;
                    ensure!(
                        args.all || is_first,
                        "line {number}: the file holds several collections: use --all"
                    );
                    let mut destination = Destination {
                        name: target.clone(),
                        options,
                        restore: true,
                        ..Destination::default()
                    };
                    if !args.only_documents() {
                        adapt_references(&mut references, &name, &target, args)?;
                        sink.references.extend((!references.is_empty()).then_some((target, references)));
                        destination = Destination { changes, quotas, rules, indexes, ..destination };
                    }
                    sink.start_collection(destination)?;
                }
            }
            (Line::Record(record), Some(export)) if export.collections > 0 => {
                export.documents += 1;
                if export.selected {
                    sink.row(number, item(record))?;
                }
            }
            (Line::End { collections, documents }, Some(export)) => {
                ensure!(
                    (collections, documents) == (export.collections, export.documents),
                    "the export is damaged: found {} of {documents} documents and {} of {collections} collections",
                    export.documents,
                    export.collections
                );
                open = None;
            }
            _ => bail!("line {number}: the export is truncated or its lines are out of order"),
        }
    }
    ensure!(complete, "the export is truncated: its end marker is missing");
    match args.collection() {
        Some(name) if source.is_none() => bail!("the export has no collection named {name}"),
        Some(_) | None => Ok(()),
    }
}

/// Changes the references of the exported collection `name` to those that `target` gets.
fn adapt_references(references: &mut References, name: &str, target: &str, args: &ImportArgs) -> Result<()> {
    for (title, reference) in references {
        // A collection that is imported under another name still refers to itself.
        if reference.to == name {
            target.clone_into(&mut reference.to);
        } else if args.no_enforce_references {
            reference.on_delete = None;
            reference.enforce_at_once = None;
        } else if reference.on_delete.is_some() && target != name && !args.verify {
            ensure!(
                args.enforce_references,
                "through its reference {title}, deletions in {} would change {target} or be refused because of it. If \
                 that is right, add --enforce-references. For a copy to look at, add --no-enforce-references",
                reference.to
            );
        }
    }
    Ok(())
}

fn item(Record { id, sort, text, expires_ms, .. }: Record) -> Result<Item, String> {
    let checked = inspect(text.as_bytes()).and_then(|inspected| flags(&inspected, &id, sort.as_deref()));
    checked.map_err(|error| error.to_string())?;
    Ok(Item { id, sort, body: Body::Timed { text, expires_ms } })
}
