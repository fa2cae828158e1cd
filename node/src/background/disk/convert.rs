//! Converts this node's replicas to the cluster's storage engine, one replica at a time.
//!
//! The meta leader assigns a conversion to one node at a time (`placement::conversion`), and the cluster map announces
//! that [`Assignment`]. This task works only while the map names this node, and reports its progress.
//!
//! The task stores nothing. The engines know which replicas are left, and an interrupted copy is discarded.
//!
//! Every error here is handled alike: its text is shown to the operator as the reason for waiting, and the task tries
//! again after a pause.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::store::{ConvertibleEngine, SpaceConversion, SpaceId, StoreError};
use borough_placement::operations::conversion::shortage;
use borough_proto::wire;
use tokio::time::Instant;

use crate::background::housekeeping::{reserve_on_sled, stored_bytes};
use crate::background::ticker;
use crate::base::config::EngineKind;
use crate::base::pause::Pause;
use crate::node::{Disk, Node, Reports};
use crate::raft::Group;

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// How long the task copies before it idles, to leave the disk and the CPUs to requests.
const BURST: Duration = Duration::from_millis(20);
/// A failed copy may have taken long, so the next attempt waits longer still.
const PAUSE: Pause = Pause { times: 4, min: Duration::from_secs(1), max: Duration::from_secs(600) };

/// The cluster map's request that this node convert its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Assignment {
    operation: u64,
    target: EngineKind,
}

/// The wait after a failed attempt. It ends early if the assignment changes.
struct RetryPause {
    assignment: Assignment,
    until: Instant,
}

/// The result of an attempt that has not failed.
enum NodeConversion {
    /// The attempt has worked on one replica, and more may be left.
    Unfinished,
    /// The target engine owns all spaces.
    Finished,
}

fn current_assignment(node: &Node) -> Option<Assignment> {
    let map = node.map.get();
    let converting = map.wire().converting.filter(|converting| converting.node == node.node_id().get())?;
    let target = EngineKind::from_wire(map.wire().engine())?;
    Some(Assignment { operation: converting.operation, target })
}

pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticker(CHECK_EVERY);
    let mut pause: Option<RetryPause> = None;
    while node.stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(assignment) = current_assignment(&node) else {
            pause = None;
            *node.reports.conversion.lock() = None;
            continue;
        };
        pause.take_if(|pause| pause.assignment != assignment || pause.until <= Instant::now());
        if pause.is_some() {
            continue;
        }
        let started = Instant::now();
        match convert_next(&node, assignment).await {
            Ok(NodeConversion::Unfinished) => {
                report(&node.reports, assignment, wire::ConversionReport::default());
                ticks.reset_immediately();
            }
            Ok(NodeConversion::Finished) => {
                report(
                    &node.reports,
                    assignment,
                    wire::ConversionReport { done: true, ..Default::default() },
                );
                node.reports.send_now.notify_one();
            }
            Err(reason) => {
                pause =
                    Some(RetryPause { assignment, until: Instant::now() + PAUSE.after(started.elapsed()) });
                report_waiting(&node.reports, assignment, reason);
            }
        }
    }
}

/// Sets what the node's next reports to the meta leader say about the conversion.
fn report(reports: &Reports, assignment: Assignment, progress: wire::ConversionReport) {
    *reports.conversion.lock() = Some(wire::ConversionReport { operation: assignment.operation, ..progress });
}

/// Reports why the conversion waits, and logs the reason unless the last report had the same.
fn report_waiting(reports: &Reports, assignment: Assignment, reason: String) {
    let is_new = reports.conversion.lock().as_ref().is_none_or(|last| last.waits != reason);
    if is_new {
        tracing::warn!(%reason, "the conversion to another engine waits");
    }
    report(reports, assignment, wire::ConversionReport { waits: reason, ..Default::default() });
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    crate::base::blocking::run(work).await.map_err(|error| error.to_string())
}

