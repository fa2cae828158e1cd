//! The meta leader's part in a purge (I20): it starts a purge when one is due, turns the nodes' reports into changes of the
//! catalog, and describes the progress to operators.
//!
//! In the first stage the leader collects the shards that are **settled**, which have finished their background
//! deletions. In the second it collects the nodes that have finished their **task** of cleaning their files. Everything
//! here follows from the catalog and the latest reports, so a new meta leader simply continues.

use std::collections::BTreeSet;
use std::time::Duration;

use borough_proto::rest::http_api::OperationStatus;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, NodeState, OperationState};
use borough_proto::{NodeId, ShardId};

use super::node_progress::{NodeProgress, NodeStep, add_up};
use crate::catalog::operations::is_open;
use crate::catalog::purges::current;
use crate::observe::Observed;

/// A time that is further ahead than this comes from a wrong clock.
const AHEAD_MS_MAX: u64 = 5000;

fn is_ahead(time_ms: u64, of_ms: u64) -> bool {
    time_ms > of_ms.saturating_add(AHEAD_MS_MAX)
}

/// Whether the catalog proves that its `erased_through_ms` came from a clock that was ahead: the last purge that is done,
/// or a later one, was requested at an earlier time. The proof holds even after the clocks have passed the wrong time.
fn is_erased_time_refuted(catalog: &wire::Catalog) -> bool {
    let last_done =
        catalog.operations.iter().rfind(|it| it.purge.is_some() && it.state() == OperationState::Done);
    let last_done_id = last_done.map_or(0, |operation| operation.id);
    let since_then = catalog.operations.iter().filter(|operation| operation.id >= last_done_id);
    let requests_ms = since_then.filter_map(|operation| Some(operation.purge.as_ref()?.through_ms));
    requests_ms
        .chain([catalog.purge_requested_ms])
        .any(|time_ms| is_ahead(catalog.erased_through_ms, time_ms))
}

/// The value of `erasedThrough`. `None` before the first purge is done, and if the time is or was in the future, because
/// it would then vouch for deletions that no purge has covered (I20).
pub fn erased_through_ms(catalog: &wire::Catalog, now_ms: u64) -> Option<u64> {
    let time_ms = catalog.erased_through_ms;
    let is_valid = (1..=now_ms).contains(&time_ms) && !is_erased_time_refuted(catalog);
    is_valid.then_some(time_ms)
}

/// The node's latest report, if that is about the purge `operation`.
fn report(observed: &Observed, operation: u64, node: u64) -> Option<&wire::PurgeReport> {
    observed.latest(NodeId(node))?.purge.as_ref().filter(|report| report.operation == operation)
}

/// The size of all replicas on the node.
fn node_bytes(observed: &Observed, node: u64) -> u64 {
    let replicas = observed.latest(NodeId(node)).into_iter().flat_map(|report| &report.replicas);
    replicas.map(|replica| replica.bytes).sum()
}

/// The shards that no leader has reported as settled yet.
fn unsettled_shards(map: &wire::ClusterMap, observed: &Observed, operation: u64) -> Vec<u32> {
    let reports = map.nodes.iter().filter_map(|node| report(observed, operation, node.id));
    let settled: BTreeSet<u32> = reports.flat_map(|report| report.settled.iter().copied()).collect();
    map.shards.iter().map(|shard| shard.id).filter(|id| !settled.contains(id)).collect()
}

/// The changes of the catalog that are due, in the order in which to propose them. `period` is the setting `purge-period`.
pub fn next(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    period: Duration,
    stamp_ms: u64,
) -> Vec<Change> {
    let Some((operation, purge)) = current(catalog) else {
        let is_due = is_start_due(catalog, period, stamp_ms);
        return Vec::from_iter(is_due.then_some(Change::StartPurge(stamp_ms)));
    };
    if is_ahead(purge.through_ms, stamp_ms) {
        return replace_future_purge(operation, stamp_ms);
    }
    if operation.state() != OperationState::Running {
        return Vec::new();
    }
    advance(map, observed, operation.id, purge, stamp_ms)
}

/// Whether a purge should start although nobody has asked for one. With a `period` of zero, that happens only to replace
/// an `erasedThrough` that is in the future.
fn is_start_due(catalog: &wire::Catalog, period: Duration, stamp_ms: u64) -> bool {
    // The distance counts in both directions, or a request from a clock that was far ahead would stop periodic purges.
    let since_request = Duration::from_millis(stamp_ms.abs_diff(catalog.purge_requested_ms));
    let is_period_over = !period.is_zero() && since_request >= period;
    // A refuted time has already had its new request, which the operator may have cancelled on purpose.
    let must_replace_time = is_ahead(catalog.erased_through_ms, stamp_ms) && !is_erased_time_refuted(catalog);
    is_period_over || must_replace_time
}

