//! Proposes the sweeps of the shards that a node leads.
//!
//! - A **sweep** is a log entry that removes a bounded number of expired documents, documents of deleted collections,
//!   old idempotency records and idle sessions (`node/state/src/maintenance/expire.rs`).
//! - A **round** sweeps each shard once, and then repeats for a bounded time where more is left. One starts every second.
//! - A shard has a **backlog** if a sweep leaves expired documents to the next one.
//! - A shard is **behind** if it has a backlog and gains documents about as fast as sweeps remove them.
//!
//! Shards normally take turns and use half of each second, so that sweeps do not crowd out requests. A shard that is
//! behind would fill the disk at that pace. It gets larger sweeps, which run beside the others and without a pause.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borough_node_storage::store::snapshot::VersionedSpace;
use borough_node_storage::store::{KeyRange, Scan, StoreError};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::{ClusterMap, GroupId, wire};
use borough_state::dedup::retention::KeyLimits;
use borough_state::{SweepLimits, View};
use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::apply_view::cached;
use super::{Shard, ShardMachine, stamp};
use crate::base::cache::Cache;
use crate::base::clock::{self, now_ms};
use crate::base::pace::Pacer;
use crate::raft::proposal;

/// How long a round repeats sweeps. The rest of the second is left to requests.
const REPEAT_MAX: Duration = Duration::from_millis(500);
/// How long a round repeats the sweeps of shards that are behind: until the next round is due.
const BEHIND_REPEAT_MAX: Duration = Duration::from_secs(1);
/// How long a round waits for one sweep to be applied.
const PROPOSE_MAX: Duration = Duration::from_secs(5);
/// The most shards that are behind and are swept at the same time.
const BEHIND_SHARDS_MAX: usize = 8;
/// A shard with a backlog is behind unless it shrinks by one document for every this many that sweeps remove.
const REMOVED_PER_SHRINK: u64 = 4;

/// Sweeps each of `shards`, and then in turns those that have more to remove, for a bounded time.
/// `keys` gives each shard's limits on idempotency records. The `pacer` slows the repeats, unless a shard is behind.
pub(crate) async fn sweep(
    shards: Vec<Shard>,
    map: &ClusterMap,
    limits: SweepLimits,
    pacer: Option<&Pacer>,
    keys: impl Fn(&ShardMachine) -> KeyLimits,
) {
    let round = SweepRound::new(map, limits, shards.len());
    let mut sweeps = Vec::new();
    for shard in &shards {
        sweeps.push(round.sweep_shard(shard, pacer, &keys));
    }
    futures::future::join_all(sweeps).await;
}

/// Those of `shards` that still have documents of a deleted collection. A shard that cannot be read is left out.
pub(crate) async fn unswept(shards: Vec<Shard>, map: Arc<ClusterMap>) -> BTreeSet<GroupId> {
    if shards.is_empty() {
        return BTreeSet::new();
    }
    let finding = crate::base::blocking::run(move || {
        let deleted = deleted_collections(&map);
        let mut unswept = BTreeSet::new();
        for shard in &shards {
            let first_left = shard.machine.emptied.first_left(&shard.group.state.space().space, &deleted);
            if matches!(first_left, Ok(Some(_))) {
                unswept.insert(shard.group.group);
            }
        }
        unswept
    });
    finding.await.unwrap_or_default()
}

/// The ids of deleted collections and indexes, as ascending ranges. Ids are given out from 1 on and never reused, so
/// these are the gaps between the ids in the map.
pub(crate) fn deleted_collections(map: &ClusterMap) -> Vec<Range<u32>> {
    let next_id = map.wire().next_collection;
    let mut live_ids: Vec<u32> = map.wire().collections.iter().map(|info| info.id).collect();
    live_ids.extend(map.wire().indexes.iter().map(|index| index.id));
    live_ids.sort_unstable();
    let mut deleted = Vec::new();
    let mut gap_start = 1;
    for gap_end in live_ids.into_iter().take_while(|&id| id < next_id).chain([next_id]) {
        if gap_start < gap_end {
            deleted.push(gap_start..gap_end);
        }
        gap_start = gap_end.saturating_add(1);
    }
    deleted
}

