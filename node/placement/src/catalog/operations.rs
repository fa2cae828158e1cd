//! The state transitions of operations and their moves in the catalog.
//!
//! A move's step says what may have happened to the group's membership, so that a new meta leader can continue it.
//! In PENDING nothing has. In COPYING there is a learner, and the voters may have changed. In UNDOING that is being
//! reverted. MOVED and DROPPED are final.

use std::collections::BTreeSet;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};

use super::reshard::{awaits_retry, puts_off_splits};
use super::{changed, group_mut, refuse};

/// How many ended operations are kept for inspection.
const ENDED_MAX: usize = 50;

/// Why the catalog has no operation with this id.
pub fn absence(catalog: &wire::Catalog, id: u64) -> String {
    if (1..catalog.next_operation).contains(&id) {
        return format!("there is no operation {id} any more; only the last {ENDED_MAX} that ended are kept");
    }
    format!("there is no operation {id}")
}

/// Whether moves of the operation may still change.
pub fn is_open(operation: &wire::Operation) -> bool {
    matches!(operation.state(), OperationState::Running | OperationState::Paused | OperationState::Cancelling)
}

/// Whether the operation is open, and not being cancelled.
pub(crate) fn is_active(operation: &wire::Operation) -> bool {
    matches!(operation.state(), OperationState::Running | OperationState::Paused)
}

/// Whether the move has yet to end.
pub fn is_unfinished(step: &wire::Move) -> bool {
    matches!(step.step(), MoveStep::Pending | MoveStep::Copying | MoveStep::Undoing)
}

/// Whether the node has a replica of any group.
pub fn holds_replicas(map: &wire::ClusterMap, node: u64) -> bool {
    let groups = map.shards.iter().chain(map.all_targets()).chain(map.successors()).chain(&map.meta);
    groups.flat_map(|group| &group.replicas).any(|replica| replica.node == node)
}

fn node_mut(map: &mut wire::ClusterMap, id: u64) -> Option<&mut wire::NodeInfo> {
    map.nodes.iter_mut().find(|node| node.id == id && node.state() != NodeState::Removed)
}

pub(super) fn start(catalog: &mut wire::Catalog, start: wire::StartOperation) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let kind = start.kind();
    let mut touched = false;
    if kind == OperationKind::Drain {
        let Some(node) = node_mut(map, start.node) else {
            return refuse(format!("there is no node {}", start.node));
        };
        if node.state() != NodeState::Draining {
            node.state = NodeState::Draining.into();
            map.epoch += 1;
            touched = true;
        }
    }
    if start.asked || kind == OperationKind::Drain {
        catalog.balance_held = false;
    }
    let mut moving: BTreeSet<u32> = catalog
        .operations
        .iter()
        .flat_map(|operation| &operation.moves)
        .filter(|step| is_unfinished(step))
        .map(|step| step.group)
        .collect();
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
    let members: BTreeSet<u64> = members.map(|node| node.id).collect();
    let mut moves = start.moves;
    moves.retain(|step| {
        moving.insert(step.group)
            && (step.to == 0 || members.contains(&step.to))
            && (step.from != 0 || step.to != 0)
    });
    for step in &mut moves {
        step.step = MoveStep::Pending.into();
        step.learner = 0;
    }
    let same = |operation: &&mut wire::Operation| {
        is_active(operation) && operation.kind() == kind && operation.node == start.node
    };
    if let Some(operation) = catalog.operations.iter_mut().find(same) {
        touched |= !moves.is_empty() || (start.remove && !operation.remove);
        touched |= start.shrinks && !operation.shrinks;
        operation.remove |= start.remove;
        operation.shrinks |= start.shrinks;
        operation.moves.extend(moves);
        return wire::CatalogReply { changed: touched, operation: operation.id, ..Default::default() };
    }
    // The change of the replica count for which the moves were planned may have been cancelled since.
    if kind == OperationKind::Replicas || (moves.is_empty() && !start.asked && kind != OperationKind::Drain) {
        return wire::CatalogReply::default();
    }
    let (kind, node, remove, shrinks, started_ms) =
        (kind.into(), start.node, start.remove, start.shrinks, start.stamp_ms);
    add(catalog, wire::Operation { kind, node, remove, shrinks, moves, started_ms, ..Default::default() })
}

