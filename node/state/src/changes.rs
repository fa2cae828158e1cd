//! Change records. Apply writes them in the batch of their effects, so they are replicated and rolled back with
//! those (I14).

mod erase;
mod history;
mod lost_ids;
mod read;
mod reserve;
mod retention;
mod rules;
#[cfg(test)]
mod tests;
mod time_repair;

use std::ops::Bound;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, ChangeKind, ChangeRecord, OpStatus};
use bytes::Bytes;
use prost::Message;

pub(crate) use history::count_seeded;
pub use read::{Query, Unreadable, oldest, read_page, scan};
pub use reserve::read_reserve;
pub use retention::{holds, is_trim_due, size_after};
pub use rules::{Rule, Rules};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, StoreError};

use crate::apply::{Apply, bytes_u64};
use crate::dedup::claims;
use crate::documents::record::{CLAIM, Record};
use crate::revive::Shift;
use crate::{View, damaged, keys};

/// A document before and after a change. `old` may have expired, and has no body in an erasure.
pub(super) struct Change<'a> {
    pub kind: ChangeKind,
    pub key: &'a [u8],
    pub old: Option<&'a Record>,
    pub new: Option<&'a Record>,
    pub restored: Option<&'a wire::Restored>,
}

/// The change that an operation with this status has made.
pub(super) fn kind_of(status: OpStatus) -> Option<ChangeKind> {
    match status {
        OpStatus::Created => Some(ChangeKind::Created),
        OpStatus::Replaced => Some(ChangeKind::Replaced),
        OpStatus::Merged => Some(ChangeKind::Merged),
        OpStatus::Deleted => Some(ChangeKind::Deleted),
        _ => None,
    }
}

/// The byte that follows the position in a key if the hash of an id comes next.
const HAS_HASH: u8 = 1;

/// The key of a document's change. After a merge, ids from different shards can have the same position.
pub(super) fn record_key(position: u64, hash: u64) -> Bytes {
    [&[keys::CHANGE][..], &position.to_be_bytes(), &[HAS_HASH], &hash.to_be_bytes()].concat().into()
}

fn key_of(record: &ChangeRecord) -> Bytes {
    let start = if record.id.is_empty() && record.hash.is_none() {
        [&[keys::CHANGE][..], &record.position.to_be_bytes(), &[0]].concat().into()
    } else {
        record_key(record.position, record.id_hash())
    };
    // Only records for backups have a key, which distinguishes them from others at the same position.
    if record.key.is_empty() { start } else { [start, record.key.clone()].concat().into() }
}

fn position_of(key: &[u8]) -> u64 {
    key.get(1..).and_then(keys::parse_number).unwrap_or(0)
}

/// The hash of the id that the record under `key` belongs to, if it has one.
pub(super) fn hash_of(key: &[u8]) -> Option<u64> {
    key.get(1 + size_of::<u64>()..)?.strip_prefix(&[HAS_HASH]).and_then(keys::parse_number)
}

/// The keys of the records in (`after`, `through`].
pub(super) fn record_range(after: u64, through: u64) -> KeyRange {
    let end =
        |position: u64| Bytes::from([&[keys::CHANGE][..], &position.to_be_bytes(), &[u8::MAX]].concat());
    (Bound::Included(end(after)), Bound::Included(end(through.max(after))))
}

