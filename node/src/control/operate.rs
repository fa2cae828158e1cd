//! Admin calls for plans, operations, drains and upgrades, answered by the meta leader.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_placement::catalog::guarded;
use borough_placement::catalog::operations::{absence, holds_replicas};
use borough_placement::observe::Observed;
use borough_placement::operations::{conversion, time_repair};
use borough_placement::progress::{rebalance_plan, status};
use borough_placement::{catalog, plan};
use borough_proto::NodeId;
use borough_proto::cluster::membership::invitation_of;
use borough_proto::rest::http_api::OperationList;
use borough_proto::wire::{self, OperationKind};
use serde::Serialize;
use tokio::time::Instant;
use wire::catalog_command::Change;
use wire::operate_reply::Result as Kind;
use wire::operate_request::Call;

use super::admission::REPORTS_DUE;
use super::meta_leader::{self, propose_local};
use crate::base::clock::now_ms;
use crate::node::{Control, Node};

/// Between two looks at who has reported.
const HEAR_EVERY: Duration = Duration::from_millis(20);

fn refused(result: Kind, why: impl Into<String>) -> wire::OperateReply {
    wire::OperateReply { result: result.into(), refused: why.into(), ..Default::default() }
}

fn answer(body: &impl Serialize) -> wire::OperateReply {
    match serde_json::to_string(body) {
        Ok(json) => wire::OperateReply { result: Kind::Ok.into(), json, ..Default::default() },
        Err(error) => refused(Kind::Refused, error.to_string()),
    }
}

