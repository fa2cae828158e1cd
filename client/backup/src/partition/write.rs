//! Writes the differences of a preview, and finds out which of them were refused.
//!
//! The writes are sent in batches, in the order that `order` chooses. A refusal does not stop the others. Refused
//! writes are tried again for as long as some of them succeed, and the rest are reported as [`Skipped`].

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use borough_proto::ClusterMap;
use borough_proto::exchange::backup::{BackupClient, BackupError};
use borough_proto::limits::{BATCH_ITEMS_MAX, TRANSACTION_OPS_MAX};
use borough_proto::problem::FullProblem;
use borough_proto::wire::{self, Document, OpStatus, op::Action};
use serde::Serialize;

use super::order::{self, Group};
use super::{Difference, Preview, is_same, read};
use crate::{BackupOptions, Event, Observer, Phase, Storage, Worker};

/// A batch ends before the group that would take it past this.
const BATCH_BYTES: usize = 256 << 10;
const GROUP_BYTES_MAX: usize = 4 << 20;
const GROUP_TOO_LARGE: &str =
    "it is in a cycle of references or unique values that is too large for one transaction";

/// A document that was not restored, because its write was refused.
#[derive(Debug, Serialize)]
pub struct Skipped {
    pub collection: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    pub reason: String,
}

/// Takes a cut before the preview's documents are overwritten. Returns the time to restore in order to undo that, or
/// `None` if these backups cannot undo it.
pub async fn save(
    client: &BackupClient,
    storage: &Storage,
    preview: &Preview,
    observer: Observer<'_>,
) -> Option<u64> {
    let mut collections = Vec::from_iter(preview.differences.iter().map(|one| one.key.collection));
    collections.dedup();
    Box::pin(Worker::new(client, storage, BackupOptions::default(), observer).cover(&collections)).await.ok()
}

/// Writes the differences, and returns the documents that were not restored.
pub async fn apply(client: &BackupClient, preview: &Preview, observer: Observer<'_>) -> Result<Vec<Skipped>> {
    let (map, id) = (client.map().await?, preview.partition.as_str());
    let mut left = Vec::from_iter(&preview.differences);
    // Refused writes are tried again, because one that exceeded a quota may fit after the others.
    loop {
        let batches = Vec::from_iter(order::rounds(&map.wire().indexes, &left).into_iter().flat_map(batches));
        observer(Event::Phase(Phase::Restore, batches.len()));
        let mut refused = Vec::new();
        for batch in batches {
            refused.extend(Box::pin(write(client, &map, id, batch)).await?);
            observer(Event::Step);
        }
        if refused.is_empty() || refused.len() == left.len() {
            return Box::pin(still_different(client, id, refused)).await;
        }
        left = refused.into_iter().map(|(one, _)| one).collect();
    }
}

fn bytes(group: &Group<'_>) -> usize {
    group.iter().flat_map(|one| &one.wanted).map(|document| document.body.len()).sum()
}

/// Divides a round into batches. A group of several writes is a transaction, and gets a batch of its own.
fn batches(round: Vec<Group<'_>>) -> Vec<Vec<Group<'_>>> {
    let (mut batches, mut total) = (Vec::<Vec<_>>::new(), 0);
    for group in round {
        let size = if group.len() > 1 { BATCH_BYTES + 1 } else { bytes(&group) };
        total += size;
        match batches.last_mut() {
            Some(batch) if total <= BATCH_BYTES && batch.len() < BATCH_ITEMS_MAX => batch.push(group),
            _ => {
                batches.push(vec![group]);
                total = size;
            }
        }
    }
    batches
}

type Refusal<'d> = (&'d Difference, String);

