//! Checks, creates and configures the collections that an import writes to.
//!
//! An existing collection keeps its options unless `--keep-options=false` asks for those of a full export. A new one gets
//! its quotas and rules after the documents, which may exceed or predate them. Until then it has the rule
//! [`UNFINISHED`], by which a repeated import tells it from a collection that somebody else has configured.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use borough_client::{Admin, Client, Error};
use borough_proto::rest::http_api::{Collection, CollectionPatch};
use borough_query::index::definition::is_same_index;
use serde_json::{Value, json};

use super::rows::Destination;
use super::send::STALL_MAX;
use crate::cli::ImportArgs;
use crate::export::format;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
const UNFINISHED: &str = "unfinishedImport";
const ALWAYS_TRUE: &str = "imported = null OR imported != null";

/// Makes the collection ready for its rows.
pub(super) async fn prepare(client: &Client, args: &ImportArgs, destination: &Destination) -> Result<()> {
    let (admin, Destination { name, restore, .. }) = (client.admin(), destination);
    let has_options = *restore && !args.only_documents();
    let found = match admin.collection(name).await {
        // The collection must exist, and the writes will show whether it has a sort key.
        Err(Error::Forbidden(_)) => {
            if let Err(Error::CollectionNotFound(_)) = client.raw(name).list().page_size(1).page().await {
                bail!("no such collection: {name}; creating it needs a token with the `admin` right");
            }
            ensure!(
                !has_options,
                "the options and definitions of {name} need a token with the `admin` right; for the documents alone, \
                 add --keep-options"
            );
            return Ok(());
        }
        found => found?,
    };
    let Some(found) = found else {
        let may_create = args.create || !(args.no_create || args.only_documents());
        ensure!(!args.verify && may_create, "no such collection: {name}");
        return create(&admin, destination).await;
    };
    check_sort_key(&found, destination)?;
    if !has_options {
        return Ok(());
    }
    check_indexes(&admin, destination).await?;
    let differences = differences(&found, destination).join(", and ");
    ensure!(!args.verify || differences.is_empty(), "{name} has {differences}");
    if differences.is_empty() {
        return Ok(());
    }
    let is_unfinished =
        found.rules.contains_key(UNFINISHED) && format::options(&found) == destination.options;
    if is_unfinished || args.keep_options == Some(false) {
        let mut patch = first_options(destination);
        // An existing feed may have consumers.
        patch.changes = patch.changes.filter(|changes| *changes != found.changes);
        admin.patch_collection(name, &patch).await?;
    } else if !args.if_absent {
        bail!(
            "{name} has {differences}. To import only the documents, add --keep-options. To apply the export's options \
             to the whole collection, add --keep-options=false"
        );
    }
    Ok(())
}

async fn create(admin: &Admin, destination: &Destination) -> Result<()> {
    let mut options = first_options(destination);
    if has_last_options(destination) {
        options.rules = Some(Some([(UNFINISHED.to_owned(), ALWAYS_TRUE.to_owned())].into()));
    }
    admin.put_collection_with(&destination.name, &options).await?;
    Ok(())
}

/// The options that are set before the documents.
fn first_options(Destination { options, changes, .. }: &Destination) -> CollectionPatch {
    let mut patch = CollectionPatch::default();
    patch.sort_key = Some(options.sort_key);
    patch.default_ttl = Some(options.default_ttl.clone());
    patch.require_preconditions = Some(options.require_preconditions);
    patch.changes = changes.map(Some);
    patch
}

fn has_last_options(destination: &Destination) -> bool {
    !destination.quotas.is_empty() || !destination.rules.is_empty()
}

