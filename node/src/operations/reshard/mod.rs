//! Splits and merges: copy the source shards into new ones, seal the sources, and swap them in the catalog (I16).
//!
//! The meta leader decides when ([`schedule`]) and takes every step (`driver`). It calls the leaders of the shards
//! ([`serve`]). A replaced shard passes late requests on to its successors ([`forward`]). In a local split,
//! each node writes its own replicas of the targets (`pass`).

mod driver;
pub mod forward;
pub(crate) mod pass;
pub(crate) mod restore;
pub mod schedule;
pub mod serve;

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::leader::{Failure, call_leader, candidates};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::reshard_request::Call;
use borough_proto::wire::{self, Fault, FaultCode, reshard_change};
use borough_proto::{NodeId, ShardId};
use tokio::time::{Instant, timeout};

use crate::base::clock::now_ms;
use crate::control::meta_leader::propose_local;
use crate::node::Node;

/// How long a node may work on one call, besides waiting for transactions.
const CALL_MAX: Duration = Duration::from_secs(3);
/// How long the first attempt to quiesce a source waits for its transactions.
const QUIESCE_MIN: Duration = Duration::from_millis(500);
/// The longest such wait. New transactions wait too, and must still finish within the default deadline.
const QUIESCE_MAX: Duration = Duration::from_secs(4);
/// The most that is asked of a page of stored records (I8).
const PAGE_BYTES_MAX: usize = 1 << 20;

fn request(shard: u32, call: Call) -> wire::ReshardRequest {
    wire::ReshardRequest { shard, call: Some(call), quiesce_ms: 0 }
}

/// How long one call may take. Reading a page confirms the leadership three times, and the caller may be far away.
fn call_max(node: &Node, request: &wire::ReshardRequest) -> Duration {
    node.peers.round_trips.extend(CALL_MAX, 4) + quiesce_wait(request)
}

fn quiesce_wait(request: &wire::ReshardRequest) -> Duration {
    Duration::from_millis(request.quiesce_ms.into()).min(QUIESCE_MAX)
}

/// Tries each replica of a shard once, until its leader replies.
async fn call(node: &Arc<Node>, request: wire::ReshardRequest) -> Result<wire::ReshardReply, Fault> {
    let (map, shard) = (node.map.get(), ShardId(request.shard));
    let info = map.shard(shard).or_else(|| map.wire().all_targets().find(|info| info.id == shard.get()));
    let local = node.shard(shard).and_then(|local| local.group.leader_node());
    let leader = local.or_else(|| node.control.observed.lock().leader(shard));
    let reply =
        call_leader(Instant::now(), |_| candidates(info, leader), |to| send(node, to, request.clone()));
    let reply = Box::pin(reply).await.and_then(|mut reply| reply.fault.take().map_or(Ok(reply), Err));
    reply.map_err(|fault| Fault { detail: format!("shard {}: {}", shard.get(), fault.detail), ..fault })
}

async fn send(
    node: &Arc<Node>,
    to: NodeId,
    request: wire::ReshardRequest,
) -> Result<wire::ReshardReply, Failure> {
    let reply = if to == node.node_id() {
        serve::serve(node, request).await
    } else {
        let mut client =
            node.peers.reshard_client(to).map_err(|error| Failure::NoReply(error.to_string()))?;
        timeout(call_max(node, &request), client.call(request)).await??.into_inner()
    };
    match reply.fault {
        Some(fault) if fault.code() == FaultCode::NotLeader => Err(Failure::Refused(fault)),
        _ => Ok(reply),
    }
}

fn catalog_change(id: u64, action: reshard_change::Action) -> Change {
    Change::Reshard(wire::ReshardChange { stamp_ms: now_ms(), id, action: Some(action) })
}

/// If this fails, the catalog still shows the step as open, and the leader takes it again.
async fn record(node: &Arc<Node>, change: Change) {
    let command = wire::CatalogCommand { change: Some(change) };
    let reply = timeout(CALL_MAX, propose_local(node, &command)).await;
    if let Some(reply) = reply.ok().and_then(|reply| reply.reply).filter(|reply| !reply.refused.is_empty()) {
        tracing::warn!(reason = reply.refused, "the catalog refused to split a shard");
    }
}
