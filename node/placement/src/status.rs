//! The status document: the map together with what the nodes report.

use std::collections::BTreeMap;

use borough_proto::cluster::run::Run;
use borough_proto::rest::http_api::{CacheStatus, ClusterStatus, NodeStatus, OperationStatus, ShardStatus};
use borough_proto::{NodeId, ShardId, wire};

use super::catalog::indexes::is_open_build;
use super::catalog::operations::is_open;
use super::observe::{Health, Observed};
use super::progress;
use crate::operations::builds;

/// Ended operations in the status document.
const ENDED_SHOWN: usize = 10;
/// The oldest open builds in it, besides those that documents block. The document is made several times a second, and
/// a restore can start thousands of builds.
const BUILDS_SHOWN: usize = 100;

/// The document of `GET /admin/v1/cluster`.
pub fn document(catalog: &wire::Catalog, observed: &Observed) -> ClusterStatus {
    let empty = wire::ClusterMap::default();
    let map = catalog.map.as_ref().unwrap_or(&empty);
    let mut replicas: BTreeMap<u64, u32> = BTreeMap::new();
    let mut leaders: BTreeMap<u64, u32> = BTreeMap::new();
    for info in &map.shards {
        for replica in &info.replicas {
            *replicas.entry(replica.node).or_default() += 1;
        }
        if let Some(leader) = leader(info, observed) {
            *leaders.entry(leader.get()).or_default() += 1;
        }
    }
    let nodes = map.nodes.iter().map(|info| {
        node_status(
            info,
            observed,
            replicas.get(&info.id).copied().unwrap_or(0),
            leaders.get(&info.id).copied().unwrap_or(0),
        )
    });
    let members = map.nodes.iter().filter(|node| node.state() == wire::NodeState::Member).count();
    let target = (map.replication_factor as usize).min(members);
    ClusterStatus {
        cluster_id: map.cluster_id.clone(),
        epoch: map.epoch,
        replication_factor: map.replication_factor,
        nodes: nodes.collect(),
        shards: map.shards.iter().map(|info| shard_status(info, target, observed)).collect(),
        operations: operations(catalog, observed),
    }
}

/// The running operations and the most recently ended ones, newest first.
fn operations(catalog: &wire::Catalog, observed: &Observed) -> Vec<OperationStatus> {
    let first_left_out =
        catalog.operations.iter().filter(|operation| is_open_build(operation)).nth(BUILDS_SHOWN);
    let is_left_out = |operation: &wire::Operation| {
        is_open_build(operation)
            && first_left_out.is_some_and(|first| operation.id >= first.id)
            && catalog.map.as_ref().is_some_and(|map| builds::blocking(map, observed, operation.index) == 0)
    };
    let mut ended = 0;
    let shown = catalog.operations.iter().rev().filter(|operation| {
        ended += usize::from(!is_open(operation));
        if is_open(operation) { !is_left_out(operation) } else { ended <= ENDED_SHOWN }
    });
    shown.map(|operation| progress::status(catalog, operation, observed, false)).collect()
}

/// The node that leads the shard or did a moment ago, if the map still gives it a replica.
fn leader(info: &wire::ShardInfo, observed: &Observed) -> Option<NodeId> {
    let holds = |node: &NodeId| info.replicas.iter().any(|replica| replica.node == node.get());
    observed.last_leader(ShardId(info.id)).filter(holds)
}

fn node_status(info: &wire::NodeInfo, observed: &Observed, replicas: u32, leaders: u32) -> NodeStatus {
    let id = NodeId(info.id);
    let none = wire::NodeReport::default();
    let report = observed.latest(id).unwrap_or(&none);
    let state = match (info.state(), observed.health(id)) {
        (wire::NodeState::Removed, _) => "removed",
        _ if observed.starting(id).is_some() => "starting",
        // A draining node that is silent shows its health instead, because its operation already shows the
        // drain.
        (wire::NodeState::Draining, Health::Up) => "draining",
        (_, health) => health.name(),
    };
    // The last report of a removed node may list replicas that other nodes hold by now.
    let is_removed = info.state() == wire::NodeState::Removed;
    let data = report.replicas.iter().filter(|replica| !replica.meta && !is_removed);
    NodeStatus {
        id: info.id,
        addr: info.addr.clone(),
        admin_addr: info.admin_addr.clone(),
        zone: info.zone.clone(),
        version: Run::split_version(&info.version).0.to_owned(),
        state: state.to_owned(),
        replicas,
        leaders,
        bytes: data.clone().map(|replica| replica.bytes).sum(),
        keys: data.map(|replica| replica.keys).sum(),
        disk_free_bytes: report.disk_free_bytes,
        cache: CacheStatus { bytes: report.cache_bytes, hit_ratio: report.cache_hit_ratio },
    }
}

