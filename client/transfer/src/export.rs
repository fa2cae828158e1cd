//! `borough export`: documents as `plain` NDJSON, or in the lossless `format`.

use std::time::Duration;

use anyhow::{Context, Result};
use borough_client::{Client, Error, Json, Listing};
use borough_proto::rest::http_api::{Collection, Record};
use futures::{StreamExt, TryStreamExt, stream};

use crate::cli::ExportArgs;
use crate::stdio::say;

pub(crate) mod format;
mod omitted;
mod output;
mod plain;

use format::{Line, NamedIndex, References};
use output::Output;
pub use plain::one_line;

/// Documents per request.
const PAGE: u32 = 1000;
const DEADLINE: Duration = Duration::from_secs(5);
/// For each page once the cluster has responded. An export cannot resume, so it must outlast a slow disk or a restart.
const PAGE_DEADLINE: Duration = Duration::from_secs(30);

/// Writes the export to stdout.
///
/// # Errors
/// When a page cannot be read or a key has no field to go in. The output still consists of whole lines.
pub async fn run(args: ExportArgs) -> Result<()> {
    let client = args.target.builder().deadline(DEADLINE).build()?;
    let mut out = Output::new()?;
    let warnings = match args.collection.as_deref().filter(|_| !args.full) {
        Some(name) => plain::write(&client, name, &args, &mut out).await,
        None => write_full(&client, &args, &mut out).await.map(|()| Vec::new()),
    };
    out.finish()?;
    warnings?.iter().for_each(|warning| say(warning));
    omitted::subscriptions(&client, args.collection.as_deref()).await.iter().for_each(|warning| say(warning));
    Ok(())
}

/// All documents of a collection, or of a partition of a sorted one.
pub fn listing(client: &Client, collection: &str, partition: Option<&str>) -> Listing<Json> {
    match partition {
        None => client.raw(collection).list(),
        Some(id) => client.sorted::<Json>(collection).partition(id),
    }
}

fn pages(client: &Client, collection: &str, args: &ExportArgs) -> Listing<Json> {
    let pages = listing(client, collection, args.partition.as_deref()).page_size(PAGE);
    if args.stale { pages.max_stale(Duration::MAX) } else { pages }
}

/// Reads the document that `--partition` names in an unsorted collection. The list is empty if it does not exist.
/// Returns `None` for any other export, which reads pages instead.
async fn single_document(
    client: &Client,
    collection: &str,
    args: &ExportArgs,
) -> Result<Option<Vec<Record>>> {
    let Some(id) = &args.partition else { return Ok(None) };
    // A token may be unable to read the collection's options. The router refuses to list a partition of an unsorted
    // collection, so a listing shows which kind it is.
    let probe = pages(client, collection, args).page_size(1).page().await;
    if !matches!(probe, Err(Error::NotFound(_) | Error::Invalid(_))) {
        return Ok(None);
    }
    let read = client.raw(collection).batch_get([id]).deadline(PAGE_DEADLINE);
    let read = if args.stale { read.max_stale(Duration::MAX) } else { read };
    let records = read.records().await?;
    Ok(Some(records.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>()?))
}

/// A collection of a full export.
struct Section<'a> {
    details: &'a Collection,
    indexes: Vec<NamedIndex>,
    references: References,
}

/// An import into collections whose references are already enforced then has to send few rows twice.
fn targets_first(mut left: Vec<Section<'_>>) -> Vec<Section<'_>> {
    let mut ordered = Vec::new();
    while !left.is_empty() {
        let is_left = |name: &str| left.iter().any(|section| section.details.name == name);
        let is_free = |section: &Section<'_>| {
            let mut enforced = section.references.values().filter(|reference| reference.on_delete.is_some());
            enforced.all(|reference| reference.to == section.details.name || !is_left(&reference.to))
        };
        // A cycle can start anywhere.
        let next = left.iter().position(is_free).unwrap_or_default();
        ordered.push(left.remove(next));
    }
    ordered
}

async fn write_full(client: &Client, args: &ExportArgs, out: &mut Output) -> Result<()> {
    let collections = match &args.collection {
        None => client.admin().collections().await?,
        Some(name) => vec![
            client.admin().collection(name).await?.with_context(|| format!("no such collection: {name}"))?,
        ],
    };
    // A standby refuses to list documents, but it may have no collection to ask for.
    if collections.is_empty()
        && client.admin().describe_cluster().await.is_ok_and(|status| status.standby.is_some())
    {
        anyhow::bail!(borough_proto::cluster::standby::NO_COPY);
    }
    let mut sections = Vec::new();
    for details in &collections {
        let indexes = indexes(client, &details.name).await?;
        let references = references(client, &details.name).await?;
        sections.push(Section { details, indexes, references });
    }
    let mut write = |line: Line| out.line(&serde_json::to_string(&line)?);
    write(Line::BoroughExport { version: format::VERSION, all: args.all })?;
    let mut documents = 0;
    for Section { details, indexes, references } in targets_first(sections) {
        write(Line::Collection {
            name: details.name.clone(),
            options: format::options(details),
            changes: details.changes,
            quotas: format::Quotas::of(details),
            rules: details.rules.clone(),
            indexes,
            references,
        })?;
        let mut records = match single_document(client, &details.name, args).await? {
            Some(records) => stream::iter(records).map(Ok).boxed(),
            None => pages(client, &details.name, args).deadline(PAGE_DEADLINE).records().boxed(),
        };
        while let Some(record) = records.try_next().await? {
            write(Line::Record(record))?;
            documents += 1;
        }
    }
    write(Line::End { collections: collections.len() as u64, documents })
}

async fn indexes(client: &Client, collection: &str) -> Result<Vec<NamedIndex>> {
    let indexes = client.admin().indexes(collection).await?;
    for index in indexes.iter().filter(|index| !index.is_ready()) {
        say(&format!(
            "warning: index {} of {collection} is not ready; documents that block its build will block it after an import too",
            index.name
        ));
    }
    Ok(indexes
        .into_iter()
        .map(|index| NamedIndex { definition: index.definition().archived(), name: index.name })
        .collect())
}

async fn references(client: &Client, collection: &str) -> Result<References> {
    let references = client.admin().references(collection).await?;
    for reference in
        references.iter().filter(|reference| reference.is_checking() && !reference.enforce_at_once)
    {
        say(&format!(
            "warning: reference {} of {collection} is not enforced yet; documents that block its check will block it after an import too",
            reference.name
        ));
    }
    Ok(references.iter().map(|reference| (reference.name.clone(), reference.definition())).collect())
}