/// How a shard's next sweep is scheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SweepPriority {
    /// The shard takes turns with the others.
    Normal,
    /// The shard is behind, and waits only for other shards that are.
    Behind,
}

/// What a round does with a shard after one sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AfterSweep {
    /// The sweep was applied, and more may be left to remove.
    Repeat,
    /// Nothing was due, or another sweep in this round would achieve nothing.
    Stop,
}

/// What the sweeps of one round share.
struct SweepRound<'a> {
    map: &'a ClusterMap,
    /// The [`deleted_collections`] of `map`.
    deleted: Arc<[Range<u32>]>,
    limits: SweepLimits,
    started: Instant,
    /// Semaphores serve in order of arrival, so a shard with much to remove cannot starve the others.
    normal_turns: Semaphore,
    behind_turns: Semaphore,
    /// How many shards have not finished their first sweep of this round.
    first_sweeps_left: AtomicUsize,
}

impl<'a> SweepRound<'a> {
    fn new(map: &'a ClusterMap, limits: SweepLimits, shard_count: usize) -> Self {
        Self {
            map,
            deleted: deleted_collections(map).into(),
            limits,
            started: Instant::now(),
            normal_turns: Semaphore::new(1),
            behind_turns: Semaphore::new(BEHIND_SHARDS_MAX),
            first_sweeps_left: AtomicUsize::new(shard_count),
        }
    }

    /// Sweeps `shard` once, however late its turn comes, and then again while the round has time.
    async fn sweep_shard(
        &self,
        shard: &Shard,
        pacer: Option<&Pacer>,
        keys: &impl Fn(&ShardMachine) -> KeyLimits,
    ) {
        let mut is_first = true;
        loop {
            let priority = shard.sweep_priority();
            let turns = match priority {
                SweepPriority::Normal => &self.normal_turns,
                SweepPriority::Behind => &self.behind_turns,
            };
            let _turn = turns.acquire().await;
            if !is_first && !self.may_repeat(priority) {
                return;
            }
            let (key_limits, started) = (keys(&shard.machine), Instant::now());
            let next = shard.sweep_once(self, key_limits).await;
            let is_first_sweep = std::mem::take(&mut is_first);
            if is_first_sweep {
                let left = self.first_sweeps_left.fetch_sub(1, Ordering::Relaxed);
                assert!(left > 0, "{} was not counted in its round of sweeps", shard.group.group);
            }
            if next == AfterSweep::Stop {
                return;
            }
            if let Some(pacer) = pacer.filter(|_| priority == SweepPriority::Normal && !is_first_sweep) {
                pacer.idle_after(started).await;
            }
        }
    }

    fn may_repeat(&self, priority: SweepPriority) -> bool {
        let elapsed = self.started.elapsed();
        match priority {
            SweepPriority::Normal => elapsed < REPEAT_MAX,
            // The next round cannot start before every shard has had its first sweep. Stopping earlier would leave a
            // shard that is behind idle until then.
            SweepPriority::Behind => {
                elapsed < BEHIND_REPEAT_MAX || self.first_sweeps_left.load(Ordering::Relaxed) > 0
            }
        }
    }
}

/// Takes documents from the cache, as apply will. A plan needs only their sizes, so it may race with apply.
struct PlanView<'a> {
    space: &'a VersionedSpace,
    cache: &'a Cache,
}

impl View for PlanView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        cached(self.cache, Some(self.space.instance()), key).map_or_else(|| self.space.get(key), Ok)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.space.scan(range, reverse)
    }
}

/// The inputs that decide what one sweep removes.
struct SweepPlanner {
    now_ms: u64,
    limits: SweepLimits,
    /// Younger idempotency records are not evicted to make room.
    keys_age_min: Option<Duration>,
    deleted: Arc<[Range<u32>]>,
    /// A standby removes no document by its own clock. The primary's removals arrive in later cuts.
    keep_expired: bool,
    /// Whether a write that the previous leader has applied can still be resent, because its answer was lost. This
    /// leader's clock may be ahead of the previous leader's, which makes the session and the idempotency record of such
    /// a write look old. If a sweep removed them for their age, the resent write would be applied a second time.
    is_new_leader: bool,
}