/// Answers a call if this node leads the meta group. `plan_reshard` makes the command for a split or merge.
pub async fn operate<F: Future<Output = Result<Change, String>>>(
    node: &Arc<Node>,
    call: Call,
    guard: Option<wire::Guard>,
    plan_reshard: impl FnOnce(wire::StartReshard) -> F,
) -> wire::OperateReply {
    let Some(meta) = meta_leader::leading(node).await else {
        let leader = node.meta().and_then(|meta| meta.leader_node());
        return wire::OperateReply {
            not_leader: true,
            leader_node: leader.map_or(0, NodeId::get),
            ..Default::default()
        };
    };
    let term = meta.view().term;
    match call {
        Call::Rebalance(_)
        | Call::Drain(_)
        | Call::Remove(_)
        | Call::ForceRemove(_)
        | Call::Reshard(_)
        | Call::SetReplicas(_)
        | Call::RepairTime(_)
        | Call::SetEngine(_) => hear_all(node, term, Duration::MAX).await,
        Call::Get(_) | Call::Undrain(_) | Call::Control(_) | Call::RaiseFormat(_) | Call::Purge(_) => {
            hear_all(node, term, REPORTS_DUE).await
        }
    }
    let _one_at_a_time = match &call {
        Call::Get(_) | Call::Rebalance(wire::Rebalance { validate_only: true }) => None,
        _ => Some(node.control.operating.lock().await),
    };
    let catalog = node.control.catalog.shared();
    let Some(map) = &catalog.map else {
        return refused(Kind::Refused, "the cluster is not initialised");
    };
    // The checks below could refuse a call that has already been applied. A new leader may lack the guard's epoch so far.
    let is_current = |guard: &wire::Guard| guard.epoch.is_none_or(|epoch| epoch <= map.epoch);
    if let Some(reply) = guard.filter(is_current).and_then(|guard| guarded::early_reply(&catalog, guard)) {
        return conclude(node, reply);
    }
    let known = |id: u64| map.nodes.iter().any(|info| info.id == id);
    let change = match call {
        Call::Get(0) => {
            let observed = node.control.observed.lock();
            let items =
                catalog.operations.iter().rev().map(|operation| status(&catalog, operation, &observed, true));
            return answer(&OperationList { items: items.collect() });
        }
        Call::Get(id) => return show(&node.control, &catalog, id),
        Call::Rebalance(wire::Rebalance { validate_only: true }) => {
            return answer(&rebalance_plan(&catalog, map, &node.control.observed.lock()));
        }
        Call::Rebalance(wire::Rebalance { validate_only: false }) => {
            let moves = {
                let observed = node.control.observed.lock();
                // While it is not known who stays, it waits.
                let known = plan::silent_members(map, &observed).is_empty();
                if known { plan::missing_moves(&catalog, &observed) } else { Vec::new() }
            };
            // Repairs go on by themselves, and drains are asked for.
            Change::StartOperation(wire::StartOperation {
                kind: OperationKind::Rebalance.into(),
                moves: moves.into_iter().filter(|step| step.from != 0 && step.to != 0).collect(),
                stamp_ms: now_ms(),
                asked: true,
                ..Default::default()
            })
        }
        Call::Drain(id) | Call::Remove(id) | Call::ForceRemove(id) | Call::Undrain(id) if !known(id) => {
            return refused(Kind::NotFound, format!("there is no node {id}"));
        }
        Call::Remove(id) | Call::ForceRemove(id) if !holds_replicas(map, id) => {
            Change::RemoveNode(wire::RemoveNode { node: id })
        }
        Call::Drain(id) | Call::Remove(id) | Call::ForceRemove(id) => {
            let (remove, force) = (!matches!(call, Call::Drain(_)), matches!(call, Call::ForceRemove(_)));
            match drain(&catalog, map, &node.control.observed.lock(), id, remove, force) {
                Ok(start) => start,
                Err(why) => return refused(Kind::Refused, why),
            }
        }
        Call::Reshard(wanted) if !map.shards.iter().any(|info| info.id == wanted.shard) => {
            let hint = "`borough cluster status --shards` lists the current ones";
            return refused(Kind::NotFound, format!("there is no shard {}; {hint}", wanted.shard));
        }
        Call::Reshard(wanted) => match map.running_reshards().find(|running| is_same(running, wanted)) {
            Some(running) => return show(&node.control, &catalog, running.operation),
            None => match plan_reshard(wanted).await {
                Ok(start) => start,
                Err(why) => return refused(Kind::Refused, why),
            },
        },
        Call::SetReplicas(replicas) => {
            match set_replicas(&catalog, map, &node.control.observed.lock(), replicas) {
                Ok(change) => change,
                Err(why) => return refused(Kind::Refused, why),
            }
        }
        Call::SetEngine(engine) => {
            let (set, obstacle) = {
                let observed = node.control.observed.lock();
                let set = conversion::command(map, &observed, engine, now_ms());
                (set, conversion::obstacle(map, &observed, set.engine()))
            };
            // The catalog answers a call during a conversion.
            match obstacle.filter(|_| catalog::engines::active_conversion(&catalog).is_none()) {
                Some(why) => return refused(Kind::Refused, why),
                None => Change::SetEngine(set),
            }
        }
        Call::Purge(_) => Change::StartPurge(now_ms()),
        Call::RepairTime(request) => {
            let (observed, stamp_ms) = (node.control.observed.lock(), now_ms());
            let found = time_repair::plan(&catalog, map, &observed, stamp_ms);
            match time_repair::obstacle(map, &observed, request.router_ms, stamp_ms) {
                Some(why) => return refused(Kind::Refused, why),
                None if request.validate_only => return answer(&found),
                None if found.ahead_ms == 0 && found.operation.is_none() => {
                    return refused(Kind::Refused, "no stored time lies in the future; nothing to repair");
                }
                None => Change::StartTimeRepair(wire::StartTimeRepair {
                    stamp_ms,
                    ttl_max_ms: request.ttl_max_ms,
                }),
            }
        }
        Call::RaiseFormat(format) => Change::RaiseFormat(format),
        Call::Undrain(id) => Change::Undrain(wire::Undrain { node: id }),
        Call::Control(control) => {
            if !catalog.operations.iter().any(|operation| operation.id == control.operation) {
                return refused(Kind::NotFound, absence(&catalog, control.operation));
            }
            Change::ControlOperation(control)
        }
    };
    let proposed = propose_local(node, &guarded::command(change, guard)).await;
    let Some(reply) = proposed.reply else {
        return wire::OperateReply {
            not_leader: true,
            leader_node: proposed.leader_node,
            ..Default::default()
        };
    };
    conclude(node, reply)
}

