//! The reserve: the disk space below `limits.disk-free-bytes-min`, and which groups may use it.
//!
//! Writes stop when a disk is full, and deletions when it is low. The removal of deleted collections stops a little
//! above the floor, and the catalog at the floor. A leader goes by its own disk and by those of its best quorum, which
//! the meta leader tells it.
//!
//! Backups and restarts go on even without a free byte. Their few entries fit into the log's preallocated files, and
//! their effects wait in the write buffer.
//!
//! sled frees space only by copying a whole shard, so there the reserve grows with the largest one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::GroupId;
use borough_proto::wire::DiskLevel;
use tokio::time::Instant;

use crate::base::config::LimitsConfig;

/// Enough for new log segments and a flush of the engine's write buffer, however high the limit is.
const LOW_BYTES_MAX: u64 = 128 << 20;
/// How long the meta leader's word on other disks counts. Without that leader, nobody would take it back.
const TOLD_FOR: Duration = Duration::from_secs(10);
/// The most bytes of entries that a follower accepts below the floor.
const ALLOWANCE_BYTES_MAX: u64 = 8 << 20;
/// The reserve grows to at most one part in this many of the volume.
const VOLUME_PARTS: u64 = 10;

fn low_bytes(limit: u64) -> u64 {
    (limit / 2).min(LOW_BYTES_MAX)
}

/// Whether more than half of `limit`, or more than `LOW_BYTES_MAX`, is free in `dir`. Asks the file system each time,
/// because catching up can use the reserve between two periodic checks.
pub fn has_reserve(dir: &Path, limit: u64) -> bool {
    borough_node_storage::disk::free_bytes(dir).is_ok_and(|free| free > low_bytes(limit))
}

/// What a node knows about its own reserve and those of its groups.
pub(crate) struct Reserve {
    limit: u64,
    /// The free bytes that deleting from the largest shard needs.
    needed: AtomicU64,
    /// The bytes of entries that a follower accepts below the floor. The log's spare segment has room for them, and for votes.
    whole_allowance: u64,
    /// What is left of that.
    allowance: AtomicU64,
    /// Whether the last rewrite on a full disk did not fit.
    pub(crate) lacks_room: AtomicBool,
    /// The free bytes at the last check.
    pub(crate) free: AtomicU64,
    /// Whether this disk was low or exhausted at the last check.
    pub(crate) low: AtomicBool,
    /// Whether the engine is rewriting files to free space.
    pub(crate) shrinking: AtomicBool,
    /// While disks are full: the groups whose replica here still has documents of a deleted collection.
    pub(crate) unswept: ArcSwap<BTreeSet<GroupId>>,
    told: ArcSwap<(Instant, BTreeMap<GroupId, DiskLevel>)>,
}

impl Reserve {
    pub(super) fn new(limit: u64, segment_bytes: u64) -> Self {
        let whole_allowance = ALLOWANCE_BYTES_MAX.min(segment_bytes / 4);
        Self {
            limit,
            needed: AtomicU64::new(0),
            whole_allowance,
            allowance: AtomicU64::new(whole_allowance),
            lacks_room: AtomicBool::new(false),
            free: AtomicU64::new(0),
            low: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            unswept: ArcSwap::default(),
            told: ArcSwap::from_pointee((Instant::now(), BTreeMap::new())),
        }
    }

    /// The free bytes below which the disk is full.
    pub(crate) fn bytes(&self) -> u64 {
        self.limit.max(self.needed.load(Ordering::Relaxed))
    }

    /// The free bytes above the reserve at the last check.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed).saturating_sub(self.bytes())
    }

    /// The reserve with room to delete from a sled shard of `shard_bytes` and to copy the rest. An operator who has
    /// lowered the limit wants no more than that.
    pub(crate) fn with_room_for(&self, shard_bytes: u64, volume_bytes: u64) -> u64 {
        if self.limit < LimitsConfig::default().disk_free_bytes_min {
            return self.limit;
        }
        let needed = self.floor_bytes() * 3 / 2 + shard_bytes / 2 * 5;
        needed.min(volume_bytes / VOLUME_PARTS).max(self.limit)
    }

    /// Sets the reserve to `bytes`, or to the limit if that is more.
    pub(crate) fn keep(&self, bytes: u64) {
        self.needed.store(bytes, Ordering::Relaxed);
    }

    /// Whether a full disk with `free` bytes has too little room to free the space of deleted data.
    pub(crate) fn is_stuck(&self, free: u64) -> bool {
        self.lacks_room.load(Ordering::Relaxed)
            || !(self.removes_collections(free) || self.unswept.load().is_empty())
    }

    /// The free bytes that only backups and restarts may use.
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
        if free >= self.bytes() {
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

    /// The list that was last recorded, while it counts.
    pub(crate) fn heard(&self) -> Vec<(GroupId, DiskLevel)> {
        let told = self.told.load();
        if told.0.elapsed() < TOLD_FOR { told.1.clone().into_iter().collect() } else { Vec::new() }
    }

    /// The level of the group's best quorum.
    pub(crate) fn of_quorum(&self, group: GroupId) -> DiskLevel {
        let told = self.told.load();
        told.1.get(&group).copied().filter(|_| told.0.elapsed() < TOLD_FOR).unwrap_or(DiskLevel::Free)
    }

    /// Call it while the disk is above the floor.
    pub(crate) fn renew_allowance(&self) {
        self.allowance.store(self.whole_allowance, Ordering::Relaxed);
    }

    /// Whether a follower below the floor accepts `bytes` of entries, which it does only if its group needs it.
    pub(crate) fn allows(&self, group: GroupId, bytes: u64) -> bool {
        let take = |left: u64| left.checked_sub(bytes);
        self.of_quorum(group) == DiskLevel::Exhausted
            && self.allowance.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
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

    #[test]
    fn the_reserve_follows_the_largest_shard_within_bounds() {
        let mib = |limit: u64, shard: u64| {
            let reserve = Reserve::new(limit << 20, 32 << 20);
            reserve.keep(reserve.with_room_for(shard << 20, 100_000 << 20));
            assert_eq!(reserve.level(reserve.bytes() - 1), DiskLevel::Full);
            reserve.bytes() >> 20
        };
        assert_eq!([10, 1000, 9000].map(|shard| mib(256, shard)), [256, 2596, 10_000]);
        assert_eq!([100, 20_000].map(|limit| mib(limit, 9000)), [100, 20_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn below_the_floor_a_follower_accepts_a_limited_amount_if_it_is_needed() {
        let (reserve, needs, spares) = (Reserve::new(256 << 20, 64 << 20), GroupId(1), GroupId(2));
        reserve.hear([(needs, DiskLevel::Exhausted), (spares, DiskLevel::Low)].into());
        assert!(!reserve.allows(spares, 1));
        assert_eq!([5, 5, 3, 1].map(|mib: u64| reserve.allows(needs, mib << 20)), [true, false, true, false]);
        reserve.renew_allowance();
        assert!(reserve.allows(needs, 1));
        let small = Reserve::new(256 << 20, 1 << 20);
        small.hear([(needs, DiskLevel::Exhausted)].into());
        small.renew_allowance();
        assert_eq!([257, 256].map(|kib: u64| small.allows(needs, kib << 10)), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_uses_the_reserve_only_where_that_helps_and_never_the_floor() {
        let (reserve, shard) = (Reserve::new(256 << 20, 32 << 20), GroupId(1));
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
        assert_eq!(Reserve::new(0, 32 << 20).level(0), DiskLevel::Free);
    }
}
