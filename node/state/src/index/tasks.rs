//! The tasks that define, build and drop indexes. Their entries share the log with writes, so no write can slip past a build.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire;
use borough_proto::wire::index_task::Task;
use borough_proto::wire::step_reply::State;
use borough_query::index::census::Census;
use bytes::Bytes;
use prost::Message;

use super::rows::ParsedKey;
use super::{Index, number};
use crate::documents::read;
use crate::documents::record::Record;
use crate::txn::state_of;
use crate::{Apply, View, keys};

/// How many records of a dropped index one entry removes. All replicas must agree on this number.
const DROP_KEYS_MAX: usize = 1000;
/// How many violations a shard reports by name.
const EXAMPLES_MAX: usize = 100;
/// A sample of types ends with this many values of each field, or after this many bytes.
const SAMPLE_VALUES: u64 = 64;
const SAMPLE_BYTES: usize = 256 << 10;
/// Values of `w` records.
pub(super) const DUPLICATE: Bytes = Bytes::from_static(b"d");
pub(super) const BAD_VALUE: Bytes = Bytes::from_static(b"v");

/// Up to `limit` documents after the key `after` that violate an index, each with whether it is a duplicate.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn violations<V: View + ?Sized>(
    view: &V,
    index: u32,
    after: &[u8],
    limit: usize,
) -> Result<Vec<(Bytes, bool)>, StoreError> {
    let key = |rest| keys::scoped(keys::VIOLATION, index, rest);
    let entries = view.scan((Bound::Excluded(key(after)), keys::after_prefix(&key(&[]))), false).take(limit);
    entries.map(|entry| entry.map(|(key, why)| (key.slice(keys::SCOPE_BYTES..), why == DUPLICATE))).collect()
}

/// The keys of up to `limit` claims of an index whose values were released in this shard.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn released_claims<V: View + ?Sized>(
    view: &V,
    index: u32,
    limit: usize,
) -> Result<Vec<Bytes>, StoreError> {
    let entries = view.scan(keys::prefixed(&keys::released(&keys::collection(index))), false);
    entries.take(limit).map(|entry| Ok(entry?.0.slice(1..))).collect()
}

/// The indexes that have any [`released_claims`]. It takes one scan for each of them, and one more.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn with_released_claims<V: View + ?Sized>(view: &V) -> Result<BTreeSet<u32>, StoreError> {
    let (mut found, mut next) = (BTreeSet::new(), Some(0));
    while let Some(first) = next {
        let start = Bound::Included(keys::released(&keys::collection(first)));
        let Some(entry) = view.scan((start, keys::after_prefix(&[keys::RELEASED])), false).next() else {
            break;
        };
        let index = keys::parse_collection(&entry?.0.slice(1..))
            .ok_or_else(|| crate::damaged("released claim", &"its key names no index"))?;
        found.insert(index);
        next = index.checked_add(1);
    }
    Ok(found)
}

/// The report on `index` in `shard`.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn progress<V: View + ?Sized>(
    view: &V,
    index: &Index,
    shard: &wire::ShardInfo,
) -> Result<wire::IndexProgress, StoreError> {
    // Documents are read in hash order, so the cursor's hash says which part is done.
    let reached = keys::parse_document_key(&index.cursor).map_or(shard.last, |(id, _)| hash_id(id));
    let width = |last: u64| u128::from(last.saturating_sub(shard.first)) + 1;
    let mut progress = wire::IndexProgress {
        index: index.info.id,
        built: index.built,
        bytes_done: index.bytes,
        bytes_total: u64::try_from(u128::from(index.bytes) * width(shard.last) / width(reached))
            .unwrap_or(index.bytes),
        violations: index.violations,
        round: index.info.round.saturating_sub(index.info.awaits_prepares.into()),
        ..Default::default()
    };
    if index.violations == 0 {
        return Ok(progress);
    }
    for (key, duplicate) in violations(view, index.info.id, &[], EXAMPLES_MAX)? {
        let Some((id, sort)) = keys::parse_document_key(&key) else { continue };
        let list = if duplicate { &mut progress.duplicates } else { &mut progress.bad_values };
        list.push(sort.map_or_else(|| id.to_owned(), |sort| format!("{id}/{sort}")));
    }
    Ok(progress)
}

