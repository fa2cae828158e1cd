//! Notes whose records have left the log, so that the watcher of a quiet id can resume. Format 6.
//!
//! An id's documents cannot tell whether it has changed: an item may have been created and deleted, in any collection.
//! A note for every id would grow for ever. So only the newest notes are kept, and one position stands for the others.

use std::collections::BTreeMap;

use borough_proto::cluster::key::hash_id;
use prost::Message;

// All replicas must agree on these two: they are part of the log's meaning.
/// The notes that a trim entry keeps.
pub(super) const IDS_MAX: usize = 256;
/// The notes that a write keeps if it trims. It stores them again, which must cost next to nothing.
pub(super) const IDS_AS_WRITTEN_MAX: usize = 16;

#[derive(Clone, PartialEq, Message)]
pub(super) struct LostIds {
    /// Any id may have lost records up to this position.
    #[prost(uint64, tag = "1")]
    floor: u64,
    /// The position of an id's newest lost record, by the low half of its hash. Ids that collide expire together.
    #[prost(btree_map = "fixed32, uint64", tag = "2")]
    newest: BTreeMap<u32, u64>,
}

impl LostIds {
    pub fn unknown_through(floor: u64) -> Self {
        Self { floor, newest: BTreeMap::new() }
    }

    /// The position after which the log has every record of `id`.
    pub fn start(&self, id: &str) -> u64 {
        self.floor.max(self.newest.get(&(hash_id(id) as u32)).copied().unwrap_or(0))
    }

    pub fn note(&mut self, hash: u64, position: u64) {
        let newest = self.newest.entry(hash as u32).or_default();
        *newest = position.max(*newest);
    }

    /// Replaces all but the newest `count` notes with a higher floor.
    pub fn limit(&mut self, count: usize) {
        if let Some(last_dropped) = self.newest.len().checked_sub(count + 1) {
            let mut positions: Vec<u64> = self.newest.values().copied().collect();
            self.forget_through(*positions.select_nth_unstable(last_dropped).1);
        }
    }

    /// Drops the notes that are of no use because the `later` ones, from after the position `merge`, have a higher floor.
    pub fn drop_outdated(&mut self, later: &Self, merge: u64) {
        if later.floor > merge {
            self.forget_through(later.floor);
        }
    }

    fn forget_through(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        self.newest.retain(|_, position| *position > floor);
    }

    /// Adds the `earlier` notes, which say what was lost up to the merge at the position `merge`.
    pub fn extend_back(&mut self, earlier: &Self, merge: u64) {
        self.floor = if self.floor > merge { self.floor.max(earlier.floor) } else { earlier.floor };
        for (&hash, &position) in &earlier.newest {
            self.note(hash.into(), position);
        }
    }
}
