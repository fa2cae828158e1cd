//! Checks, creates and configures the collections that an import writes to.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use borough_client::{Client, Error};

use super::report::Report;
use super::rows::Destination;
use super::send::STALL_MAX;
use crate::cli::ImportArgs;
use crate::export::format::{self, Quotas, Rules};

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Makes the collection ready for its rows.
pub(super) async fn prepare(
    client: &Client,
    args: &ImportArgs,
    destination: &Destination,
    report: &Report<'_>,
) -> Result<()> {
    prepare_options(client, args, destination, report).await?.iter().for_each(|note| report.note(note));
    prepare_changes(client, args, destination).await?.iter().for_each(|note| report.note(note));
    Ok(())
}

/// Starts recording changes if the export did. An existing feed is left alone, because it may have consumers.
async fn prepare_changes(
    client: &Client,
    args: &ImportArgs,
    destination: &Destination,
) -> Result<Option<String>> {
    let (name, Some(wanted)) = (&destination.name, destination.changes) else { return Ok(None) };
    let found = match client.admin().describe_collection(name).await {
        // `prepare_options` has warned about this.
        Err(Error::Forbidden(_)) => return Ok(None),
        found => found?.and_then(|found| found.changes),
    };
    if found == Some(wanted) {
        return Ok(None);
    }
    let (old, new) = (serde_json::to_string(&found)?, serde_json::to_string(&wanted)?);
    ensure!(!args.verify, "{name} has the changes option {old} but the export has {new}");
    if found.is_some() {
        return Ok(Some(format!("warning: {name} keeps its changes option {old}; the export has {new}")));
    }
    client.admin().set_changes(name, Some(wanted.images)).await?;
    Ok(None)
}

/// Sets the export's quotas. That comes after the documents, which may exceed them. Existing quotas are left alone.
pub async fn restore_quotas(
    client: &Client,
    args: &ImportArgs,
    name: &str,
    wanted: Quotas,
) -> Result<Option<String>> {
    let found = match client.admin().describe_collection(name).await {
        // `prepare_options` has warned about this.
        Err(Error::Forbidden(_)) => return Ok(None),
        found => found?.as_ref().map(Quotas::of).unwrap_or_default(),
    };
    let (old, new) = (serde_json::to_string(&found)?, serde_json::to_string(&wanted)?);
    ensure!(!args.verify || found == wanted, "{name} has the quotas {old} but the export has {new}");
    let mut result = found;
    if found.max_bytes.is_none() && wanted.max_bytes.is_some() {
        result = Quotas::of(&client.admin().set_max_bytes(name, wanted.max_bytes).await?);
    }
    if found.max_partition_bytes.is_none() && wanted.max_partition_bytes.is_some() {
        result = Quotas::of(&client.admin().set_max_partition_bytes(name, wanted.max_partition_bytes).await?);
    }
    Ok((result != wanted).then(|| format!("warning: {name} keeps its quotas {old}; the export has {new}")))
}

/// Adds the export's rules, also after the documents, which may be older than they are. Existing rules are left alone.
pub async fn restore_rules(
    client: &Client,
    args: &ImportArgs,
    name: &str,
    wanted: &Rules,
) -> Result<Option<String>> {
    let found = match client.admin().describe_collection(name).await {
        // `prepare_options` has warned about this.
        Err(Error::Forbidden(_)) => return Ok(None),
        found => found?.map(|found| found.rules).unwrap_or_default(),
    };
    let (old, new) = (serde_json::to_string(&found)?, serde_json::to_string(wanted)?);
    ensure!(!args.verify || found == *wanted, "{name} has the rules {old} but the export has {new}");
    let mut all = wanted.clone();
    all.extend(found.clone());
    if all != found {
        client.admin().set_rules(name, &all).await?;
    }
    Ok((all != *wanted).then(|| format!("warning: {name} keeps its rules {old}; the export has {new}")))
}

async fn prepare_options(
    client: &Client,
    args: &ImportArgs,
    destination: &Destination,
    report: &Report<'_>,
) -> Result<Option<String>> {
    let Destination { name, options, restore, indexes, .. } = destination;
    let found = match client.admin().collection(name).await {
        // The collection must exist, and the writes will show whether it has a sort key.
        Err(Error::Forbidden(_)) => {
            if let Err(Error::CollectionNotFound(_)) = client.raw(name).list().page_size(1).page().await {
                bail!("no such collection: {name}; creating it needs a token with the `admin` right");
            }
            return Ok((*restore && !args.keep_options).then(|| {
                format!("warning: skipped the options of {name}: the token lacks the `admin` right")
            }));
        }
        found => found?,
    };
    let Some(found) = found.as_ref().map(format::options) else {
        let may_create = args.create || !(args.no_create || args.keep_options);
        ensure!(!args.verify && may_create, "no such collection: {name}");
        client.admin().put_collection(name, options).await?;
        return Ok(None);
    };
    let remedy = "import into a new collection, or delete this one first";
    match (found.sort_key, options.sort_key, restore) {
        (true, false, false) => bail!("{name} has a sort key: name its field with --sort"),
        (false, true, false) => {
            bail!("{name} has no sort key, so it holds one document per id; to use --sort, {remedy}")
        }
        (true, false, true) => bail!("{name} has a sort key but the export has none: {remedy}"),
        (false, true, true) => bail!("{name} has no sort key but the export has one: {remedy}"),
        (true, true, _) | (false, false, _) => {}
    }
    if !indexes.is_empty() {
        for existing in client.admin().indexes(name).await? {
            ensure!(
                indexes.iter().all(|index| index.name != existing.name
                    || index.definition.is_same_as(&existing.definition())),
                "index {} of {name} has another definition than in the export: delete the index first",
                existing.name
            );
        }
    }
    if !restore || args.keep_options || found == *options {
        return Ok(None);
    }
    let (old, new) = (serde_json::to_string(&found)?, serde_json::to_string(options)?);
    ensure!(!args.verify, "{name} has the options {old} but the export has {new}");
    if args.if_absent {
        return Ok(Some(format!("warning: {name} keeps its options {old}; the export has {new}")));
    }
    // This always warns, because the export of one partition cannot be told from that of a whole collection.
    report.note(&format!(
        "warning: the export's options will apply to all documents of {name}; to import only documents, use --keep-options"
    ));
    client.admin().put_collection(name, options).await?;
    Ok(Some(format!("changed the options of {name} from {old} to {new}")))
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
