//! Divides the engine's page cache among a node's replicas by the width of their hash ranges.
//!
//! On sled, a replica keeps its share until the node restarts. The total therefore exceeds
//! `engine-cache-bytes` during a split or merge, and after the node has taken over other nodes' replicas.

use std::collections::HashMap;

use borough_proto::{NodeId, ReplicaId, wire};

/// The fraction of the cache for each shard replica that `map` gives to `node`.
///
/// A replica keeps its fraction while it is open, so a node that has yet to get its part of the data saves cache for it.
pub fn of(map: &wire::ClusterMap, node: NodeId) -> HashMap<ReplicaId, f64> {
    let held = |info: &wire::ShardInfo| {
        let replica = info.replicas.iter().find(|replica| replica.node == node.get())?;
        Some((ReplicaId(replica.id), (info.last - info.first) as f64 / u64::MAX as f64))
    };
    let members = map.nodes.iter().filter(|node| node.state() == wire::NodeState::Member).count();
    let fair = (f64::from(map.replication_factor) / members.max(1) as f64).min(1.0);
    let total = map.shards.iter().filter_map(held).map(|(_, width)| width).sum::<f64>().max(fair);
    let replicas = map.shards.iter().chain(map.all_targets()).filter_map(held);
    replicas.map(|(replica, width)| (replica, width / total)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shares of node 1 among `members` with three replicas, when it holds shards that cover so many eighths.
    fn shares(members: u64, eighths: &[u64]) -> Vec<f64> {
        let node = |id| wire::NodeInfo { id, state: wire::NodeState::Member.into(), ..Default::default() };
        let shard = |(id, eighths): (u64, &u64)| wire::ShardInfo {
            last: u64::MAX / 8 * eighths,
            replicas: vec![wire::ReplicaInfo { id, node: 1, ..Default::default() }],
            ..Default::default()
        };
        let map = wire::ClusterMap {
            replication_factor: 3,
            nodes: (1..=members).map(node).collect(),
            shards: (0..).zip(eighths).map(shard).collect(),
            ..Default::default()
        };
        assert!(of(&map, NodeId(2)).is_empty());
        let shares = of(&map, NodeId(1));
        (0..eighths.len() as u64).map(|id| shares[&ReplicaId(id)]).collect()
    }

    #[test]
    fn shares_follow_the_hash_ranges_and_save_room_for_a_fair_part() {
        assert_eq!(shares(1, &[4, 2, 2]), [0.5, 0.25, 0.25]);
        assert_eq!(shares(6, &[2, 2]), [0.5, 0.5]);
        assert_eq!(shares(6, &[1]), [0.25], "more replicas will come");
        assert_eq!(shares(6, &[4, 4]), [0.5, 0.5], "more than its fair part");
    }
}