/// Starts `operation` under the next id, and forgets the oldest ones that have ended.
pub(super) fn add(catalog: &mut wire::Catalog, operation: wire::Operation) -> wire::CatalogReply {
    let id = catalog.next_operation.max(1);
    catalog.next_operation = id + 1;
    catalog.operations.push(wire::Operation { id, state: OperationState::Running.into(), ..operation });
    forget_oldest(catalog);
    wire::CatalogReply { operation: id, ..changed() }
}

pub(super) fn forget_oldest(catalog: &mut wire::Catalog) {
    // Many splits can come and go during one long operation, which must not be forgotten as soon as it ends.
    let by_end = catalog.map.as_ref().is_some_and(|map| map.has(Feature::ConcurrentSplits));
    let ended = catalog.operations.iter().filter(|operation| !is_open(operation) && !awaits_retry(operation));
    // Those that put off a shard's next split have their own room, so that others do not push them out.
    let (setbacks, others) = ended.partition(|it| by_end && puts_off_splits(it));
    let oldest = |all: Vec<&wire::Operation>| {
        let mut all = Vec::from_iter(all.iter().map(|it| (if by_end { it.ended_ms } else { 0 }, it.id)));
        all.sort_unstable();
        all.truncate(all.len().saturating_sub(ENDED_MAX));
        all
    };
    let forgotten: BTreeSet<u64> =
        oldest(setbacks).into_iter().chain(oldest(others)).map(|(_, id)| id).collect();
    catalog.operations.retain(|operation| !forgotten.contains(&operation.id));
}

pub(super) fn begin_move(catalog: &mut wire::Catalog, begin: &wire::BeginMove) -> wire::CatalogReply {
    let learner = catalog.next_replica;
    let wire::Catalog { map: Some(map), operations, next_replica, .. } = catalog else {
        return refuse("the cluster is not initialised");
    };
    let Some(step) = pending(operations, begin.operation, begin.r#move) else {
        return wire::CatalogReply::default();
    };
    let takes = |id: u64| map.nodes.iter().any(|node| node.id == id && node.state() == NodeState::Member);
    let open = step.to == 0 || takes(step.to);
    let Some(group) = group_mut(map, step.group) else {
        step.step = MoveStep::Dropped.into();
        return changed();
    };
    if group.epoch != begin.epoch || group.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter)
    {
        return wire::CatalogReply::default();
    }
    let held = |node: u64| group.replicas.iter().any(|replica| replica.node == node);
    // The last voter is removed only in exchange for another.
    let last = step.to == 0 && group.replicas.len() < 2;
    if !open || last || (step.from != 0 && !held(step.from)) || (step.to != 0 && held(step.to)) {
        step.step = MoveStep::Dropped.into();
        return changed();
    }
    for replica in group.replicas.iter_mut().filter(|replica| replica.node == step.from) {
        replica.role = ReplicaRole::Leaving.into();
    }
    if step.to != 0 {
        group.replicas.push(wire::ReplicaInfo {
            id: learner,
            node: step.to,
            role: ReplicaRole::Learner.into(),
        });
        step.learner = learner;
        *next_replica += 1;
    }
    step.step = MoveStep::Copying.into();
    group.epoch += 1;
    map.epoch += 1;
    changed()
}

fn pending(operations: &mut [wire::Operation], id: u64, position: u32) -> Option<&mut wire::Move> {
    let operation = operations.iter_mut().find(|operation| operation.id == id)?;
    if operation.state() != OperationState::Running {
        return None;
    }
    let step = operation.moves.get_mut(usize::try_from(position).ok()?)?;
    (step.step() == MoveStep::Pending).then_some(step)
}