impl SweepPlanner {
    fn new(shard: &Shard, round: &SweepRound<'_>, keys: KeyLimits, documents_behind: u64) -> Self {
        let is_new_leader = shard.group.led_for().is_none_or(|led| led <= DEADLINE_MAX);
        // `extend_retention` must come after this reading of the clock, to allow for a jump that the reading finds.
        let now_ms = now_ms();
        let keys_age_min = keys.age_min.map(clock::extend_retention);
        let catch_up = documents_behind.min(u64::from(SweepLimits::DOCUMENTS_MAX)) as u32;
        let limits = SweepLimits {
            expire_max: round.limits.expire_max.max(catch_up),
            keys_bytes_max: keys.bytes_max,
            keys_retention: clock::extend_retention(keys.retention),
            sessions_retention: clock::extend_retention(round.limits.sessions_retention),
        };
        Self {
            now_ms,
            limits,
            keys_age_min,
            deleted: Arc::clone(&round.deleted),
            keep_expired: round.map.standby().is_some(),
            is_new_leader,
        }
    }

    /// The sweep that is due in `shard`, if any. This also updates each caller's fair share of the idempotency records.
    /// It reads what the sweep would remove, so it must not run on a thread that serves requests.
    fn plan(&self, shard: &Shard) -> Result<Option<wire::Sweep>, StoreError> {
        let space = shard.group.state.space();
        let header = shard.machine.header();
        let share = self.limits.keys(self.keys_age_min).fair_share(&space.space, &header, self.now_ms)?;
        *shard.machine.key_share.lock() = share;

        let mut limits = self.limits;
        let mut keys_age_min = self.keys_age_min;
        if self.is_new_leader {
            limits = limits.documents_only();
            keys_age_min = keys_age_min.map(|_| Duration::MAX);
        }
        let first_left = shard.machine.emptied.first_left(&space.space, &self.deleted)?;
        let to_empty = first_left.map(|id| id..id + 1);
        borough_state::sweep_due(
            &PlanView { space: &space.space, cache: &shard.machine.cache },
            &header,
            self.now_ms,
            limits,
            keys_age_min,
            self.keep_expired,
            to_empty.as_slice(),
        )
    }
}

impl Shard {
    /// By how many documents the shard exceeds the target that its last sweep has set. 0 without a backlog.
    fn documents_behind(&self) -> u64 {
        let target = *self.machine.sweep_target.lock();
        target.map_or(0, |target| self.machine.header().documents.saturating_sub(target))
    }

    fn sweep_priority(&self) -> SweepPriority {
        if self.documents_behind() > 0 { SweepPriority::Behind } else { SweepPriority::Normal }
    }

    /// Plans one sweep, and proposes it if anything is due.
    async fn sweep_once(&self, round: &SweepRound<'_>, keys: KeyLimits) -> AfterSweep {
        let documents_behind = self.documents_behind();
        // Only a sweep that finds a backlog sets the target again. A shard whose sweeps fail would otherwise stay behind,
        // and keep its priority.
        let target = self.machine.sweep_target.lock().take();
        let planner = SweepPlanner::new(self, round, keys, documents_behind);
        let stamp_ms = planner.now_ms;
        // The plan depends on the shard's time, so the shard must ignore the sweep if a time repair begins after this.
        let known_repair = Some(self.machine.header().repair);
        let Some(sweep) = self.plan_sweep(planner).await else { return AfterSweep::Stop };
        let expire_max = u64::from(sweep.expire_max);
        let mut command = wire::Command { sweep: Some(sweep), known_repair, ..Default::default() };
        stamp(&mut command, round.map, stamp_ms);

        let before = self.machine.header();
        let expired_before = self.machine.expired.load(Ordering::Relaxed);
        let proposed = tokio::time::timeout(PROPOSE_MAX, self.group.propose(proposal(&command))).await;
        let removed = self.machine.expired.load(Ordering::Relaxed) - expired_before;

        // A sweep skips locked documents, so it can stay below its limit despite a backlog. Half of the limit is enough.
        let has_backlog = removed > expire_max / 2;
        if has_backlog {
            let target = target.unwrap_or(before.documents).saturating_sub(removed / REMOVED_PER_SHRINK);
            *self.machine.sweep_target.lock() = Some(target);
        }
        // Expired documents stay due while a transaction locks them. Repeating would only fill the log with idle sweeps.
        let is_blocked =
            self.machine.locks.in_use() && self.machine.header().document_bytes == before.document_bytes;
        // After a failed proposal this replica may not lead any more, and the next leader takes over the sweeps.
        let was_applied = matches!(proposed, Ok(Ok(_)));
        if was_applied && !is_blocked { AfterSweep::Repeat } else { AfterSweep::Stop }
    }