pub(super) fn decode<M: Message + Default>(value: Bytes) -> Result<M, StoreError> {
    M::decode(value).map_err(|error| damaged("change feed record", &error))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Records a change at `slot` of this entry, if a rule asks for it. The change's unit begins at the entry's current slot.
    pub(super) fn record_change(&mut self, slot: usize, change: &Change<'_>) {
        if self.shard.rules.is_empty() {
            return;
        }
        let &Change { kind, key, old, new, restored } = change;
        let is_document = new.or(old).is_some_and(|record| record.flags & CLAIM == 0);
        let images = keys::parse_collection(key).and_then(|collection| self.shard.rules.images(collection));
        let Some(images) = images.filter(|_| is_document) else { return };
        let Some(wire::DocumentKey { collection, id, sort }) = keys::parse_key(key) else { return };
        if defect::has(Defect::SkipChange) && self.entry.index.is_multiple_of(16) {
            return;
        }
        let position = self.header.position(self.entry.index, slot);
        let version = new.map_or(position, |new| new.version);
        let mut record = ChangeRecord {
            position: if defect::has(Defect::FinishAtVersion) { version } else { position },
            stamp_ms: self.header.time_ms,
            kind: kind.into(),
            collection,
            id,
            sort,
            version,
            flags: new.map_or(0, |new| new.flags),
            expires_ms: new.and_then(|new| new.expires_ms),
            after: new.map(|new| new.body.clone()),
            before_version: old.map_or(0, |old| old.version),
            before_flags: old.map_or(0, |old| old.flags),
            before: old.map(|old| old.body.clone()).filter(|body| !body.is_empty()),
            unit: self.position(),
            transaction: self.unit.transaction,
            restored: restored.cloned().map(Box::new),
            ..Default::default()
        };
        record.limit_images(images);
        // An erasure leaves the documents of a deleted collection to the sweep, and one may expire first.
        record.before.take_if(|_| self.shard.indexes.closed().contains(collection));
        if self.header.has(Feature::RecordedImages) {
            record.images = self.shard.rules.collections.get(&collection).map(|rule| rule.images);
        }
        if self.records_backlogs() {
            record.queued = self.shard.queues.events_of(&record);
        }
        self.store_change(&record);
    }

    /// The mark of `op`, if a restore makes it and the data format has marks.
    pub(super) fn mark_of<'o>(&self, op: &'o wire::Op) -> Option<&'o wire::Restored> {
        op.restored().filter(|_| self.header.has(Feature::RestoredEvents))
    }

    /// A record from a backup or a dead letter, without a mark that older replicas would drop (I5).
    pub(super) fn without_unknown_mark(&self, mut record: ChangeRecord) -> ChangeRecord {
        record.restored.take_if(|_| !self.header.has(Feature::RestoredEvents));
        record
    }

    fn records_backlogs(&self) -> bool {
        self.shard.rules.all.is_some() && self.header.has(Feature::BacklogBackups)
    }

    /// Records that the backlog entry under `key` was added for `event` or, without one, removed, if a hold asks for it.
    pub(super) fn record_backlog(&mut self, key: Bytes, hash: u64, event: Option<&ChangeRecord>) {
        let position = self.position();
        // Trimming may have reached this entry, and then the hold is lost.
        if self.records_backlogs() && position > self.header.changes_trimmed {
            self.entry.slot += 1;
            self.store_change(&ChangeRecord {
                position,
                stamp_ms: self.header.time_ms,
                kind: ChangeKind::Backlog.into(),
                hash: Some(hash),
                // Older replicas would leave it out (I5).
                seek: if self.header.has(Feature::DefinitionHistory) { self.entry.seek } else { 0 },
                after: event.map(|record| record.encode_to_vec().into()),
                unit: position,
                key,
                ..Default::default()
            });
        }
    }

    /// Records the idempotency record that `unit` has just stored, if a hold asks for it.
    pub(super) fn record_idempotency(&mut self, unit: &wire::Unit) -> Result<(), StoreError> {
        let (Some(_), Some(idempotency)) = (self.shard.rules.all, &unit.idempotency) else { return Ok(()) };
        let key = keys::idempotency(&idempotency.key, idempotency.position);
        let (outcome, claim) = claims::separate(&key, self.overlay.get(&key)?.unwrap_or_default());
        let (position, id) = (self.position(), unit.ops.first().map(|op| op.id.clone()).unwrap_or_default());
        let claim = claim.map(|(key, value)| (idempotency.key.clone(), key, value));
        for (id, key, value) in [(id, key, outcome)].into_iter().chain(claim) {
            self.store_change(&ChangeRecord {
                position,
                stamp_ms: self.header.time_ms,
                kind: ChangeKind::Key.into(),
                id,
                after: Some(value),
                unit: position,
                key,
                ..Default::default()
            });
        }
        Ok(())
    }

    /// Shifts the versions in a record, whose events may still be queued. It keeps its position.
    pub(super) fn shift_change(&mut self, key: Bytes, value: Bytes, shift: Shift) -> Result<(), StoreError> {
        let old_bytes = value.len();
        let record = shift.of_change(value)?;
        let grown = bytes_u64(record.encoded_len().saturating_sub(old_bytes));
        self.header.changes_bytes = self.header.changes_bytes.saturating_add(grown);
        if record.images.is_some() {
            self.count_change(record.collection, grown.cast_signed());
        }
        self.overlay.put(key, record.encode_to_vec().into());
        Ok(())
    }

    pub(super) fn store_change(&mut self, record: &ChangeRecord) {
        debug_assert!(
            record.position > self.header.changes_trimmed || defect::planted().is_some(),
            "change {} is recorded after trimming has reached {}",
            record.position,
            self.header.changes_trimmed
        );
        let (key, value) = (key_of(record), record.encode_to_vec());
        self.header.changes_bytes =
            self.header.changes_bytes.saturating_add(bytes_u64(key.len() + value.len()));
        self.header.changes_last = self.header.changes_last.max(record.position);
        self.batch.recorded.insert(record.collection);
        if record.images.is_some() {
            self.count_change(record.collection, bytes_u64(key.len() + value.len()).cast_signed());
        }
        self.overlay.put(key, value.into());
    }
}
