//! Finds the groups that have no quorum without a full disk.

use borough_proto::wire::{self, DiskLevel, ReplicaRole};
use borough_proto::{GroupId, NodeId};

use super::observe::Observed;
use super::plan::groups_of;

/// The level of a node's disk, if the node is up.
pub fn level(node: NodeId, observed: &Observed) -> Option<DiskLevel> {
    observed.latest(node).filter(|_| observed.is_up(node)).map(wire::NodeReport::disk_level)
}

/// The groups whose best quorum has a full disk, each with the level of the fullest disk in that quorum.
pub fn full_groups(map: &wire::ClusterMap, observed: &Observed) -> Vec<(GroupId, DiskLevel)> {
    if !map.nodes.iter().any(|info| level(NodeId(info.id), observed) > Some(DiskLevel::Free)) {
        return Vec::new();
    }
    let of_quorum = |info: &wire::ShardInfo, without: ReplicaRole| {
        let voters = info.replicas.iter().filter(|replica| replica.role() != without);
        let mut levels: Vec<_> = voters.clone().filter_map(|it| level(NodeId(it.node), observed)).collect();
        levels.sort_unstable();
        levels.get(voters.count() / 2).copied()
    };
    let groups = map.shards.iter().chain(&map.meta).zip(groups_of(map));
    let full = groups.filter_map(|(info, group)| {
        // A move needs a quorum of the old voters and one of the new.
        let level = of_quorum(info, ReplicaRole::Learner).max(of_quorum(info, ReplicaRole::Leaving))?;
        (level != DiskLevel::Free).then_some((group, level))
    });
    full.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use DiskLevel::{Exhausted, Free, Full, Low};

    use super::*;

    #[test]
    fn a_group_is_as_full_as_its_best_quorum() {
        let voter = |node| wire::ReplicaInfo { id: node, node, role: ReplicaRole::Voter.into() };
        let map = wire::ClusterMap {
            nodes: (1..=3).map(|id| wire::NodeInfo { id, ..Default::default() }).collect(),
            shards: vec![wire::ShardInfo { replicas: (1..=3).map(voter).collect(), ..Default::default() }],
            ..Default::default()
        };
        // Nodes without a level are silent.
        let cases: [(&[DiskLevel], _); 5] = [
            (&[Free, Exhausted, Free], None),
            (&[Free, Exhausted, Full], Some(Full)),
            (&[Low, Exhausted, Full], Some(Low)),
            (&[Free, Full], Some(Full)),
            (&[Full], None),
        ];
        for (levels, expected) in cases {
            let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
            for (node, &level) in (1..).zip(levels) {
                let (disk_full, disk_level) = (level != Free, level.into());
                observed.report(wire::NodeReport { node, disk_full, disk_level, ..Default::default() });
            }
            assert_eq!(full_groups(&map, &observed).first().map(|full| full.1), expected, "{levels:?}");
        }
    }
}
