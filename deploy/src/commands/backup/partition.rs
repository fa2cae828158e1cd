//! `borough restore --partition`: shows the preview, asks, and reports what was not restored.

use anyhow::{Context as _, Result, ensure};
use borough_backup::partition::{self, Counts, Difference, Options, Preview};
use borough_backup::{Connection, Event, Point, Storage};
use borough_proto::document::present;
use borough_proto::http_api::format_time;
use borough_proto::wire::Document;
use serde::Serialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::output::{Output, counted, print_event};
use crate::cli::{Expiry, RestoreArgs};
use crate::exit::warn;
use crate::terminal;

pub async fn restore(
    connection: &Connection,
    storage: &Storage,
    id: &str,
    point: Point,
    args: &RestoreArgs,
    output: &Output,
) -> Result<()> {
    let options = Options {
        id,
        point,
        collections: args.collection.iter().flat_map(|names| names.split(',')).map(str::trim).collect(),
        remaining_expiry: args.expiry == Expiry::Remaining,
        pin: args.pin.as_deref(),
        even_if_erased: args.even_if_erased,
    };
    // With `--documents`, stdout must have nothing but JSON, so the text for people goes to stderr.
    let only_documents = args.documents && !args.source.json;
    let observer = |event| match event {
        Event::Cut(_) if only_documents => {}
        event => output.show(event),
    };
    let client = &connection.client;
    let preview = Box::pin(partition::preview(client, storage, &options, &observer)).await?;
    output.clear();
    if args.documents {
        preview.differences.iter().try_for_each(print_difference)?;
    }
    if only_documents {
        output.notice(&describe(&preview));
    } else {
        output.result("preview", &preview, &describe(&preview))?;
    }
    if args.dry_run || preview.differences.is_empty() {
        return Ok(());
    }
    ensure!(
        args.yes || terminal::is_interactive(),
        "nothing was changed\nhint: to restore without a terminal, add --yes"
    );
    let undo_time = partition::save(client, storage, &preview, &observer).await.map(format_time);
    if undo_time.is_none() {
        warn("these backups cannot undo this, unless you first run `borough backup run --full`");
    }
    ensure!(args.yes || terminal::confirm("Write these changes?")?, "nothing was changed");
    Box::pin(partition::check_erasure_again(client, storage, &preview)).await?;
    if let Some(time) = &undo_time {
        output.notice(&format!("to undo this, restore the partition with --at {time}"));
    }
    let skipped = Box::pin(partition::apply(client, &preview, &observer)).await;
    let skipped = skipped.context("the partition is only partly restored; run the command again")?;
    for one in &skipped {
        let key = one.sort.as_deref().unwrap_or(id);
        output.result("skipped", one, &format!("skipped {} {key:?}: {}", one.collection, one.reason))?;
    }
    let written = (preview.differences.len() - skipped.len()) as u64;
    let fields =
        json!({"partition": id, "written": written, "skipped": skipped.len(), "undoTime": undo_time});
    output.result("restored", &fields, &format!("restored {} of {id:?}", counted(written, "document")))?;
    ensure!(
        skipped.is_empty(),
        "skipped {}\nhint: remove the causes and run the command again, which also overwrites the newer writes",
        counted(skipped.len() as u64, "document")
    );
    Ok(())
}

fn describe(preview: &Preview) -> String {
    let (id, time) = (&preview.partition, format_time(preview.time_ms));
    if preview.differences.is_empty() {
        return format!("nothing to restore: {id:?} is as it was at {time}");
    }
    let mut text = format!("to put {id:?} back to {time}:");
    for (name, Counts { add, change, delete }) in &preview.collections {
        text += &format!("\n  {name}: add {add}, change {change}, delete {delete}");
    }
    for (name, &events) in &preview.subscriptions {
        text += &format!("\n  subscription {name} gets {}", counted(events, "event"));
    }
    text
}

fn print_difference(difference: &Difference) -> Result<()> {
    #[derive(Serialize)]
    struct Line<'a> {
        collection: &'a str,
        id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        sort: Option<&'a str>,
        live: Option<Box<RawValue>>,
        restored: Option<Box<RawValue>>,
    }
    // The body is printed as it is, because parsing would round its long numbers. Line breaks in JSON can only be white
    // space, so they are safe to replace.
    let shown = |Document { id, sort, flags, body, .. }: &Document| {
        let body = present(id, sort.as_deref(), *flags, body);
        RawValue::from_string(String::from_utf8_lossy(&body).replace(['\n', '\r'], " "))
    };
    let Difference { collection, key, live, wanted } = difference;
    let (live, restored) = (live.as_ref().map(shown).transpose()?, wanted.as_ref().map(shown).transpose()?);
    print_event("document", &Line { collection, id: &key.id, sort: key.sort.as_deref(), live, restored })
}
