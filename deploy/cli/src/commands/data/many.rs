//! `borough update-many` and `delete-many`: change all matches of a filter, and print their number.

use anyhow::{Result, ensure};
use borough_client::{Json, Search, WriteMany};
use borough_query::writes::write::TTL_NONE;
use serde_json::json;

use crate::cli::{DeleteManyArgs, Matches, Target, UpdateManyArgs};
use crate::commands::client;
use crate::commands::data::documents::{count_deadline, edit, print_line, sort_keys, ttl};
use crate::exit::warn;
use crate::terminal;

/// # Errors
/// When the changes are malformed, or the cluster refuses the filter or a document.
pub(crate) async fn update(args: UpdateManyArgs) -> Result<()> {
    let write = search(&args.matches, &args.target)?.update_many(edit(&args.changes)?);
    let write = match args.ttl.as_deref() {
        Some(TTL_NONE) => write.no_ttl(),
        Some(text) => write.ttl(ttl(text)?),
        None => write,
    };
    print_line(&json!({"updated": run(write).await?}).to_string())
}

/// # Errors
/// When the user declines, or the cluster refuses the filter or a document.
pub(crate) async fn delete(args: DeleteManyArgs) -> Result<()> {
    let write = search(&args.matches, &args.target)?.delete_many();
    if !args.yes && terminal::is_interactive() {
        let Matches { collection, filter, partition, start, end, .. } = &args.matches;
        let limits = [("of id", partition), ("from", start), ("before", end), ("that match", filter)];
        let limits =
            limits.iter().filter_map(|(words, value)| Some(format!(" {words} `{}`", value.as_ref()?)));
        let question =
            format!("Permanently delete all documents in {collection}{}?", String::from_iter(limits));
        ensure!(terminal::confirm(&question)?, "cancelled; nothing was deleted");
    }
    print_line(&json!({"deleted": run(write).await?}).to_string())
}

fn search(matches: &Matches, target: &Target) -> Result<Search<Json>> {
    let Matches { collection, filter, partition, start, end, scan, strict } = matches;
    // An unset variable in a script must not widen the write.
    ensure!(
        filter.as_ref().is_none_or(|filter| !filter.trim().is_empty()),
        "--filter is empty; to change all documents, omit it and pass --scan or --partition"
    );
    let client = client(target)?;
    let search = match partition {
        None => client.raw(collection).search(),
        Some(id) => client.sorted(collection).search_partition(id),
    };
    let search = search.sort_keys(sort_keys(start.clone(), end.clone())).strict(*strict);
    let search = search.deadline(count_deadline(target)).filter(filter.as_deref().unwrap_or_default());
    Ok(if *scan { search.scan() } else { search })
}

async fn run(write: WriteMany) -> Result<u64> {
    Ok(Box::pin(write.run_with_warnings(|warning| warn(&warning))).await?)
}
