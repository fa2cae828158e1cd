//! The meta leader's part in a change of the storage engine: the room that it needs, whose turn it is, and its progress.

use borough_proto::NodeId;
use borough_proto::conditions::text;
use borough_proto::diagnostics::NodeDiagnostics;
use borough_proto::http_api::{MoveStatus, OperationStatus};
use borough_proto::shard_count::stored_bytes;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, NodeState, OperationState, StorageEngine};

use super::catalog::engines::{ActiveConversion, running_conversion, unconverted_nodes};
use super::catalog::operations::is_open;
use super::observe::Observed;

/// A conversion stops this far above the disk's reserve, so that it never makes a node refuse writes.
const MARGIN_BYTES: u64 = 64 << 20;

/// A node's replicas, each with about the bytes of its idempotency keys. Only their sum is reported.
fn with_key_bytes(report: &wire::NodeReport) -> impl Iterator<Item = (&wire::ReplicaReport, u64)> {
    let diagnostics = serde_json::from_str::<NodeDiagnostics>(&report.diagnostics).ok();
    let all = diagnostics.and_then(|node| node.idempotency).map_or(0, |keys| keys.bytes);
    let shards = report.replicas.iter().filter(|replica| !replica.meta).count();
    let each = all / shards.max(1) as u64;
    report.replicas.iter().map(move |replica| (replica, if replica.meta { 0 } else { each }))
}

/// What is missing to convert replicas of these sizes to `engine`, on a disk with `free` bytes.
pub(crate) fn shortage(
    engine: StorageEngine,
    sizes: impl Iterator<Item = u64>,
    free: u64,
    reserve: u64,
) -> Option<String> {
    let (total, largest) =
        sizes.fold((0_u64, 0_u64), |(total, largest), size| (total.saturating_add(size), largest.max(size)));
    let growth = match engine {
        // A new sled database takes up to 3.5 times its data, and frees what fjall had only once it is complete.
        StorageEngine::Sled | StorageEngine::Unspecified => {
            (total / 2).saturating_mul(5).saturating_add(largest)
        }
        // Each replica frees more than it takes, so only one copy and its compaction need room.
        StorageEngine::Fjall => largest.saturating_mul(2),
    };
    let needed = growth.saturating_add(reserve).saturating_add(MARGIN_BYTES);
    (free < needed).then(|| format!("it needs {} of free disk space", text::bytes(needed)))
}

/// The engine of the replicas on the nodes that are up, and sled if they use both.
pub(crate) fn engine_in_use(map: &wire::ClusterMap, observed: &Observed) -> Option<StorageEngine> {
    let members = map.nodes.iter().filter(|info| info.state() != NodeState::Removed);
    let up = members.map(|info| NodeId(info.id)).filter(|&id| observed.is_up(id));
    let replicas = up.filter_map(|id| observed.latest(id)).flat_map(|report| &report.replicas);
    replicas.map(wire::ReplicaReport::engine).min()
}

/// The command that starts a conversion to `engine`.
pub(crate) fn command(
    map: &wire::ClusterMap,
    observed: &Observed,
    engine: i32,
    stamp_ms: u64,
) -> wire::SetEngine {
    wire::SetEngine { engine, stamp_ms, in_use: engine_in_use(map, observed).unwrap_or_default().into() }
}

/// Why a conversion to `engine` must not start.
pub(crate) fn obstacle(map: &wire::ClusterMap, observed: &Observed, engine: StorageEngine) -> Option<String> {
    map.nodes.iter().filter(|info| info.state() != NodeState::Removed).find_map(|info| {
        let (id, name) = (NodeId(info.id), format!("node {} ({})", info.id, info.addr));
        let Some(report) = observed.latest(id).filter(|_| observed.is_up(id)) else {
            return Some(format!("{name} is not up, so its free space is unknown; start or remove it first"));
        };
        let others = with_key_bytes(report).filter(|(replica, _)| replica.engine() != engine);
        let mut sizes = others
            .map(|(replica, key_bytes)| stored_bytes(replica.bytes, replica.keys).saturating_add(key_bytes))
            .peekable();
        sizes.peek()?;
        let shortage = shortage(engine, sizes, report.disk_free_bytes, report.disk_reserve_bytes)?;
        let (engine, free) = (engine.name(), text::bytes(report.disk_free_bytes));
        Some(format!(
            "{name} cannot convert to {engine}: {shortage}, but has {free}; grow its volume or add nodes"
        ))
    })
}

