//! Removes the copies of an id's deleted documents from a shard, in bounded steps. Format 4.
//!
//! Copies are not indexed by id, so an erasure scans for them, and keeps its cursor in the shard. Writes to the id wait
//! meanwhile, so no new copy arises behind the cursor. Existing copies move only to places that are scanned later. An
//! erasure that nobody continues lapses, and the next one starts over.

#[cfg(test)]
mod tests;

use std::ops::Bound;
use std::sync::Arc;

use borough_proto::format::Feature;
use borough_proto::key::hash_id;
use borough_proto::wire::{self, step_reply::State};
use bytes::Bytes;
use prost::Message;

use super::index::Indexes;
use super::visit::STEP_BYTES;
use super::{Apply, View, changes, damaged, keys, sessions};
use crate::store::{KeyRange, StoreError};

// All replicas must agree on these.
/// An erasure lapses this long after its last step.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// The erasures that a new one looks at, to remove those that have lapsed.
const TIDIED_MAX: usize = 256;

/// What is scanned, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Stage {
    Log = 0,
    /// The records that were added meanwhile. Those for backups can repeat earlier ones.
    LateLog = 1,
    Reserves = 2,
    Backlogs = 3,
    Keys = 4,
    /// Idempotency records from before format 3 are missing from the index of bodies.
    OldKeys = 5,
    Sessions = 6,
    Done = 7,
}

/// An erasure's progress in one shard. It does not name the id.
#[derive(Clone, PartialEq, Message)]
struct Progress {
    /// [`wire::Erase::began`].
    #[prost(uint64, tag = "1")]
    began: u64,
    #[prost(uint64, tag = "2")]
    until_ms: u64,
    #[prost(uint32, repeated, tag = "3")]
    collections: Vec<u32>,
    #[prost(enumeration = "Stage", tag = "4")]
    stage: i32,
    /// The last key that the stage has read.
    #[prost(bytes = "bytes", tag = "5")]
    cursor: Bytes,
    /// The position and the time at which the stage began. It reads no further, so other writes cannot prolong it.
    #[prost(uint64, tag = "6")]
    through: u64,
    #[prost(uint64, tag = "7")]
    through_ms: u64,
}

impl Progress {
    fn new(began: u64, mut collections: Vec<u32>) -> Self {
        collections.sort_unstable();
        Self { began, collections, ..Self::default() }
    }

    fn read(stored: Bytes) -> Result<Self, StoreError> {
        Self::decode(stored).map_err(|error| damaged("erasure", &error))
    }
}

fn progress_key(id: &str, scope: u32) -> Bytes {
    [&[keys::ERASURE][..], &hash_id(id).to_be_bytes(), &scope.to_be_bytes()].concat().into()
}

/// The documents that are erased.
pub(crate) struct ErasureTarget {
    pub id: String,
    pub hash: u64,
    /// Whether this is the shard of the id.
    is_home: bool,
    /// In ascending order.
    collections: Vec<u32>,
    /// Deleted collections are always covered. One may have had the name that was asked for, and none can be named.
    indexes: Arc<Indexes>,
}

impl ErasureTarget {
    pub fn covers(&self, collection: u32) -> bool {
        self.collections.binary_search(&collection).is_ok() || self.indexes.closed().contains(collection)
    }