pub(super) fn finish_move(catalog: &mut wire::Catalog, finish: &wire::FinishMove) -> wire::CatalogReply {
    record_membership(catalog, finish.operation, finish.r#move, finish.epoch, MoveStep::Copying)
}

pub(super) fn undo_move(catalog: &mut wire::Catalog, undo: &wire::UndoMove) -> wire::CatalogReply {
    if undo.undone {
        return record_membership(catalog, undo.operation, undo.r#move, undo.epoch, MoveStep::Undoing);
    }
    let Some(operation) = catalog.find_operation_mut(undo.operation) else {
        return wire::CatalogReply::default();
    };
    let position = usize::try_from(undo.r#move).unwrap_or(usize::MAX);
    let Some(step) = operation.moves.get_mut(position) else { return wire::CatalogReply::default() };
    if cancel_move(step) { changed() } else { wire::CatalogReply::default() }
}

/// Drops a pending move, or starts to undo a running one. Returns whether that changed it.
fn cancel_move(step: &mut wire::Move) -> bool {
    let to = match step.step() {
        MoveStep::Pending => MoveStep::Dropped,
        MoveStep::Copying => MoveStep::Undoing,
        MoveStep::Undoing | MoveStep::Moved | MoveStep::Dropped | MoveStep::Unspecified => return false,
    };
    step.step = to.into();
    true
}

/// Ends a move in the step `at`, once the group's membership has changed accordingly, and updates the map.
fn record_membership(
    catalog: &mut wire::Catalog,
    id: u64,
    position: u32,
    epoch: u64,
    at: MoveStep,
) -> wire::CatalogReply {
    let wire::Catalog { map: Some(map), operations, .. } = catalog else {
        return refuse("the cluster is not initialised");
    };
    let position = usize::try_from(position).unwrap_or(usize::MAX);
    let step = operations
        .iter_mut()
        .find(|operation| operation.id == id)
        .and_then(|operation| operation.moves.get_mut(position))
        .filter(|step| step.step() == at);
    let Some(step) = step else { return wire::CatalogReply::default() };
    let Some(group) = group_mut(map, step.group).filter(|group| group.epoch == epoch) else {
        return wire::CatalogReply::default();
    };
    let moved = at == MoveStep::Copying;
    let gone = if moved { ReplicaRole::Leaving } else { ReplicaRole::Learner };
    group.replicas.retain(|replica| replica.role() != gone);
    for replica in &mut group.replicas {
        replica.role = ReplicaRole::Voter.into();
    }
    step.step = if moved { MoveStep::Moved } else { MoveStep::Dropped }.into();
    group.epoch += 1;
    map.epoch += 1;
    changed()
}

pub(super) fn control(catalog: &mut wire::Catalog, control: &wire::ControlOperation) -> wire::CatalogReply {
    use wire::Control::{Cancel, Pause, Resume, Unspecified};
    let Some(operation) = catalog.find_operation_mut(control.operation) else {
        return refuse(format!("there is no operation {}", control.operation));
    };
    let id = operation.id;
    let done = |changed| wire::CatalogReply { operation: id, changed, ..Default::default() };
    match (control.control(), operation.state()) {
        (Cancel, _) if awaits_retry(operation) => {
            operation.asked = false;
            done(true)
        }
        (_, OperationState::Done | OperationState::Failed | OperationState::Cancelled) => {
            refuse(format!("operation {id} has ended"))
        }
        (Pause, OperationState::Running) => {
            operation.state = OperationState::Paused.into();
            done(true)
        }
        (Resume, OperationState::Paused) => {
            operation.state = OperationState::Running.into();
            done(true)
        }
        (Pause, OperationState::Paused)
        | (Resume, OperationState::Running)
        | (Cancel, OperationState::Cancelling) => done(false),
        (Pause | Resume, _) => refuse(format!("operation {id} is being cancelled")),
        (Cancel, _) if operation.kind() == OperationKind::Repair => refuse(format!(
            "operation {id} rebuilds missing replicas and would restart immediately; pause it instead"
        )),
        (Cancel, _) if operation.kind() == OperationKind::Time => {
            refuse(format!("operation {id} would leave shards half repaired; pause it instead"))
        }
        (Cancel, _) => {
            cancel(operation);
            if operation.kind() == OperationKind::Drain {
                let node = operation.node;
                reinstate(catalog, node);
            } else if operation.kind() == OperationKind::Rebalance {
                catalog.balance_held = true;
            } else if operation.kind() == OperationKind::Replicas {
                let previous = operation.previous_replicas;
                super::replicas::set_factor(catalog, previous);
            } else if let Some(previous) = operation.conversion.as_ref().map(|conversion| conversion.previous)
            {
                super::engines::set_engine(catalog, previous);
            }
            done(true)
        }
        (Unspecified, _) => refuse("this version does not support the action"),
    }
}

fn cancel(operation: &mut wire::Operation) {
    operation.state = OperationState::Cancelling.into();
    operation.asked = false;
    for step in &mut operation.moves {
        cancel_move(step);
    }
}

fn reinstate(catalog: &mut wire::Catalog, node: u64) -> bool {
    let Some(map) = catalog.map.as_mut() else { return false };
    let Some(info) = node_mut(map, node).filter(|info| info.state() == NodeState::Draining) else {
        return false;
    };
    info.state = NodeState::Member.into();
    map.epoch += 1;
    true
}

pub(super) fn undrain(catalog: &mut wire::Catalog, node: u64) -> wire::CatalogReply {
    if catalog.map.as_mut().is_none_or(|map| node_mut(map, node).is_none()) {
        return refuse(format!("node {node} was removed from the cluster"));
    }
    let drains = catalog.operations.iter_mut().filter(|operation| {
        operation.kind() == OperationKind::Drain && operation.node == node && is_active(operation)
    });
    let mut operation = 0;
    for drain in drains {
        cancel(drain);
        operation = drain.id;
    }
    let reinstated = reinstate(catalog, node);
    catalog.balance_held &= !reinstated;
    wire::CatalogReply { changed: reinstated || operation != 0, operation, ..Default::default() }
}

pub(super) fn remove_node(catalog: &mut wire::Catalog, node: u64) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if !map.nodes.iter().any(|info| info.id == node) {
        return refuse(format!("there is no node {node}"));
    }
    if holds_replicas(map, node) {
        return refuse(format!("node {node} still has replicas; drain it first"));
    }
    let Some(info) = node_mut(map, node) else { return wire::CatalogReply::default() };
    info.state = NodeState::Removed.into();
    map.epoch += 1;
    changed()
}

pub(super) fn end(catalog: &mut wire::Catalog, end: &wire::EndOperation) -> wire::CatalogReply {
    let resharding = catalog.map.as_ref().is_some_and(|map| map.reshard_holding_builds().is_some());
    let is_outdated = super::indexes::is_outdated(catalog, end);
    // A node may have joined since the end was proposed.
    let is_converting = super::engines::has_unconverted_nodes(catalog, end.operation);
    let Some(operation) = catalog.find_operation_mut(end.operation) else {
        return wire::CatalogReply::default();
    };
    let is_purging = super::purges::is_unfinished(operation);
    if is_outdated || is_converting || is_purging || operation.moves.iter().any(is_unfinished) {
        return wire::CatalogReply::default();
    }
    let repairs_time = operation.kind() == OperationKind::Time;
    let purged_ms = operation.purge.as_ref().map(|purge| purge.through_ms);
    let (id, node, drain, remove) =
        (operation.id, operation.node, operation.kind() == OperationKind::Drain, operation.remove);
    let state = match operation.state() {
        // The targets would lack an index that became ready after their start.
        OperationState::Running if resharding && operation.kind() == OperationKind::Index => {
            return wire::CatalogReply::default();
        }
        OperationState::Running if !super::reshard::is_reshard(operation) => OperationState::Done,
        OperationState::Cancelling => OperationState::Cancelled,
        _ => return wire::CatalogReply::default(),
    };
    if drain && state == OperationState::Done {
        if catalog.map.as_ref().is_some_and(|map| holds_replicas(map, node)) {
            return wire::CatalogReply::default();
        }
        if remove {
            let removed = remove_node(catalog, node);
            if !removed.refused.is_empty() {
                return removed;
            }
        }
    }
    if let Some(through_ms) = purged_ms.filter(|_| state == OperationState::Done) {
        super::purges::record_end(catalog, through_ms, end.stamp_ms);
    }
    if repairs_time {
        // Moved deadlines leave no change records, so a restore of an incremental backup would bring back the wrong ones.
        catalog.chain_expires_ms.clear();
    }
    if let Some(operation) = catalog.find_operation_mut(id) {
        operation.state = state.into();
        operation.ended_ms = end.stamp_ms;
        operation.bytes = operation.bytes.max(end.bytes);
    }
    wire::CatalogReply { operation: id, ..changed() }
}
