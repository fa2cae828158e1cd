//! Serves the shards of a split or merge. Requests wait while their shard is sealed, and then go to its successors.

use std::sync::Arc;

use borough_proto::exchange::caller;
use borough_proto::wire::{self, FaultCode};
use borough_proto::{ClusterMap, ShardId};
use tokio::time::{Instant, timeout_at};

use super::{Answer, RequestMemory, Served, serve_here};
use crate::node::Node;
use crate::reshard::forward::Forward;

/// Whether `shard` is part of a running split or merge, or was replaced by one.
pub(super) fn involves(map: &ClusterMap, shard: u32) -> bool {
    let mut all = map.wire().running_reshards().chain(map.wire().finished_reshards());
    all.any(|reshard| reshard.has_source(shard)) || map.is_target(ShardId(shard))
}

pub(super) async fn serve(
    node: &Arc<Node>,
    request: wire::DataRequest,
    room: &mut RequestMemory<'_>,
    arrived: Instant,
    deadline: Instant,
) -> Served {
    let (id, mut maps) = (ShardId(request.shard), node.map.watch());
    let mut outcome = wire::Outcome::NotApplied;
    let served = loop {
        let map = Arc::clone(&maps.borrow_and_update());
        if let Some(replaced) = map.replaced(id) {
            break forward(node, replaced, request, deadline).await;
        }
        let served = Box::pin(serve_here(node, &map, request.clone(), room, arrived, deadline)).await;
        let Answer::Fault(fault) = &served.answer else { return served };
        // A caller that addresses a target has seen the commit, and this node soon will.
        let Some(shard) = node.shard(id).filter(|_| fault.code() == FaultCode::Sealed || map.is_target(id))
        else {
            break served;
        };
        if fault.outcome() != wire::Outcome::NotApplied {
            outcome = fault.outcome();
        }
        let mut applied = shard.group.state.applied_index();
        let reopened = applied.wait_for(|_| !map.is_target(id) && !shard.machine.header().is_closed());
        let changed = async {
            tokio::select! {
                result = maps.changed() => result.is_ok(),
                result = reopened => result.is_ok(),
                () = node.stop.cancelled() => false,
            }
        };
        if timeout_at(deadline, changed).await != Ok(true) {
            break served;
        }
    };
    match served.answer {
        Answer::Fault(fault) if outcome != wire::Outcome::NotApplied => {
            Served::fault(fault.with_outcome(outcome))
        }
        _ => served,
    }
}

async fn forward(
    node: &Node,
    replaced: (&wire::Reshard, &wire::ShardInfo),
    request: wire::DataRequest,
    deadline: Instant,
) -> Served {
    let (epoch, shard) = (replaced.1.epoch, node.shard(ShardId(request.shard)));
    let caller = request.caller;
    let forwarding = async {
        let op =
            request.op.ok_or_else(|| wire::Fault::new(FaultCode::Invalid, "the request has no operation"))?;
        Forward::new(node, replaced, deadline)?.serve(op).await
    };
    match Box::pin(caller::scope(caller, forwarding)).await {
        Ok((answer, successors)) => {
            metrics::counter!(super::FORWARDED).increment(1);
            // A replica that has applied the seal forwards too.
            let index = shard.map_or(0, |shard| shard.machine.header().sealed_at);
            Served { answer, epoch: epoch.max(request.epoch), index, successors }
        }
        Err(fault) => Served { epoch, ..Served::fault(fault) },
    }
}
