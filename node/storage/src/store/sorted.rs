//! Records in key order, which an engine can write straight into a table: see [`Space::ingest`].

use bytes::Bytes;

use super::{Batch, Space, StoreError};

/// Records of this size make a table about as large as those of a compaction.
const TABLE_BYTES: usize = 16 << 20;
/// What a record takes in memory besides its bytes.
const RECORD_BYTES: usize = 96;
/// The size of the batches for an engine that has no tables.
const BATCH_BYTES: usize = 32 << 10;

/// Records with strictly ascending keys. `lsm-tree` panics on any others, and they may come from a peer (I10).
#[derive(Debug, Default)]
pub struct Sorted {
    batch: Batch,
    bytes: usize,
}

/// A key was not above the one before it.
#[derive(Debug, thiserror::Error)]
#[error("the keys are not in ascending order")]
pub struct Unsorted;

impl Sorted {
    /// # Errors
    /// [`Unsorted`] unless `key` is above all keys so far. The record is then not added.
    pub fn push(&mut self, key: Bytes, value: Bytes) -> Result<(), Unsorted> {
        if self.batch.changes.last().is_some_and(|(last, _)| *last >= key) {
            return Err(Unsorted);
        }
        self.bytes += RECORD_BYTES + key.len() + value.len();
        self.batch.changes.push((key, Some(value)));
        Ok(())
    }

    /// The approximate memory that the records take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.batch.changes.is_empty()
    }

    /// Whether there is enough for a table. Each table takes a file descriptor, so only the last should be smaller.
    pub fn is_full(&self) -> bool {
        self.bytes >= TABLE_BYTES
    }

    pub(super) fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Writes the records as ordinary batches.
    pub(super) fn apply_to(self, space: &(impl Space + ?Sized)) -> Result<(), StoreError> {
        self.batch.split(BATCH_BYTES).try_for_each(|batch| space.apply_and_drain(batch))
    }
}
