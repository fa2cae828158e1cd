//! Takes an id's documents out of idempotency records. The rest stays, so a repeat is still not applied. Format 4.
//!
//! A record that was stored below format 4, or that came from a backup, may not say whose documents it holds.
//! Such a record loses every document that might belong to the erased id.

use borough_proto::format::Feature;
use borough_proto::wire::{self, ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::KeyRecord;
use crate::erase::ErasureTarget;
use crate::store::StoreError;
use crate::{Apply, View, keys};

impl KeyRecord {
    /// Returns whether it had a document of `target`.
    fn erase(&mut self, target: &ErasureTarget) -> bool {
        let hash = self.hash;
        let erased = self.reply.as_mut().is_some_and(|reply| target.redact_reply(reply, hash));
        self.erasures = self.erasures.saturating_add(erased.into());
        erased
    }
}

/// What is left of the `stored` record, if it has something to erase.
pub(crate) fn redact(stored: Bytes, target: &ErasureTarget) -> Result<Option<Bytes>, StoreError> {
    let mut record = KeyRecord::read(stored)?;
    Ok(record.erase(target).then(|| record.encode_to_vec().into()))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Notes how far erasures must look for the documents of a record that is being stored.
    pub(super) fn raise_erasure_bounds(&mut self, record: &KeyRecord) {
        let Some(reply) = record.reply.as_ref().filter(|_| self.header.has(Feature::Erasure)) else { return };
        for op in reply.ops.iter().filter(|op| !op.document.is_empty()) {
            if reply.ops.len() > 1 && Some(op.owner_hash) != record.hash {
                self.header.keys_mixed_ms = self.header.keys_mixed_ms.max(record.stamp_ms);
            }
            if record.caller.is_none() {
                self.header.keys_unlisted_ms = self.header.keys_unlisted_ms.max(record.stamp_ms);
            }
        }
    }

    /// Erases the record that `entry` of the age index, or of the index of bodies, stands for. Returns the bytes read.
    pub(crate) fn erase_idempotency_record(
        &mut self,
        target: &ErasureTarget,
        entry: &[u8],
    ) -> Result<usize, StoreError> {
        let age = keys::with_prefix(keys::IDEMPOTENCY_AGE, entry);
        let Some(key) = self.overlay.get(&age)? else { return Ok(0) };
        let stored = self.overlay.get(&key)?.unwrap_or_default();
        let (bytes, mut record) = (stored.len(), KeyRecord::read(stored)?);
        if record.erase(target) {
            self.remove_key(age, key.clone())?;
            self.store_key(key.clone(), &record)?;
            if self.rules.all.is_some() {
                // A standby replaces its copy. Other ids' documents stay out, as their erasures may have passed the log.
                record.drop_body();
                self.record_in_next_slot(ChangeRecord {
                    kind: ChangeKind::Key.into(),
                    hash: record.hash,
                    after: Some(record.encode_to_vec().into()),
                    key,
                    ..Default::default()
                });
            }
        }
        Ok(bytes)
    }

    /// Makes a repeat of the request that has finished an erasure say so.
    pub(crate) fn mark_erasure_done(&mut self, key: &wire::Idempotency) -> Result<(), StoreError> {
        let key = keys::idempotency(&key.key, key.position);
        let Some(stored) = self.overlay.get(&key)? else { return Ok(()) };
        let mut record = self.remove_key(KeyRecord::read(stored)?.age(), key.clone())?;
        record.reply.iter_mut().flat_map(|reply| &mut reply.ops).for_each(|op| op.more = false);
        record.erasures = record.erasures.saturating_add(1);
        self.store_key(key, &record)
    }
}
