//! Chooses the nodes of the meta group, which stores the catalog.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::{self, MoveStep, NodeState};
use borough_proto::{GroupId, NodeId};

use super::final_nodes;
use crate::balance::{Cluster, Standing};

/// The most members of the meta group, unless shards have more replicas.
const META_REPLICAS_MAX: usize = 5;
/// A dead member is kept while fewer than this many are alive. When it returns it can then restore a quorum,
/// even if another member has died meanwhile.
const META_ALIVE_MIN: usize = 3;

/// The desired size of the meta group. An even number above two only adds a node that can fail.
fn target(nodes: usize, most: usize) -> usize {
    match nodes.min(most) {
        count @ (4 | 6) => count - 1,
        count => count,
    }
}

/// The meta group's remaining moves, in order, after the one in progress.
pub(super) fn moves(
    map: &wire::ClusterMap,
    cluster: &Cluster,
    in_progress: Option<&&wire::Move>,
) -> Vec<wire::Move> {
    let Some(info) = map.meta.as_ref() else { return Vec::new() };
    let mut members = final_nodes(info, in_progress);
    let stays = |node: &&wire::NodeInfo| node.state() == NodeState::Member;
    let expected: BTreeSet<NodeId> = map.nodes.iter().filter(stays).map(|node| NodeId(node.id)).collect();
    let most = META_REPLICAS_MAX.max(cluster.replication_factor);
    let mut moves = Vec::new();
    // Each move gets closer to the target, and each node leaves or joins at most once.
    while moves.len() <= map.nodes.len() * 2
        && let Some(step) = next(&members, cluster, &expected, most)
    {
        members.retain(|member| member.get() != step.from);
        members.extend((step.to != 0).then_some(NodeId(step.to)));
        moves.push(step);
    }
    moves
}

/// The meta group's next move. It moves members off leaving nodes, then reaches the target size, then spreads
/// them over zones. `expected` has the nodes that are to stay in the cluster, including dead ones.
fn next(
    members: &[NodeId],
    cluster: &Cluster,
    expected: &BTreeSet<NodeId>,
    most: usize,
) -> Option<wire::Move> {
    let standing: BTreeMap<NodeId, (Standing, &str)> =
        cluster.nodes.iter().map(|node| (node.id, (node.standing, node.zone.as_str()))).collect();
    let leaves =
        |node: &NodeId| standing.get(node).is_none_or(|(standing, _)| *standing == Standing::Leaving);
    let staying = standing.values().filter(|(standing, _)| *standing != Standing::Leaving).count();
    let mut load: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in cluster.groups.iter().flat_map(|group| &group.replicas) {
        *load.entry(*node).or_default() += 1;
    }
    let zone_of = |node: &NodeId| standing.get(node).map(|(_, zone)| *zone);
    let in_zone =
        |zone: &str| members.iter().filter(|&node| !leaves(node) && zone_of(node) == Some(zone)).count();
    // Prefer the zone with the fewest members, then the node with the fewest replicas.
    let newcomer = standing
        .iter()
        .filter(|(node, (standing, _))| *standing == Standing::Open && !members.contains(node))
        .min_by_key(|(node, (_, zone))| (in_zone(zone), load.get(node).copied().unwrap_or(0), **node))
        .map(|(node, _)| *node);
    let in_zone_of = |node: &NodeId| zone_of(node).map_or(0, in_zone);
    let fullest = members.iter().max_by_key(|node| (in_zone_of(node), **node)).copied();
    // Replace dead members first, because draining ones may be needed for a quorum until then.
    let leaving = || members.iter().filter(|node| leaves(node));
    let gone = leaving().min_by_key(|node| !expected.contains(node)).copied();
    let drained = leaving().any(|node| !expected.contains(node));
    let keep = members.iter().filter(|node| !leaves(node)).count();
    let target = target(staying, most);
    let (from, to) = match (gone, newcomer) {
        (Some(_), _) if keep >= target && (keep >= META_ALIVE_MIN || (drained && keep > 0)) => (gone, None),
        (Some(_), Some(_)) => (gone, newcomer),
        (None, Some(_)) if keep < target => (None, newcomer),
        (None, _) if keep > target => (fullest, None),
        (None, Some(new)) if fullest.is_some_and(|old| in_zone_of(&old) > in_zone_of(&new) + 1) => {
            (fullest, newcomer)
        }
        _ => return None,
    };
    let node = |node: Option<NodeId>| node.map_or(0, NodeId::get);
    Some(wire::Move {
        group: GroupId::META.get(),
        from: node(from),
        to: node(to),
        bytes: 0,
        step: MoveStep::Pending.into(),
        learner: 0,
    })
}
