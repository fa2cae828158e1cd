//! Removes an erased id's documents from idempotency records. Format 4. `crate::maintenance::erase` defines the terms.
//!
//! The rest of each record stays, because a retry of its request would otherwise be applied a second time.

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::KeyRecord;
use super::periods::is_period;
use crate::maintenance::erase::ErasureTarget;
use crate::{Apply, View, keys};

impl KeyRecord {
    /// Removes the target's documents from the stored response, and returns whether there were any.
    fn remove_copies(&mut self, target: &ErasureTarget) -> bool {
        let Some(reply) = &mut self.reply else { return false };
        let changed = target.redact_reply(reply, self.hash);
        if changed {
            self.count_erasure();
        }
        changed
    }

    /// Marks the record as newer than its earlier versions, which a standby would otherwise keep.
    fn count_erasure(&mut self) {
        self.erasures = self.erasures.saturating_add(1);
    }
}

/// Redacts an encoded idempotency record. Returns `None` if the record has no copy.
pub(crate) fn redact(stored: Bytes, target: &ErasureTarget) -> Result<Option<Bytes>, StoreError> {
    let mut record = KeyRecord::read(stored)?;
    let changed = record.remove_copies(target);
    Ok(changed.then(|| record.encode_to_vec().into()))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Raises the header's bounds on the stamps that erasures scan, so that no erasure misses the documents of `record`.
    /// Call it for every record that is stored.
    pub(super) fn raise_erasure_bounds(&mut self, record: &KeyRecord) {
        if !self.header.has(Feature::Erasure) {
            return;
        }
        let Some(reply) = &record.reply else { return };
        let is_in_body_index = record.caller.is_some();
        for op in reply.ops.iter().filter(|op| !op.document.is_empty()) {
            let may_be_of_other_id = reply.ops.len() > 1 && Some(op.owner_hash) != record.hash;
            if may_be_of_other_id {
                self.header.keys_mixed_ms = self.header.keys_mixed_ms.max(record.stamp_ms);
            }
            if !is_in_body_index {
                self.header.keys_unlisted_ms = self.header.keys_unlisted_ms.max(record.stamp_ms);
            }
        }
    }

    /// Removes the copies from the idempotency record that `index_key` points to, which is a key of the age index or of
    /// the index of bodies. Returns the bytes that it has read.
    pub(crate) fn erase_idempotency_record(
        &mut self,
        target: &ErasureTarget,
        index_key: &[u8],
    ) -> Result<usize, StoreError> {
        if is_period(index_key) {
            // Its records have no documents.
            return Ok(0);
        }
        // The keys of both indexes differ only in their prefix, and only the age index has the record's key.
        let age_key = keys::with_prefix(keys::IDEMPOTENCY_AGE, index_key);
        let Some(key) = self.overlay.get(&age_key)? else { return Ok(0) };
        let stored = self.overlay.get(&key)?.unwrap_or_default();
        let read_bytes = stored.len();
        let mut record = KeyRecord::read(stored)?;
        let changed = record.remove_copies(target);
        if changed {
            // Removing the old record first keeps the counters and the index of bodies right.
            self.remove_key(age_key, key.clone())?;
            self.store_key(key.clone(), record.clone())?;
            self.record_redacted_key(key, record);
        }
        Ok(read_bytes)
    }

    /// Adds a redacted record to the change log if a backup's hold asks for it, so that a standby replaces its own.
    fn record_redacted_key(&mut self, key: Bytes, mut record: KeyRecord) {
        if self.shard.rules.all.is_none() {
            return;
        }
        // The documents of other ids are left out too. An erasure of such an id may already have scanned the change log,
        // and would miss a copy in this new change record.
        record.drop_body();
        self.record_in_next_slot(ChangeRecord {
            kind: ChangeKind::Key.into(),
            hash: record.hash,
            after: Some(record.encode_to_vec().into()),
            key,
            ..Default::default()
        });
    }

    /// Updates the stored response of the request that has finished an erasure. The response was stored with the
    /// deletion and says that copies are left, so a retry of the request would otherwise report an unfinished erasure.
    pub(crate) fn mark_erasure_done(&mut self, request_key: &wire::Idempotency) -> Result<(), StoreError> {
        let key = keys::idempotency(&request_key.key, request_key.position);
        let Some(stored) = self.overlay.get(&key)? else { return Ok(()) };
        let age_key = KeyRecord::read(stored)?.age();
        let mut record = self.remove_key(age_key, key.clone())?;
        for op in record.reply.iter_mut().flat_map(|reply| &mut reply.ops) {
            op.more = false;
        }
        record.count_erasure();
        self.store_key(key, record)
    }
}
