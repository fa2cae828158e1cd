//! Removes an erased id's documents from change records. Format 4. `crate::maintenance::erase` defines the terms.
//!
//! The record of a deletion or an expiry only loses its image of the old document. The record of a write would mean
//! nothing without its document, so it gets the kind `Erased`: feeds skip it, and backups read it as a deletion. If the
//! write had replaced an expired document, that expiry remains an event.

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::decode;
use crate::maintenance::erase::ErasureTarget;
use crate::subscriptions::{backup, has_event};
use crate::{Apply, View, dedup};

impl ErasureTarget {
    /// Redacts a change record of any kind. Returns `None` if the record has no copy.
    fn redact_record(&self, record: &ChangeRecord) -> Result<Option<ChangeRecord>, StoreError> {
        // Two kinds of records for backups wrap another value in `after`.
        match (record.kind(), record.after.clone()) {
            (ChangeKind::Key, Some(idempotency_record)) => {
                let redacted = dedup::erase::redact(idempotency_record, self)?;
                Ok(redacted.map(|after| ChangeRecord { after: Some(after), ..record.clone() }))
            }
            (ChangeKind::Backlog, Some(change)) if record.hash == Some(self.hash) => {
                self.redact_backlog_record(record, change)
            }
            _ => Ok(self.redact_change(record)),
        }
    }

    /// Redacts a `record` which tells backups that an event of the encoded `change` has entered a backlog.
    fn redact_backlog_record(
        &self,
        record: &ChangeRecord,
        change: Bytes,
    ) -> Result<Option<ChangeRecord>, StoreError> {
        let events = backup::change_of(record)?.map(|added| added.events).unwrap_or_default();
        let change: ChangeRecord = decode(change)?;
        let Some(redacted) = self.redact_change(&change) else { return Ok(None) };
        let stays_in_backlog = events.iter().all(|queued| has_event(&redacted, queued.event));
        // A backlog record without `after` tells backups that the event has left the backlog.
        let after = stays_in_backlog.then(|| Bytes::from(redacted.encode_to_vec()));
        Ok(Some(ChangeRecord { after, ..record.clone() }))
    }

    /// Redacts the record of a document's change. Returns `None` if the record has no copy.
    pub(crate) fn redact_change(&self, record: &ChangeRecord) -> Option<ChangeRecord> {
        if record.id != self.id || !self.covers(record.collection) {
            return None;
        }
        let is_write =
            matches!(record.kind(), ChangeKind::Created | ChangeKind::Replaced | ChangeKind::Merged);
        if is_write {
            Some(erased_write(record))
        } else {
            record.before.is_some().then(|| ChangeRecord { before: None, ..record.clone() })
        }
    }
}

/// What remains of the record of a write. The fields are listed one by one, so that a field which is added to change
/// records later cannot carry a document's data through an erasure.
fn erased_write(record: &ChangeRecord) -> ChangeRecord {
    // In the record of a creation, `before_version` says that an expired document was replaced.
    let expired_version = if record.kind() == ChangeKind::Created { record.before_version } else { 0 };
    let mut erased = ChangeRecord {
        position: record.position,
        stamp_ms: record.stamp_ms,
        kind: ChangeKind::Erased.into(),
        collection: record.collection,
        id: record.id.clone(),
        sort: record.sort.clone(),
        version: record.position,
        unit: record.unit,
        images: record.images,
        before_version: expired_version,
        transaction: record.transaction,
        origin: record.origin,
        written_position: record.written_position,
        queued_ms: record.queued_ms,
        ..Default::default()
    };
    erased.queued = record.queued.iter().filter(|queued| has_event(&erased, queued.event)).copied().collect();
    erased
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Removes the copies from a record of the change log, and from the backlog entries that point to the record.
    pub(crate) fn erase_logged_change(
        &mut self,
        target: &ErasureTarget,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), StoreError> {
        let record: ChangeRecord = decode(value)?;
        let Some(redacted) = target.redact_record(&record)? else { return Ok(()) };
        // A backup with an earlier cut cannot be exact any more. `erased_at` tells it to move on to a later cut.
        let stored =
            ChangeRecord { erased_at: self.header.position(self.entry.index, 0), ..redacted.clone() };
        self.install_change(key, Some(&Bytes::from(stored.encode_to_vec())))?;
        self.erase_events(&record, &redacted)
    }

    /// Removes the copies from a record in a collection's reserve. No backlog entry points to such a record, because
    /// trimming has given each entry its own copy.
    pub(crate) fn erase_reserved_change(
        &mut self,
        target: &ErasureTarget,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), StoreError> {
        let old_bytes = value.len();
        let record: ChangeRecord = decode(value)?;
        if let Some(redacted) = target.redact_record(&record)? {
            self.replace_reserved(key, old_bytes, &redacted);
        }
        Ok(())
    }

    /// Adds a record for each covered collection that has a change feed. Routers buffer recent changes, and would go on
    /// serving the erased documents unless such a record told them to drop those changes.
    pub(crate) fn announce_erasure(&mut self, target: &ErasureTarget) {
        let recorded = self.shard.rules.collections.keys().copied();
        let mut covered: Vec<u32> = recorded.filter(|&collection| target.covers(collection)).collect();
        // A backup needs one too, so that a restore does not undo the erasure unasked.
        if covered.is_empty()
            && self.shard.rules.all.is_some()
            && Feature::PartitionRestore.is_in(self.header.format)
        {
            covered.push(0);
        }
        let scope_name =
            if self.header.has(Feature::NamedErasures) { target.scope_name.as_str() } else { "" };
        for collection in covered {
            self.record_in_next_slot(ChangeRecord {
                kind: ChangeKind::Erasure.into(),
                collection,
                id: target.id.clone(),
                key: Bytes::copy_from_slice(scope_name.as_bytes()),
                ..Default::default()
            });
        }
    }

    /// Stores `record` as a unit of its own.
    pub(crate) fn record_in_next_slot(&mut self, record: ChangeRecord) {
        let position = self.position();
        let stamp_ms = self.header.time_ms;
        self.entry.slot += 1;
        self.store_change(&ChangeRecord { position, stamp_ms, unit: position, ..record });
    }
}
