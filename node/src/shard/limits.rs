//! Scales the limits per shard in a cluster that started small.
//!
//! The limits per shard suit a cluster of eight shards. A cluster that started small keeps the same data in fewer
//! shards, where those limits would refuse writes and drop change records sooner. This module uses these terms:
//!
//! - A **standard shard** covers one eighth of the hash space. A **wide shard** covers more.
//! - A shard's **limit factor** is the number, from 1 to 8, by which its limits are multiplied. The limit factor is at
//!   least the number of standard shards that the shard's range covers: 8 for the only shard, and 4 for each of two.
//!
//! The leader proposes the limit factor as a field of [`wire::ChangeLimits`]. Every other limit uses the applied value,
//! not the cluster map, because replicas with different maps must still apply the log alike (I5).
//!
//! Both halves of a split inherit the limit factor, and one half may hold nearly all of the data. A leader therefore
//! lowers the limit factor only as far as its shard's data still fits, and further as the data shrinks. Otherwise a
//! split would trim change records, evict idempotency keys or drop the events of a subscription.

use std::sync::Arc;

use borough_proto::cluster::shard_count::limit_factor_min;
use borough_proto::limits::LIMIT_FACTOR_MAX;
use borough_proto::{ClusterMap, wire};
use borough_state::subscriptions::Queues;

use super::Shard;
use crate::base::config::LimitsConfig;

/// The configured limits on change records, multiplied by `limit_factor`.
fn scaled_change_limits(limits: &LimitsConfig, limit_factor: u32) -> wire::ChangeLimits {
    assert!(
        (1..=LIMIT_FACTOR_MAX).contains(&limit_factor),
        "the limit factor {limit_factor} is out of range"
    );
    let configured = limits.changes();
    wire::ChangeLimits {
        bytes_max: configured.bytes_max.saturating_mul(limit_factor.into()),
        held_bytes_max: configured.held_bytes_max.saturating_mul(limit_factor.into()),
        factor: limit_factor,
    }
}

/// The data of a shard that a lower limit factor could destroy.
struct Usage {
    /// The bytes of change records, including those in the reserves of collections.
    changes_bytes: u64,
    idempotency_bytes: u64,
    /// The backlogs of the subscriptions.
    queues: Arc<Queues>,
}

impl Usage {
    fn of(shard: &Shard) -> Self {
        let header = shard.machine.header();
        let queues = shard.machine.queues.borrow().clone();
        let reserved_bytes = shard.machine.rules.load().reserved_bytes();
        Self {
            changes_bytes: header.changes_bytes.saturating_add(reserved_bytes),
            idempotency_bytes: header.idempotency_bytes,
            queues,
        }
    }

    /// Whether the shard would keep all of this data with `limit_factor`.
    fn fits(&self, limits: &LimitsConfig, limit_factor: u32) -> bool {
        let scaled = |bytes: u64| bytes.saturating_mul(limit_factor.into());
        let changes_fit = self.changes_bytes <= scaled(limits.changes_bytes_max);
        // Without this setting, idempotency keys have no limit per shard. They share the budget of their node.
        let keys_fit = limits.idempotency_bytes_max.is_none_or(|max| self.idempotency_bytes <= scaled(max));
        let backlogs_bytes_max = scaled(limits.changes_held_bytes_max);
        let backlogs_fit =
            self.queues.all().all(|queue| queue.bytes < self.queues.bytes_max(queue, backlogs_bytes_max));
        changes_fit && keys_fit && backlogs_fit
    }
}