    /// Drops its documents from the reply to a unit whose first id has `hash`, and returns whether there were any. A
    /// document whose owner is not known is dropped if it may be one of them.
    pub fn redact_reply(&self, reply: &mut wire::UnitReply, hash: Option<u64>) -> bool {
        let may_be_own = reply.ops.len() > 1 || (self.is_home && hash.is_none_or(|hash| hash == self.hash));
        let mut erased = false;
        for op in reply.ops.iter_mut().filter(|op| !op.document.is_empty()) {
            let is_own = if op.owner_hash == 0 { may_be_own } else { op.owner_hash == self.hash };
            if is_own && (op.owner_collection == 0 || self.covers(op.owner_collection)) {
                (op.document, erased) = (Bytes::new(), true);
            }
        }
        erased
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Begins the erasure of `op`, or keeps it from lapsing. Returns [`wire::Erase::began`].
    pub(super) fn begin_erasure(&mut self, op: &wire::Op, collections: Vec<u32>) -> Result<u64, StoreError> {
        let key = progress_key(&op.id, op.collection);
        let new = Progress::new(self.header.position(self.entry, 0), collections);
        let progress = match self.progress(&key)? {
            Some(running) if running.collections == new.collections => running,
            Some(_) | None => self.remove_lapsed().map(|()| new)?,
        };
        let began = progress.began;
        self.store_progress(key, progress, true);
        Ok(began)
    }

    /// Whether `unit` would store a document that is being erased.
    pub(super) fn waits_for_erasure(&self, unit: &wire::Unit) -> Result<bool, StoreError> {
        if self.header.erasing_until_ms <= self.header.time_ms {
            return Ok(false);
        }
        for op in unit.ops.iter().filter(|op| op.stores()) {
            for scope in [0, op.collection] {
                if self.progress(&progress_key(&op.id, scope))?.is_some() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub(super) fn erase(&mut self, erase: &wire::Erase) -> Result<State, StoreError> {
        let key = progress_key(&erase.id, erase.scope);
        let mut progress = match self.progress(&key)? {
            Some(running) if running.began == erase.began => running,
            Some(_) | None if erase.elsewhere => {
                self.remove_lapsed()?;
                Progress::new(erase.began, erase.collections.clone())
            }
            // The id may have new documents by now.
            Some(_) | None => return Ok(State::Aborted),
        };
        let target = ErasureTarget {
            id: erase.id.clone(),
            hash: hash_id(&erase.id),
            is_home: !erase.elsewhere,
            collections: progress.collections.clone(),
            indexes: Arc::clone(&self.indexes),
        };
        // A time repair moves idempotency records in the order that they are scanned in.
        let is_done = !self.header.repairing
            && !self.is_locked_in_deleted(&erase.id)
            && self.erase_stages(&target, &mut progress)?;
        if is_done && erase.finish {
            self.overlay.remove(key);
            erase.key.iter().try_for_each(|key| self.mark_erasure_done(key))?;
        } else {
            self.store_progress(key, progress, target.is_home);
        }
        Ok(if is_done { State::Committed } else { State::Pending })
    }

    /// Whether a prepared transaction may still write to `id` in a deleted collection. The deletion has waited only for
    /// those in the listed collections.
    fn is_locked_in_deleted(&self, id: &str) -> bool {
        let is_closed = |collection| self.indexes.closed().contains(collection);
        self.transactions.locked_in((Bound::Unbounded, Bound::Unbounded)).any(|key| {
            keys::parse_collection(key).is_some_and(is_closed)
                && keys::parse_key(key).is_some_and(|key| key.id == id)
        })
    }

    /// Returns whether all stages are done.
    fn erase_stages(&mut self, target: &ErasureTarget, progress: &mut Progress) -> Result<bool, StoreError> {
        let mut budget = STEP_BYTES;
        loop {
            if progress.through == 0 {
                (progress.through, progress.through_ms) =
                    (self.header.end_of(self.entry), self.header.time_ms);
            }
            if progress.stage() == Stage::Sessions {
                // The cached pages would bring the documents back.
                std::mem::take(&mut self.sessions).write_back(&mut self.overlay);
            }
            for range in self.ranges_to_erase(target, progress) {
                let visit = |apply: &mut Self, key, value| apply.erase_value(target, key, value);
                if !self.visit_range(range, &mut progress.cursor, &mut budget, &visit)? {
                    return Ok(false);
                }
            }
            match progress.stage() {
                Stage::Done => return Ok(true),
                Stage::Log => {}
                Stage::LateLog if target.is_home => {
                    self.announce_erasure(target);
                    progress.cursor = Bytes::new();
                }
                Stage::LateLog
                | Stage::Reserves
                | Stage::Backlogs
                | Stage::Keys
                | Stage::OldKeys
                | Stage::Sessions => progress.cursor = Bytes::new(),
            }
            (progress.stage, progress.through) = (progress.stage + 1, 0);
        }
    }

    /// The keys of the current stage, in order. Other shards than the id's can have only responses.
    fn ranges_to_erase(&self, target: &ErasureTarget, progress: &Progress) -> Vec<KeyRange> {
        let (header, through, now_ms) = (&self.header, progress.through, progress.through_ms);
        // A leader's map can be older than the format.
        let is_known = header.has(Feature::Erasure);
        let mixed_ms = if is_known && !target.is_home { header.keys_mixed_ms.min(now_ms) } else { now_ms };
        let unlisted_ms = if is_known { header.keys_unlisted_ms } else { now_ms };
        let has_responses = mixed_ms > 0 && mixed_ms >= header.changes_trimmed_ms;
        match progress.stage() {
            Stage::Log | Stage::LateLog if target.is_home || has_responses => {
                vec![changes::record_range(header.changes_trimmed, through)]
            }
            Stage::Reserves if target.is_home => self.reserved_ranges(|id| target.covers(id), through),
            Stage::Backlogs if target.is_home => self.backlog_copy_ranges(target, through),
            Stage::Keys => vec![keys::numbered_until(keys::IDEMPOTENCY_BODY, mixed_ms)],
            Stage::OldKeys => vec![keys::numbered_until(keys::IDEMPOTENCY_AGE, unlisted_ms)],
            Stage::Sessions => {
                vec![keys::prefixed(&[keys::SESSION_REPLY]), keys::prefixed(&[keys::SESSION_PAGE])]
            }
            Stage::Log | Stage::LateLog | Stage::Reserves | Stage::Backlogs | Stage::Done => Vec::new(),
        }
    }

    /// Returns the bytes that it has read besides `value`.
    fn erase_value(&mut self, target: &ErasureTarget, key: Bytes, value: Bytes) -> Result<usize, StoreError> {
        match key.first().copied() {
            Some(keys::CHANGE | keys::RESERVED_CHANGE) => self.erase_stored_change(target, key, value)?,
            Some(keys::SUBSCRIPTION) => self.erase_backlog_copy(target, &key, value)?,
            Some(keys::IDEMPOTENCY_BODY | keys::IDEMPOTENCY_AGE) => {
                return self.erase_idempotency_record(target, &key);
            }
            _ => {
                if let Some(left) = sessions::redact(&key, value, target)? {
                    self.overlay.put(key, left.into());
                }
            }
        }
        Ok(0)
    }

    /// The erasure under `key`, unless it has lapsed.
    fn progress(&self, key: &[u8]) -> Result<Option<Progress>, StoreError> {
        let stored = self.overlay.get(key)?.map(Progress::read).transpose()?;
        Ok(stored.filter(|progress| progress.until_ms > self.header.time_ms))
    }

    fn store_progress(&mut self, key: Bytes, mut progress: Progress, holds_writes: bool) {
        progress.until_ms = self.header.time_ms.saturating_add(IDLE_TIMEOUT_MS);
        if holds_writes {
            self.header.erasing_until_ms = progress.until_ms;
        }
        self.overlay.put(key, progress.encode_to_vec().into());
    }

    /// Lets all erasures lapse.
    pub(super) fn end_erasures(&mut self) -> Result<(), StoreError> {
        self.header.erasing_until_ms = 0;
        for key in self.overlay.first(keys::prefixed(&[keys::ERASURE]), usize::MAX, |key, _| Ok(key))? {
            self.overlay.remove(key);
        }
        Ok(())
    }

    fn remove_lapsed(&mut self) -> Result<(), StoreError> {
        let until = |key: Bytes, stored: Bytes| Ok((key, Progress::read(stored)?.until_ms));
        for (key, until_ms) in self.overlay.first(keys::prefixed(&[keys::ERASURE]), TIDIED_MAX, until)? {
            if until_ms <= self.header.time_ms {
                self.overlay.remove(key);
            }
        }
        Ok(())
    }
}
