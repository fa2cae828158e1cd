//! Erasure within one shard: removes the copies of an id's deleted documents. Format 4.
//!
//! - A **copy** is the body of a document in a change record, in a subscription's backlog or in a stored response.
//! - A **stored response** is the reply that an idempotency record or a session keeps for retries.
//! - To **redact** a value is to compute the same value without its copies.
//! - A **step** is one log entry, which does a bounded part of the work (I8).
//!
//! Copies are not indexed by id, so an erasure scans for them, and stores its cursor in the shard. Two rules keep a
//! copy from appearing behind the cursor: writes to the id wait until the erasure ends, and existing copies move only
//! to places that a later [`Stage`] scans. An erasure that gets no further step times out, so that an abandoned request
//! cannot block the id for ever. The next erasure of the id then starts over.
//!
//! `node/src/transactions/erase.rs` proposes the steps.

#[cfg(test)]
mod tests;

use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire;
use borough_proto::wire::step_reply::State;
use bytes::Bytes;
use prost::Message;

use crate::apply::visit::STEP_BYTES;
use crate::dedup::sessions;
use crate::index::Indexes;
use crate::{Apply, View, changes, damaged, keys};

// All replicas must agree on these limits.
/// An erasure times out this long after its last step.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// A new erasure checks this many stored ones, and removes those that have timed out.
const CHECKED_ERASURES_MAX: usize = 256;

/// How a shard is related to the erased id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShardRole {
    /// The id hashes to this shard. Copies can be anywhere in the shard, and writes to the id wait.
    Owner,
    /// The id hashes to another shard. Only the stored responses of transactions across shards can have copies.
    Other,
}

/// The places that an erasure scans, in this order. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Stage {
    /// The change log.
    Changes = 0,
    /// The change records that were added during the first stage. A record for backups can repeat an earlier change,
    /// and so carry a copy past the end of that stage.
    NewChanges = 1,
    /// The change records that trimming has moved from the change log to their collection's reserve.
    Reserves = 2,
    /// The change records that trimming has copied into the backlogs of subscriptions.
    Backlogs = 3,
    /// The idempotency records in the index of bodies, which lists those that have a document.
    IndexedResponses = 4,
    /// The idempotency records from before format 3. The index of bodies lacks them, so this stage reads the age index.
    UnindexedResponses = 5,
    /// The stored responses of sessions.
    Sessions = 6,
    /// No copy is left.
    Done = 7,
}

/// An erasure's progress in one shard. It does not name the id, and its key has only the id's hash.
#[derive(Clone, PartialEq, Message)]
struct Progress {
    /// The position at which the erasure began in the owning shard, which identifies it: [`wire::Erase::began`].
    #[prost(uint64, tag = "1")]
    began: u64,
    /// The shard's time at which the erasure times out.
    #[prost(uint64, tag = "2")]
    until_ms: u64,
    /// The collections to erase the id from, in ascending order.
    #[prost(uint32, repeated, tag = "3")]
    collections: Vec<u32>,
    #[prost(enumeration = "Stage", tag = "4")]
    stage: i32,
    /// The last key that the stage has read.
    #[prost(bytes = "bytes", tag = "5")]
    cursor: Bytes,
    /// The position at which the stage began, or 0 until it begins. The stage reads no later record, because writes to
    /// other ids could otherwise keep it from ending.
    #[prost(uint64, tag = "6")]
    through: u64,
    /// The shard's time at which the stage began. It limits the stages whose keys are ordered by time.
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

    /// Fixes how far the current stage reads, unless an earlier step has begun the stage.
    fn begin_stage(&mut self, position: u64, time_ms: u64) {
        if self.through != 0 {
            return;
        }
        debug_assert!(
            self.cursor.is_empty() || self.stage() == Stage::NewChanges,
            "erasure {} would skip keys: stage {:?} begins with an earlier stage's cursor",
            self.began,
            self.stage()
        );
        self.through = position;
        self.through_ms = time_ms;
    }

    fn end_stage(&mut self) {
        debug_assert!(self.stage() != Stage::Done, "erasure {} has no further stage", self.began);
        // `NewChanges` continues in the change log where `Changes` has ended.
        if self.stage() != Stage::Changes {
            self.cursor = Bytes::new();
        }
        self.stage += 1;
        self.through = 0;
    }
}