impl Shard {
    /// The limits on change records, with the limit factor, that the shard's leader should propose.
    ///
    /// Returns `None` if the shard should keep its limits, because its range is uncertain: this node's map lacks the
    /// shard, or a split or merge has closed it.
    pub(crate) fn change_limits(
        &self,
        map: &ClusterMap,
        limits: &LimitsConfig,
    ) -> Option<wire::ChangeLimits> {
        // Read the header first. Apply publishes the header last, so a shard that a split has just filled and opened
        // is never judged by the limit factor and the backlogs that it had while it was empty.
        let is_closed = self.machine.header().is_closed();
        let applied = self.applied_limit_factor();
        // A node whose map is outdated must not take an applied limit factor away.
        if applied.is_none() && !map.wire().started_small() {
            return Some(limits.changes());
        }
        if is_closed {
            return None;
        }
        let info = map.shard(self.group.group.shard()?)?;
        let minimum = limit_factor_min(map.wire(), info);
        let limit_factor = match applied {
            Some(applied) if applied > minimum => {
                let usage = Usage::of(self);
                (minimum..applied).find(|&lower| usage.fits(limits, lower)).unwrap_or(applied)
            }
            Some(_) | None => minimum,
        };
        Some(scaled_change_limits(limits, limit_factor))
    }

    /// The limit factor that the shard has applied. The log has none, written as 0, unless the cluster started small.
    fn applied_limit_factor(&self) -> Option<u32> {
        let limits = self.machine.rules.load().limits?;
        (limits.factor > 0).then_some(limits.factor.min(LIMIT_FACTOR_MAX))
    }

    /// The limit on the backlogs of all the shard's subscriptions together.
    pub(crate) fn backlogs_bytes_max(&self, limits: &LimitsConfig) -> u64 {
        limits.changes_held_bytes_max.saturating_mul(self.machine.limit_factor())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_proto::cluster::key;
    use borough_state::tests::{command, put, unit};

    use super::*;
    use crate::raft::proposal;
    use crate::shard::tests::Alone;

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

    /// The limit factor that the shard would get as one of eight.
    fn narrowed(alone: &Alone, limits: &LimitsConfig) -> u32 {
        alone.shard.change_limits(&map(8, true), limits).unwrap().factor
    }

    #[test]
    fn the_lowest_limit_factor_counts_standard_shards_and_is_at_least_one() {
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
    async fn the_limit_factor_falls_only_as_far_as_records_and_backlogs_fit() {
        let limits = LimitsConfig::default();
        let alone = whole(&limits, true).await;
        let kinds = borough_proto::data::subscription::TYPES.map(|(_, kind)| kind.into()).into();
        let info = wire::SubscriptionInfo { id: 3, revision: 3, collection: 1, kinds, ..Default::default() };
        let task = wire::SubscriptionTask {
            subscription: 3,
            task: Some(wire::subscription_task::Task::Define(info)),
        };
        apply(&alone, wire::Command { subscription_task: Some(Box::new(task)), ..Default::default() }).await;
        alone.write(1, vec![put("a", &format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000)))]).await;

        let records = |changes_bytes_max| narrowed(&alone, &LimitsConfig { changes_bytes_max, ..limits });
        assert_eq!([200_000, 40_000, 1000].map(records), [1, 3, 8]);
        // A lone subscription may use half of the limit.
        let backlog =
            |changes_held_bytes_max| narrowed(&alone, &LimitsConfig { changes_held_bytes_max, ..limits });
        assert_eq!([400_000, 80_000, 1000].map(backlog), [1, 3, 8]);
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_factor_falls_only_as_far_as_idempotency_keys_fit() {
        let limits = LimitsConfig::default();
        let alone = whole(&limits, false).await;
        let idempotency = Some(wire::Idempotency { key: "k".to_owned(), ..Default::default() });
        apply(&alone, command(1, vec![wire::Unit { idempotency, ..unit(vec![put("a", "{}")]) }])).await;
        let bytes = alone.shard.machine.header().idempotency_bytes;
        let keys =
            |idempotency_bytes_max| narrowed(&alone, &LimitsConfig { idempotency_bytes_max, ..limits });
        assert_eq!([None, Some(bytes), Some(bytes - 1)].map(keys), [1, 1, 2]);
        alone.end().await;
    }
}
