//! Which replicas may take over leadership under `placement.leader-zones`. Elections ignore the setting.
//!
//! A leader is never unfit, so lag can keep leadership from arriving but cannot send it back. That prevents flapping.

use std::collections::BTreeSet;

use borough_proto::cluster::membership::CAUGHT_UP_LAG_MAX;
use borough_proto::wire::{self, NodeState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ReplicaId};

use super::{Step, groups_of};
use crate::observe::Observed;

/// The position of the node's zone among the leader zones. A node that is elsewhere, or would soon have to hand over
/// again, comes last.
pub(super) fn rank(map: &wire::ClusterMap, observed: &Observed, node: NodeId) -> usize {
    let stays = |info: &&wire::NodeInfo| info.state() == NodeState::Member && !observed.was_full(node);
    let info = map.nodes.iter().find(|info| info.id == node.get()).filter(stays);
    let position = info.and_then(|info| observed.leader_zones().iter().position(|zone| *zone == info.zone));
    position.unwrap_or(usize::MAX)
}

/// The followers that must not be given leadership now. Leader zones are stricter, because they hand over at once.
pub fn unfit(map: &wire::ClusterMap, observed: &Observed) -> BTreeSet<(GroupId, NodeId)> {
    let mut unfit = BTreeSet::new();
    let has_zones = map.nodes.iter().any(|node| observed.leader_zones().contains(&node.zone));
    for (info, group) in map.shards.iter().chain(&map.meta).zip(groups_of(map)) {
        let Some((leader, led)) = observed.leading(group) else { continue };
        let followers = info.replicas.iter().filter(|replica| replica.node != leader.get());
        let followers = followers.filter(|replica| {
            observed.is_voter_behind(replica)
                || observed.has_slow_disk(NodeId(replica.node))
                || (has_zones && !is_fit(group, replica, led, observed))
        });
        unfit.extend(followers.map(|replica| (group, NodeId(replica.node))));
    }
    unfit
}

/// Whether a follower is healthy, and has caught up with the leader that reported `led`.
fn is_fit(
    group: GroupId,
    replica: &wire::ReplicaInfo,
    led: &wire::ReplicaReport,
    observed: &Observed,
) -> bool {
    let node = NodeId(replica.node);
    let reported = match group.shard() {
        Some(shard) => observed.replicas(shard).find(|(of, _)| *of == node).map(|(_, reported)| reported),
        None => {
            observed.latest(node).and_then(|report| report.replicas.iter().find(|reported| reported.meta))
        }
    };
    // The two reports are up to a second apart. The leader checks the exact lag before it hands over.
    let lag_max = CAUGHT_UP_LAG_MAX.saturating_add(led.writes_per_second as u64);
    // The last report of a node that has just died names an earlier term.
    let is_current = |reported: &wire::ReplicaReport| {
        reported.term >= led.term && reported.applied_index.saturating_add(lag_max) >= led.applied_index
    };
    observed.can_take_over(replica)
        && !observed.is_leaving(node)
        && !observed.is_full(node)
        && reported.is_some_and(is_current)
}

/// Moves the meta group's leadership, if it has a fit voter in a better zone.
pub(super) fn meta_transfer(
    map: &wire::ClusterMap,
    observed: &Observed,
    unfit: &BTreeSet<(GroupId, NodeId)>,
) -> Option<Step> {
    let (group, info) = (GroupId::META, map.meta.as_ref()?);
    let is_moving = info.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter);
    // The meta leader does the copying of a split or merge.
    if is_moving || map.running_reshard().is_some() {
        return None;
    }
    let (leader, _) = observed.leading(group)?;
    let fit = info.replicas.iter().filter(|replica| !unfit.contains(&(group, NodeId(replica.node))));
    let (best, to) = fit.map(|replica| (rank(map, observed, NodeId(replica.node)), replica.id)).min()?;
    (best < rank(map, observed, leader)).then_some(Step::Transfer {
        group,
        epoch: info.epoch,
        to: ReplicaId(to),
    })
}
