//! Whether a cluster that started small has more shards than it needs.

use std::collections::BTreeMap;

use borough_proto::cluster::shard_count;
use borough_proto::limits::LIMIT_FACTOR_MAX;
use borough_proto::rest::http_api::ShardStatus;
use borough_proto::wire::{self, NodeState};
use borough_proto::{NodeId, ShardId};

use super::saturation::{APPLYING_MIN, BUSY_MIN};
use super::{Observed, hot_rate, is_open, obstacle, room, rules};
use crate::PlacementConfig;

/// Merged shards must have room to grow by this factor, or a cluster would be told to undo its latest split.
const GROWTH_FACTOR: u64 = 2;

/// The fewest equal shards that its nodes, data and load need, if it has more and is not changing.
pub fn enough_shards(
    catalog: &wire::Catalog,
    observed: &Observed,
    shards: &[ShardStatus],
    settings: &PlacementConfig,
) -> Option<usize> {
    let map = catalog.map.as_ref().filter(|map| map.started_small())?;
    // A drained node may return.
    let is_away = |node: &wire::NodeInfo| {
        node.state() == NodeState::Draining
            || (node.state() == NodeState::Member && !observed.is_up(NodeId(node.id)))
    };
    let changes_shards =
        |it: &wire::Operation| is_open(it) && (!it.moves.is_empty() || !it.sources.is_empty());
    if map.nodes.iter().any(is_away)
        || catalog.operations.iter().any(changes_shards)
        || obstacle(map).is_some()
    {
        return None;
    }
    let mut rules = rules(map, observed, settings);
    rules.split_bytes /= GROWTH_FACTOR;
    rules.first_split_bytes = rules.first_split_bytes.map(|bytes| bytes / GROWTH_FACTOR);
    let by_id: BTreeMap<u32, &wire::ShardInfo> = map.shards.iter().map(|info| (info.id, info)).collect();
    let has_room = |group: &[ShardStatus]| {
        let merged = group.iter().filter_map(|shard| by_id.get(&shard.id).copied());
        room::least(map, observed, &merged.collect::<Vec<_>>()).is_some_and(|room| room.allows(GROWTH_FACTOR))
    };
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
    let busy: f64 = members.filter_map(|node| observed.latest(NodeId(node.id))).map(|it| it.busy).sum();
    let requests = |shards: &[ShardStatus]| -> f64 {
        shards.iter().map(|shard| shard.reads_per_second + shard.writes_per_second).sum()
    };
    let applying = |shards: &[ShardStatus]| -> f64 {
        let leading = shards.iter().filter_map(|shard| observed.leading(ShardId(shard.id).into()));
        leading.map(|(_, report)| report.applying).sum()
    };
    let hot = hot_rate(requests(shards), rules.nodes);
    let is_enough = |&count: &usize| {
        let (groups, is_wide) = (shard_count::groups(shards, count), count < LIMIT_FACTOR_MAX as usize);
        // The leaders that remain must not be saturated even if all work goes to them.
        rules.objection(&groups, has_room).is_none()
            && busy < BUSY_MIN * count.min(rules.nodes) as f64
            && groups
                .iter()
                .all(|group| applying(group) < APPLYING_MIN && (is_wide || requests(group) <= hot))
    };
    (0..usize::BITS).map(|power| 1_usize << power).take_while(|&count| count < shards.len()).find(is_enough)
}
