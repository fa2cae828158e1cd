//! Splits and merges: copy the source shards into new ones, seal the sources, and swap them in the catalog (I16).
//!
//! The meta leader decides when ([`schedule`]) and takes every step ([`driver`]). It calls the leaders of the shards
//! ([`serve`]). A replaced shard passes late requests on to its successors ([`forward`]).

mod driver;
pub mod forward;
pub mod schedule;
pub mod serve;

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::{
    self, Fault, FaultCode, catalog_command::Change, reshard_change, reshard_request::Call,
};
use borough_proto::{NodeId, ShardId};

use crate::clock::now_ms;
use crate::control::meta_leader::propose_local;
use crate::node::Node;

/// How long a node may work on one call.
const CALL_MAX: Duration = Duration::from_secs(3);

/// Tries the replicas of a shard until its leader replies.
async fn call(node: &Arc<Node>, shard: u32, call: &Call) -> Result<wire::ReshardReply, Fault> {
    let (map, leader) = (node.map.get(), node.observed.lock().leader(ShardId(shard)));
    let info =
        map.shard(ShardId(shard)).or_else(|| map.wire().targets().iter().find(|info| info.id == shard));
    let mut nodes: Vec<_> =
        info.iter().flat_map(|info| &info.replicas).map(|replica| NodeId(replica.node)).collect();
    let mut next = node.shard(ShardId(shard)).and_then(|local| local.group.leader_node()).or(leader);
    let mut failure = Fault::new(FaultCode::NotLeader, "it has no leader");
    while !nodes.is_empty() {
        let to = nodes.swap_remove(nodes.iter().position(|&id| Some(id) == next).unwrap_or(0));
        let request = wire::ReshardRequest { shard, call: Some(call.clone()) };
        let sending = async {
            if to == node.node_id() {
                return Some(serve::serve(node, request).await);
            }
            Some(node.peers.reshard_client(to).ok()?.call(request).await.ok()?.into_inner())
        };
        match tokio::time::timeout(CALL_MAX, Box::pin(sending)).await.ok().flatten() {
            Some(wire::ReshardReply { fault: Some(fault), .. }) if fault.code() == FaultCode::NotLeader => {
                next = Some(NodeId(fault.leader_node));
            }
            Some(wire::ReshardReply { fault: Some(fault), .. }) => {
                failure = fault;
                break;
            }
            Some(reply) => return Ok(reply),
            None => {}
        }
    }
    Err(Fault { detail: format!("shard {shard}: {}", failure.detail), ..failure })
}

fn catalog_change(id: u64, action: reshard_change::Action) -> Change {
    Change::Reshard(wire::ReshardChange { stamp_ms: now_ms(), id, action: Some(action) })
}

/// If this fails, the catalog still shows the step as open, and the leader takes it again.
async fn record(node: &Arc<Node>, change: Change) {
    let command = wire::CatalogCommand { change: Some(change) };
    let reply = tokio::time::timeout(CALL_MAX, propose_local(node, &command)).await;
    if let Some(reply) = reply.ok().and_then(|reply| reply.reply).filter(|reply| !reply.refused.is_empty()) {
        tracing::warn!(reason = reply.refused, "the catalog refused to split a shard");
    }
}
