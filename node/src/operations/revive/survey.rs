//! Asks the nodes what is left of the lost shards, and whether any of them reaches a lost node.

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::leader::Failure;
use borough_node_storage::store::StoreError;
use borough_proto::wire::revival_step::{self, Call};
use borough_proto::wire::revival_step_reply::Survey;
use borough_proto::wire::{self, Fault, FaultCode, Survivor};
use borough_proto::{ClusterMap, NodeId, ReplicaId, ShardId};
use borough_state::revive::Holdings;
use futures::future::join_all;
use tokio::time::timeout;

use super::replica::Stored;
use super::{seed, send};
use crate::cluster::fencing::probe;
use crate::node::Node;
use crate::transactions::unreadable;

/// Both fit into one attempt to reach the meta leader.
const PROBE_MAX: Duration = Duration::from_millis(700);
const SURVEY_MAX: Duration = Duration::from_millis(1500);

/// The answers of all nodes together. Every node with a replica of `shards` or of a successor must answer, unless it is
/// among the `lost`.
pub(super) async fn take(
    node: &Arc<Node>,
    map: &ClusterMap,
    shards: &[u32],
    lost: &[u64],
) -> super::Result<Survey> {
    let groups = shards.iter().filter_map(|&id| map.shard(ShardId(id))).chain(map.wire().successors());
    let needed: Vec<u64> = groups.flat_map(|info| &info.replicas).map(|replica| replica.node).collect();
    let is_asked = |id: &u64| {
        !lost.contains(id) && (needed.contains(id) || node.control.observed.lock().is_up(NodeId(*id)))
    };
    let members = map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed);
    let asked: Vec<u64> = members.map(|info| info.id).filter(is_asked).collect();
    let wanted = revival_step::Survey { shards: shards.to_vec(), nodes: lost.to_vec() };
    let step = wire::RevivalStep { epoch: map.epoch(), shard: 0, call: Some(Call::Survey(wanted)) };
    let limit = node.peers.round_trips.extend(SURVEY_MAX, 2);
    let calls: Vec<_> = asked.iter().map(|&id| send(node, NodeId(id), step.clone(), limit)).collect();
    let (answers, mut all) = (join_all(calls).await, Survey::default());
    for (id, answer) in asked.into_iter().zip(answers) {
        match answer {
            Ok(reply) => {
                let own = reply.survey.unwrap_or_default();
                all.survivors.extend(own.survivors);
                all.responding.extend(own.responding);
                all.highest_position = all.highest_position.max(own.highest_position);
                if all.waits.is_empty() && !own.waits.is_empty() {
                    all.waits = format!("node {id}: {}", own.waits);
                }
            }
            Err(_) if !needed.contains(&id) => {}
            Err(Failure::Refused(fault)) => return Err(format!("node {id}: {}", fault.detail)),
            Err(_) => {
                return Err(format!("node {id} does not respond; start it, or if it is lost, name it too"));
            }
        }
    }
    Ok(all)
}

/// This node's answer.
pub(super) async fn answer(node: &Arc<Node>, wanted: &revival_step::Survey) -> Result<Survey, Fault> {
    let (map, mut survey) = (node.map.get(), Survey::default());
    for info in wanted.shards.iter().filter_map(|&id| map.shard(ShardId(id))) {
        if let Some(own) = info.replicas.iter().find(|replica| replica.node == node.node_id().get()) {
            survey.survivors.extend(survivor(node, &map, ShardId(info.id), ReplicaId(own.id)).await?);
        }
    }
    let shards = node.shards.load_full();
    let positions = shards.iter().filter(|(id, _)| map.is_in_service(**id));
    let positions = positions.map(|(_, shard)| shard.machine.header().end_of(shard.group.state.applied()));
    survey.highest_position = positions.max().unwrap_or(0);
    survey.waits = seed::waits(node, &map).unwrap_or_default();
    let probes: Vec<_> = wanted.nodes.iter().map(|&id| responding(node, &map, id)).collect();
    survey.responding = join_all(probes).await.into_iter().flatten().collect();
    Ok(survey)
}

/// `id`, if that node answers at its address.
async fn responding(node: &Node, map: &ClusterMap, id: u64) -> Option<u64> {
    let (addr, probe) = (&map.node(NodeId(id))?.addr, wire::Probe::default());
    let limit = node.peers.round_trips.extend(PROBE_MAX, 1);
    let reply = timeout(limit, probe::ask(&node.peers, addr, &probe)).await.ok()??;
    (reply.cluster_id == map.cluster_id() && reply.probe?.node == id).then_some(id)
}

/// `None` if the replica is damaged, or never got its data.
async fn survivor(
    node: &Arc<Node>,
    map: &ClusterMap,
    shard: ShardId,
    replica: ReplicaId,
) -> Result<Option<Survivor>, Fault> {
    if map.is_given_up(shard) {
        let _no_replica_is_stopping = node.reconciling.lock().await;
        if node.groups.replica(replica).is_some() {
            return Err(Fault::new(FaultCode::NotFresh, format!("{replica} has not left its group yet")));
        }
    }
    if node.disk.registry.is_damaged(replica) || !node.disk.wal.groups().contains(&replica) {
        return Ok(None);
    }
    let (own, was_target) = (Arc::clone(node), map.was_target(shard));
    let reading = crate::base::blocking::run(move || {
        let stored = Stored::open(&own, replica)?;
        Ok::<_, StoreError>((stored.holdings(&own)?, stored.last, stored.log))
    });
    let stopping = |error: &dyn std::fmt::Display| Fault::new(FaultCode::ShuttingDown, error.to_string());
    let (Holdings { header, position }, (term, index), log) =
        match reading.await.map_err(|error| stopping(&error))? {
            Ok(read) => read,
            Err(error) if error.is_damage() => {
                node.record_damage(replica, &error.to_string());
                return Ok(None);
            }
            Err(error) => return Err(unreadable(&error)),
        };
    // The report promises that the entries up to there are kept.
    let (sender, durable) = tokio::sync::oneshot::channel();
    log.when_durable(Box::new(move |result| drop(sender.send(result))));
    durable.await.map_err(|error| stopping(&error))?.map_err(|error| stopping(&error))?;
    Ok((index > 0 && (!was_target || header.is_filled())).then(|| Survivor {
        shard: shard.get(),
        node: node.node_id().get(),
        replica: replica.get(),
        term,
        index,
        position,
        time_ms: header.time_ms,
        documents: header.documents,
    }))
}
