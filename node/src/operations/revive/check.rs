//! Makes the claims of unique values and global rows follow the documents again (I13), while the indexes serve.
//!
//! A revived range may lack the claims of other shards' documents, and may have documents whose claims were given up
//! since. Claims may also name documents that are lost.
//!
//! Of two documents that share a value, only one can have the claim. If the operator corrects that one, the value of the
//! other is unprotected. So repeating the command after the revival checks the reported documents again.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_placement::catalog::indexes::name;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::rest::http_api::{Revival, RevivalDocument, UniqueConflict};
use borough_proto::wire::revival_step::{self, Call};
use borough_proto::wire::revival_step_reply::{Check, Duplicate};
use borough_proto::wire::{self, Claim, DocumentKey, Fault, IndexState, OpStatus};
use borough_proto::{ClusterMap, CollectionId, ShardId};
use borough_query::index::row::{claim_owner, claims_of};
use borough_state::index::{Index, next_backfill};
use borough_state::parse_key;
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::{RETRY, call};
use crate::node::Node;
use crate::transactions::backfill::{STEP_DOCUMENTS, reindex};
use crate::transactions::{Host, Leader, background_deadline, claims, scan};

/// How many shards are checked at the same time.
const SHARDS_AT_ONCE: usize = 16;
/// The documents in one call of a repeated check. A call reads its duplicates one by one, and has little time.
const REPEAT_DOCUMENTS: usize = 32;

/// The meta leader's pass over all shards. The next meta leader would start it again.
pub(super) async fn run(node: &Arc<Node>) -> Vec<UniqueConflict> {
    // 1 for the hashes that are done, which stays true through splits and merges.
    let (mut done, mut conflicts) = (Positions::default(), Vec::new());
    loop {
        let map = node.map.get();
        let left = map.shards().iter().filter(|info| done.lowest(HashRange::of_shard(info)) == 0);
        let next: Vec<_> = left.take(SHARDS_AT_ONCE).collect();
        if next.is_empty() {
            return conflicts;
        }
        let checks: Vec<_> = next.iter().map(|info| check_shard(node, &map, info.id)).collect();
        let results = join_all(checks).await;
        for (info, found) in next.into_iter().zip(results) {
            if let Some(found) = found {
                conflicts.extend(found);
                done.advance(HashRange::of_shard(info), 1);
            }
        }
    }
}

/// Claims the values of the documents that had no claim when the revival ended, and keeps the conflicts that remain.
///
/// Those that cannot be checked by `deadline` stay too, and `waits` says so. The claims that were made meanwhile last, so
/// the next call has less to do.
pub(super) async fn repeat(node: &Arc<Node>, report: &mut Revival, deadline: Instant) {
    let (map, reported) = (node.map.get(), std::mem::take(&mut report.conflicts));
    let steps = steps_to_repeat(&map, &reported);
    let mut calls = Vec::new();
    for &(index, shard, ref conflicts) in &steps {
        let key = |first: &RevivalDocument| DocumentKey {
            collection: index.collection,
            id: first.id.clone(),
            sort: first.sort.clone(),
        };
        let documents = conflicts.iter().filter_map(|found| found.documents.first()).map(key).collect();
        let step = revival_step::Check { index: index.id, documents, ..Default::default() };
        calls.push(timeout_at(deadline, call(node, &map, shard, Call::Check(step))));
    }
    let (replies, mut unchecked) = (join_all(calls).await, 0);
    for ((index, _, conflicts), reply) in steps.into_iter().zip(replies) {
        if let Ok(Ok(reply)) = reply {
            let duplicates = reply.check.unwrap_or_default().duplicates;
            report.conflicts.extend(duplicates.into_iter().map(|duplicate| conflict(&map, index, duplicate)));
        } else {
            unchecked += conflicts.len();
            report.conflicts.extend(conflicts.into_iter().cloned());
        }
    }
    if unchecked > 0 {
        report.waits = Some(format!("{unchecked} of the duplicates could not be checked again in time"));
    }
}

/// Groups the conflicts by their index and by the shard of their first document, in steps of a size that one call checks.
fn steps_to_repeat<'a>(
    map: &'a ClusterMap,
    reported: &'a [UniqueConflict],
) -> Vec<(&'a wire::IndexInfo, u32, Vec<&'a UniqueConflict>)> {
    let mut steps = Vec::new();
    for index in map.wire().indexes.iter().filter(|index| needs_check(index)) {
        let index_name = name(map.wire(), index).unwrap_or_default();
        let mut by_shard = BTreeMap::<u32, Vec<&UniqueConflict>>::new();
        for found in reported.iter().filter(|found| found.index == index_name) {
            if let Some(shard) = found.documents.first().and_then(|first| map.shard_of_id(&first.id)) {
                by_shard.entry(shard.id).or_default().push(found);
            }
        }
        for (shard, conflicts) in by_shard {
            steps.extend(conflicts.chunks(REPEAT_DOCUMENTS).map(|chunk| (index, shard, chunk.to_vec())));
        }
    }
    steps
}

/// An index that is not ready needs no check, because the switch has restarted its build.
fn needs_check(index: &wire::IndexInfo) -> bool {
    index.has_claims() && index.state() == IndexState::Ready
}

