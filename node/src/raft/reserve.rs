//! The reserve: the disk space below `limits.disk-free-bytes-min`, and which groups may use it.
//!
//! Writes stop when a disk is full, and deletions when it is low. The removal of deleted collections stops a little
//! above the floor, and the catalog at the floor. A leader goes by its own disk and by those of its best quorum, which
//! the meta leader tells it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::GroupId;
use borough_proto::wire::DiskLevel;
use tokio::time::Instant;

/// Enough for new log segments and a flush of the engine's write buffer, however high the limit is.
const LOW_BYTES_MAX: u64 = 128 << 20;
/// How long the meta leader's word on other disks counts. Without that leader, nobody would take it back.
const TOLD_FOR: Duration = Duration::from_secs(10);

fn low_bytes(limit: u64) -> u64 {
    (limit / 2).min(LOW_BYTES_MAX)
}

/// Whether more than half of `limit`, or more than [`LOW_BYTES_MAX`], is free in `dir`. Asks the file system each time,
/// because catching up can use the reserve between two periodic checks.
pub fn has_reserve(dir: &Path, limit: u64) -> bool {
    crate::disk::free_bytes(dir).is_ok_and(|free| free > low_bytes(limit))
}

/// What a node knows about its own reserve and those of its groups.
pub(crate) struct Reserve {
    limit: u64,
    /// Whether this disk was low or exhausted at the last check.
    pub(crate) low: AtomicBool,
    /// Whether the engine is rewriting files to free space.
    pub(crate) shrinking: AtomicBool,
    /// While disks are full: the groups whose replica here still has documents of a deleted collection.
    pub(crate) unswept: ArcSwap<BTreeSet<GroupId>>,
    told: ArcSwap<(Instant, BTreeMap<GroupId, DiskLevel>)>,
}

impl Reserve {
    pub(super) fn new(limit: u64) -> Self {
        Self {
            limit,
            low: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            unswept: ArcSwap::default(),
            told: ArcSwap::from_pointee((Instant::now(), BTreeMap::new())),
        }
    }

    /// The free bytes that no change may use.
    pub(crate) fn floor_bytes(&self) -> u64 {
        low_bytes(self.limit) / 2
    }

    /// Whether a deleted collection is still removed with `free` bytes. That takes space at first, and one that is too
    /// large to finish must leave some for the catalog.
    pub(crate) fn removes_collections(&self, free: u64) -> bool {
        free > self.floor_bytes() * 3 / 2
    }

    /// The level of this node's disk when it has `free` bytes.
    pub(crate) fn level(&self, free: u64) -> DiskLevel {
        if free >= self.limit {
            DiskLevel::Free
        } else if free > low_bytes(self.limit) {
            DiskLevel::Full
        } else if free > self.floor_bytes() {
            DiskLevel::Low
        } else {
            DiskLevel::Exhausted
        }
    }

    /// Records the meta leader's list of groups that have no quorum without a full disk.
    pub(crate) fn hear(&self, full_groups: BTreeMap<GroupId, DiskLevel>) {
        self.told.store(Arc::new((Instant::now(), full_groups)));
    }

    /// The level of the group's best quorum.
    pub(crate) fn of_quorum(&self, group: GroupId) -> DiskLevel {
        let told = self.told.load();
        told.1.get(&group).copied().filter(|_| told.0.elapsed() < TOLD_FOR).unwrap_or(DiskLevel::Free)
    }

    /// Whether a follower on a full disk with `free` bytes accepts every entry of the group.
    ///
    /// A leader that needs full followers admits only what may use the reserve. One that does not need them admits any
    /// write, so they follow it only to get rid of a deleted collection, and not for as long.
    pub(crate) fn follows(&self, group: GroupId, free: impl FnOnce() -> u64) -> bool {
        if group == GroupId::META || self.of_quorum(group) != DiskLevel::Free {
            self.level(free()) < DiskLevel::Exhausted
        } else {
            self.unswept.load().contains(&group) && self.level(free()) < DiskLevel::Low
        }
    }

    /// Whether a snapshot may use the reserve, because it is small or replaces a deleted collection.
    pub(crate) fn takes_snapshot(&self, group: GroupId) -> bool {
        (group == GroupId::META || self.unswept.load().contains(&group)) && !self.low.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_follower_uses_the_reserve_only_where_that_helps_and_never_the_floor() {
        let (reserve, shard) = (Reserve::new(256 << 20), GroupId(1));
        let follows = |group| [200, 100, 64].map(|mib: u64| reserve.follows(group, || mib << 20));
        assert_eq!(follows(GroupId::META), [true, true, false]);
        assert_eq!(follows(shard), [false; 3], "its leader has a quorum with space");
        reserve.hear([(shard, DiskLevel::Full)].into());
        assert_eq!(follows(shard), [true, true, false]);
        tokio::time::advance(TOLD_FOR).await;
        assert_eq!(follows(shard), [false; 3]);
        reserve.unswept.store(Arc::new([shard].into()));
        assert_eq!(follows(shard), [true, false, false]);
        assert_eq!([97, 96].map(|mib: u64| reserve.removes_collections(mib << 20)), [true, false]);
        assert_eq!(Reserve::new(0).level(0), DiskLevel::Free);
    }
}
