//! `borough get`, `put`, `patch`, `update`, `delete`, `delete-all`, `list`, `count`: documents, one at a time or listed.
//! Results go to stdout as JSON, exactly as the cluster gives them.

use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use borough_client::{Client, Edit, Error, Json, Listing, Written};
use borough_proto::data::document::{DocumentError, inspect_unbounded};
use borough_proto::rest::http_api::{Object, UpdateRequest};
use borough_query::language::filter::parse_order;
use borough_query::writes::write::TTL_NONE;
use borough_transfer::export::{listing, one_line};
use futures::TryStreamExt;

use crate::cli::{
    CountArgs, DeleteAllArgs, DeleteArgs, GetArgs, Key, ListArgs, PatchArgs, PutArgs, Target, UpdateArgs,
};
use crate::commands::client;
use crate::commands::data::query;
use crate::exit::print_data;
use crate::{terminal, text};

/// A count may have to walk many keys.
const COUNT_TIME: Duration = Duration::from_secs(30);
/// Documents asked for at a time.
const PAGE: u32 = 1000;

/// With several routers, an attempt gets half of its call's deadline.
pub(crate) fn count_deadline(target: &Target) -> Duration {
    if target.routers().len() > 1 { 2 * COUNT_TIME } else { COUNT_TIME }
}

/// Prints a document.
///
/// # Errors
/// When there is none.
pub async fn get(args: GetArgs) -> Result<()> {
    let client = client(&args.target)?;
    let Key { collection, id, sort } = &args.key;
    let mut get = match sort {
        None => client.raw(collection).get(id),
        Some(sort) => client.sorted::<Json>(collection).get(id, sort),
    };
    for (reference, targets) in query::references(&args.expand) {
        get = get.expand(reference, targets);
    }
    let found = match get.await {
        // No document, but perhaps a page: an id names a partition where items are sorted.
        Err(Error::Decode { .. }) if sort.is_none() && has_partition(&client, collection, id).await => {
            bail!("{collection} is sorted: add --sort, or use `borough list {collection} --partition {id}`")
        }
        found => found?,
    };
    match found {
        Some(document) if !args.expand.is_empty() => print_data(&query::line(&document)),
        Some(document) => print_line(document.value.get()),
        None => bail!("no such document: {}", name(&args.key)),
    }
}

/// Only sorted collections list what is under one id.
async fn has_partition(client: &Client, collection: &str, id: &str) -> bool {
    listing(client, collection, Some(id)).page_size(1).page().await.is_ok()
}

/// Gives a put, patch or update the options that these commands share.
macro_rules! with_write_options {
    ($write:ident, $args:ident) => {{
        let mut write = match $args.ttl.as_deref() {
            Some(TTL_NONE) => $write.no_ttl(),
            Some(text) => $write.ttl(ttl(text)?),
            None => $write,
        };
        if let Some(etag) = $args.write.if_match {
            write = write.if_match(etag);
        }
        if let Some(key) = $args.write.idempotency_key {
            write = write.idempotency_key(key);
        }
        write
    }};
}

/// Writes a document and prints its receipt.
///
/// # Errors
/// When it is not JSON or the cluster refuses it.
pub async fn put(args: PutArgs) -> Result<()> {
    let client = client(&args.target)?;
    let document = json(&args.document)?;
    let Key { collection, id, sort } = &args.key;
    let mut put = match sort {
        None => client.raw(collection).put(id, &document),
        Some(sort) => client.sorted::<Json>(collection).put(id, sort, &document),
    };
    put = with_write_options!(put, args);
    if args.if_absent {
        put = put.if_absent();
    }
    print_line(&receipt(&put.await?))
}

/// Merges a patch and prints the document that comes of it.
///
/// # Errors
/// When there is no document, or the cluster refuses the patch.
pub async fn patch(args: PatchArgs) -> Result<()> {
    let client = client(&args.target)?;
    let merge = json(&args.merge)?;
    let Key { collection, id, sort } = &args.key;
    let patch = match sort {
        None => client.raw(collection).patch(id, &merge),
        Some(sort) => client.sorted::<Json>(collection).patch(id, sort, &merge),
    };
    print_line(with_write_options!(patch, args).await?.value.get())
}

