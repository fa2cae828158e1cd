//! Remembers which deleted collections have no documents left in a replica, so that sweeps do not look at them again.
//!
//! Documents can still arrive in one: from a leader with an old map, a prepared transaction or a merge. Only the leader's
//! search for work uses this. Nothing here is stored or replicated.

use std::ops::Range;

use borough_node_storage::store::StoreError;
use borough_node_storage::store::snapshot::{Instance, VersionedSpace};
use bytes::Bytes;
use parking_lot::Mutex;

use super::expire::first_with_documents;
use crate::keys;

/// The emptied collections of one replica.
#[derive(Debug, Default)]
pub struct Emptied(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Installing a snapshot replaces the space.
    space: Option<Instance>,
    /// In order.
    ids: Vec<Range<u32>>,
}

impl Known {
    fn find(&self, id: u32) -> Option<usize> {
        let at = self.ids.partition_point(|ids| ids.end <= id);
        self.ids.get(at).filter(|ids| ids.start <= id).map(|_| at)
    }

    fn covers(&self, ids: &Range<u32>) -> bool {
        self.find(ids.start).and_then(|at| self.ids.get(at)).is_some_and(|known| ids.end <= known.end)
    }

    fn forget(&mut self, id: u32) {
        if let Some(at) = self.find(id) {
            self.ids.remove(at);
        }
    }
}

impl Emptied {
    /// The first of the `deleted` collections that still has documents. `deleted` must be in order.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn first_left(
        &self,
        space: &VersionedSpace,
        deleted: &[Range<u32>],
    ) -> Result<Option<u32>, StoreError> {
        // They count as emptied before they are read, so that a write that the scan misses takes that back.
        let now = Known { space: Some(space.instance()), ids: deleted.to_vec() };
        let before = std::mem::replace(&mut *self.0.lock(), now);
        let is_unknown = |ids: &&Range<u32>| before.space != Some(space.instance()) || !before.covers(ids);
        let unknown: Vec<_> = deleted.iter().filter(is_unknown).cloned().collect();
        let found = first_with_documents(space, &unknown);
        let empty_below = found.as_ref().map_or(0, |id| id.unwrap_or(u32::MAX));
        let mut known = self.0.lock();
        unknown.iter().filter(|ids| ids.end > empty_below).for_each(|ids| known.forget(ids.start));
        found
    }

    /// Call it with a batch's changes of documents, once the space has them.
    pub fn after_batch(&self, documents: &[(Bytes, Option<Bytes>)]) {
        let mut known = self.0.lock();
        let written = documents.iter().filter(|(_, record)| record.is_some());
        written.filter_map(|(key, _)| keys::parse_collection(key)).for_each(|id| known.forget(id));
    }
}
