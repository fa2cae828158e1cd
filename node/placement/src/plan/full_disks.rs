//! Moves leadership away from nodes with full disks, which refuse writes that another leader could accept.

use std::collections::BTreeMap;

use borough_proto::cluster::membership::CAUGHT_UP_LAG_MAX;
use borough_proto::wire::{self, NodeState, ReplicaRole};
use borough_proto::{NodeId, ReplicaId, ShardId};

use super::{Step, groups_of, leader_zones};
use crate::observe::Observed;

/// Transfers from full nodes to nodes with space. The meta group comes last, because its leader requests the
/// other transfers.
pub(super) fn transfers(map: &wire::ClusterMap, observed: &Observed) -> Vec<Step> {
    if !map.nodes.iter().any(|node| observed.is_full(NodeId(node.id))) {
        return Vec::new();
    }
    // Count a node that would soon have to hand over again as the busiest, so that it is chosen last.
    let soon =
        |node: &&wire::NodeInfo| node.state() == NodeState::Draining || observed.was_full(NodeId(node.id));
    let mut led: BTreeMap<u64, usize> =
        map.nodes.iter().filter(soon).map(|node| (node.id, map.shards.len())).collect();
    for leader in map.shards.iter().filter_map(|info| observed.leader(ShardId(info.id))) {
        *led.entry(leader.get()).or_default() += 1;
    }
    let groups = map.shards.iter().chain(&map.meta).zip(groups_of(map));
    let transfers = groups.filter_map(|(info, group)| {
        let (_, reported) = observed.leading(group).filter(|(leader, _)| observed.is_full(*leader))?;
        let successor = successor(map, info, reported.applied_index, &led, observed)?;
        *led.entry(successor.node).or_default() += 1;
        Some(Step::Transfer { group, epoch: info.epoch, to: ReplicaId(successor.id) })
    });
    transfers.collect()
}

/// Picks the voter to take over from a full node. Among those that have disk space and are caught up, it is
/// the one with a fast disk in the best leader zone whose node leads the fewest groups. Returns `None` if they do not form a quorum:
/// no leader could commit a write then, and a full one at least refuses it at once.
fn successor<'a>(
    map: &wire::ClusterMap,
    info: &'a wire::ShardInfo,
    applied: u64,
    led: &BTreeMap<u64, usize>,
    observed: &Observed,
) -> Option<&'a wire::ReplicaInfo> {
    let takes_writes = |replica: &&wire::ReplicaInfo| {
        let node = NodeId(replica.node);
        observed.is_up(node) && !observed.is_leaving(node) && !observed.is_full(node)
    };
    let lags = |replica: &wire::ReplicaInfo| {
        let mut reported =
            observed.latest(NodeId(replica.node)).into_iter().flat_map(|report| &report.replicas);
        let reported = reported.find(|reported| reported.replica == replica.id);
        reported.is_none_or(|reported| reported.applied_index + CAUGHT_UP_LAG_MAX < applied)
    };
    let voters = info.replicas.iter().filter(|replica| replica.role() != ReplicaRole::Learner);
    let able = voters
        .clone()
        .filter(takes_writes)
        .filter(|replica| !lags(replica) && observed.can_take_over(replica));
    let is_quorum = able.clone().count() * 2 > voters.count();
    able.filter(|_| is_quorum).min_by_key(|replica| {
        let rank = leader_zones::rank(map, observed, NodeId(replica.node));
        let is_slow = observed.has_slow_disk(NodeId(replica.node));
        (is_slow, rank, led.get(&replica.node).copied().unwrap_or_default(), replica.node)
    })
}
