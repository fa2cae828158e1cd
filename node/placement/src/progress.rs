//! Describes operations and rebalance plans for the admin API.

use std::collections::BTreeMap;

use borough_proto::cluster::membership::Wait;
use borough_proto::rest::http_api::{MoveStatus, OperationStatus, PlannedNode, PlannedShare, RebalancePlan};
use borough_proto::wire::{self, MoveStep, OperationKind, OperationState};
use borough_proto::{GroupId, NodeId};
use borough_query::writes::hint::explanation_of;

use super::catalog::operations::{holds_replicas, is_open, is_unfinished};
use super::observe::{Observed, size_of_replica};
use super::plan;

/// The reason shown for an operation whose next moves are not known yet.
const PLANNED: &str = "its moves are being planned";

fn some(node: u64) -> Option<u64> {
    (node != 0).then_some(node)
}

fn move_status(step: &wire::Move) -> MoveStatus {
    let name = match step.step() {
        MoveStep::Pending | MoveStep::Unspecified => "planned",
        MoveStep::Copying => "copying",
        MoveStep::Undoing => "undoing",
        MoveStep::Moved => "done",
        MoveStep::Dropped => "cancelled",
    };
    MoveStatus {
        shard: GroupId(step.group).shard().map(|shard| shard.get()),
        from: some(step.from),
        to: some(step.to),
        bytes: step.bytes,
        step: name.to_owned(),
        waits: None,
    }
}

/// An operation's status for the admin API, optionally with its moves.
pub fn status(
    catalog: &wire::Catalog,
    operation: &wire::Operation,
    observed: &Observed,
    with_moves: bool,
) -> OperationStatus {
    let counted = || operation.moves.iter().filter(|step| step.step() != MoveStep::Dropped);
    let done = |step: &&wire::Move| step.step() == MoveStep::Moved;
    let arrived = |step: &wire::Move| match step.step() {
        MoveStep::Moved => step.bytes,
        MoveStep::Copying => {
            let report = observed.latest(NodeId(step.to));
            let replica =
                report.and_then(|report| report.replicas.iter().find(|it| it.replica == step.learner));
            // The move's bytes are those of the documents, but the copy has all records.
            let other_bytes = GroupId(step.group).shard().map_or(0, |shard| observed.other_bytes(shard));
            let all = step.bytes.saturating_add(other_bytes).max(1);
            let copied = replica.map_or(0, size_of_replica).min(all);
            u64::try_from(u128::from(step.bytes) * u128::from(copied) / u128::from(all)).unwrap_or(step.bytes)
        }
        _ => 0,
    };
    let moves = plan::listed(operation).map(|(position, step)| MoveStatus {
        waits: waiting(observed, operation, position, step)
            .filter(|_| is_unfinished(step))
            .map(|wait| wait.reason),
        ..move_status(step)
    });
    let kind = match operation.kind() {
        OperationKind::Rebalance | OperationKind::Unspecified => "rebalance",
        OperationKind::Drain => "drain",
        OperationKind::Index => "index",
        OperationKind::Repair => "repair",
        OperationKind::Split => "split",
        OperationKind::Merge => "merge",
        OperationKind::Replicas => "replicas",
        OperationKind::Engine => "engine",
        OperationKind::Purge => "purge",
        OperationKind::Time => "time",
    };
    let state = match operation.state() {
        OperationState::Running | OperationState::Cancelling | OperationState::Unspecified => "running",
        OperationState::Paused => "paused",
        OperationState::Done => "done",
        OperationState::Failed => "failed",
        OperationState::Cancelled => "cancelled",
    };
    let empty = wire::ClusterMap::default();
    let (moves_total, bytes_total) = plan::total(catalog.map.as_ref().unwrap_or(&empty), observed, operation);
    let mut status = OperationStatus {
        id: operation.id.to_string(),
        kind: kind.to_owned(),
        state: state.to_owned(),
        moves_done: counted().filter(done).count() as u64,
        moves_total,
        bytes_done: counted().map(arrived).sum(),
        bytes_total,
        node: some(operation.node),
        started_ms: operation.started_ms,
        ended_ms: some(operation.ended_ms),
        waits: wait_reason(catalog, operation, observed),
        moves: with_moves.then(|| moves.collect()),
    };
    if let (OperationKind::Index, Some(map)) = (operation.kind(), &catalog.map) {
        crate::operations::builds::describe(map, operation, observed, &mut status);
    } else if let (OperationKind::Time, Some(map)) = (operation.kind(), &catalog.map) {
        crate::operations::time_repair::describe(map, operation, observed, &mut status);
    } else if super::catalog::reshard::is_reshard(operation) {
        crate::operations::reshard::describe(operation, observed, &mut status);
    } else if let Some(map) = &catalog.map {
        crate::operations::conversion::describe(map, operation, observed, &mut status);
        crate::operations::purge::describe(catalog, map, operation, observed, &mut status);
    }
    status
}

