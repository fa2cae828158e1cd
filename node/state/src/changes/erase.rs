//! Takes an id's documents out of change records. Format 4.
//!
//! A removal only loses its image. A write would mean nothing without its document, so feeds skip it from then on, and
//! backups take it for a removal. Only the expiry that it implied stays an event. Each record of the log notes when it
//! was rewritten, so that a backup whose cut is older can move on to a later one.

use borough_proto::wire::{ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::decode;
use crate::erase::ErasureTarget;
use crate::store::StoreError;
use crate::subscriptions::{backup, has_event};
use crate::{Apply, View, dedup, keys};

impl ErasureTarget {
    /// What is left of `record`, if it has something to erase.
    pub(crate) fn redact_record(&self, record: &ChangeRecord) -> Result<Option<ChangeRecord>, StoreError> {
        let with_after = |after| ChangeRecord { after, ..record.clone() };
        Ok(match (record.kind(), record.after.clone()) {
            (ChangeKind::Key, Some(stored)) => dedup::erase::redact(stored, self)?.map(Some).map(with_after),
            (ChangeKind::Backlog, Some(stored)) if record.hash == Some(self.hash) => {
                let events = backup::change_of(record)?.map(|change| change.events).unwrap_or_default();
                // Without a record, it says that the event has left the backlog.
                self.redact_change(&decode(stored)?).map(|left| {
                    let stays = events.iter().all(|queued| has_event(&left, queued.event));
                    with_after(stays.then(|| left.encode_to_vec().into()))
                })
            }
            _ => self.redact_change(record),
        })
    }

    /// The same for the change of a document.
    pub(crate) fn redact_change(&self, record: &ChangeRecord) -> Option<ChangeRecord> {
        if record.id != self.id || !self.covers(record.collection) {
            return None;
        }
        if !matches!(record.kind(), ChangeKind::Created | ChangeKind::Replaced | ChangeKind::Merged) {
            return record.before.is_some().then(|| ChangeRecord { before: None, ..record.clone() });
        }
        let mut left = ChangeRecord {
            position: record.position,
            stamp_ms: record.stamp_ms,
            kind: ChangeKind::Erased.into(),
            collection: record.collection,
            id: record.id.clone(),
            sort: record.sort.clone(),
            version: record.position,
            unit: record.unit,
            images: record.images,
            before_version: if record.kind() == ChangeKind::Created { record.before_version } else { 0 },
            transaction: record.transaction,
            origin: record.origin,
            written_position: record.written_position,
            queued_ms: record.queued_ms,
            ..Default::default()
        };
        left.queued = record.queued.iter().filter(|queued| has_event(&left, queued.event)).copied().collect();
        Some(left)
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Erases a record of the log together with its events, or one of a reserve, whose events have their own copies.
    pub(crate) fn erase_stored_change(
        &mut self,
        target: &ErasureTarget,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), StoreError> {
        let (old_bytes, record) = (value.len(), decode::<ChangeRecord>(value)?);
        let Some(left) = target.redact_record(&record)? else { return Ok(()) };
        if key.first() == Some(&keys::RESERVED_CHANGE) {
            self.replace_reserved(key, old_bytes, &left);
            return Ok(());
        }
        let noted = ChangeRecord { erased_at: self.header.position(self.entry, 0), ..left.clone() };
        self.install_change(key, Some(&Bytes::from(noted.encode_to_vec())))?;
        self.erase_events(&record, &left)
    }

    /// Tells the routers to drop the records that they have read before.
    pub(crate) fn announce_erasure(&mut self, target: &ErasureTarget) {
        let recorded = self.rules.collections.keys().copied().filter(|&id| target.covers(id));
        for collection in Vec::from_iter(recorded) {
            let (kind, id) = (ChangeKind::Erasure.into(), target.id.clone());
            self.record_in_next_slot(ChangeRecord { kind, collection, id, ..Default::default() });
        }
    }

    /// Stores `record` as a unit of its own.
    pub(crate) fn record_in_next_slot(&mut self, record: ChangeRecord) {
        let (position, stamp_ms) = (self.header.position(self.entry, self.position), self.header.time_ms);
        self.position += 1;
        self.store_change(&ChangeRecord { position, stamp_ms, unit: position, ..record });
    }
}