/// `None` if the shard is split or merged meanwhile.
async fn check_shard(node: &Arc<Node>, map: &ClusterMap, shard: u32) -> Option<Vec<UniqueConflict>> {
    let mut found = Vec::new();
    for index in &map.wire().indexes {
        if !needs_check(index) {
            continue;
        }
        for claims in [false, true] {
            let mut cursor = Some(Bytes::new());
            while let Some(after) = cursor {
                let step = revival_step::Check { index: index.id, claims, after, documents: Vec::new() };
                let checked = retry_step(node, shard, step).await?;
                found.extend(checked.duplicates.into_iter().map(|duplicate| conflict(map, index, duplicate)));
                cursor = checked.next;
            }
        }
    }
    Some(found)
}

/// Repeats a step until it succeeds or the shard is gone. A locked document must not cost a large shard its progress.
async fn retry_step(node: &Arc<Node>, shard: u32, wanted: revival_step::Check) -> Option<Check> {
    let mut has_failed = false;
    loop {
        let map = node.map.get();
        map.shard(ShardId(shard))?;
        match call(node, &map, shard, Call::Check(wanted.clone())).await {
            Ok(reply) => {
                node.reports.revival_waits.lock().take_if(|_| has_failed);
                return Some(reply.check.unwrap_or_default());
            }
            Err(cause) => *node.reports.revival_waits.lock() = Some(cause),
        }
        has_failed = true;
        sleep(RETRY).await;
    }
}

fn conflict(map: &ClusterMap, index: &wire::IndexInfo, duplicate: Duplicate) -> UniqueConflict {
    let collection = map.collection_by_id(CollectionId(index.collection)).map(|info| info.name.clone());
    let shown = |key| RevivalDocument::new(collection.clone().unwrap_or_default(), key);
    let mut conflict = UniqueConflict::default();
    conflict.index = name(map.wire(), index).unwrap_or_default();
    conflict.documents = duplicate.documents.into_iter().map(shown).collect();
    conflict
}

/// A leader's step: checks the given documents, the next documents of an index, or its next claims.
pub(super) async fn step(leader: &Leader, wanted: revival_step::Check) -> Result<Check, Fault> {
    let (map, started) = (leader.map(), Instant::now());
    let Some(info) = map.index(wanted.index).cloned() else { return Ok(Check::default()) };
    if !wanted.documents.is_empty() {
        let duplicates = Box::pin(claim_values(leader, &info, &wanted.documents)).await?;
        return Ok(Check { next: None, duplicates });
    }
    let lost = map.wire().reviving().into_iter().flat_map(|reviving| &reviving.shards);
    let revived: Positions = lost.filter_map(|lost| Some((lost.hashes?, 1))).collect();
    let is_revived = |key: &DocumentKey| revived.at(hash_id(&key.id)) > 0;
    // Claims are the documents of a hidden collection with the index's id.
    let collection = if wanted.claims { info.id } else { info.collection };
    let scanned = wire::IndexInfo { collection, ..info.clone() };
    let (scanned, now_ms) =
        (Index { info: scanned, cursor: wanted.after, ..Index::default() }, leader.now_ms());
    let (next, records) = scan(leader, move |storage| {
        let (step, keys) = next_backfill(&storage.space, &scanned, STEP_DOCUMENTS)?;
        let mut records = Vec::new();
        for key in keys.iter().filter_map(|key| parse_key(key)) {
            records
                .extend(borough_state::read(&storage.space, &key, now_ms)?.map(|document| (key, document)));
        }
        Ok((step.through, records))
    })
    .await?;
    let mut duplicates = Vec::new();
    if wanted.claims {
        let claim = |(key, stored): (DocumentKey, wire::Document)| Claim {
            key: Some(key),
            owner: claim_owner(&stored.body),
            replaces: stored.version,
        };
        let mut suspects: Vec<_> = records.into_iter().map(claim).collect();
        suspects.retain(|claim| claim.key.iter().chain(&claim.owner).any(is_revived));
        claims::delete_stale(leader, suspects).await?;
    } else {
        let needs =
            |(key, document): (DocumentKey, wire::Document)| (key, claims_of(&info, (&document).into()));
        let mut suspects: Vec<_> = records.into_iter().map(needs).collect();
        suspects.retain(|(key, claims)| !claims.is_empty() && claims.iter().chain([key]).any(is_revived));
        let keys: Vec<_> = suspects.into_iter().map(|(key, _)| key).collect();
        duplicates = Box::pin(claim_values(leader, &info, &keys)).await?;
    }
    leader.node().admission.pacer.idle_after(started).await;
    Ok(Check { next, duplicates })
}

/// Claims the documents' current values. Returns each document that was refused, followed by the holder of its value.
async fn claim_values(
    leader: &Leader,
    info: &wire::IndexInfo,
    documents: &[DocumentKey],
) -> Result<Vec<Duplicate>, Fault> {
    let index = Index { info: info.clone(), ..Index::default() };
    let keys: Vec<_> = documents.iter().map(borough_state::stored_key).collect();
    let mut duplicates = Vec::new();
    for refused in reindex(leader, &index, keys, OpStatus::Taken).await? {
        let Some(key) = parse_key(&refused) else { continue };
        let Some(document) = leader.read(key.clone(), background_deadline()).await? else { continue };
        let (needed, mut holder) = (claims_of(info, (&document).into()), None);
        for claim in needed {
            let owner = claims::read(leader, claim).await?.and_then(|claim| claim.owner);
            holder = holder.or(owner.filter(|owner| *owner != key));
        }
        duplicates.push(Duplicate { documents: [key].into_iter().chain(holder).collect() });
    }
    Ok(duplicates)
}