fn progress(observed: &Observed, operation: u64, node: u64) -> Option<&wire::ConversionReport> {
    observed.latest(NodeId(node))?.conversion.as_ref().filter(|report| report.operation == operation)
}

/// The bytes of a node's documents and idempotency keys that `engine` has, and all of them.
fn bytes(observed: &Observed, node: u64, engine: StorageEngine) -> (u64, u64) {
    let Some(report) = observed.latest(NodeId(node)) else { return (0, 0) };
    let (mut converted, mut all) = (0_u64, 0_u64);
    for (replica, key_bytes) in with_key_bytes(report) {
        let size = replica.bytes.saturating_add(key_bytes);
        all = all.saturating_add(size);
        if replica.engine() == engine {
            converted = converted.saturating_add(size);
        }
    }
    (converted, all)
}

/// The conversion's next step, if one is due.
pub(crate) fn next(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    stamp_ms: u64,
) -> Option<Change> {
    let ActiveConversion { operation: running, conversion } = running_conversion(catalog)?;
    let (operation, left) = (running.id, unconverted_nodes(map, conversion).collect::<Vec<_>>());
    if left.is_empty() {
        let bytes =
            conversion.converted.iter().map(|&node| bytes(observed, node, conversion.engine()).1).sum();
        return Some(Change::EndOperation(wire::EndOperation { operation, stamp_ms, bytes, round: 0 }));
    }
    // A node that falls silent keeps its turn. If converting has stopped it, it would stop the next one too.
    let (node, done) = if left.iter().any(|info| info.id == conversion.node) {
        progress(observed, operation, conversion.node).filter(|report| report.done)?;
        (conversion.node, true)
    } else {
        // A draining node may have nothing left by its turn.
        let up = left.into_iter().filter(|info| observed.is_up(NodeId(info.id)));
        (up.min_by_key(|info| info.state() == NodeState::Draining)?.id, false)
    };
    Some(Change::ConvertNode(wire::ConvertNode { operation, node, done }))
}

/// Fills in the progress of a conversion, counting nodes as moves. Leaves other operations alone.
pub(super) fn describe(
    map: &wire::ClusterMap,
    operation: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    let Some(conversion) = &operation.conversion else { return };
    let is_done = operation.state() == OperationState::Done;
    let left: Vec<u64> =
        unconverted_nodes(map, conversion).map(|info| info.id).filter(|_| !is_done).collect();
    let (mut moves, mut bytes_done) = (Vec::new(), 0);
    for &node in conversion.converted.iter().chain(&left) {
        let (converted, bytes) = bytes(observed, node, conversion.engine());
        let report = progress(observed, operation.id, node);
        bytes_done += converted.saturating_add(report.map_or(0, |report| report.copied_bytes)).min(bytes);
        let step = match () {
            () if !left.contains(&node) => "done",
            () if !is_open(operation) => "cancelled",
            () if node == conversion.node => "copying",
            () => "planned",
        };
        let waits = match report.filter(|report| !report.waits.is_empty()) {
            _ if !matches!(step, "copying" | "planned") => None,
            _ if !observed.is_up(NodeId(node)) => Some(format!("node {node} is silent")),
            report => report.map(|report| format!("node {node}: {}", report.waits)),
        };
        let step = step.to_owned();
        moves.push(MoveStatus { shard: None, from: Some(node), to: Some(node), bytes, step, waits });
    }
    (status.moves_done, status.moves_total) = (conversion.converted.len() as u64, moves.len() as u64);
    (status.bytes_done, status.bytes_total) = if is_open(operation) {
        (bytes_done, moves.iter().map(|step| step.bytes).sum())
    } else {
        (operation.bytes, operation.bytes)
    };
    // Between two turns, it waits only if every node that is left does.
    let waits = match moves.iter().find(|step| step.step == "copying") {
        Some(turn) => turn.waits.clone(),
        None => {
            let planned = moves.iter().filter(|step| step.step == "planned");
            planned.map(|step| step.waits.clone()).collect::<Option<Vec<_>>>().and_then(|mut all| all.pop())
        }
    };
    status.waits = status.waits.take().or(waits);
    status.moves = status.moves.take().map(|_| moves);
}

#[cfg(test)]
mod tests;