/// The [`Census::counts`] of the first documents. They lie in the order of hashes, so they are a random sample.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn stored_types<V: View + ?Sized>(view: &V, index: &wire::IndexInfo) -> Result<Vec<u64>, StoreError> {
    let (mut census, mut bytes) = (Census::new(index), 0);
    let add = |census: &mut Census<'_>, key: &[u8], value: &Bytes| {
        census.add(ParsedKey::parse(key)?.source(&Record::decode(value)?));
        Ok::<_, StoreError>(())
    };
    for entry in view.scan(keys::collection_range(index.collection), false) {
        let (key, value) = entry?;
        add(&mut census, &key, &value)?;
        bytes += key.len() + value.len();
        if bytes > SAMPLE_BYTES || census.sparse(SAMPLE_VALUES).is_empty() {
            break;
        }
    }
    // The sample has missed a rare field.
    if !census.sparse(1).is_empty()
        && let Some((key, _)) = violations(view, index.id, &[], 1)?.pop()
        && let Some(value) = view.get(&key)?
    {
        add(&mut census, &key, &value)?;
    }
    Ok(census.counts())
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// `replies` are those to the entry's units. A backfill that is unfinished adds its own.
    pub(crate) fn index_task(
        &mut self,
        task: &Task,
        replies: &mut Vec<wire::UnitReply>,
    ) -> Result<(), StoreError> {
        let find = |id| self.shard.indexes.by_id(id).map(|index| Index::clone(index));
        match task {
            Task::Define(info) => {
                match find(info.id) {
                    None => self.store_index(Index {
                        info: info.clone(),
                        defined_at: self.entry.index,
                        ..Index::default()
                    }),
                    Some(mut index) if index.info.revision < info.revision => {
                        index.info.revision = info.revision;
                        index.info.reference = info.reference;
                        index.info.enforce_at_once |= info.enforce_at_once;
                        index.info.awaits_targets = info.awaits_targets;
                        self.store_index(index);
                    }
                    Some(_) => {}
                }
                Ok(())
            }
            Task::Backfill(step) => {
                let Some(index) = find(step.index) else { return Ok(()) };
                let has_committed = replies.iter().any(|reply| state_of(reply) == State::Committed);
                if let Some(unfinished) = self.backfill(index, step, has_committed)? {
                    let step =
                        wire::StepReply { unfinished: Some(Box::new(unfinished)), ..Default::default() };
                    replies.push(wire::UnitReply { step: Some(Box::new(step)), ..Default::default() });
                }
                Ok(())
            }
            Task::Repaired(repaired) => {
                find(repaired.index).map_or(Ok(()), |index| self.clear_violations(index, &repaired.documents))
            }
            Task::Round(next) => {
                if let Some(index) = find(next.index) {
                    self.enter_round(index, next);
                }
                Ok(())
            }
            Task::Drop(id) => find(*id).map_or(Ok(()), |index| self.drop_index(index)),
            Task::ClaimsCleaned(cleaned) => cleaned.claims.iter().try_for_each(|claim| {
                let key = keys::released(claim);
                if number(self.overlay.get(&key)?)? <= cleaned.checked_at {
                    self.overlay.remove(key);
                }
                Ok(())
            }),
        }
    }

    pub(crate) fn store_index(&mut self, index: Index) {
        self.header.has_tables = true;
        self.overlay.put(keys::scoped(keys::INDEX, index.info.id, &[]), index.encode_to_vec().into());
        Arc::make_mut(&mut self.shard.indexes).insert(index);
    }

    /// Stops serving the global rows of a deleted index.
    pub(crate) fn close_index(&mut self, id: u32) {
        if let Some(mut index) = self.shard.indexes.serving_global_rows(id).cloned() {
            index.info.closed = true;
            self.store_index(index);
        }
    }

    fn clear_violations(&mut self, mut index: Index, documents: &[Bytes]) -> Result<(), StoreError> {
        for document in documents {
            let key = keys::scoped(keys::VIOLATION, index.info.id, document);
            if self.overlay.get(&key)?.is_some() && !self.may_be_misfit(&index, document)? {
                self.overlay.remove(key);
                index.violations = index.violations.saturating_sub(1);
            }
        }
        self.store_index(index);
        Ok(())
    }

    /// One step of removing an index. Its claims are left to the sweep of deleted collections.
    fn drop_index(&mut self, index: Index) -> Result<(), StoreError> {
        let id = index.info.id;
        if index.info.reference.is_some() {
            // Otherwise a later leader with an old map would define it again, and it would delete documents.
            self.close_deleted(&[wire::IdRange { start: id, end: id.saturating_add(1) }], 0);
        }
        let scoped = |prefix| keys::scoped(prefix, id, &[]);
        // The prefixes are in key order. The cursor lets each step skip the tombstones of the earlier ones.
        let prefixes = [
            keys::released(&keys::collection(id)),
            scoped(keys::ROW),
            scoped(keys::VIOLATION),
            scoped(keys::COUNT),
        ];
        let cursor = if index.dropped { index.cursor.clone() } else { Bytes::new() };
        let mut to_remove = Vec::new();
        for prefix in prefixes {
            let range = (Bound::Included(cursor.clone().max(prefix.clone())), keys::after_prefix(&prefix));
            if !read::is_empty(&range) {
                to_remove
                    .extend(self.overlay.first(range, DROP_KEYS_MAX - to_remove.len(), |key, _| Ok(key))?);
            }
        }
        if let Some(last) = to_remove.get(DROP_KEYS_MAX - 1) {
            self.store_index(Index { dropped: true, cursor: last.clone(), ..index });
        } else {
            self.overlay.remove(scoped(keys::INDEX));
            Arc::make_mut(&mut self.shard.indexes).remove(&index.info);
        }
        to_remove.into_iter().for_each(|key| self.overlay.remove(key));
        Ok(())
    }
}