/// The answer to a call whose command has got `reply`.
fn conclude(node: &Node, reply: wire::CatalogReply) -> wire::OperateReply {
    if !reply.refused.is_empty() {
        return refused(
            if reply.outdated_guard { Kind::OutdatedGuard } else { Kind::Refused },
            reply.refused,
        );
    }
    crash::reached("call-recorded");
    {
        let mut observed = node.control.observed.lock();
        // Why its moves waited may no longer be so.
        observed.forget_waits(reply.operation);
        let outlook = plan::outlook(&node.control.catalog.shared(), &observed);
        observed.expects(outlook);
    }
    let shown = match reply.operation {
        0 => wire::OperateReply { result: Kind::Ok.into(), ..Default::default() },
        operation => show(&node.control, &node.control.catalog.shared(), operation),
    };
    wire::OperateReply { epoch: reply.epoch, ..shown }
}

/// Waits until every node has reported in a `term` that this node leads, or is silent. Reports are missing when the term
/// has just begun, or a node has just joined. It does not wait once the term is `patience` old.
pub async fn hear_all(node: &Node, term: u64, patience: Duration) {
    let asked = Instant::now();
    loop {
        {
            // Read each time, because a tick drops the reports of nodes that its map lacks.
            let catalog = node.control.catalog.shared();
            let Some(map) = &catalog.map else { return };
            let mut observed = node.control.observed.lock();
            observed.lead(term).tick(map);
            // With a limit, because a leader that is replaced meanwhile gets no more reports.
            let awaits = observed.awaits_report(map) && asked.elapsed() < node.config.raft.suspect_after;
            if (observed.knows_all(map) && !awaits) || observed.listens_for() >= patience {
                if observed.outlook().is_none() {
                    let outlook = plan::outlook(&catalog, &observed);
                    observed.expects(outlook);
                }
                return;
            }
        }
        tokio::time::sleep(HEAR_EVERY).await;
    }
}

/// Whether the call may be a resend of the one that started `running`.
fn is_same(running: &wire::Reshard, wanted: wire::StartReshard) -> bool {
    (running.sources.len() > 1) == wanted.merge && running.has_source(wanted.shard)
}

fn show(control: &Control, catalog: &wire::Catalog, id: u64) -> wire::OperateReply {
    match catalog.find_operation(id) {
        Some(operation) => {
            let shown = answer(&status(catalog, operation, &control.observed.lock(), true));
            wire::OperateReply { operation: id, ..shown }
        }
        None => refused(Kind::NotFound, absence(catalog, id)),
    }
}

/// The catalog checks the rest, but does not know which nodes are up.
fn set_replicas(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    replicas: u32,
) -> Result<Change, String> {
    let members = map.nodes.iter().filter(|info| info.state() == wire::NodeState::Member);
    let (up, silent): (Vec<_>, Vec<_>) =
        members.map(|info| NodeId(info.id)).partition(|&id| observed.is_up(id));
    if up.len() < replicas as usize && !silent.is_empty() && catalog::replicas::current(catalog).is_none() {
        return Err(format!(
            "{replicas} replicas need {replicas} nodes that are up, but the cluster has {}. Not up: {}",
            up.len(),
            borough_placement::balance::list(&silent)
        ));
    }
    tracing::info!(from = map.replication_factor, to = replicas, "replica count requested");
    Ok(Change::SetReplicas(wire::SetReplicas { replicas, stamp_ms: now_ms() }))
}

