//! What apply reads: documents from the cache if it has them, and everything else from the engine.
//!
//! A stale cache entry would make replicas differ (I5). None exists between two batches, because apply is the only
//! writer of a space and updates the cache before it starts the next batch (I7). A snapshot or a restart opens a new
//! instance of the space, which has no entries, and a restore writes through apply. Only a batch that fails halfway
//! could leave a stale entry, so apply stops using the cache after that.
//!
//! The view also counts the batch's memory, and fails every read once that is refused. Whatever makes an entry large
//! reads as it goes, so no kind of entry needs an estimate of its own.

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use borough_node_storage::store::snapshot::{Instance, VersionedSpace};
use borough_node_storage::store::{KeyRange, Scan, StoreError, Visited, Visitor};
use borough_state::View;
use borough_state::index::collection_of;
use bytes::Bytes;

use crate::base::apply_memory::Room;
use crate::base::cache::Cache;

/// A value that was read counts this often, because apply may keep it, and is likely to write as much.
const READ_FACTOR: usize = 2;
/// An entry counts this often, because it is decoded, and its documents are stored and recorded.
const ENTRY_FACTOR: usize = 4;

pub(crate) struct ApplyView<'a> {
    space: &'a VersionedSpace,
    cache: &'a Cache,
    /// The instance whose entries equal the space's documents, if there is one.
    cached_as: Option<Instance>,
    pub room: Room<'a>,
    /// The memory for the batch's entries and reads so far.
    input_bytes: AtomicUsize,
}

/// The record of `key`, if it is a document and the cache has it.
pub(super) fn cached(cache: &Cache, cached_as: Option<Instance>, key: &[u8]) -> Option<Option<Bytes>> {
    collection_of(key).and(cached_as).and_then(|instance| cache.peek(instance, key))
}

impl<'a> ApplyView<'a> {
    pub(super) fn new(
        space: &'a VersionedSpace,
        cache: &'a Cache,
        cached_as: Option<Instance>,
        room: Room<'a>,
    ) -> Self {
        Self { space, cache, cached_as, room, input_bytes: AtomicUsize::new(0) }
    }

    /// Whether there is memory to decode and apply another entry of this size.
    pub(super) fn admits_entry(&self, bytes: usize) -> bool {
        self.add_input(ENTRY_FACTOR * bytes).is_ok()
    }

    fn add_input(&self, bytes: usize) -> Result<(), StoreError> {
        self.input_bytes.fetch_add(bytes, Relaxed);
        self.reserve(0)
    }
}

impl View for ApplyView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = cached(self.cache, self.cached_as, key).map_or_else(|| self.space.get(key), Ok)?;
        self.add_input(READ_FACTOR * value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.space.scan(range, reverse).map(|entry| {
            let (key, value) = entry?;
            self.add_input(READ_FACTOR * (key.len() + value.len()))?;
            Ok((key, value))
        }))
    }

    /// The records are only lent, so the visitor reserves what it keeps.
    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        self.space.visit(range, reverse, visitor)
    }

    fn reserve(&self, written_bytes: usize) -> Result<(), StoreError> {
        if self.room.fits(self.input_bytes.load(Relaxed) + written_bytes) {
            return Ok(());
        }
        let detail = "the batch has to wait for memory".to_owned();
        Err(StoreError::Engine { operation: "apply", space: "of the shard".to_owned(), detail })
    }
}
