//! Limits per shard in a cluster that started small.
//!
//! Each is multiplied by the shard's **factor**: the eighths of the hash space that it covers, so that one shard has
//! the room of the eight that it stands for. The leader puts the factor into the log with the limits on change records,
//! and all other limits read it from there (I5). A split hands it down, and it falls only as far as the shard's data fits.

use borough_proto::limits::LIMIT_FACTOR_MAX;
use borough_proto::{ClusterMap, wire};

use super::Shard;
use crate::config::LimitsConfig;

/// The factor that a shard has for its range alone. It is 1 unless the cluster started small.
pub(crate) fn limit_factor_min(map: &wire::ClusterMap, shard: &wire::ShardInfo) -> u32 {
    if !map.started_small() {
        return 1;
    }
    let parts_after_first =
        shard.last.saturating_sub(shard.first) / (u64::MAX / u64::from(LIMIT_FACTOR_MAX) + 1);
    u32::try_from(parts_after_first + 1).unwrap_or(LIMIT_FACTOR_MAX)
}

fn scaled(limits: &LimitsConfig, factor: u32) -> wire::ChangeLimits {
    let (base, times) = (limits.changes(), u64::from(factor));
    wire::ChangeLimits {
        bytes_max: base.bytes_max.saturating_mul(times),
        held_bytes_max: base.held_bytes_max.saturating_mul(times),
        factor,
    }
}

impl Shard {
    /// The limits that its leader should propose. `None` keeps the current ones, while this node cannot tell.
    pub(crate) fn change_limits(
        &self,
        map: &ClusterMap,
        limits: &LimitsConfig,
    ) -> Option<wire::ChangeLimits> {
        // Apply publishes the header last, so the rest is at least as new.
        let is_closed = self.machine.header().is_closed();
        let current =
            self.machine.rules.load().limits.map_or(0, |limits| limits.factor.min(LIMIT_FACTOR_MAX));
        if current == 0 && !map.wire().started_small() {
            return Some(limits.changes());
        }
        let info = map.shard(self.group.group.shard()?).filter(|_| !is_closed)?;
        let least = limit_factor_min(map.wire(), info);
        let lower = (least..current).find(|&factor| self.fits(limits, factor.into()));
        Some(scaled(limits, lower.unwrap_or(current.max(least))))
    }

    /// Whether nothing that the shard holds would be trimmed, evicted or dropped with this factor.
    fn fits(&self, limits: &LimitsConfig, factor: u64) -> bool {
        let (header, queues) = (self.machine.header(), self.machine.queues.borrow().clone());
        let changes_bytes = header.changes_bytes.saturating_add(self.machine.rules.load().reserved_bytes());
        let backlogs_max = limits.changes_held_bytes_max.saturating_mul(factor);
        // Without a setting, keys share the room of their node.
        let keys_fit = limits.idempotency_bytes_max == 0
            || header.idempotency_bytes <= limits.idempotency_bytes_max.saturating_mul(factor);
        keys_fit
            && changes_bytes <= limits.changes_bytes_max.saturating_mul(factor)
            && queues.all().all(|queue| queue.bytes < queues.bytes_max(queue, backlogs_max))
    }