    /// Runs `planner` on a thread that may block. Returns `None` if nothing is due or the shard cannot be read.
    async fn plan_sweep(&self, planner: SweepPlanner) -> Option<wire::Sweep> {
        let shard = self.clone();
        let planned = crate::base::blocking::run(move || planner.plan(&shard)).await.ok()?;
        match planned {
            Ok(sweep) => sweep,
            Err(error) if error.is_dropped() => None,
            Err(error) => {
                tracing::error!(group = %self.group.group, %error, "expiry sweep failed to read the shard");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use borough_state::tests::{put, ttl};
    use futures::FutureExt as _;

    use super::*;
    use crate::shard::tests::Alone;

    fn map(collections: &[u32], next_collection: u32) -> ClusterMap {
        let info = |&id: &u32| wire::CollectionInfo { id, name: format!("c{id}"), ..Default::default() };
        let collections = collections.iter().map(info).collect();
        let map = wire::ClusterMap { collections, next_collection, ..Default::default() };
        ClusterMap::try_from(map).unwrap()
    }

    #[test]
    fn deleted_collections_are_those_that_the_map_calls_deleted() {
        for (there, next) in
            [(&[][..], 0), (&[], 1), (&[], 3), (&[1], 2), (&[3, 1], 4), (&[6, 2, 3], 9), (&[5], 3)]
        {
            let map = map(there, next);
            let deleted: Vec<_> = deleted_collections(&map).into_iter().flatten().collect();
            // Ids are never reused.
            let gone: Vec<u32> = (1..next).filter(|id| !there.contains(id)).collect();
            assert_eq!(deleted, gone, "{there:?} before {next}");
        }
    }

    async fn sweep_alike(shards: Vec<Shard>, map: &ClusterMap, limits: SweepLimits) {
        sweep(shards, map, limits, None, |_| limits.keys(None)).await;
    }

    /// Until a shard has closed a collection, a leader with an old map can still write to it.
    #[tokio::test(start_paused = true)]
    async fn a_late_write_to_an_emptied_collection_is_swept() {
        let (alone, map) = (Alone::start(Duration::from_millis(1)).await, Arc::new(map(&[], 2)));
        for _ in 0..2 {
            alone.write(1, vec![put("a", "{}")]).await;
            assert_eq!(unswept(vec![alone.shard.clone()], Arc::clone(&map)).await.len(), 1);
            sweep_alike(vec![alone.shard.clone()], &map, SweepLimits::new(1 << 20)).await;
            assert_eq!(alone.shard.machine.header().documents, 0);
            assert!(unswept(vec![alone.shard.clone()], Arc::clone(&map)).await.is_empty());
        }
        alone.end().await;
    }

    /// More than one sweep removes: the others follow at once, unless each takes long.
    #[tokio::test(start_paused = true)]
    async fn what_is_due_goes_at_once_or_as_far_as_there_is_time() {
        let limits = SweepLimits::new(1 << 20);
        let most = u64::from(limits.expire_max);
        for (flush, left) in [(Duration::from_millis(1), 0), (Duration::from_secs(1), 2 * most)] {
            let alone = Alone::start(flush).await;
            let expired = |n| ttl(put(&format!("{n}"), "{}"), 1);
            alone.write(1, (0..3 * most).map(expired).collect()).await;
            sweep_alike(vec![alone.shard.clone()], &map(&[1], 2), limits).await;
            assert_eq!(alone.shard.machine.header().documents, left);
            alone.end().await;
        }
    }

    /// Adds documents, and moves the shard's time past their deadline.
    async fn add_expired(alone: &Alone, numbers: Range<u64>) {
        let stamp_ms = alone.shard.machine.header().time_ms.max(now_ms());
        alone.write(stamp_ms, numbers.map(|n| ttl(put(&format!("{n}"), "{}"), 1)).collect()).await;
        alone.write(stamp_ms + 1, Vec::new()).await;
    }

    /// The log is so slow that each round has time for one sweep.
    #[tokio::test(start_paused = true)]
    async fn sweeps_keep_up_with_writes_and_hurry_only_for_them() {
        let (limits, map) = (SweepLimits::new(1 << 20), map(&[1], 2));
        let (alone, written) = (Alone::start(Duration::from_secs(1)).await, 3 * u64::from(limits.expire_max));
        for round in 0..4 {
            add_expired(&alone, round * written..(round + 1) * written).await;
            assert_eq!(alone.shard.documents_behind() > 0, round > 0, "no sweep has seen the first backlog");
            sweep_alike(vec![alone.shard.clone()], &map, limits).await;
            let left = alone.shard.machine.header().documents;
            assert!(left < written, "{left} documents after round {round}");
        }
        alone.end().await;
    }

    /// Its sweeps begin after 0, 0.6 and 1.2 s. Each of the other shards takes a second for its first turn.
    #[tokio::test(start_paused = true)]
    async fn a_shard_that_is_behind_is_swept_until_the_next_round() {
        let (limits, most) = (SweepLimits::new(1 << 20), u64::from(SweepLimits::DOCUMENTS_MAX));
        for (others, left) in [(0, 1), (2, 0)] {
            let behind = Alone::start(Duration::from_millis(600)).await;
            add_expired(&behind, 0..2 * most + 1).await;
            *behind.shard.machine.sweep_target.lock() = Some(0);
            let mut all = vec![behind];
            for _ in 0..others {
                let other = Alone::start(Duration::from_secs(1)).await;
                add_expired(&other, 0..u64::from(limits.expire_max) + 1).await;
                all.push(other);
            }
            sweep_alike(all.iter().map(|alone| alone.shard.clone()).collect(), &map(&[1], 2), limits).await;
            for (alone, left) in all.into_iter().zip([left, 1, 1]) {
                assert_eq!(alone.shard.machine.header().documents, left, "beside {others} other shards");
                alone.end().await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_collection_is_no_backlog() {
        let (alone, limits) = (Alone::start(Duration::from_secs(1)).await, SweepLimits::new(1 << 20));
        alone.write(1, (0..=limits.expire_max).map(|n| put(&format!("{n}"), "{}")).collect()).await;
        sweep_alike(vec![alone.shard.clone()], &map(&[], 2), limits).await;
        assert_eq!(alone.shard.machine.header().documents, 1);
        assert!(alone.shard.machine.sweep_target.lock().is_none());
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_shard_that_is_behind_skips_the_queue() {
        let (mut all, map) = (Vec::new(), map(&[1], 2));
        for target in [1, 1, 0] {
            let alone = Alone::start(Duration::from_millis(1)).await;
            add_expired(&alone, 0..1).await;
            *alone.shard.machine.sweep_target.lock() = Some(target);
            all.push(alone);
        }
        let shards = all.iter().map(|alone| alone.shard.clone()).collect();
        let sweeping = tokio::task::coop::unconstrained(sweep_alike(shards, &map, SweepLimits::new(1 << 20)));
        assert!(sweeping.now_or_never().is_none());
        // A sweep takes the target as it begins.
        let begun: Vec<_> =
            all.iter().map(|alone| alone.shard.machine.sweep_target.lock().is_none()).collect();
        assert_eq!(begun, [true, false, true]);
        for alone in all {
            alone.end().await;
        }
    }
}
