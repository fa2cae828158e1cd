//! The meta leader's part in a purge: when one is due, its next steps, and its progress.

use std::collections::BTreeSet;
use std::time::Duration;

use borough_proto::format::Feature;
use borough_proto::http_api::{MoveStatus, OperationStatus};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, NodeState, OperationState};
use borough_proto::{NodeId, ShardId};

use super::catalog::operations::is_open;
use super::catalog::purges::current;
use super::observe::Observed;

/// A time that is further ahead comes from a wrong clock.
const AHEAD_MS_MAX: u64 = 5000;

fn is_ahead(time_ms: u64, of_ms: u64) -> bool {
    time_ms > of_ms.saturating_add(AHEAD_MS_MAX)
}

/// Whether a purge was requested at an earlier time after `erased_through_ms` had been recorded. That time is then known
/// to be wrong, also once the clocks have passed it.
fn is_refuted(catalog: &wire::Catalog) -> bool {
    let purges = || catalog.operations.iter().filter_map(|it| Some((it, it.purge.as_ref()?.through_ms)));
    let last_done = purges().rfind(|(it, _)| it.state() == OperationState::Done).map_or(0, |(it, _)| it.id);
    let requests = purges().filter(|(it, _)| it.id >= last_done).map(|(_, through_ms)| through_ms);
    requests.chain([catalog.purge_requested_ms]).any(|time_ms| is_ahead(catalog.erased_through_ms, time_ms))
}

/// The value of `erasedThrough`, unless it is or was in the future (I20).
pub(crate) fn erased_through_ms(catalog: &wire::Catalog, now_ms: u64) -> Option<u64> {
    Some(catalog.erased_through_ms).filter(|time_ms| (1..=now_ms).contains(time_ms) && !is_refuted(catalog))
}

fn report(observed: &Observed, operation: u64, node: u64) -> Option<&wire::PurgeReport> {
    observed.latest(NodeId(node))?.purge.as_ref().filter(|report| report.operation == operation)
}

fn bytes(observed: &Observed, node: u64) -> u64 {
    let replicas = observed.latest(NodeId(node)).into_iter().flat_map(|report| &report.replicas);
    replicas.map(|replica| replica.bytes).sum()
}

/// The shards that no leader has found settled yet.
fn unsettled(map: &wire::ClusterMap, observed: &Observed, operation: u64) -> Vec<u32> {
    let reports = map.nodes.iter().filter_map(|node| report(observed, operation, node.id));
    let settled: BTreeSet<u32> = reports.flat_map(|report| report.settled.iter().copied()).collect();
    map.shards.iter().map(|shard| shard.id).filter(|id| !settled.contains(id)).collect()
}

/// The steps that are due. With a `period` of zero, a purge starts only to replace one with a future time.
pub(crate) fn next(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    period: Duration,
    stamp_ms: u64,
) -> Vec<Change> {
    let Some((running, purge)) = current(catalog) else {
        // The last request may come from a clock that was far ahead.
        let since = Duration::from_millis(stamp_ms.abs_diff(catalog.purge_requested_ms));
        // A setting must not end the possibility of a rollback.
        let is_due = !period.is_zero() && since >= period && map.has(Feature::Purge);
        let is_wrong = is_ahead(catalog.erased_through_ms, stamp_ms) && !is_refuted(catalog);
        return Vec::from_iter((is_due || is_wrong).then_some(Change::StartPurge(stamp_ms)));
    };
    let operation = running.id;
    if is_ahead(purge.through_ms, stamp_ms) {
        // It would vouch for what is deleted while it runs.
        let again = (running.state() == OperationState::Running).then_some(Change::StartPurge(stamp_ms));
        let cancel = wire::ControlOperation { operation, control: wire::Control::Cancel.into() };
        return again.into_iter().chain([Change::ControlOperation(cancel)]).collect();
    }
    if running.state() != OperationState::Running {
        return Vec::new();
    }
    if !purge.settled {
        let is_settled = unsettled(map, observed, operation).is_empty();
        return Vec::from_iter(is_settled.then_some(Change::PurgeSettled(operation)));
    }
    if purge.left.is_empty() {
        let bytes = purge.finished.iter().map(|&node| bytes(observed, node)).sum();
        return vec![Change::EndOperation(wire::EndOperation { operation, stamp_ms, bytes, round: 0 })];
    }
    let finished = |(&node, &task): (&u64, &u64)| {
        let is_finished = report(observed, operation, node)?.finished_task == task;
        is_finished.then_some(Change::NodePurged(wire::NodePurged { operation, node, task }))
    };
    purge.left.iter().filter_map(finished).collect()
}

/// Fills in the progress of a purge, counting nodes as moves.
pub(super) fn describe(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    operation: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    let Some(purge) = &operation.purge else { return };
    let members = map.nodes.iter().filter(|node| node.state() != NodeState::Removed).map(|node| node.id);
    let left: Vec<u64> = if purge.settled { purge.left.keys().copied().collect() } else { members.collect() };
    let (mut moves, mut bytes_done) = (Vec::new(), 0);
    for &node in purge.finished.iter().chain(&left) {
        let (bytes, report) = (bytes(observed, node), report(observed, operation.id, node));
        let step = match () {
            () if !left.contains(&node) => "done",
            () if !is_open(operation) => "cancelled",
            () if purge.settled => "copying",
            () => "planned",
        };
        bytes_done += if step == "done" { bytes } else { report.map_or(0, |report| report.bytes.min(bytes)) };
        let waits = match report.filter(|report| !report.waits.is_empty()) {
            _ if !matches!(step, "copying" | "planned") => None,
            _ if !observed.is_up(NodeId(node)) => Some(format!("node {node} is silent")),
            report => report.map(|report| format!("node {node}: {}", report.waits)),
        };
        let step = step.to_owned();
        moves.push(MoveStatus { shard: None, from: Some(node), to: Some(node), bytes, step, waits });
    }
    (status.moves_done, status.moves_total) = (purge.finished.len() as u64, moves.len() as u64);
    (status.bytes_done, status.bytes_total) = if is_open(operation) {
        (bytes_done, moves.iter().map(|step| step.bytes).sum())
    } else {
        (operation.bytes, operation.bytes)
    };
    if let Some((first, _)) = current(catalog).filter(|_| operation.state() == OperationState::Running) {
        // Any node that waits holds it back. Others may only be waiting for a silent one.
        let waiting = moves.iter().filter(|step| step.waits.is_some());
        let cause = waiting.min_by_key(|step| step.from.is_some_and(|node| observed.is_up(NodeId(node))));
        let shards = if purge.settled { Vec::new() } else { unsettled(map, observed, operation.id) };
        status.waits = match shards.into_iter().find(|&id| observed.is_leaderless(ShardId(id))) {
            _ if first.id != operation.id => Some(format!("it begins after operation {}", first.id)),
            Some(shard) => Some(format!("shard {shard} has no leader")),
            None => cause.and_then(|step| step.waits.clone()),
        };
    }
    status.moves = status.moves.take().map(|_| moves);
}

#[cfg(test)]
mod tests;
