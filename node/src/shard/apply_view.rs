//! What apply reads: documents from the cache if it has them, and everything else from the engine.
//!
//! A stale cache entry would make replicas differ (I5). None exists between two batches, because apply is the only
//! writer of a space and updates the cache before it starts the next batch (I7). A snapshot or a restart opens a new
//! instance of the space, which has no entries, and a restore writes through apply. Only a batch that fails halfway
//! could leave a stale entry, so apply stops using the cache after that.

#[cfg(test)]
mod tests;

use borough_node_storage::store::snapshot::{Instance, VersionedSpace};
use borough_node_storage::store::{KeyRange, Scan, StoreError};
use borough_state::View;
use borough_state::index::collection_of;
use bytes::Bytes;

use crate::base::cache::Cache;

pub(super) struct ApplyView<'a> {
    pub space: &'a VersionedSpace,
    pub cache: &'a Cache,
    /// The instance whose entries equal the space's documents, if there is one.
    pub cached_as: Option<Instance>,
}

/// The record of `key`, if it is a document and the cache has it.
pub(super) fn cached(cache: &Cache, cached_as: Option<Instance>, key: &[u8]) -> Option<Option<Bytes>> {
    collection_of(key).and(cached_as).and_then(|instance| cache.peek(instance, key))
}

impl View for ApplyView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        cached(self.cache, self.cached_as, key).map_or_else(|| self.space.get(key), Ok)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.space.scan(range, reverse)
    }
}
