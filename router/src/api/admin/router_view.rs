//! `GET /admin/v1/cluster?source=router`: the cluster as this router sees it, without asking the meta leader.
//!
//! States follow from the router's map and connections. Figures that only nodes report are zero.

use std::collections::BTreeSet;
use std::time::Duration;

use borough_net::exchange::cluster_time::now_ms;
use borough_proto::cluster::run::Run;
use borough_proto::health::conditions;
use borough_proto::rest::http_api::{ClusterDetails, ClusterStatus, NodeStatus, ShardStatus, StandbyInfo};
use borough_proto::wire::{NodeInfo, NodeState, ReplicaRole, ShardInfo};
use borough_proto::{NodeId, ShardId};
use tokio::time::Instant;

use crate::api::call::Call;
use crate::http::refusal::Refusal;

const CONNECT_WAIT: Duration = Duration::from_secs(1);
const CONNECT_POLL: Duration = Duration::from_millis(20);

/// # Errors
/// 503 if the router has never received a map.
pub async fn status(call: &Call<'_>) -> Result<ClusterDetails, Refusal> {
    let map = call.map_of_any_format().await?;
    let up = reachable(call, map.nodes()).await;
    let members = map.nodes().iter().filter(|node| node.state() == NodeState::Member).count();
    let replication_factor = map.wire().replication_factor;
    let wanted = members.min(replication_factor as usize);
    let topology = call.app.forwarder.watch().topology();
    let shards: Vec<_> =
        map.shards().iter().map(|info| shard(info, topology.leader(ShardId(info.id)), wanted, &up)).collect();
    let mut view = ClusterDetails::default();
    view.base = ClusterStatus {
        cluster_id: map.cluster_id().to_owned(),
        epoch: map.epoch(),
        replication_factor,
        nodes: map.nodes().iter().map(|info| node(info, &shards, up.contains(&info.id))).collect(),
        shards,
        operations: Vec::new(),
    };
    view.standby = StandbyInfo::of(map.wire(), now_ms());
    view.started_small = map.wire().started_small();
    view.conditions = Some(conditions::of_status(&view.base, &view.index_builds, map.meta(), now_ms()));
    Ok(view)
}

/// Connections open on first use, so an idle router has to wait for them.
async fn reachable(call: &Call<'_>, nodes: &[NodeInfo]) -> BTreeSet<u64> {
    let pool = call.app.forwarder.pool();
    let ids: Vec<_> =
        nodes.iter().filter(|node| node.state() != NodeState::Removed).map(|node| node.id).collect();
    let deadline = call.deadline.min(Instant::now() + CONNECT_WAIT);
    loop {
        let up: BTreeSet<_> = ids.iter().copied().filter(|&id| pool.is_connected(NodeId(id))).collect();
        if up.len() == ids.len() || Instant::now() >= deadline {
            return up;
        }
        tokio::time::sleep(CONNECT_POLL).await;
    }
}

fn node(info: &NodeInfo, shards: &[ShardStatus], is_up: bool) -> NodeStatus {
    let state = match (info.state(), is_up) {
        (NodeState::Removed, _) => "removed",
        (_, false) => "down",
        (NodeState::Draining, true) => "draining",
        (NodeState::Member | NodeState::Unspecified, true) => "up",
    };
    let holders = shards.iter().flat_map(|shard| shard.replicas.iter().chain(&shard.learners));
    NodeStatus {
        id: info.id,
        addr: info.addr.clone(),
        admin_addr: info.admin_addr.clone(),
        zone: info.zone.clone(),
        version: Run::split_version(&info.version).0.to_owned(),
        state: state.to_owned(),
        replicas: holders.map(|&node| u32::from(node == info.id)).sum(),
        leaders: shards.iter().map(|shard| u32::from(shard.leader == Some(info.id))).sum(),
        ..NodeStatus::default()
    }
}

fn shard(info: &ShardInfo, leader: Option<NodeId>, wanted: usize, up: &BTreeSet<u64>) -> ShardStatus {
    let with_role = |roles: &[ReplicaRole]| -> Vec<u64> {
        info.replicas
            .iter()
            .filter(|replica| roles.contains(&replica.role()))
            .map(|replica| replica.node)
            .collect()
    };
    let voters = with_role(&[ReplicaRole::Voter, ReplicaRole::Leaving]);
    let live = voters.iter().filter(|node| up.contains(node)).count();
    let has_quorum = live * 2 > voters.len();
    let state = if !has_quorum {
        "unavailable"
    } else if info.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter) {
        "moving"
    } else if live < wanted {
        "underReplicated"
    } else {
        "healthy"
    };
    ShardStatus {
        id: info.id,
        range: [info.first, info.last].map(|hash| format!("{hash:#018x}")),
        epoch: info.epoch,
        leader: leader.map(NodeId::get).filter(|node| has_quorum && up.contains(node)),
        replicas: voters,
        learners: with_role(&[ReplicaRole::Learner]),
        state: state.to_owned(),
        ..ShardStatus::default()
    }
}