fn drain(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    id: u64,
    remove: bool,
    force: bool,
) -> Result<Change, String> {
    let info = map.nodes.iter().find(|info| info.id == id);
    if info.is_some_and(|info| info.state() == wire::NodeState::Removed) {
        return Err(format!("node {id} was removed from the cluster"));
    }
    let started = |shrinks: bool| {
        let (kind, stamp_ms) = (OperationKind::Drain.into(), now_ms());
        let start = wire::StartOperation { kind, node: id, remove, shrinks, stamp_ms, ..Default::default() };
        let mut leaving = catalog.clone();
        let change = Some(Change::StartOperation(start.clone()));
        catalog::apply(&mut leaving, wire::CatalogCommand { change });
        (start, leaving)
    };
    // A cluster of `borough serve` that lacks nodes anyway can undo its growth. Scripts for others may rely on the refusal.
    let has_invited = catalog.incarnations.keys().any(|known| invitation_of(known).is_some());
    let nodes = map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed).count();
    let is_growing = has_invited && (2..map.replication_factor as usize).contains(&nodes);
    let (start, leaving) = started(force || (remove && is_growing));
    if info.is_some_and(|info| info.state() != wire::NodeState::Draining)
        && let Some(why) = plan::cannot_drain(&leaving, observed, NodeId(id))
    {
        return Err(match plan::cannot_drain(&started(true).1, observed, NodeId(id)) {
            Some(_) => why,
            None => format!(
                "{why} Add a node, or accept fewer copies with `borough cluster remove {id} --force`."
            ),
        });
    }
    // Its moves are those that are missing once the node counts as leaving.
    let moves = plan::missing_moves(&leaving, observed).into_iter().filter(|step| step.from == id);
    Ok(Change::StartOperation(wire::StartOperation { moves: moves.collect(), ..start }))
}

#[cfg(test)]
mod tests {
    use borough_node_storage::store::snapshot::VersionedSpace;
    use borough_node_storage::store::{Engine as _, MemoryEngine, SpaceId};
    use borough_placement::observe::Health;
    use borough_proto::ReplicaId;
    use bytes::Bytes;
    use prost::Message as _;
    use tokio::time::timeout;

    use super::*;
    use crate::raft::Machine as _;
    use crate::shard::tests::Alone;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_until_a_new_node_has_reported_or_is_silent() {
        let (alone, engine) = (Alone::start(Duration::from_millis(1)).await, MemoryEngine::new());
        let (node, id) = (&*alone.node, SpaceId { replica: ReplicaId(1), generation: 0 });
        let space = VersionedSpace::new(engine.open_space(id).unwrap());
        let record = |change: Change| {
            let command = Bytes::from(wire::CatalogCommand { change: Some(change) }.encode_to_vec());
            let position = (Bytes::from_static(b"applied"), Bytes::from_static(b"1"));
            node.control.catalog.apply(&space, &[(1, command)], position).unwrap();
        };
        let join = |id: u64| wire::JoinRequest { incarnation: id.to_string(), ..Default::default() };
        record(Change::Init(wire::InitCatalog { node: Some(join(1)), ..Default::default() }));
        // Node 1 never reports, so the term is no longer new afterwards.
        hear_all(node, 1, Duration::MAX).await;

        record(Change::Join(join(2)));
        let mut call = Box::pin(hear_all(node, 1, Duration::MAX));
        assert!(timeout(SECOND, &mut call).await.is_err(), "a plan would leave node 2 out");
        assert!(timeout(SECOND, hear_all(node, 1, REPORTS_DUE)).await.is_ok(), "the status does not wait");
        node.control.observed.lock().report(wire::NodeReport { node: 2, ..Default::default() });
        assert!(timeout(SECOND, call).await.is_ok());

        record(Change::Join(join(3)));
        hear_all(node, 1, Duration::MAX).await;
        assert_eq!(node.control.observed.lock().health(NodeId(3)), Health::Suspect);
        alone.end().await;
    }
}