/// Applies an update and prints the new document.
///
/// # Errors
/// When the changes are malformed, or the cluster refuses them.
pub(crate) async fn update(args: UpdateArgs) -> Result<()> {
    let client = client(&args.target)?;
    let edit = edit(&args.changes)?;
    let Key { collection, id, sort } = &args.key;
    let update = match sort {
        None => client.raw(collection).update(id, edit),
        Some(sort) => client.sorted::<Json>(collection).update(id, sort, edit),
    };
    print_line(with_write_options!(update, args).await?.value.get())
}

/// Deletes the documents of an id and prints their number.
///
/// # Errors
/// When the user declines, or a step fails.
pub(crate) async fn delete_all(args: DeleteAllArgs) -> Result<()> {
    let DeleteAllArgs { id, collection, erase, yes, target, .. } = args;
    let client = client(&target)?;
    if !yes && terminal::is_interactive() {
        let place = collection.as_deref().unwrap_or("every collection");
        let question = format!("Permanently delete all documents of id {id:?} in {place}?");
        ensure!(terminal::confirm(&question)?, "cancelled; nothing was deleted");
    }
    let mut deleted = 0;
    loop {
        let request = match &collection {
            Some(name) => client.raw(name).delete_all(&id),
            None => client.partition(&id).delete_all(),
        };
        let request = if erase { request.erase() } else { request };
        let step = match request.step().await {
            Err(error) if deleted > 0 => {
                return Err(
                    anyhow!(error).context(format!("stopped after {deleted} documents; run it again"))
                );
            }
            step => step?,
        };
        deleted += step.deleted;
        if step.done {
            return print_line(&serde_json::json!({"deleted": deleted}).to_string());
        }
    }
}

/// Deletes a document.
///
/// # Errors
/// When there is none, or it is at another version.
pub async fn delete(args: DeleteArgs) -> Result<()> {
    let client = client(&args.target)?;
    let Key { collection, id, sort } = &args.key;
    let mut delete = match sort {
        None => client.raw(collection).delete(id),
        Some(sort) => client.sorted::<Json>(collection).delete(id, sort),
    };
    if let Some(etag) = args.write.if_match {
        delete = delete.if_match(etag);
    }
    if let Some(key) = args.write.idempotency_key {
        delete = delete.idempotency_key(key);
    }
    if args.in_steps {
        let total = delete.in_steps().await?;
        ensure!(total.deleted + total.unset > 0, "no such document: {}", name(&args.key));
        return print_line(&serde_json::json!({"deleted": total.deleted, "unset": total.unset}).to_string());
    }
    if delete.await? { Ok(()) } else { bail!("no such document: {}", name(&args.key)) }
}

/// Prints documents, one a line.
///
/// # Errors
/// When a page cannot be read.
pub async fn list(args: ListArgs) -> Result<()> {
    let client = client(&args.target)?;
    let limit = args.limit.unwrap_or(u64::MAX);
    let mut listing = if args.filter.is_some() || args.order_by.is_some() {
        matching(&client, &args)?
    } else {
        listing(&client, &args.collection, args.partition.as_deref())
    };
    if args.start.is_some() || args.end.is_some() {
        listing = listing.range(sort_keys(args.start, args.end));
    }
    if args.reverse {
        listing = listing.reverse();
    }
    let page = u32::try_from(limit).unwrap_or(PAGE).clamp(1, PAGE);
    let mut listing = listing.page_size(page);
    let mut count = 0;
    while count < limit {
        let Some(document) = listing.try_next().await? else { break };
        print_line(&one_line(document.get()))?;
        count += 1;
    }
    Ok(())
}

/// The range of the flags `--start` and `--end`.
pub(super) fn sort_keys(start: Option<String>, end: Option<String>) -> impl RangeBounds<String> {
    (start.map_or(Bound::Unbounded, Bound::Included), end.map_or(Bound::Unbounded, Bound::Excluded))
}

fn query_in(client: &Client, collection: &str, partition: Option<&str>) -> borough_client::Query<Json> {
    match partition {
        None => client.raw(collection).query(),
        Some(id) => client.sorted(collection).query_partition(id),
    }
}

