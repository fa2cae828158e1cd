//! Purges in the catalog (I20). One purge is **current**, which means running or paused, and at most one more is queued.
//!
//! Once all shards have finished their background deletions, the purge is **settled** and every member gets a **task**: to
//! clean its files. `Purge::left` maps each node that has yet to finish to the number of its task. The number is the
//! catalog's next replica id at the time of the assignment, so a node that gets a new replica also gets a new number.

use borough_proto::wire::{self, NodeState, OperationKind, OperationState};

use super::{changed, operations, refuse};

/// Whether the operation is the current purge or the queued one.
fn is_active(operation: &wire::Operation) -> bool {
    operation.purge.is_some() && operations::is_active(operation)
}

/// The current purge, which is the older one if another is queued.
pub fn current(catalog: &wire::Catalog) -> Option<(&wire::Operation, &wire::Purge)> {
    let operation = catalog.operations.iter().find(|operation| is_active(operation))?;
    Some((operation, operation.purge.as_ref()?))
}

/// The current purge, if it is the operation `id`. A late command for an earlier purge must not change this one.
fn current_mut(operations: &mut [wire::Operation], id: u64) -> Option<&mut wire::Purge> {
    let operation = operations.iter_mut().find(|operation| is_active(operation));
    operation.filter(|operation| operation.id == id)?.purge.as_mut()
}

/// Records a request for a purge. The current purge cannot cover the request, because its barriers may be older. So the
/// request adds a purge, or joins the queued one, which has not begun.
pub(super) fn start(catalog: &mut wire::Catalog, stamp_ms: u64) -> wire::CatalogReply {
    if catalog.map.is_none() {
        return refuse("the cluster is not initialised");
    }
    catalog.purge_requested_ms = stamp_ms;
    let purge = Some(wire::Purge { through_ms: stamp_ms, ..Default::default() });
    let queued = catalog.operations.iter_mut().filter(|operation| is_active(operation)).nth(1);
    if let Some(queued) = queued {
        queued.purge = purge;
        return wire::CatalogReply { operation: queued.id, ..changed() };
    }
    let kind = OperationKind::Purge.into();
    operations::add(catalog, wire::Operation { kind, purge, started_ms: stamp_ms, ..Default::default() })
}

/// Ends the first stage, and gives every member its task.
pub(super) fn settle(catalog: &mut wire::Catalog, operation: u64) -> wire::CatalogReply {
    let wire::Catalog { map: Some(map), operations, next_replica, .. } = catalog else {
        return wire::CatalogReply::default();
    };
    let Some(purge) = current_mut(operations, operation).filter(|purge| !purge.settled) else {
        return wire::CatalogReply::default();
    };
    let task = *next_replica;
    let members = map.nodes.iter().filter(|node| node.state() != NodeState::Removed);
    purge.left = members.map(|node| (node.id, task)).collect();
    purge.next_replica = *next_replica;
    purge.settled = true;
    changed()
}

/// Records that a node has finished its task. Nothing changes if the node has been given a newer task since.
pub(super) fn finish_node(catalog: &mut wire::Catalog, step: wire::NodePurged) -> wire::CatalogReply {
    let Some(purge) = current_mut(&mut catalog.operations, step.operation) else {
        return wire::CatalogReply::default();
    };
    if purge.left.get(&step.node) != Some(&step.task) {
        return wire::CatalogReply::default();
    }
    purge.left.remove(&step.node);
    purge.finished.push(step.node);
    changed()
}

/// Whether the operation is a purge that must not end yet. The leader's proposal to end it is not enough, because a node
/// may have been given a new replica, and so a new task, since the proposal.
pub(super) fn is_unfinished(operation: &wire::Operation) -> bool {
    is_active(operation)
        && operation.purge.as_ref().is_some_and(|purge| !purge.settled || !purge.left.is_empty())
}

/// Advances `erased_through_ms` for a purge that is done. A time after `now_ms` comes from a clock that was ahead and
/// proves nothing, so the purge's own time is capped, and an earlier purge's time is discarded.
pub(super) fn record_end(catalog: &mut wire::Catalog, through_ms: u64, now_ms: u64) {
    let earlier_ms = if catalog.erased_through_ms <= now_ms { catalog.erased_through_ms } else { 0 };
    let proven_ms = through_ms.min(now_ms);
    catalog.erased_through_ms = proven_ms.max(earlier_ms);
}

/// Keeps the current purge's tasks in step with the replicas and members, and announces the purge in the map while it runs.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let wire::Catalog { map: Some(map), operations, next_replica, .. } = catalog else { return };
    let mut purging = None;
    if let Some(operation) = operations.iter_mut().find(|operation| is_active(operation)) {
        if let Some(purge) = operation.purge.as_mut().filter(|purge| purge.settled) {
            assign_tasks_for_new_replicas(purge, map, *next_replica);
            for node in drop_tasks_of_removed_nodes(purge, map) {
                // Its disk may still hold deleted data, which the operator must know.
                operation.add_hint(wire::Hint::node_not_purged(node), map.format);
            }
        }
        purging = announcement(operation);
    }
    if map.purging != purging {
        map.purging = purging;
        map.epoch += 1;
    }
}

/// What the map shows of the current purge. A paused purge is not shown, which makes the nodes stop working on it.
fn announcement(operation: &wire::Operation) -> Option<wire::Purging> {
    if operation.state() != OperationState::Running {
        return None;
    }
    let purge = operation.purge.as_ref()?;
    Some(wire::Purging {
        operation: operation.id,
        through_ms: purge.through_ms,
        settled: purge.settled,
        left: purge.left.clone(),
    })
}

/// A new replica may be filled from a log or a snapshot that still holds deleted data. Its node therefore gets a new task,
/// even if the node has already finished.
fn assign_tasks_for_new_replicas(purge: &mut wire::Purge, map: &wire::ClusterMap, next_replica: u64) {
    let first_new = purge.next_replica;
    let replicas = map.groups().flat_map(|(_, info)| &info.replicas);
    for replica in replicas.filter(|replica| replica.id >= first_new) {
        purge.left.insert(replica.node, next_replica);
        purge.finished.retain(|&node| node != replica.node);
    }
    purge.next_replica = next_replica;
}

/// A removed node will never finish. Returns the nodes whose tasks it has dropped.
fn drop_tasks_of_removed_nodes(purge: &mut wire::Purge, map: &wire::ClusterMap) -> Vec<u64> {
    let removed = map.nodes.iter().filter(|node| node.state() == NodeState::Removed);
    removed.map(|node| node.id).filter(|node| purge.left.remove(node).is_some()).collect()
}
