//! Which failures the cluster survives now, in plain words.

use borough_proto::NodeId;
use borough_proto::wire::{self, NodeState, ReplicaRole};

use crate::placement::observe::Observed;
use crate::placement::plan::unreachable_member;

/// The weakest group decides, and the meta group counts like a shard. A replica counts once it votes.
pub(super) fn describe(map: &wire::ClusterMap, observed: &Observed) -> String {
    let groups = || map.shards.iter().chain(&map.meta);
    let count = |info: &wire::ShardInfo, counts: &dyn Fn(&wire::ReplicaInfo) -> bool| {
        info.replicas
            .iter()
            .filter(|replica| replica.role() != ReplicaRole::Learner && counts(replica))
            .count()
    };
    // It gets no new entries.
    let is_reached = |replica: &wire::ReplicaInfo| !observed.is_unreachable(NodeId(replica.node));
    let spare_votes = |info: &wire::ShardInfo| {
        count(info, &|replica| observed.votes(replica) && is_reached(replica))
            .checked_sub(count(info, &|_| true) / 2 + 1)
    };
    let copies = groups()
        .map(|info| count(info, &|replica| observed.is_intact(replica) && is_reached(replica)))
        .min()
        .unwrap_or(0);
    let spare = groups().map(spare_votes).min().flatten().map(|spare| spare.min(copies.saturating_sub(1)));
    let verdict = match spare {
        None => "some shards have no quorum, so their requests fail until enough nodes are back".to_owned(),
        Some(0) if copies < 2 => {
            "the data survives a crash or a restart, but not the loss of the disk with its only \
             copy, and requests fail while that node is down"
                .to_owned()
        }
        Some(0) => {
            "no data is lost if one node fails, but requests can fail until it is back or, if it is lost for \
             good, until you run `borough recover`"
                .to_owned()
        }
        Some(1) => "the cluster keeps serving and loses no data if any one node fails".to_owned(),
        Some(spare) => format!("the cluster keeps serving and loses no data if any {spare} nodes fail"),
    };

    let holds = |id: &u64| groups().flat_map(|info| &info.replicas).any(|replica| replica.node == *id);
    let silent = map.nodes.iter().map(|node| node.id).filter(|id| holds(id) && !observed.is_up(NodeId(*id)));
    let silent: Vec<_> = silent.map(|id| format!("node {id}")).collect();
    if !silent.is_empty() {
        return format!("with {} out of service, {verdict}", silent.join(" and "));
    }
    if let Some(unreachable) = unreachable_member(map, observed) {
        return format!("while {unreachable}, {verdict}");
    }
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member).count();
    if copies < members.min(map.replication_factor as usize) {
        return format!("more copies are being made; until then, {verdict}");
    }
    verdict
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Of a cluster of `nodes` whose only shard and meta group have voters on the first so many. The next has a learner.
    fn said(nodes: u64, shard_voters: u64, meta_voters: u64, silent: &[u64]) -> String {
        let group = |voters: u64| {
            let replica = |node| {
                let role = if node <= voters { ReplicaRole::Voter } else { ReplicaRole::Learner };
                wire::ReplicaInfo { id: node, node, role: role.into() }
            };
            wire::ShardInfo {
                replicas: (1..=nodes.min(voters + 1)).map(replica).collect(),
                ..Default::default()
            }
        };
        let member = |id| wire::NodeInfo { id, state: NodeState::Member.into(), ..Default::default() };
        let map = wire::ClusterMap {
            replication_factor: 3,
            nodes: (1..=nodes).map(member).collect(),
            shards: vec![group(shard_voters)],
            meta: Some(group(meta_voters)),
            ..Default::default()
        };
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
        for node in (1..=nodes).filter(|node| !silent.contains(node)) {
            observed.report(wire::NodeReport { node, ..Default::default() });
        }
        describe(&map, &observed)
    }

    #[test]
    fn the_weakest_group_decides() {
        for (said, start) in [
            (said(1, 1, 1, &[]), "the data survives a crash"),
            (said(2, 1, 2, &[]), "more copies are being made; until then, the data survives a crash"),
            (said(2, 2, 2, &[]), "no data is lost if one node fails, but requests can fail"),
            (said(3, 2, 3, &[]), "more copies are being made; until then, no data is lost"),
            (said(3, 3, 2, &[]), "more copies are being made; until then, no data is lost"),
            (said(3, 3, 3, &[]), "the cluster keeps serving and loses no data if any one node fails"),
            (said(3, 3, 3, &[2]), "with node 2 out of service, no data is lost"),
            (said(5, 3, 5, &[]), "the cluster keeps serving and loses no data if any one node fails"),
            (said(5, 5, 5, &[]), "the cluster keeps serving and loses no data if any 2 nodes fail"),
            (said(5, 3, 5, &[1, 2]), "with node 1 and node 2 out of service, some shards have no quorum"),
        ] {
            assert!(said.starts_with(start), "{said}");
        }
    }
}
