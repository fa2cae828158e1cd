//! Change records. Apply writes them in the batch of their effects, so they are replicated and rolled back with those.

mod read;
mod retention;
mod rules;
#[cfg(test)]
mod tests;

use std::ops::Bound;

use borough_proto::wire::{self, ChangeKind, ChangeRecord, OpStatus};
use bytes::Bytes;
use prost::Message;

pub use read::{Query, Unreadable, oldest, read_page, scan};
pub use retention::{holds, is_trim_due};
pub use rules::{Rule, Rules};

use super::apply::{Apply, bytes_u64};
use super::record::{CLAIM, Record};
use super::{Header, View, damaged, keys};
use crate::defect::{self, Defect};
use crate::store::{KeyRange, StoreError};

/// A document before and after a change. `held` may have expired.
pub(super) struct Change<'a> {
    pub kind: ChangeKind,
    pub key: &'a [u8],
    pub held: Option<&'a Record>,
    pub new: Option<&'a Record>,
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

/// `suffix` tells apart the records of one position.
pub(super) fn record_key(position: u64, suffix: &[u8]) -> Bytes {
    [&[keys::CHANGE][..], &position.to_be_bytes(), suffix].concat().into()
}

/// The keys of the records in (`after`, `through`].
pub(super) fn record_range(after: u64, through: u64) -> KeyRange {
    let end = |position| record_key(position, &[u8::MAX]);
    (Bound::Included(end(after)), Bound::Included(end(through.max(after))))
}

pub(super) fn decode<M: Message + Default>(value: Bytes) -> Result<M, StoreError> {
    M::decode(value).map_err(|error| damaged("change feed record", &error))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Records a change at `slot` of this entry, if a rule asks for it. Its unit begins at `self.position`.
    pub(super) fn record_change(&mut self, slot: usize, change: &Change<'_>) {
        if self.rules.is_empty() {
            return;
        }
        let &Change { kind, key, held, new } = change;
        let is_document = new.or(held).is_some_and(|record| record.flags & CLAIM == 0);
        let images = keys::parse_collection(key).and_then(|collection| self.rules.images(collection));
        let Some(images) = images.filter(|_| is_document) else { return };
        let Some(wire::DocumentKey { collection, id, sort }) = keys::parse_key(key) else { return };
        if defect::has(Defect::SkipChange) && self.entry.is_multiple_of(16) {
            return;
        }
        let position = self.header.position(self.entry, slot);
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
            before_version: held.map_or(0, |held| held.version),
            before_flags: held.map_or(0, |held| held.flags),
            before: held.map(|held| held.body.clone()),
            unit: self.header.position(self.entry, self.position),
            transaction: self.transaction,
            ..Default::default()
        };
        record.limit_images(images);
        self.store_change(&record, &[]);
    }

    /// Records the idempotency record that unit `number` of this entry has just stored, if a hold asks for it.
    pub(super) fn record_idempotency(&mut self, number: usize, unit: &wire::Unit) -> Result<(), StoreError> {
        let (Some(_), Some(idempotency)) = (self.rules.all, &unit.idempotency) else { return Ok(()) };
        let key = keys::idempotency(&idempotency.key, idempotency.position);
        let position = self.header.position(self.entry, self.position);
        let record = ChangeRecord {
            position,
            stamp_ms: self.header.time_ms,
            kind: ChangeKind::Key.into(),
            id: unit.ops.first().map(|op| op.id.clone()).unwrap_or_default(),
            after: self.overlay.get(&key)?,
            unit: position,
            key,
            ..Default::default()
        };
        self.store_change(&record, &bytes_u64(number).to_be_bytes());
        Ok(())
    }

    fn store_change(&mut self, record: &ChangeRecord, suffix: &[u8]) {
        let (key, value) = (record_key(record.position, suffix), record.encode_to_vec());
        self.header.changes_bytes =
            self.header.changes_bytes.saturating_add(bytes_u64(key.len() + value.len()));
        self.header.changes_last = self.header.changes_last.max(record.position);
        self.overlay.put(key, value.into());
    }

    /// The planted defect that keeps the records of a unit that is rolled back.
    pub(super) fn roll_back_but_record(&mut self, before: Header) {
        let records = self.changes_after(before.changes_last, usize::MAX).unwrap_or_default();
        self.overlay.end_unit(false);
        self.header = before;
        records.iter().for_each(|record| self.store_change(record, &[]));
    }
}
