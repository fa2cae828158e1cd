//! The meta leader's decisions in a conversion, the operation that changes the cluster's storage engine.
//!
//! A conversion starts only if every node is up and has enough free disk space. It is then *assigned* to one node at a
//! time, until that node reports that it is done. `catalog::engines` records the steps, and `background::convert` is
//! each node's part.

use borough_proto::NodeId;
use borough_proto::cluster::shard_count::stored_bytes;
use borough_proto::health::conditions::text;
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::rest::http_api::OperationStatus;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, NodeState, OperationState, StorageEngine};

use super::node_progress::{NodeProgress, NodeStep, add_up};
use crate::catalog::engines::{running_conversion, unconverted_nodes};
use crate::catalog::operations::is_open;
use crate::observe::Observed;

/// A conversion stops this far above the disk's reserve, so that it never makes a node refuse writes.
const MARGIN_BYTES: u64 = 64 << 20;

/// The size of one replica, with its estimated share of its node's idempotency keys.
struct ReplicaSize {
    engine: StorageEngine,
    /// The bytes of documents and idempotency keys, in which progress is shown.
    data_bytes: u64,
    /// All that it stores, with the overhead of each document's record, from which the need for disk space is estimated.
    stored_bytes: u64,
}

/// A node reports only the total size of its idempotency keys, so that total is divided evenly among its shards.
fn replica_sizes(report: &wire::NodeReport) -> impl Iterator<Item = ReplicaSize> {
    let diagnostics = serde_json::from_str::<NodeDiagnostics>(&report.diagnostics).ok();
    let key_bytes_total = diagnostics.and_then(|node| node.idempotency).map_or(0, |keys| keys.bytes);
    let shards = report.replicas.iter().filter(|replica| !replica.meta).count();
    let key_bytes_per_shard = key_bytes_total / shards.max(1) as u64;
    report.replicas.iter().map(move |replica| {
        let key_bytes = if replica.meta { 0 } else { key_bytes_per_shard };
        ReplicaSize {
            engine: replica.engine(),
            data_bytes: replica.bytes.saturating_add(key_bytes),
            stored_bytes: stored_bytes(replica.bytes, replica.keys)
                .saturating_add(key_bytes.max(replica.other_bytes)),
        }
    })
}

/// Says how much disk space it takes to convert replicas of these sizes to `engine`, if `free` bytes are too few.
pub fn shortage(
    engine: StorageEngine,
    sizes: impl Iterator<Item = u64>,
    free: u64,
    reserve: u64,
) -> Option<String> {
    let mut total = 0_u64;
    let mut largest = 0_u64;
    for size in sizes {
        total = total.saturating_add(size);
        largest = largest.max(size);
    }
    let growth = match engine {
        // A replica takes up to 3.5 times its data in sled, so the node grows by 2.5 times its data. In addition, the
        // replica that is being copied stays in fjall until its copy is complete.
        StorageEngine::Sled | StorageEngine::Unspecified => {
            (total / 2).saturating_mul(5).saturating_add(largest)
        }
        // Each replica frees more in sled than it takes in fjall, so only one copy and its compaction need space.
        StorageEngine::Fjall => largest.saturating_mul(2),
    };
    let needed = growth.saturating_add(reserve).saturating_add(MARGIN_BYTES);
    (free < needed).then(|| format!("it needs {} of free disk space", text::bytes(needed)))
}

/// The engine of the replicas on the nodes that are up, and sled if they use both.
pub fn engine_in_use(map: &wire::ClusterMap, observed: &Observed) -> Option<StorageEngine> {
    let members = map.nodes.iter().filter(|info| info.state() != NodeState::Removed);
    let up = members.map(|info| NodeId(info.id)).filter(|&id| observed.is_up(id));
    let replicas = up.filter_map(|id| observed.latest(id)).flat_map(|report| &report.replicas);
    replicas.map(wire::ReplicaReport::engine).min()
}

/// The command that starts a conversion to `engine`.
pub fn command(map: &wire::ClusterMap, observed: &Observed, engine: i32, stamp_ms: u64) -> wire::SetEngine {
    wire::SetEngine { engine, stamp_ms, in_use: engine_in_use(map, observed).unwrap_or_default().into() }
}

/// Why a conversion to `engine` must not start.
pub fn obstacle(map: &wire::ClusterMap, observed: &Observed, engine: StorageEngine) -> Option<String> {
    let mut members = map.nodes.iter().filter(|info| info.state() != NodeState::Removed);
    members.find_map(|info| obstacle_on_node(info, observed, engine))
}

fn obstacle_on_node(info: &wire::NodeInfo, observed: &Observed, engine: StorageEngine) -> Option<String> {
    let id = NodeId(info.id);
    let name = format!("node {} ({})", info.id, info.addr);
    let Some(report) = observed.latest(id).filter(|_| observed.is_up(id)) else {
        return Some(format!("{name} is not up, so its free space is unknown; start or remove it first"));
    };
    let unconverted = replica_sizes(report).filter(|replica| replica.engine != engine);
    let sizes: Vec<u64> = unconverted.map(|replica| replica.stored_bytes).collect();
    if sizes.is_empty() {
        return None;
    }
    let shortage = shortage(engine, sizes.into_iter(), report.disk_free_bytes, report.disk_reserve_bytes)?;
    let engine = engine.name();
    let free = text::bytes(report.disk_free_bytes);
    Some(format!(
        "{name} cannot convert to {engine}: {shortage}, but has {free}; grow its volume or add nodes"
    ))
}