async fn write<'d>(
    client: &BackupClient,
    map: &ClusterMap,
    id: &str,
    batch: Vec<Group<'d>>,
) -> Result<Vec<Refusal<'d>>> {
    let all = batch.iter().flatten().copied();
    if batch.iter().any(|group| group.len() > TRANSACTION_OPS_MAX || bytes(group) > GROUP_BYTES_MAX) {
        return Ok(all.map(|one| (one, GROUP_TOO_LARGE.to_owned())).collect());
    }
    let unit =
        |group: &Group<'_>| wire::Unit { ops: group.iter().copied().map(op).collect(), ..Default::default() };
    match client.write_partition(id, batch.iter().map(unit).collect()).await {
        Ok(replies) => {
            let outcomes = all.zip(replies.iter().flat_map(|unit| &unit.ops));
            Ok(outcomes
                .filter(|(_, reply)| !reply.succeeded())
                .map(|(one, reply)| (one, reason(reply, map)))
                .collect())
        }
        Err(BackupError::Refused(reason)) => Ok(all.map(|one| (one, reason.clone())).collect()),
        Err(error) => Err(error.into()),
    }
}

/// The write that restores a document, on condition that it is still as the preview saw it.
fn op(difference: &Difference) -> wire::Op {
    let wire::DocumentKey { collection, id, sort } = difference.key.clone();
    let if_match = Vec::from_iter(difference.live.as_ref().map(|live| live.version));
    let precondition =
        Some(wire::Precondition { if_absent: if_match.is_empty(), if_match, ..Default::default() });
    let op = wire::Op { collection, id, sort, precondition, ..Default::default() };
    match &difference.wanted {
        Some(Document { body, flags, expires_ms, .. }) => {
            let action = Some(Action::Put(wire::Put { document: body.clone(), flags: *flags }));
            wire::Op { action, expires_ms: *expires_ms, ttl_ms: expires_ms.map(|_| 0), ..op }
        }
        None => {
            let options = Some(Box::new(wire::OpOptions { no_cascade: true, ..Default::default() }));
            wire::Op { action: Some(Action::Delete(wire::Delete {})), options, ..op }
        }
    }
}

fn reason(reply: &wire::OpReply, map: &ClusterMap) -> String {
    let text = match reply.status() {
        OpStatus::Exists | OpStatus::PreconditionFailed | OpStatus::NotFound => {
            "it has changed since the preview"
        }
        OpStatus::Aborted => "it can only be written together with a document that was refused",
        OpStatus::CollectionFull => "its collection has reached its quota",
        OpStatus::PartitionFull => "its partition has reached its quota",
        OpStatus::TooMuchWork => "it needs too much work for one request",
        other => other.as_str_name(),
    };
    FullProblem::of_reply(reply, map, &[]).map_or_else(|| text.to_owned(), |problem| problem.detail.clone())
}

/// Drops the refusals whose documents already match the backup. A write that was repeated after a lost reply is refused
/// because of its own first attempt.
async fn still_different(client: &BackupClient, id: &str, refused: Vec<Refusal<'_>>) -> Result<Vec<Skipped>> {
    let by_key: BTreeMap<_, _> = refused.into_iter().map(|(one, reason)| (&one.key, (one, reason))).collect();
    let mut is_right = BTreeMap::new();
    for collection in BTreeSet::from_iter(by_key.keys().map(|key| key.collection)) {
        let compare = |live: Document| {
            let key = wire::DocumentKey { collection, id: id.to_owned(), sort: live.sort.clone() };
            if let Some((one, _)) = by_key.get(&key) {
                is_right.insert(key, one.wanted.as_ref().is_some_and(|wanted| is_same(wanted, &live)));
            }
            Ok(())
        };
        read::live(client, collection, id, compare).await?;
    }
    let wrong = by_key
        .into_values()
        .filter(|(one, _)| !is_right.get(&one.key).copied().unwrap_or(one.wanted.is_none()));
    Ok(wrong
        .map(|(one, reason)| Skipped {
            collection: one.collection.clone(),
            sort: one.key.sort.clone(),
            reason,
        })
        .collect())
}
