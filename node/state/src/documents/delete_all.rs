//! Deletes the documents of one id, as many as one entry may. Each gets its own position, and all are one unit.
//!
//! It waits for every transaction that has a lock among them, so none is applied in part or after a `done`.
//!
//! There is no range lock, so a stream of transactions on new sort keys can keep a deletion waiting until its
//! deadline. Apply chooses the documents, so the size of a step is part of the data format (I5).

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, ChangeKind, OpStatus};
use bytes::Bytes;

use super::record::Record;
use crate::apply::refusal::Stop;
use crate::changes::Change;
use crate::txn::Table;
use crate::{Apply, View, keys, status};

/// A step ends after this many documents, or once it has passed this many bytes. All replicas must agree on both.
pub(crate) const STEP_DOCUMENTS_MAX: usize = 1000;
pub(crate) const STEP_BYTES_MAX: usize = 4 << 20;

fn range(collection: u32, id: &str) -> KeyRange {
    keys::prefixed(&keys::partition(collection, id, 0))
}

/// The locked documents that `op` has to wait for, if it deletes a partition.
pub fn locked_for(table: &Table, op: &wire::Op) -> Vec<Bytes> {
    if table.lock_count() == 0 || !matches!(op.action, Some(Action::DeleteAll(_))) {
        return Vec::new();
    }
    op.collections().flat_map(|collection| table.locked_in(range(collection, &op.id))).cloned().collect()
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn delete_all(&mut self, op: &wire::Op, all: &wire::DeleteAll) -> Result<wire::OpReply, Stop> {
        if !locked_for(&self.shard.transactions, op).is_empty() {
            return Err(status(OpStatus::Blocked).into());
        }
        let now_ms = self.header.time_ms;
        for &collection in &all.protected {
            let (found, more) = self.first_documents(&[collection], &op.id)?;
            if more || found.iter().any(|(_, record)| record.is_visible(now_ms)) {
                return Err(wire::OpReply { index: collection, ..status(OpStatus::Protected) }.into());
            }
        }
        // Protected collections have only expired documents left, which an erasure cannot leave to the sweep.
        let collections: Vec<_> =
            if all.erase { op.collections().collect() } else { all.collections.clone() };
        let (found, more) = self.first_documents(&collections, &op.id)?;
        let mut reply = if collections.iter().any(|&collection| self.shard.indexes.is_guarded(collection)) {
            let first = found.into_iter().map(|(key, _)| key).collect();
            self.delete_referrers_first(&op.id, first, &collections, all.erase)?
        } else {
            self.delete_in_order(found, all.erase)?
        };
        reply.more |= more;
        if all.erase {
            let began = self.begin_erasure(op, collections)?;
            reply.version = if reply.more { 0 } else { began };
            reply.more = true;
        }
        Ok(reply)
    }

    fn delete_in_order(
        &mut self,
        found: Vec<(Bytes, Record)>,
        erases: bool,
    ) -> Result<wire::OpReply, StoreError> {
        let (mut slot, mut deleted) = (self.entry.slot, 0);
        for (key, old) in found {
            let visible = old.is_visible(self.header.time_ms);
            let kind = if visible { ChangeKind::Deleted } else { ChangeKind::Expired };
            let shown = Record { body: if erases { Bytes::new() } else { old.body.clone() }, ..old };
            self.record_change(
                slot,
                &Change { kind, key: &key, old: Some(&shown), new: None, restored: None },
            );
            self.replace(key, Some(&old), None)?;
            slot += 1;
            deleted += u32::from(visible);
        }
        self.entry.slot = slot;
        Ok(wire::OpReply { deleted, ..status(OpStatus::Deleted) })
    }

    /// The documents of one step, expired ones included, and whether there are more.
    fn first_documents(
        &self,
        collections: &[u32],
        id: &str,
    ) -> Result<(Vec<(Bytes, Record)>, bool), StoreError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for entry in collections.iter().flat_map(|&collection| self.overlay.scan(range(collection, id))) {
            let (key, record) = entry?;
            if found.len() == STEP_DOCUMENTS_MAX || bytes >= STEP_BYTES_MAX {
                return Ok((found, true));
            }
            bytes += record.len();
            found.push((key, Record::decode(&record)?));
        }
        Ok((found, false))
    }
}
