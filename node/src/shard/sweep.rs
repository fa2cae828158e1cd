//! Sweeps of the shards that a node leads. Each is a log entry that removes a bounded amount; others follow while there is more.
//!
//! Shards take turns, for half of the time. A shard is **behind** if it has a backlog and gains documents about as fast
//! as sweeps remove them. It would fill the disk, so it gets larger sweeps, beside the others and without a pause.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borough_proto::format::{self, Feature};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::{ClusterMap, GroupId, wire};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{Shard, ShardMachine};
use crate::clock::{self, now_ms};
use crate::raft::proposal;
use crate::state::dedup::retention::KeyLimits;
use crate::state::{self, SweepLimits};

/// How long shards are swept again that have more to remove: the rest of a second is for callers alone.
const AGAIN_MAX: Duration = Duration::from_millis(500);
/// Likewise for shards that are behind: until the next round is due.
const BEHIND_AGAIN_MAX: Duration = Duration::from_secs(1);
const PROPOSE_MAX: Duration = Duration::from_secs(5);
/// How many shards that are behind are swept at once.
const BEHIND_SHARDS_MAX: usize = 8;
/// A backlog must shrink by one part in this many of what sweeps remove.
const PROGRESS_PARTS: u64 = 4;

/// Sweeps each of `shards`, and then in turns those that have more to remove, for a bounded time.
pub async fn sweep(shards: Vec<Shard>, map: &ClusterMap, limits: SweepLimits) {
    sweep_each(shards, map, limits, |_| limits.keys(None)).await;
}

/// Like [`sweep`], with `keys` giving each shard's limits on idempotency records.
pub(crate) async fn sweep_each(
    shards: Vec<Shard>,
    map: &ClusterMap,
    limits: SweepLimits,
    keys: impl Fn(&ShardMachine) -> KeyLimits,
) {
    let deleted: Arc<[_]> = deleted_collections(map).into();
    // Semaphores serve in order of arrival.
    let (in_turn, at_once) = (Semaphore::new(1), Semaphore::new(BEHIND_SHARDS_MAX));
    let (started, first_turns, mut sweeps) = (Instant::now(), AtomicUsize::new(shards.len()), Vec::new());
    for shard in &shards {
        let (deleted, keys, in_turn, at_once, first_turns) =
            (&deleted, &keys, &in_turn, &at_once, &first_turns);
        sweeps.push(async move {
            let mut is_first = true;
            loop {
                let is_behind = shard.documents_behind() > 0;
                let turns = if is_behind { at_once } else { in_turn };
                let _turn = turns.acquire().await;
                let has_time = if is_behind {
                    started.elapsed() < BEHIND_AGAIN_MAX || first_turns.load(Ordering::Relaxed) > 0
                } else {
                    started.elapsed() < AGAIN_MAX
                };
                if !is_first && !has_time {
                    return;
                }
                let keys = keys(&shard.machine);
                let limits =
                    SweepLimits { keys_bytes_max: keys.bytes_max, keys_retention: keys.retention, ..limits };
                let has_more = shard.sweep(deleted, limits, keys.age_min, map).await;
                if std::mem::take(&mut is_first) {
                    first_turns.fetch_sub(1, Ordering::Relaxed);
                }
                if !has_more {
                    return;
                }
            }
        });
    }
    futures::future::join_all(sweeps).await;
}

/// Those of `shards` that still have documents of a deleted collection.
pub(crate) async fn unswept(shards: Vec<Shard>, map: Arc<ClusterMap>) -> BTreeSet<GroupId> {
    if shards.is_empty() {
        return BTreeSet::new();
    }
    let finding = crate::blocking::run(move || {
        let deleted = deleted_collections(&map);
        let has_deleted = |shard: &&Shard| {
            matches!(
                shard.machine.emptied.first_left(&shard.group.state.space().space, &deleted),
                Ok(Some(_))
            )
        };
        shards.iter().filter(has_deleted).map(|shard| shard.group.group).collect::<BTreeSet<_>>()
    });
    finding.await.unwrap_or_default()
}

/// Ids that were given out, from 1 on, and belong to no collection or index any more.
pub(crate) fn deleted_collections(map: &ClusterMap) -> Vec<Range<u32>> {
    let next = map.wire().next_collection;
    let mut there: Vec<u32> = map.wire().collections.iter().map(|info| info.id).collect();
    there.extend(map.wire().indexes.iter().map(|index| index.id));
    there.sort_unstable();
    let (mut from, mut deleted) = (1, Vec::new());
    for id in there.into_iter().take_while(|&id| id < next).chain([next]) {
        if from < id {
            deleted.push(from..id);
        }
        from = id.saturating_add(1);
    }
    deleted
}

impl Shard {
    fn documents_behind(&self) -> u64 {
        let target = *self.machine.sweep_target.lock();
        target.map_or(0, |target| self.machine.header().documents.saturating_sub(target))
    }