    /// The room for all its backlogs together.
    pub(crate) fn backlogs_bytes_max(&self, limits: &LimitsConfig) -> u64 {
        limits.changes_held_bytes_max.saturating_mul(self.machine.limit_factor())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_proto::key;

    use super::*;
    use crate::raft::proposal;
    use crate::shard::tests::Alone;
    use crate::state::tests::{command, put, unit};

    /// Equal shards, the first with the id 0.
    fn map(shards: u32, started_small: bool) -> ClusterMap {
        let info = |(id, (first, last))| wire::ShardInfo { id, first, last, ..Default::default() };
        let shards = (0..).zip(key::ranges(shards)).map(info).collect();
        let resharding = Some(wire::Resharding { started_small, ..Default::default() });
        ClusterMap::try_from(wire::ClusterMap { shards, resharding, ..Default::default() }).unwrap()
    }

    async fn apply(alone: &Alone, command: wire::Command) {
        alone.shard.group.propose(proposal(&command)).await.unwrap();
    }

    /// A shard that has all hashes, and records the changes of collection 1 if `records`.
    async fn whole(limits: &LimitsConfig, records: bool) -> Alone {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let collections = [(1, wire::Images::After.into())].into();
        let task = wire::ChangeTask {
            limits: alone.shard.change_limits(&map(1, true), limits),
            settings: records.then_some(wire::ChangeSettings { version: 1, collections }),
            ..Default::default()
        };
        apply(&alone, wire::Command { change_task: Some(Box::new(task)), ..Default::default() }).await;
        assert_eq!(alone.shard.machine.limit_factor(), 8);
        alone
    }

    /// The factor that it would get as one of eight shards.
    fn narrowed(alone: &Alone, limits: &LimitsConfig) -> u32 {
        alone.shard.change_limits(&map(8, true), limits).unwrap().factor
    }

    #[test]
    fn the_factor_counts_eighths_and_is_at_least_one() {
        let factor = |map: ClusterMap| limit_factor_min(map.wire(), map.shards().last().unwrap());
        assert_eq!([1, 2, 3, 4, 8, 16].map(|shards| factor(map(shards, true))), [8, 4, 3, 2, 1, 1]);
        assert_eq!(factor(map(1, false)), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_cluster_that_started_small_has_larger_limits() {
        let (alone, limits) = (Alone::start(Duration::from_millis(1)).await, LimitsConfig::default());
        assert_eq!(alone.shard.change_limits(&map(1, false), &limits), Some(limits.changes()));
        assert_eq!(alone.shard.backlogs_bytes_max(&limits), 512 << 20);
        alone.end().await;

        let alone = whole(&limits, true).await;
        let expected = wire::ChangeLimits { bytes_max: 512 << 20, held_bytes_max: 4 << 30, factor: 8 };
        assert_eq!(alone.shard.machine.rules.load().limits, Some(expected));
        assert_eq!(alone.shard.backlogs_bytes_max(&limits), 4 << 30);
        assert_eq!(narrowed(&alone, &limits), 1, "it is empty");
        let no_map = ClusterMap::try_from(wire::ClusterMap::default()).unwrap();
        assert_eq!(alone.shard.change_limits(&no_map, &limits), None);
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_factor_falls_only_as_far_as_records_and_backlogs_fit() {
        let limits = LimitsConfig::default();
        let alone = whole(&limits, true).await;
        let kinds = borough_proto::subscription::TYPES.map(|(_, kind)| kind.into()).into();
        let info = wire::SubscriptionInfo { id: 3, revision: 3, collection: 1, kinds, ..Default::default() };
        let task = wire::SubscriptionTask {
            subscription: 3,
            task: Some(wire::subscription_task::Task::Define(info)),
        };
        apply(&alone, wire::Command { subscription_task: Some(Box::new(task)), ..Default::default() }).await;
        alone.write(1, vec![put("a", &format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000)))]).await;

        let records = |changes_bytes_max| narrowed(&alone, &LimitsConfig { changes_bytes_max, ..limits });
        assert_eq!([200_000, 40_000, 1000].map(records), [1, 3, 8]);
        // A lone subscription has half of the room.
        let backlog =
            |changes_held_bytes_max| narrowed(&alone, &LimitsConfig { changes_held_bytes_max, ..limits });
        assert_eq!([400_000, 80_000, 1000].map(backlog), [1, 3, 8]);
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_factor_falls_only_as_far_as_idempotency_keys_fit() {
        let limits = LimitsConfig::default();
        let alone = whole(&limits, false).await;
        let idempotency = Some(wire::Idempotency { key: "k".to_owned(), ..Default::default() });
        apply(&alone, command(1, vec![wire::Unit { idempotency, ..unit(vec![put("a", "{}")]) }])).await;
        let bytes = alone.shard.machine.header().idempotency_bytes;
        let keys =
            |idempotency_bytes_max| narrowed(&alone, &LimitsConfig { idempotency_bytes_max, ..limits });
        assert_eq!([0, bytes, bytes - 1].map(keys), [1, 1, 2]);
        alone.end().await;
    }
}
