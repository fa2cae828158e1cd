//! Revives shards that have lost their quorum for good (I21). "Revival" in `docs/internals/protocols.md` has the protocol.
//!
//! The meta leader answers the operator (`command`) and takes every step (`driver`). It asks the nodes for their
//! survivors (`survey`), has one of them write each successor's first contents (`seed`), settles transactions (`settle`,
//! `history`), and has the claims repaired (`check`).

mod check;
pub(crate) mod command;
pub(crate) mod driver;
mod history;
mod replica;
mod report;
pub(crate) mod seed;
mod settle;
mod survey;

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::leader::{Failure, call_leader, candidates};
use borough_proto::wire::revival_step::Call;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{ClusterMap, NodeId, ShardId};
use tokio::time::{Instant, timeout};

use crate::node::Node;
use crate::transactions::Leader;

/// The pause before a step that has failed is taken again.
const RETRY: Duration = Duration::from_millis(500);
/// How long a node waits for the map that a step needs.
const MAP_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a shard's leader may work on one step. It may have to read its whole log.
const STEP_MAX: Duration = Duration::from_secs(60);

/// The error says what the revival waits for.
type Result<T> = std::result::Result<T, String>;

/// Takes a step for the meta leader.
pub(crate) async fn serve(node: &Arc<Node>, step: wire::RevivalStep) -> wire::RevivalStepReply {
    let served = Box::pin(take_step(node, step)).await;
    served.unwrap_or_else(|fault| wire::RevivalStepReply { fault: Some(fault), ..Default::default() })
}

async fn take_step(
    node: &Arc<Node>,
    step: wire::RevivalStep,
) -> std::result::Result<wire::RevivalStepReply, Fault> {
    let mut maps = node.map.watch();
    if timeout(MAP_WAIT_MAX, maps.wait_for(|map| map.epoch() >= step.epoch)).await.is_err() {
        return Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"));
    }
    let leader =
        || Leader::new(node, node.shard(ShardId(step.shard)).ok_or_else(|| Fault::not_leader(None))?);
    let mut reply = wire::RevivalStepReply::default();
    match step.call {
        Some(Call::Survey(wanted)) => reply.survey = Some(survey::answer(node, &wanted).await?),
        Some(Call::History(wanted)) => reply.history = Some(history::read(&leader()?, wanted).await?),
        Some(Call::Resolve(steps)) => history::resolve(&leader()?, steps).await?,
        Some(Call::Check(wanted)) => reply.check = Some(Box::pin(check::step(&leader()?, wanted)).await?),
        None => return Err(Fault::new(FaultCode::Invalid, "this version does not support the call")),
    }
    Ok(reply)
}

/// Has the node `to` take a step. That may be this node.
async fn send(
    node: &Arc<Node>,
    to: NodeId,
    step: wire::RevivalStep,
    limit: Duration,
) -> std::result::Result<wire::RevivalStepReply, Failure> {
    let mut reply = if to == node.node_id() {
        timeout(limit, serve(node, step)).await?
    } else {
        let mut client =
            node.peers.revivals_client(to).map_err(|error| Failure::NoReply(error.to_string()))?;
        timeout(limit, client.step(step)).await??.into_inner()
    };
    reply.fault.take().map_or(Ok(reply), |fault| Err(Failure::Refused(fault)))
}

/// Tries each replica of a shard or a successor once, until its leader replies.
async fn call(
    node: &Arc<Node>,
    map: &ClusterMap,
    shard: u32,
    wanted: Call,
) -> Result<wire::RevivalStepReply> {
    let info = map.shard(ShardId(shard)).or_else(|| map.wire().successors().find(|info| info.id == shard));
    let leader = node.control.observed.lock().leader(ShardId(shard));
    let step = wire::RevivalStep { epoch: map.epoch(), shard, call: Some(wanted) };
    let reply = call_leader(
        Instant::now(),
        |_| candidates(info, leader),
        |to| send(node, to, step.clone(), STEP_MAX),
    );
    Box::pin(reply).await.map_err(|fault| format!("shard {shard}: {}", fault.detail))
}