/// Converts the smallest replica that is left, if there is one.
async fn convert_next(node: &Arc<Node>, assignment: Assignment) -> Result<NodeConversion, String> {
    let Some(engines) = node.engines() else { return Ok(NodeConversion::Finished) };
    let target = assignment.target;
    let mut unconverted = node.groups.all();
    unconverted.retain(|group| node.engine_of(group) != target);
    // The disk is checked before the target changes, so that a node that cannot convert does not open a second engine.
    if !unconverted.is_empty() {
        check_disk_space(node, target, unconverted.iter().map(|group| replica_bytes(node, group)))?;
    }
    set_target(&node.disk, Arc::clone(&engines), target).await?;
    node.share_engine_cache(&node.map.get());
    unconverted
        .retain(|group| group.state.damage.get().is_none() && !node.disk.registry.is_damaged(group.replica));
    // The smallest goes first, because each replica that leaves sled frees disk space for a larger one.
    if let Some(smallest) = unconverted.into_iter().min_by_key(|group| replica_bytes(node, group)) {
        convert_replica(node, assignment, engines, smallest).await?;
        return Ok(NodeConversion::Unfinished);
    }
    // Spaces may be left that no healthy replica runs on. An arriving snapshot, for example, can be converted only
    // once it has become its replica's space.
    match engines.spaces_outside(target).first() {
        Some(space) if node.disk.registry.is_damaged(space.replica) => {
            Err(format!("replica {} is damaged, and must be replaced first", space.replica))
        }
        Some(space) => Err(format!("replica {} is being opened, replaced or removed", space.replica)),
        None => Ok(NodeConversion::Finished),
    }
}

async fn set_target(disk: &Disk, engines: Arc<ConvertibleEngine>, target: EngineKind) -> Result<(), String> {
    let keeper = Arc::clone(disk.dir.keeper());
    let result = blocking(move || engines.set_target(target, &keeper)).await?;
    result.map_err(|error| error.to_string())
}

/// The estimated size of a replica. A replica of the meta group counts as empty.
fn replica_bytes(node: &Node, group: &Group) -> u64 {
    group.group.shard().and_then(|shard| node.shard(shard)).as_ref().map_or(0, stored_bytes)
}

/// Fails unless replicas of these sizes can be converted without filling the disk.
fn check_disk_space(node: &Node, target: EngineKind, sizes: impl Iterator<Item = u64>) -> Result<(), String> {
    if node.disk.full.load(Ordering::Relaxed) {
        return Err("its disk is full, or has lost files".to_owned());
    }
    let free =
        borough_node_storage::disk::free_bytes(node.disk.dir.path()).map_err(|error| error.to_string())?;
    shortage(target.to_wire(), sizes, free, reserve_on_sled(node)).map_or(Ok(()), Err)
}

/// Converts one replica. It gives up without an error if the node stops, the assignment ends or the space is dropped.
async fn convert_replica(
    node: &Arc<Node>,
    assignment: Assignment,
    engines: Arc<ConvertibleEngine>,
    group: Arc<Group>,
) -> Result<(), String> {
    let id = SpaceId { replica: group.replica, generation: group.state.space().number };
    let group_id = group.group;
    let latch = group.state.damage.clone();
    // A copy can take long, and must not keep a replica alive that is removed meanwhile.
    drop(group);
    let failed = |error: StoreError| format!("failed to convert {}: {error}", group_id.title());
    let begun = blocking(move || SpaceConversion::begin(&engines, id, &latch)).await?;
    let mut conversion = begun.map_err(failed)?;
    let mut result: Result<(), String> = Ok(());
    while result.is_ok() && !node.stop.is_cancelled() && current_assignment(node) == Some(assignment) {
        let started = Instant::now();
        let burst = blocking(move || run_burst(conversion)).await?;
        conversion = burst.conversion;
        crash::reached(if conversion.is_committed() { "replica-converted" } else { "replica-converting" });
        let copied_bytes = conversion.copied_bytes();
        report(&node.reports, assignment, wire::ConversionReport { copied_bytes, ..Default::default() });
        result = match burst.result {
            Err(error) if error.is_dropped() => break,
            Err(error) => Err(failed(error)),
            Ok(()) if conversion.is_committed() => break,
            // The sizes were estimates and other files grow too, so the copy could still fill the disk.
            Ok(()) => check_disk_space(node, assignment.target, std::iter::empty()),
        };
        node.admission.pacer.idle_after_chore(started).await;
    }
    if conversion.is_committed() {
        let engine = assignment.target.name();
        tracing::info!(group = %group_id, replica = %id.replica, engine, "converted a replica");
    }
    // A failed conversion is ended too. Otherwise its copy would keep its disk space, and keep getting every batch.
    let ended = blocking(move || conversion.end()).await?;
    result?;
    ended.map_err(failed)
}

/// What a blocking thread hands back after a burst.
struct BurstOutcome {
    conversion: SpaceConversion,
    result: Result<(), StoreError>,
}

/// Takes steps until [`BURST`] has passed, the conversion has committed or a step has failed.
fn run_burst(mut conversion: SpaceConversion) -> BurstOutcome {
    let started = std::time::Instant::now();
    let mut result = Ok(());
    while result.is_ok() && !conversion.is_committed() && started.elapsed() < BURST {
        result = conversion.step();
    }
    BurstOutcome { conversion, result }
}