/// Cancels a purge whose time is in the future, because it would vouch for data that is deleted while it runs. Unless it
/// is paused, its replacement is queued first, so that a change of the meta leader in between cannot lose the request.
fn replace_future_purge(operation: &wire::Operation, stamp_ms: u64) -> Vec<Change> {
    let mut changes = Vec::new();
    if operation.state() == OperationState::Running {
        changes.push(Change::StartPurge(stamp_ms));
    }
    let cancel = wire::ControlOperation { operation: operation.id, control: wire::Control::Cancel.into() };
    changes.push(Change::ControlOperation(cancel));
    changes
}

/// The changes that the nodes' reports allow for a running purge.
fn advance(
    map: &wire::ClusterMap,
    observed: &Observed,
    operation: u64,
    purge: &wire::Purge,
    stamp_ms: u64,
) -> Vec<Change> {
    if !purge.settled {
        let is_settled = unsettled_shards(map, observed, operation).is_empty();
        return Vec::from_iter(is_settled.then_some(Change::PurgeSettled(operation)));
    }
    if purge.left.is_empty() {
        let bytes = purge.finished.iter().map(|&node| node_bytes(observed, node)).sum();
        return vec![Change::EndOperation(wire::EndOperation { operation, stamp_ms, bytes, round: 0 })];
    }
    let mut changes = Vec::new();
    for (&node, &task) in &purge.left {
        if report(observed, operation, node).is_some_and(|report| report.finished_task == task) {
            changes.push(Change::NodePurged(wire::NodePurged { operation, node, task }));
        }
    }
    changes
}

/// Fills in the progress of `operation` if it is a purge. Each node counts as one move.
pub(crate) fn describe(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    operation: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    let Some(purge) = &operation.purge else { return };
    let nodes = progress_of_nodes(map, observed, operation, purge);
    status.moves_done = purge.finished.len() as u64;
    if operation.state() == OperationState::Running
        && let Some((first, _)) = current(catalog)
    {
        status.waits = if first.id == operation.id {
            leaderless_shard(map, observed, operation.id, purge).or_else(|| waiting_node(observed, &nodes))
        } else {
            Some(format!("it begins after operation {}", first.id))
        };
    }
    add_up(nodes, operation, status);
}

/// The nodes that have finished, and then those that have not.
fn progress_of_nodes(
    map: &wire::ClusterMap,
    observed: &Observed,
    operation: &wire::Operation,
    purge: &wire::Purge,
) -> Vec<NodeProgress> {
    let members = map.nodes.iter().filter(|node| node.state() != NodeState::Removed).map(|node| node.id);
    let left: Vec<u64> = if purge.settled { purge.left.keys().copied().collect() } else { members.collect() };
    let step_of_left = if !is_open(operation) {
        NodeStep::Cancelled
    } else if purge.settled {
        NodeStep::Working
    } else {
        NodeStep::Planned
    };
    let mut nodes = Vec::new();
    for &node in purge.finished.iter().chain(&left) {
        let step = if left.contains(&node) { step_of_left } else { NodeStep::Done };
        let (report, bytes) = (report(observed, operation.id, node), node_bytes(observed, node));
        let bytes_reported = report.map_or(0, |report| report.bytes.min(bytes));
        let bytes_done = if step == NodeStep::Done { bytes } else { bytes_reported };
        let waits = step.waits(observed, node, report.map(|report| &report.waits));
        nodes.push(NodeProgress { node, step, bytes, bytes_done, waits });
    }
    nodes
}

/// Names a shard that cannot settle because it has no leader. No node reports on such a shard.
fn leaderless_shard(
    map: &wire::ClusterMap,
    observed: &Observed,
    operation: u64,
    purge: &wire::Purge,
) -> Option<String> {
    if purge.settled {
        return None;
    }
    let unsettled = unsettled_shards(map, observed, operation);
    let shard = unsettled.into_iter().find(|&id| observed.is_leaderless(ShardId(id)))?;
    Some(format!("shard {shard} has no leader"))
}

/// Names a node that holds the purge back. A silent node is preferred, because the others may only be waiting for it.
fn waiting_node(observed: &Observed, nodes: &[NodeProgress]) -> Option<String> {
    let silent = nodes.iter().find(|it| it.waits.is_some() && !observed.is_up(NodeId(it.node)));
    let first = nodes.iter().find(|it| it.waits.is_some());
    silent.or(first)?.waits.clone()
}

#[cfg(test)]
mod tests;
