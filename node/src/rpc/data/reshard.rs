//! Serves the shards of a split or merge. Requests wait while their shard is sealed, and then go to its successors.

use std::sync::Arc;

use borough_net::load::caller;
use borough_proto::wire::{self, FaultCode};
use borough_proto::{ClusterMap, ShardId};
use tokio::time::{Instant, timeout_at};

use super::{Answer, RequestMemory, Served, serve_here};
use crate::node::Node;
use crate::operations::reshard::forward::Forward;

/// A log index that no replica reaches. It is the largest that the TypeScript client accepts in a session token.
const UNREACHABLE: u64 = (1 << 53) - 1;

/// Whether `shard` is part of a running split or merge, was replaced by one, or was made by a late commit.
pub(super) fn involves(map: &ClusterMap, shard: u32) -> bool {
    let mut all = map.wire().running_reshards().chain(map.wire().finished_reshards());
    all.any(|reshard| reshard.has_source(shard) || is_late_target(reshard, shard))
        || map.is_target(ShardId(shard))
}

fn is_late_target(reshard: &wire::Reshard, shard: u32) -> bool {
    reshard.late_commit_epoch != 0 && reshard.targets.iter().any(|info| info.id == shard)
}

/// The shards of the transactions in `answer`.
pub(super) fn participants(answer: &Answer) -> impl Iterator<Item = u32> {
    let units: &[wire::UnitReply] = if let Answer::Write(reply) = answer { &reply.units } else { &[] };
    units.iter().flat_map(|unit| &unit.participants).map(|participant| participant.shard)
}

/// Keeps a session that has seen the target of a late commit from reading a replica of its source.
///
/// Routers and clients notice that their map is outdated only if a token names a higher shard id than the map
/// has. That fails when a split commits after one that began later. The token therefore also gets the source, at an
/// index that no replica reaches, so that only a node that forwards the read can answer it.
pub(super) fn name_late_sources(map: &wire::ClusterMap, shard: u32, served: &mut Served) {
    for finished in map.finished_reshards() {
        if participants(&served.answer).chain([shard]).any(|seen| is_late_target(finished, seen)) {
            let unreachable =
                |info: &wire::ShardInfo| wire::Participant { shard: info.id, entry: UNREACHABLE };
            served.successors.extend(finished.sources.iter().map(unreachable));
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_from_the_target_of_a_late_commit_names_its_source() {
        let shard = |id| wire::ShardInfo { id, ..Default::default() };
        let split = |source, target, late_commit_epoch| wire::Reshard {
            sources: vec![shard(source)],
            targets: vec![shard(target), shard(target + 1)],
            late_commit_epoch,
            ..Default::default()
        };
        let finished = vec![split(1, 12, 0), split(0, 10, 7)];
        let resharding = Some(wire::Resharding { finished, ..Default::default() });
        let map = wire::ClusterMap { resharding, ..Default::default() };
        let named = |asked, participant| {
            let participants = vec![wire::Participant { shard: participant, entry: 5 }];
            let units = vec![wire::UnitReply { participants, ..Default::default() }];
            let reply = wire::CommandReply { units, ..Default::default() };
            let mut served = Served::new(Answer::Write(reply), 1, 5);
            name_late_sources(&map, asked, &mut served);
            served.successors.iter().map(|named| (named.shard, named.entry)).collect::<Vec<_>>()
        };
        assert_eq!(named(11, 2), [(0, (1 << 53) - 1)]);
        assert_eq!(named(2, 10), [(0, (1 << 53) - 1)]);
        assert!(named(12, 13).is_empty());
    }
}