/// The `scope` of an erasure in all collections. Any other scope is the id of one collection.
const ALL_COLLECTIONS: u32 = 0;

fn progress_key(id: &str, scope: u32) -> Bytes {
    [&[keys::ERASURE][..], &hash_id(id).to_be_bytes(), &scope.to_be_bytes()].concat().into()
}

/// The documents that an erasure removes: those of one id, in some collections.
pub(crate) struct ErasureTarget {
    pub id: String,
    /// The hash of `id`.
    pub hash: u64,
    /// [`wire::Erase::scope_name`].
    pub scope_name: String,
    role: ShardRole,
    /// The collections to erase the id from, in ascending order.
    collections: Vec<u32>,
    /// The shard's indexes, which know the deleted collections.
    indexes: Arc<Indexes>,
}

impl ErasureTarget {
    /// Whether the id is erased from `collection`. Every erasure covers the deleted collections: a request cannot name
    /// them, so their copies would otherwise stay, even where one had the name that the request gives.
    pub fn covers(&self, collection: u32) -> bool {
        self.collections.binary_search(&collection).is_ok() || self.indexes.closed().contains(collection)
    }

    /// Removes the target's documents from the stored response to a unit, and returns whether there were any.
    /// `first_id_hash` is the hash of the unit's first id, if that is known.
    ///
    /// A response from before format 4, or from a backup, may not say which id or collection a document belongs to.
    /// Such a document is removed whenever it could be the target's, because keeping it could leave a copy.
    pub fn redact_reply(&self, reply: &mut wire::UnitReply, first_id_hash: Option<u64>) -> bool {
        let first_id_may_match =
            self.role == ShardRole::Owner && first_id_hash.is_none_or(|hash| hash == self.hash);
        let any_id_may_match = first_id_may_match || reply.ops.len() > 1;
        let mut changed = false;
        for op in reply.ops.iter_mut().filter(|op| !op.document.is_empty()) {
            let id_matches = if op.owner_hash == 0 { any_id_may_match } else { op.owner_hash == self.hash };
            let collection_matches = op.owner_collection == 0 || self.covers(op.owner_collection);
            if id_matches && collection_matches {
                op.document = Bytes::new();
                changed = true;
            }
        }
        changed
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Begins the erasure that `op` asks for, or restarts its timeout if it is running. Returns [`wire::Erase::began`].
    pub(crate) fn begin_erasure(&mut self, op: &wire::Op, collections: Vec<u32>) -> Result<u64, StoreError> {
        let key = progress_key(&op.id, op.collection);
        let new = Progress::new(self.header.position(self.entry.index, 0), collections);
        let progress = match self.running_erasure(&key)? {
            Some(running) if running.collections == new.collections => running,
            // A scan for other collections has passed over the copies in these, so the erasure starts over.
            Some(_) | None => {
                self.remove_timed_out_erasures()?;
                new
            }
        };
        let began = progress.began;
        self.store_erasure(key, progress, ShardRole::Owner);
        Ok(began)
    }

    /// Whether `unit` would store a document that is being erased.
    pub(crate) fn waits_for_erasure(&self, unit: &wire::Unit) -> Result<bool, StoreError> {
        if self.header.erasing_until_ms <= self.header.time_ms {
            return Ok(false);
        }
        for op in unit.ops.iter().filter(|op| op.stores()) {
            for scope in [ALL_COLLECTIONS, op.collection] {
                if self.running_erasure(&progress_key(&op.id, scope))?.is_some() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Applies one step. Returns `Pending` while copies may be left in this shard, `Committed` once none is, and
    /// `Aborted` if the erasure is not running in its owning shard.
    pub(crate) fn erase(&mut self, step: &wire::Erase) -> Result<State, StoreError> {
        let key = progress_key(&step.id, step.scope);
        let role = if step.elsewhere { ShardRole::Other } else { ShardRole::Owner };
        let running = self.running_erasure(&key)?.filter(|running| running.began == step.began);
        let mut progress = match (running, role) {
            (Some(running), _) => running,
            // The other shards learn of an erasure from its first step.
            (None, ShardRole::Other) => {
                self.remove_timed_out_erasures()?;
                Progress::new(step.began, step.collections.clone())
            }
            // Writes to the id may have resumed, and a late step must not erase the changes of the new documents.
            (None, ShardRole::Owner) => return Ok(State::Aborted),
        };
        let state = if self.erasure_must_wait(&step.id) {
            State::Pending
        } else {
            let target = self.erasure_target(step, role, &progress);
            self.scan_for_copies(&target, &mut progress)?
        };
        if state == State::Committed && step.finish {
            self.overlay.remove(key);
            if let Some(request_key) = &step.key {
                self.mark_erasure_done(request_key)?;
            }
        } else {
            self.store_erasure(key, progress, role);
        }
        Ok(state)
    }

    fn erasure_target(&self, step: &wire::Erase, role: ShardRole, progress: &Progress) -> ErasureTarget {
        debug_assert!(
            progress.collections.is_sorted(),
            "the collections of erasure {} are not sorted: {:?}",
            progress.began,
            progress.collections
        );
        ErasureTarget {
            id: step.id.clone(),
            hash: hash_id(&step.id),
            scope_name: step.scope_name.clone(),
            role,
            collections: progress.collections.clone(),
            indexes: Arc::clone(&self.shard.indexes),
        }
    }

    /// Whether a scan at this moment could miss a copy of the documents of `id`.
    fn erasure_must_wait(&self, id: &str) -> bool {
        // A time repair gives idempotency records earlier stamps, which can move them behind the cursor.
        self.header.repairing || self.is_locked_in_deleted_collection(id)
    }

    /// Whether a prepared transaction may still write to `id` in a deleted collection, which would make a new copy. The
    /// deletion of the id's documents has waited only for transactions in the collections that the request lists.
    fn is_locked_in_deleted_collection(&self, id: &str) -> bool {
        let is_deleted = |collection| self.shard.indexes.closed().contains(collection);
        self.shard.transactions.locked_in((Bound::Unbounded, Bound::Unbounded)).any(|key| {
            keys::parse_collection(key).is_some_and(is_deleted)
                && keys::parse_key(key).is_some_and(|key| key.id == id)
        })
    }

    /// Works through the stages. Returns `Committed` after the last one, or `Pending` if the step's budget ends first.
    fn scan_for_copies(
        &mut self,
        target: &ErasureTarget,
        progress: &mut Progress,
    ) -> Result<State, StoreError> {
        let mut budget_bytes = STEP_BYTES;
        loop {
            progress.begin_stage(self.header.end_of(self.entry.index), self.header.time_ms);
            let stage = progress.stage();
            if stage == Stage::Done {
                return Ok(State::Committed);
            }
            if stage == Stage::Sessions {
                // Cached session pages are written at the end of the batch, where they would overwrite the redacted ones.
                let mut cached = std::mem::take(&mut self.shard.sessions);
                cached.write_back(&mut self.overlay);
            }
            for range in self.ranges_to_erase(target, progress) {
                let visit = |apply: &mut Self, key, value| apply.erase_value(target, stage, key, value);
                let reached_end = self.visit_range(range, &mut progress.cursor, &mut budget_bytes, &visit)?;
                if !reached_end {
                    return Ok(State::Pending);
                }
            }
            // A router that dropped its buffered changes any earlier could read the copies from the change log again.
            if stage == Stage::NewChanges && target.role == ShardRole::Owner {
                self.announce_erasure(target);
            }
            progress.end_stage();
        }
    }

    /// The keys that the current stage reads, in ascending order.
    fn ranges_to_erase(&self, target: &ErasureTarget, progress: &Progress) -> Vec<KeyRange> {
        let is_owner = target.role == ShardRole::Owner;
        let through = progress.through;
        let responses_ms = self.responses_through_ms(target.role, progress);
        // Backups get idempotency records through the change log, so the log of any shard can have stored responses.
        let log_has_responses = responses_ms > 0 && responses_ms >= self.header.changes_trimmed_ms;
        match progress.stage() {
            Stage::Changes | Stage::NewChanges if is_owner || log_has_responses => {
                vec![changes::record_range(self.header.changes_trimmed, through)]
            }
            Stage::Reserves if is_owner => self.reserved_ranges(|id| target.covers(id), through),
            Stage::Backlogs if is_owner => self.backlog_copy_ranges(target, through),
            Stage::IndexedResponses => vec![keys::numbered_until(keys::IDEMPOTENCY_BODY, responses_ms)],
            Stage::UnindexedResponses => {
                vec![keys::numbered_until(keys::IDEMPOTENCY_AGE, self.unindexed_through_ms(progress))]
            }
            Stage::Sessions => {
                vec![keys::prefixed(&[keys::SESSION_REPLY]), keys::prefixed(&[keys::SESSION_PAGE])]
            }
            Stage::Changes | Stage::NewChanges | Stage::Reserves | Stage::Backlogs | Stage::Done => {
                Vec::new()
            }
        }
    }

    /// The latest stamp of an idempotency record that can have a copy.
    ///
    /// The header's bounds are maintained only from format 4. A step can come before that, if the map of this shard's
    /// leader is older than the upgrade. The scan then reads every record, here and in [`Self::unindexed_through_ms`].
    fn responses_through_ms(&self, role: ShardRole, progress: &Progress) -> u64 {
        if role == ShardRole::Other && self.header.has(Feature::Erasure) {
            self.header.keys_mixed_ms.min(progress.through_ms)
        } else {
            progress.through_ms
        }
    }

    /// The latest stamp of an idempotency record that can have a document without being in the index of bodies.
    fn unindexed_through_ms(&self, progress: &Progress) -> u64 {
        if self.header.has(Feature::Erasure) { self.header.keys_unlisted_ms } else { progress.through_ms }
    }

    /// Removes the copies from one value that `stage` has found. Returns the bytes that it has read besides `value`.
    fn erase_value(
        &mut self,
        target: &ErasureTarget,
        stage: Stage,
        key: Bytes,
        value: Bytes,
    ) -> Result<usize, StoreError> {
        match stage {
            Stage::Changes | Stage::NewChanges => self.erase_logged_change(target, key, value)?,
            Stage::Reserves => self.erase_reserved_change(target, key, value)?,
            Stage::Backlogs => self.erase_backlog_copy(target, &key, value)?,
            Stage::IndexedResponses | Stage::UnindexedResponses => {
                return self.erase_idempotency_record(target, &key);
            }
            Stage::Sessions => {
                if let Some(redacted) = sessions::redact(&key, value, target)? {
                    self.overlay.put(key, redacted.into());
                }
            }
            Stage::Done => {}
        }
        Ok(0)
    }

    /// The progress of the erasure under `key`, unless the erasure has timed out.
    fn running_erasure(&self, key: &[u8]) -> Result<Option<Progress>, StoreError> {
        let stored = self.overlay.get(key)?.map(Progress::read).transpose()?;
        Ok(stored.filter(|progress| progress.until_ms > self.header.time_ms))
    }

    /// Stores `progress` and restarts its timeout. In the owning shard, writes to the id wait until that timeout.
    fn store_erasure(&mut self, key: Bytes, mut progress: Progress, role: ShardRole) {
        progress.until_ms = self.header.time_ms.saturating_add(IDLE_TIMEOUT_MS);
        if role == ShardRole::Owner {
            // All erasures share this bound. Only a time repair sets the time back, and it ends them all.
            debug_assert!(
                progress.until_ms >= self.header.erasing_until_ms,
                "another erasure blocks writes until {}, which would fall to {}",
                self.header.erasing_until_ms,
                progress.until_ms
            );
            self.header.erasing_until_ms = progress.until_ms;
        }
        self.overlay.put(key, progress.encode_to_vec().into());
    }

    /// Ends all erasures as if they had timed out.
    pub(crate) fn end_erasures(&mut self) -> Result<(), StoreError> {
        self.header.erasing_until_ms = 0;
        for key in self.overlay.first(keys::prefixed(&[keys::ERASURE]), usize::MAX, |key, _| Ok(key))? {
            self.overlay.remove(key);
        }
        Ok(())
    }

    /// Removes the progress that abandoned erasures have left. In the shards that do not own the id, finished erasures
    /// leave theirs too, because only the owning shard gets a last step.
    fn remove_timed_out_erasures(&mut self) -> Result<(), StoreError> {
        let with_timeout = |key: Bytes, stored: Bytes| Ok((key, Progress::read(stored)?.until_ms));
        let erasures =
            self.overlay.first(keys::prefixed(&[keys::ERASURE]), CHECKED_ERASURES_MAX, with_timeout)?;
        for (key, until_ms) in erasures {
            if until_ms <= self.header.time_ms {
                self.overlay.remove(key);
            }
        }
        Ok(())
    }
}