/// What `node` has last reported about `operation`. A report about an earlier conversion must not count for this one.
fn conversion_report(observed: &Observed, operation: u64, node: u64) -> Option<&wire::ConversionReport> {
    observed.latest(NodeId(node))?.conversion.as_ref().filter(|report| report.operation == operation)
}

/// The bytes of a node's documents and idempotency keys.
#[derive(Debug, Default, PartialEq, Eq)]
struct NodeBytes {
    /// The part that is in the target engine.
    converted: u64,
    total: u64,
}

fn node_bytes(observed: &Observed, node: u64, target: StorageEngine) -> NodeBytes {
    let mut bytes = NodeBytes::default();
    let Some(report) = observed.latest(NodeId(node)) else { return bytes };
    for replica in replica_sizes(report) {
        bytes.total = bytes.total.saturating_add(replica.data_bytes);
        if replica.engine == target {
            bytes.converted = bytes.converted.saturating_add(replica.data_bytes);
        }
    }
    bytes
}

/// The conversion's next step, if one is due.
pub fn next(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    stamp_ms: u64,
) -> Option<Change> {
    let running = running_conversion(catalog)?;
    let operation = running.operation.id;
    let conversion = running.conversion;
    let unconverted: Vec<_> = unconverted_nodes(map, conversion).collect();
    if unconverted.is_empty() {
        let nodes = conversion.converted.iter();
        let bytes = nodes.map(|&node| node_bytes(observed, node, conversion.engine()).total).sum();
        return Some(Change::EndOperation(wire::EndOperation { operation, stamp_ms, bytes, round: 0 }));
    }
    // The assigned node keeps the assignment even if it falls silent. If converting is what stopped that node, handing
    // the assignment on would stop one node after another.
    if unconverted.iter().any(|info| info.id == conversion.node) {
        let node = conversion.node;
        let report = conversion_report(observed, operation, node)?;
        return report.done.then_some(Change::ConvertNode(wire::ConvertNode { operation, node, done: true }));
    }
    let node = choose_node(unconverted, observed)?;
    Some(Change::ConvertNode(wire::ConvertNode { operation, node, done: false }))
}

/// The first of `candidates` that is up. Draining nodes go last, because they may have no replicas left by then.
fn choose_node(mut candidates: Vec<&wire::NodeInfo>, observed: &Observed) -> Option<u64> {
    candidates.retain(|info| observed.is_up(NodeId(info.id)));
    let staying = candidates.iter().find(|info| info.state() != NodeState::Draining);
    staying.or(candidates.first()).map(|info| info.id)
}

fn progress_of(
    node: u64,
    operation: &wire::Operation,
    conversion: &wire::Conversion,
    observed: &Observed,
) -> NodeProgress {
    let step = if conversion.converted.contains(&node) {
        NodeStep::Done
    } else if !is_open(operation) {
        NodeStep::Cancelled
    } else if node == conversion.node {
        NodeStep::Working
    } else {
        NodeStep::Planned
    };
    let report = conversion_report(observed, operation.id, node);
    let waits = step.waits(observed, node, report.map(|report| &report.waits));
    let bytes = node_bytes(observed, node, conversion.engine());
    let copied_bytes = report.map_or(0, |report| report.copied_bytes);
    let bytes_done = bytes.converted.saturating_add(copied_bytes).min(bytes.total);
    NodeProgress { node, step, bytes: bytes.total, bytes_done, waits }
}

/// Why the conversion as a whole cannot make progress.
fn wait_reason(nodes: &[NodeProgress]) -> Option<String> {
    if let Some(assigned) = nodes.iter().find(|node| node.step == NodeStep::Working) {
        return assigned.waits.clone();
    }
    // While no node has the assignment, the conversion waits only if all remaining nodes do.
    let planned: Vec<_> = nodes.iter().filter(|node| node.step == NodeStep::Planned).collect();
    if planned.iter().any(|node| node.waits.is_none()) {
        return None;
    }
    planned.last()?.waits.clone()
}

/// Fills in the progress of a conversion, counting nodes as moves. Leaves other operations alone.
pub(crate) fn describe(
    map: &wire::ClusterMap,
    operation: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    let Some(conversion) = &operation.conversion else { return };
    let mut ids = conversion.converted.clone();
    // Nodes that joined after a conversion was done were never part of it.
    if operation.state() != OperationState::Done {
        ids.extend(unconverted_nodes(map, conversion).map(|info| info.id));
    }
    let nodes: Vec<_> = ids.into_iter().map(|id| progress_of(id, operation, conversion, observed)).collect();
    status.moves_done = conversion.converted.len() as u64;
    if status.waits.is_none() {
        status.waits = wait_reason(&nodes);
    }
    add_up(nodes, operation, status);
}

#[cfg(test)]
mod tests;
