//! Starts the splits that a restore asks for before it loads its data.

use std::sync::Arc;
use std::time::Duration;

use borough_placement::catalog::reshard::wait_for;
use borough_placement::operations::reshard::restore::{Split, due};
use borough_proto::NodeId;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::operate_request::Call;
use borough_proto::wire::reshard_change::Action;
use borough_proto::wire::{self, Fault};

use super::schedule::plan;
use crate::control::meta_leader::leading;
use crate::control::operate::{hear_all, operate};
use crate::node::Node;

/// Starts the next split that `incoming_bytes` of documents need, if this node leads the meta group. The reply has its
/// operation, or a refusal, or neither if the shards are enough.
pub(crate) async fn split_for(node: &Arc<Node>, incoming_bytes: u64) -> Result<wire::CatalogReply, Fault> {
    let Some(meta) = leading(node).await else {
        return Err(Fault::not_leader(node.meta().and_then(|meta| meta.leader_node())));
    };
    let term = meta.view().term;
    hear_all(node, term, Duration::MAX).await;
    let catalog = node.control.catalog.catalog();
    let Some(map) = &catalog.map else { return Err(Fault::not_leader(None)) };
    let split = due(map, &node.control.observed.lock(), &node.config.placement, incoming_bytes);
    let Some(Split { shard, local_targets }) = split else {
        return Ok(wire::CatalogReply { epoch: map.epoch, ..Default::default() });
    };
    // Forced, because the ids that it has now say nothing about those to come.
    let call = Call::Reshard(wire::StartReshard { shard, force: true, ..Default::default() });
    let reply = Box::pin(operate(node, call, None, |wanted| plan_into(node, wanted, local_targets))).await;
    if reply.not_leader {
        return Err(Fault::not_leader((reply.leader_node != 0).then_some(NodeId(reply.leader_node))));
    }
    let (epoch, operation) = (reply.epoch.max(map.epoch), reply.operation);
    Ok(wire::CatalogReply { epoch, operation, refused: reply.refused, ..Default::default() })
}

/// [`plan`], with `local_targets` instead of two halves if the split is local.
async fn plan_into(
    node: &Arc<Node>,
    wanted: wire::StartReshard,
    local_targets: u32,
) -> Result<Change, String> {
    // The shards that a running split makes would change what is due, and the restore would cancel it.
    node.map.get().wire().running_reshard().map(wait_for).map_or(Ok(()), Err)?;
    let mut change = plan(node, wanted, None).await?;
    if let Change::Reshard(wire::ReshardChange { action: Some(Action::Start(start)), .. }) = &mut change {
        // The restore goes on without it if it fails.
        start.asked = false;
        if start.local_targets > 0 {
            start.local_targets = local_targets;
        }
    }
    Ok(change)
}