/// Why the operation is making no progress, if it is not.
fn wait_reason(catalog: &wire::Catalog, operation: &wire::Operation, observed: &Observed) -> Option<String> {
    if !is_open(operation) {
        return explanation_of(operation);
    }
    match operation.state() {
        OperationState::Cancelling => return Some("it is being cancelled".to_owned()),
        OperationState::Paused => return Some("it is paused".to_owned()),
        _ => {}
    }
    let mut unfinished = (0_u32..).zip(&operation.moves).filter(|(_, step)| is_unfinished(step)).peekable();
    if unfinished.peek().is_none() {
        let map = catalog.map.as_ref()?;
        if operation.kind() != OperationKind::Drain {
            let more = observed.outlook().is_some_and(|outlook| outlook.has_more(operation));
            if !more {
                return plan::count_obstacle(map).filter(|_| operation.kind() == OperationKind::Replicas);
            }
            if let Some(unreachable) = plan::unreachable_member(map, observed) {
                return Some(unreachable);
            }
            let silent = plan::silent_members(map, observed);
            let repairs = matches!(operation.kind(), OperationKind::Rebalance | OperationKind::Replicas)
                && observed.outlook().is_some_and(plan::Outlook::repairs);
            return Some(match silent.first() {
                _ if repairs => "missing replicas are made anew first".to_owned(),
                _ if !plan::moving_groups(catalog).is_empty() => {
                    "other operations are moving the shards that it has left".to_owned()
                }
                Some(node) if observed.starting(*node).is_some() => {
                    format!("node {} is starting", node.get())
                }
                Some(node) => format!("node {} is silent", node.get()),
                None => match plan::full_members(map, observed).first() {
                    Some(node) => format!("node {} has no room on its disk for more", node.get()),
                    None => PLANNED.to_owned(),
                },
            });
        }
        return holds_replicas(map, operation.node).then(|| {
            let moving = plan::moving_groups(catalog);
            let other = map.shards.iter().chain(&map.meta).zip(plan::groups_of(map)).find(|(info, group)| {
                moving.contains(group) && info.replicas.iter().any(|replica| replica.node == operation.node)
            });
            if let Some((_, group)) = other {
                return format!("{} is being moved by another operation", group.title());
            }
            if let Some(running) = super::catalog::reshard::rival(map, &[], &[operation.node]) {
                return format!("operation {} is making new shards on the node", running.operation);
            }
            let cannot = plan::cannot_drain(catalog, observed, NodeId(operation.node));
            cannot.unwrap_or_else(|| PLANNED.to_owned())
        });
    }
    // The operation is progressing as long as one of its moves is not waiting.
    let reasons: Option<Vec<Wait>> = unfinished
        .map(|(position, step)| waiting(observed, operation, position, step).filter(|wait| !wait.catching_up))
        .collect();
    reasons.and_then(|reasons| reasons.into_iter().next()).map(|wait| wait.reason)
}

/// Why a move is waiting. If its node is silent, that is reported instead of the replica's lag, which cannot
/// shrink.
fn waiting(
    observed: &Observed,
    operation: &wire::Operation,
    position: u32,
    step: &wire::Move,
) -> Option<Wait> {
    let awaited = match step.step() {
        MoveStep::Copying => step.to,
        MoveStep::Undoing => step.from,
        _ => 0,
    };
    if awaited != 0 && !observed.is_up(NodeId(awaited)) {
        return Some(format!("node {awaited} is silent").into());
    }
    if step.step() == MoveStep::Copying && observed.is_full(NodeId(step.to)) {
        return Some(format!("the disk of node {} is full", step.to).into());
    }
    observed.wait(operation.id, position).cloned()
}