fn matching(client: &Client, args: &ListArgs) -> Result<Listing<Json>> {
    let query = query_in(client, &args.collection, args.partition.as_deref());
    let mut query = query.filter(args.filter.as_deref().unwrap_or_default());
    for key in parse_order(args.order_by.as_deref().unwrap_or_default())? {
        query =
            if key.descending { query.order_by_descending(&key.field) } else { query.order_by(&key.field) };
    }
    Ok(query.stream())
}

/// Prints the number of matching documents.
///
/// # Errors
/// When no index serves the filter, or a shard does not respond.
pub async fn count(args: CountArgs) -> Result<()> {
    let query = query_in(&client(&args.target)?, &args.collection, args.partition.as_deref());
    let query = query.deadline(count_deadline(&args.target)).filter(&args.filter.unwrap_or_default());
    print_line(&query.count().await?.to_string())
}

pub(super) fn print_line(text: &str) -> Result<()> {
    print_data(&format!("{text}\n"))
}

fn name(key: &Key) -> String {
    let sort = key.sort.as_ref().map(|sort| format!("/{sort}")).unwrap_or_default();
    borough_proto::text::escape::line(&format!("{}/{}{sort}", key.collection, key.id)).into_owned()
}

fn receipt(written: &Written) -> String {
    let mut receipt = serde_json::json!({
        "id": written.id,
        "etag": written.etag.as_str(),
        "created": written.created,
    });
    if let (Some(sort), Some(receipt)) = (&written.sort, receipt.as_object_mut()) {
        receipt.insert("sort".to_owned(), sort.as_str().into());
    }
    receipt.to_string()
}

pub(super) fn ttl(text: &str) -> Result<Duration> {
    borough_proto::rest::http_api::parse_ttl(text).map(Duration::from_millis).map_err(anyhow::Error::msg)
}

pub(super) fn edit(argument: &str) -> Result<Edit> {
    let Object::<UpdateRequest>(request) =
        serde_json::from_str(json(argument)?.get()).context("invalid update")?;
    Ok(request.into())
}

/// JSON from the argument itself, from `@FILE`, or from stdin (`-`).
fn json(argument: &str) -> Result<Json> {
    let text = if argument == "-" {
        text::read(std::io::stdin()).context("cannot read standard input")?
    } else if let Some(path) = argument.strip_prefix('@') {
        text::read_file(Path::new(path))?
    } else {
        text::read(argument.as_bytes())?
    };
    serde_json::from_str(&text).map_err(|error| match inspect_unbounded(text.as_bytes()) {
        _ if Path::new(argument).is_file() => anyhow!("{argument} is a file; pass @{argument} to read it"),
        // The router's parser is more specific, for example about trailing commas.
        Err(error @ DocumentError::Malformed { .. }) => error.into(),
        _ => anyhow!("malformed JSON: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get as on_get;
    use clap::Parser;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::cli::{Cli, Command};

    #[tokio::test]
    async fn an_id_alone_is_no_item_of_a_sorted_collection() {
        // Without an ETag, as pages are.
        let app = Router::new()
            .route("/v1/posts/1", on_get(|| async { r#"{"items":[]}"# }))
            .layer(axum::middleware::map_response(crate::testing::as_router));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let tasks = TaskTracker::new();
        tasks.spawn(async move { axum::serve(listener, app).await });
        let cli = Cli::try_parse_from(["borough", "get", "posts", "1", "--router", &url]).unwrap();
        let Command::Get(args) = cli.command else { panic!("{cli:?}") };
        let error = get(args).await.unwrap_err().to_string();
        assert!(error.starts_with("posts is sorted: add --sort, or "), "{error}");
    }

    #[test]
    fn documents_are_taken_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.json");
        std::fs::write(&path, " { \"n\" : 1.00 } \n").unwrap();
        assert_eq!(json(&format!("@{}", path.display())).unwrap().get(), "{ \"n\" : 1.00 }");
        assert_eq!(
            json("{\"a\": 12345678901234567890123}").unwrap().get(),
            "{\"a\": 12345678901234567890123}"
        );
        assert!(json("{a}").is_err());
        assert!(json(r#"{"a":1,}"#).unwrap_err().to_string().contains("trailing comma"));
        assert!(json(path.to_str().unwrap()).unwrap_err().to_string().contains("pass @"));
    }
}
