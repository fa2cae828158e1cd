//! A target of a split or merge: installs pages, with their cursor in the same batch (I4), and inherits the rest.

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use super::Phase;
use crate::documents::record::Record;
use crate::index::{Index, is_claim_row};
use crate::{Apply, SLOT_MAX, View, keys};

fn cursor_key(source: u32) -> Bytes {
    keys::scoped(keys::COPY_CURSOR, source, &[])
}

/// How far the target has copied `source`.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn cursor<V: View + ?Sized>(view: &V, source: u32) -> Result<Bytes, StoreError> {
    Ok(view.get(&cursor_key(source))?.unwrap_or_default())
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn create_target(&mut self, id: u64, create: &wire::CreateTarget) {
        self.header.reshard = id;
        self.header.set_phase(Phase::Filling);
        for info in &create.indexes {
            self.store_index(Index {
                info: info.clone(),
                defined_at: self.entry.index,
                built: true,
                ..Index::default()
            });
        }
    }

    /// Installs the next page. One that was read for an earlier cursor is skipped, because it may hold older values.
    pub(super) fn install_page(&mut self, page: &wire::CopyPage) -> Result<(), StoreError> {
        let key = cursor_key(page.source);
        if self.overlay.get(&key)?.unwrap_or_default() != page.after && !defect::has(Defect::InstallOldPage) {
            return Ok(());
        }
        // The bytes are copied, so that the engine's buffer does not keep the whole entry in memory.
        self.overlay.put(key, Bytes::copy_from_slice(&page.next));
        for (number, record) in (0..).zip(&page.records) {
            self.install_record(number, Bytes::copy_from_slice(&record.key), record.value.as_ref())?;
        }
        Ok(())
    }

    fn install_record(&mut self, number: u32, key: Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
        match (key.first().copied(), value) {
            (Some(keys::DOCUMENT), _) => {
                let (old, new) = (self.stored(&key)?, value.map(Record::decode).transpose()?);
                if old != new {
                    self.replace(key, old.as_ref(), new.as_ref())?;
                }
            }
            (Some(keys::ROW), _) if is_claim_row(&key) => self.install_claim_row(key, value)?,
            (Some(keys::CHANGE), _) => self.install_change(key, value)?,
            (Some(keys::RESERVED_CHANGE), _) => self.install_reserved(key, value)?,
            (Some(keys::SUBSCRIPTION), _) => self.install_event(key, value)?,
            // The target removes these two kinds by itself.
            (Some(keys::IDEMPOTENCY), Some(value)) => self.install_key(number, key, value.clone(), None)?,
            (Some(keys::IDEMPOTENCY), None) => self.drop_copied_body(key)?,
            (Some(keys::RELEASED), Some(_)) => self.overlay.put(key, self.entry.index.encode_to_vec().into()),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn finish_target(&mut self, finish: &wire::FinishTarget) -> Result<(), StoreError> {
        for source in &finish.sources {
            if !defect::has(Defect::ReuseVersions) {
                self.lift_above(source.position);
            }
            self.header.time_ms = self.header.time_ms.max(source.time_ms);
            self.header.format = self.header.format.max(source.format);
            self.header.keys_evicted_ms = self.header.keys_evicted_ms.max(source.keys_evicted_ms);
            self.close_deleted(&source.closed, 0);
            self.note_restore(source.first_restore, source.restored_ms);
        }
        if self.header.has(Feature::Erasure) {
            // The inherited change records may have responses whose keys are gone.
            self.header.keys_mixed_ms = self.header.keys_mixed_ms.max(self.header.time_ms);
        }
        let hashes = finish.hashes.unwrap_or_default();
        self.inherit_changes(hashes, &finish.sources)?;
        self.inherit_queues(hashes, &finish.sources)?;
        self.inherit_builds(&finish.sources);
        self.header.set_phase(Phase::Idle);
        finish.sources.iter().for_each(|source| self.assert_starts_above(source));
        Ok(())
    }

    /// Readers of changes and holders of versions continue from the source's (I16).
    fn assert_starts_above(&self, source: &wire::SealedSource) {
        // Compare log indexes, because the positions of a malformed source could overflow.
        let own = (self.entry.index.saturating_add(self.header.lift), self.header.time_ms);
        let theirs = (source.position >> SLOT_MAX.count_ones(), source.time_ms);
        assert!(
            (own.0 > theirs.0 && own.1 >= theirs.1) || defect::planted().is_some(),
            "a target starts at the lifted index and time {own:?}, but its source ended at {theirs:?}"
        );
    }
}