    /// Removes some of what has to go, if this replica leads. Whether there may be more.
    async fn sweep(
        &self,
        deleted: &Arc<[Range<u32>]>,
        limits: SweepLimits,
        keys_age_min: Option<Duration>,
        map: &ClusterMap,
    ) -> bool {
        let behind = self.documents_behind().min(u64::from(SweepLimits::DOCUMENTS_MAX)) as u32;
        // Only a sweep that finds a backlog sets it again, so one that fails is not repeated without a pause.
        let target = self.machine.sweep_target.lock().take();
        // A standby removes no document by its own clock. The primary's removals arrive in later cuts.
        let keep_expired = map.standby().is_some();
        // Writes may still be under way that the leader before has answered and whose answer was lost. This leader's clock
        // may be ahead of its: what tells those writes from new ones must outlive every one of them.
        let settled = self.group.led_for().is_some_and(|led| led > DEADLINE_MAX);
        let (now, shard, deleted) = (now_ms(), self.clone(), Arc::clone(deleted));
        let known_repair = Some(self.machine.header().repair);
        let age_min = keys_age_min.map(clock::extend_retention);
        let limits = SweepLimits {
            expire_max: limits.expire_max.max(behind),
            keys_retention: clock::extend_retention(limits.keys_retention),
            sessions_retention: clock::extend_retention(limits.sessions_retention),
            ..limits
        };
        // It reads what would go: not on a thread that serves others.
        let looking = crate::blocking::run(move || {
            let (space, header) = (shard.group.state.space(), shard.machine.header());
            let share = limits.keys(age_min).fair_share(&space.space, &header, now)?;
            *shard.machine.key_share.lock() = share;
            let (limits, age_min) = if settled {
                (limits, age_min)
            } else {
                (limits.documents_only(), age_min.map(|_| Duration::MAX))
            };
            let left = shard.machine.emptied.first_left(&space.space, &deleted)?.map(|id| id..id + 1);
            state::sweep_due_keeping(
                &space.space,
                &header,
                now,
                limits,
                age_min,
                keep_expired,
                left.as_slice(),
            )
        });
        let sweep = match looking.await {
            Ok(Ok(Some(sweep))) => sweep,
            Ok(Ok(None)) | Err(_) => return false,
            Ok(Err(error)) if error.is_dropped() => return false,
            Ok(Err(error)) => {
                tracing::error!(group = %self.group.group, %error, "expiry sweep failed to read the shard");
                return false;
            }
        };
        // From format 4 a sweep closes what it empties, also as the shard's first entry in that format.
        let format = if map.has(Feature::ConfirmedChanges) { format::of(map) } else { 0 };
        let expire_max = u64::from(sweep.expire_max);
        let command =
            wire::Command { stamp_ms: now, format, sweep: Some(sweep), known_repair, ..Default::default() };
        let (before, expired_before) = (self.machine.header(), self.machine.expired.load(Ordering::Relaxed));
        let proposed = tokio::time::timeout(PROPOSE_MAX, self.group.propose(proposal(&command))).await;
        let removed = self.machine.expired.load(Ordering::Relaxed) - expired_before;
        // Half is enough to tell a backlog, because locked documents stay.
        if removed > expire_max / 2 {
            let target = target.unwrap_or(before.documents).saturating_sub(removed / PROGRESS_PARTS);
            *self.machine.sweep_target.lock() = Some(target);
        }
        // Expired documents stay due while they are locked.
        let stuck =
            self.machine.locks.in_use() && self.machine.header().document_bytes == before.document_bytes;
        // Otherwise it may not lead any more: the next leader sweeps.
        matches!(proposed, Ok(Ok(_))) && !stuck
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::shard::tests::Alone;
    use crate::state::tests::{put, ttl};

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

    /// Below format 4 no shard closes a collection, so a leader with an old map can still write to it.
    #[tokio::test(start_paused = true)]
    async fn a_late_write_to_an_emptied_collection_is_swept() {
        let (alone, map) = (Alone::start(Duration::from_millis(1)).await, Arc::new(map(&[], 2)));
        for _ in 0..2 {
            alone.write(1, vec![put("a", "{}")]).await;
            assert_eq!(unswept(vec![alone.shard.clone()], Arc::clone(&map)).await.len(), 1);
            sweep(vec![alone.shard.clone()], &map, SweepLimits::new(1 << 20)).await;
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
            sweep(vec![alone.shard.clone()], &map(&[1], 2), limits).await;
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
            sweep(vec![alone.shard.clone()], &map, limits).await;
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
            sweep(all.iter().map(|alone| alone.shard.clone()).collect(), &map(&[1], 2), limits).await;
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
        sweep(vec![alone.shard.clone()], &map(&[], 2), limits).await;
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
        let sweeping = tokio::task::coop::unconstrained(sweep(shards, &map, SweepLimits::new(1 << 20)));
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