/// What a rebalance would do now.
pub fn rebalance_plan(catalog: &wire::Catalog, map: &wire::ClusterMap, observed: &Observed) -> RebalancePlan {
    let mut cluster = plan::cluster(catalog, map, observed);
    let (mut plan, _) = plan::within_room(&mut cluster, observed);
    if let Some(host) = plan::leader_host(&cluster, observed) {
        plan.transfers = super::balance::spread_leaders(&cluster, &[], |_, node| node == host);
    }
    let mut nodes: BTreeMap<NodeId, PlannedNode> = cluster
        .nodes
        .iter()
        .map(|node| (node.id, PlannedNode { id: node.id.get(), ..Default::default() }))
        .collect();
    let mut leaders: BTreeMap<GroupId, NodeId> = BTreeMap::new();
    for group in &cluster.groups {
        for replica in &group.replicas {
            if let Some(node) = nodes.get_mut(replica) {
                for share in [&mut node.before, &mut node.after] {
                    share.replicas += 1;
                    share.bytes += group.bytes;
                }
            }
        }
        if let Some(leader) = group.leader {
            leaders.insert(group.id, leader);
            if let Some(node) = nodes.get_mut(&leader) {
                node.before.leaders += 1;
            }
        }
    }
    let sizes: BTreeMap<GroupId, u64> = cluster.groups.iter().map(|group| (group.id, group.bytes)).collect();
    for step in &plan.moves {
        let change = |share: &mut PlannedShare, sign: bool| {
            let bytes = sizes.get(&step.group).copied().unwrap_or(0);
            if sign {
                share.replicas += 1;
                share.bytes += bytes;
            } else {
                share.replicas = share.replicas.saturating_sub(1);
                share.bytes = share.bytes.saturating_sub(bytes);
            }
        };
        for (node, sign) in [(step.from, false), (step.to, true)] {
            if let Some(node) = node.and_then(|node| nodes.get_mut(&node)) {
                change(&mut node.after, sign);
            }
        }
    }
    for transfer in &plan.transfers {
        leaders.insert(transfer.group, transfer.to);
    }
    for leader in leaders.values() {
        if let Some(node) = nodes.get_mut(leader) {
            node.after.leaders += 1;
        }
    }
    let moves: Vec<MoveStatus> = plan::missing_moves(catalog, observed).iter().map(move_status).collect();
    RebalancePlan {
        transfers: plan.transfers.len() as u64,
        bytes: plan.moves.iter().map(|step| step.bytes).sum(),
        moves,
        nodes: nodes.into_values().collect(),
        short: plan.short.iter().filter_map(|group| group.shard()).map(|shard| shard.get()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_move_is_done_only_once_all_records_have_arrived() {
        let mut observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        for (node, bytes, other_bytes) in [(1, 100, 900), (2, 500, 0)] {
            let replicas =
                vec![wire::ReplicaReport { replica: node, bytes, other_bytes, ..Default::default() }];
            observed.report(wire::NodeReport { node, replicas, ..Default::default() });
        }
        let step = MoveStep::Copying.into();
        let moves = vec![wire::Move { group: 1, to: 2, learner: 2, bytes: 100, step, ..Default::default() }];
        let operation = wire::Operation { moves, ..Default::default() };
        assert_eq!(status(&wire::Catalog::default(), &operation, &observed, false).bytes_done, 50);
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_to_a_silent_node_reports_the_silence_and_not_its_lag() {
        let mut observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        let step =
            wire::Move { group: 2, from: 1, to: 4, step: MoveStep::Copying.into(), ..Default::default() };
        let operation = wire::Operation {
            id: 7,
            kind: OperationKind::Rebalance.into(),
            state: OperationState::Running.into(),
            moves: vec![step],
            ..Default::default()
        };
        let map = wire::ClusterMap {
            nodes: vec![wire::NodeInfo { id: 4, ..Default::default() }],
            ..Default::default()
        };
        let catalog = wire::Catalog {
            map: Some(map.clone()),
            operations: vec![operation.clone()],
            ..Default::default()
        };
        observed.lead(1).report(wire::NodeReport { node: 4, ..Default::default() });
        let catching_up = "replica r9 is at entry 116 of 832".to_owned();
        observed.record_wait(7, 0, Wait { reason: catching_up.clone(), catching_up: true });
        let told = |observed: &Observed| {
            let told = status(&catalog, &operation, observed, true);
            (told.waits, told.moves.unwrap_or_default().pop().and_then(|step| step.waits))
        };
        assert_eq!(told(&observed), (None, Some(catching_up)));
        tokio::time::advance(Duration::from_secs(10)).await;
        observed.tick(&map);
        let silent = Some("node 4 is silent".to_owned());
        assert_eq!(told(&observed), (silent.clone(), silent));
    }
}