/// `target` is the desired number of replicas.
fn shard_status(info: &wire::ShardInfo, target: usize, observed: &Observed) -> ShardStatus {
    let with_role = |role: wire::ReplicaRole| {
        let replicas = info.replicas.iter().filter(move |replica| replica.role() == role);
        replicas.map(|replica| replica.node).collect::<Vec<_>>()
    };
    // A leaving replica votes until its replacement does.
    let leaving = with_role(wire::ReplicaRole::Leaving);
    let voters = [with_role(wire::ReplicaRole::Voter), leaving.clone()].concat();
    let learners = with_role(wire::ReplicaRole::Learner);
    let shard = ShardId(info.id);
    let leader = leader(info, observed);
    let up = info.replicas.iter().filter(|replica| {
        replica.role() != wire::ReplicaRole::Learner && observed.health(NodeId(replica.node)) == Health::Up
    });
    let (lost, intact): (Vec<_>, Vec<_>) =
        up.partition(|replica| observed.has_lost(NodeId(replica.node), replica.id));
    let live = intact.iter().filter(|replica| !observed.is_voter_behind(replica)).count();
    let voting = intact.len() + lost.into_iter().filter(|replica| observed.votes(replica)).count();
    let state = if observed.is_leaderless(shard) || voting * 2 <= voters.len() {
        "unavailable"
    } else if !learners.is_empty() || !leaving.is_empty() {
        "moving"
    } else if live < target {
        "underReplicated"
    } else {
        "healthy"
    };
    // Use the leader's figures or, without a leader, those of the most advanced replica.
    let none = wire::ReplicaReport::default();
    let report = observed
        .replicas(shard)
        .max_by_key(|(node, replica)| (Some(*node) == leader, replica.applied_index))
        .map_or(&none, |(_, replica)| replica);
    ShardStatus {
        id: info.id,
        range: [format!("{:#018x}", info.first), format!("{:#018x}", info.last)],
        epoch: info.epoch,
        leader: leader.map(NodeId::get),
        replicas: voters,
        learners,
        state: state.to_owned(),
        keys: report.keys,
        bytes: report.bytes,
        applied_index: report.applied_index,
        reads_per_second: report.reads_per_second,
        writes_per_second: report.writes_per_second,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_its_paused_node_has_missed_is_not_healthy() {
        let replica = wire::ReplicaInfo { id: 5, node: 1, role: wire::ReplicaRole::Voter.into() };
        let info = wire::ShardInfo { replicas: vec![replica], ..Default::default() };
        let mut observed = Observed::new(Duration::from_secs(5), Duration::from_secs(60));
        let report = |node| wire::NodeReport { node, map_epoch: 3, ..Default::default() };
        observed.report(report(1));
        for _ in 0..6 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let replicas = vec![wire::ReplicaReport { replica: 6, leader: true, ..Default::default() }];
            observed.report(wire::NodeReport { replicas, ..report(2) });
        }
        observed.report(report(1));
        assert_eq!(shard_status(&info, 1, &observed).state, "underReplicated");
    }

    #[test]
    fn a_replica_that_its_starting_node_does_not_know_yet_is_not_healthy() {
        let replica = wire::ReplicaInfo { id: 5, node: 1, role: wire::ReplicaRole::Voter.into() };
        let info = wire::ShardInfo { replicas: vec![replica], ..Default::default() };
        let open = |behind| vec![wire::ReplicaReport { replica: 5, behind, ..Default::default() }];
        let cases = [
            (true, vec![], false),
            (true, open(true), false),
            (true, open(false), true),
            (false, open(true), true),
        ];
        for (catching_up, replicas, is_healthy) in cases {
            let mut observed = Observed::new(Duration::from_secs(5), Duration::from_secs(60));
            observed.report(wire::NodeReport { node: 1, catching_up, replicas, ..Default::default() });
            assert_eq!(shard_status(&info, 1, &observed).state == "healthy", is_healthy);
        }
    }

    #[test]
    fn a_removed_node_is_shown_without_its_last_reported_data() {
        let mut observed = Observed::new(Duration::from_secs(5), Duration::from_secs(60));
        let replicas = vec![wire::ReplicaReport { keys: 7, bytes: 700, ..Default::default() }];
        observed.report(wire::NodeReport { node: 1, replicas, ..Default::default() });
        for (state, expected) in [(wire::NodeState::Draining, (7, 700)), (wire::NodeState::Removed, (0, 0))] {
            let info = wire::NodeInfo { id: 1, state: state.into(), ..Default::default() };
            let status = node_status(&info, &observed, 0, 0);
            assert_eq!((status.keys, status.bytes), expected, "{state:?}");
        }
    }
}