/// Sets a full export's quotas and rules, once all documents are written.
pub(super) async fn finish(admin: &Admin, args: &ImportArgs, destination: &Destination) -> Result<()> {
    let Destination { name, quotas, .. } = destination;
    if args.verify || !has_last_options(destination) {
        return Ok(());
    }
    let found = admin.collection(name).await?.with_context(|| format!("no such collection: {name}"))?;
    if !found.rules.contains_key(UNFINISHED) && args.keep_options != Some(false) {
        return Ok(());
    }
    let mut patch = CollectionPatch::default();
    patch.max_bytes = quotas.max_bytes.map(NonZeroU64::new);
    patch.max_partition_bytes = quotas.max_partition_bytes.map(NonZeroU64::new);
    if !quotas.is_empty() {
        admin.patch_collection(name, &patch).await?;
    }
    // Last, because this ends the mark.
    let rules = destination.rules.iter().map(|(rule, condition)| (rule.clone(), Some(condition.clone())));
    admin.change_rules(name, rules.chain([(UNFINISHED.to_owned(), None)]).collect()).await?;
    Ok(())
}

/// Describes the options that the export would change. It never removes a feed, a quota or a rule.
fn differences(found: &Collection, wanted: &Destination) -> Vec<String> {
    let Destination { options, quotas, .. } = wanted;
    let mut pairs: Vec<(String, Value, Value)> = Vec::new();
    let mut add = |option: &str, old, new| pairs.push((option.to_owned(), old, new));
    add("defaultTtl", json!(found.default_ttl), json!(options.default_ttl));
    add("requirePreconditions", json!(found.require_preconditions), json!(options.require_preconditions));
    add("changes", json!(found.changes), json!(wanted.changes.or(found.changes)));
    add("maxBytes", json!(found.max_bytes), json!(quotas.max_bytes.or(found.max_bytes)));
    let partition_bytes = quotas.max_partition_bytes.or(found.max_partition_bytes);
    add("maxPartitionBytes", json!(found.max_partition_bytes), json!(partition_bytes));
    for (rule, condition) in &wanted.rules {
        add(&format!("rules.{rule}"), json!(found.rules.get(rule)), json!(condition));
    }
    let different = pairs.iter().filter(|(_, old, new)| old != new);
    different.map(|(option, old, new)| format!("{option} = {old} where the export has {new}")).collect()
}

fn check_sort_key(found: &Collection, destination: &Destination) -> Result<()> {
    let Destination { name, options, restore, .. } = destination;
    let remedy = "import into a new collection, or delete this one first";
    match (found.sort_key, options.sort_key, restore) {
        (true, false, false) => bail!("{name} has a sort key: name its field with --sort"),
        (false, true, false) => {
            bail!("{name} has no sort key, so it holds one document per id; to use --sort, {remedy}")
        }
        (true, false, true) => bail!("{name} has a sort key but the export has none: {remedy}"),
        (false, true, true) => bail!("{name} has no sort key but the export has one: {remedy}"),
        (true, true, _) | (false, false, _) => Ok(()),
    }
}

async fn check_indexes(admin: &Admin, Destination { name, indexes, .. }: &Destination) -> Result<()> {
    if !indexes.is_empty() {
        for existing in admin.indexes(name).await? {
            ensure!(
                indexes.iter().all(|index| index.name != existing.name
                    || is_same_index(&index.definition, &existing.definition())),
                "index {} of {name} has another definition than in the export: delete the index first",
                existing.name
            );
        }
    }
    Ok(())
}

/// Whether the collection is missing or has no documents.
pub async fn is_empty(client: &Client, name: &str) -> Result<bool> {
    let started = Instant::now();
    loop {
        match client.raw(name).list().page_size(1).page().await {
            Ok(page) => return Ok(page.items.is_empty() && page.next.is_none()),
            Err(Error::CollectionNotFound(_)) => return Ok(true),
            // A write-only token cannot check.
            Err(Error::Forbidden(_)) => return Ok(false),
            // The outage that stopped the previous run may not be over.
            Err(error) if error.is_retryable() && started.elapsed() < STALL_MAX => {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            Err(error) => return Err(error).context("check what the previous run wrote"),
        }
    }
}
