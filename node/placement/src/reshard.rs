//! Pure functions that choose which shards to split or merge and on which nodes, and that report the
//! progress.

mod excess;
#[doc(hidden)]
pub mod journal;
#[doc(hidden)]
pub mod restore;
#[doc(hidden)]
pub mod room;
mod saturation;
#[doc(hidden)]
pub mod seeds;

use std::time::Duration;

use borough_proto::format::Feature;
use borough_proto::http_api::{MoveStatus, OperationStatus};
use borough_proto::shard_count::{self, SplitRules};
use borough_proto::wire::reshard_change::Start;
use borough_proto::wire::{self, NodeState, OperationState, ReplicaRole, StorageEngine};
use borough_proto::{NodeId, ShardId};

use super::builds::blocking;
use super::catalog::indexes::is_open_build;
use super::catalog::operations::is_open;
use super::catalog::reshard::{is_reshard, obstacle};
use super::observe::{Health, Observed};
use super::plan::bytes_of;
use crate::PlacementConfig;
use borough_proto::shard_count::limit_factor_min;

pub use excess::enough_shards;
pub(crate) use saturation::{fits_one_node, needs_relief};

/// A shard is hot from this many requests a second, if that is also this multiple of the average node's load.
const HOT_RATE_MIN: f64 = 1000.0;
const HOT_FACTOR: f64 = 1.5;
/// No shard splits automatically for this long after its split has failed or was cancelled.
const RETRY_AFTER: Duration = Duration::from_secs(3600);

/// The start of a split of `shard`, or of a merge with its smaller neighbour. The targets get the nodes of `shard`.
///
/// # Errors
/// Why that is not possible now.
pub fn start(
    map: &wire::ClusterMap,
    observed: &Observed,
    shard: &wire::ShardInfo,
    merge: bool,
) -> Result<Start, String> {
    obstacle(map).map_or(Ok(()), Err)?;
    let bytes_of = |info: &wire::ShardInfo| bytes_of(ShardId(info.id), observed);
    let mut sources = vec![shard];
    if merge {
        let touches =
            |low: &wire::ShardInfo, high: &wire::ShardInfo| low.last.checked_add(1) == Some(high.first);
        let neighbours = map.shards.iter().filter(|other| touches(other, shard) || touches(shard, other));
        let neighbour = neighbours.min_by_key(|other| (other.last - other.first, bytes_of(other)));
        sources.push(neighbour.ok_or("the cluster has only one shard")?);
        sources.sort_by_key(|info| info.first);
    }
    let bytes = sources.iter().map(|info| bytes_of(info)).sum::<u64>();
    if shard.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter) {
        return Err(format!("a replica of shard {} is being moved; wait for that", shard.id));
    }
    let mut nodes: Vec<_> = shard.replicas.iter().map(|replica| NodeId(replica.node)).collect();
    for &node in &nodes {
        let id = node.get();
        if !observed.is_up(node) || observed.is_leaving(node) {
            return Err(format!("node {id}, which has a replica of shard {}, is not up", shard.id));
        }
        let fits = |report: &wire::NodeReport| {
            let spare_bytes = report.disk_free_bytes.saturating_sub(observed.reserve_bytes(report));
            spare_bytes >= copy_bytes(map, observed, report, sources.iter().copied())
        };
        if !observed.has_room(node) || !observed.latest(node).is_some_and(fits) {
            return Err(format!("node {id} lacks the disk space for a second copy of the shard"));
        }
    }
    for source in &sources {
        check_replicas(map, observed, source, shard)?;
    }
    // The first target starts out with the same leader.
    nodes.sort_by_key(|&node| Some(node) != observed.leader(ShardId(shard.id)));
    let (sources, nodes) =
        (sources.iter().map(|info| info.id).collect(), nodes.into_iter().map(NodeId::get).collect());
    let local_targets = if !merge && seeds::is_local(map, observed, shard) { 2 } else { 0 };
    Ok(Start { sources, nodes, bytes, local_targets })
}

/// Whether the node's new replicas get trees of their own in fjall. Below format 4, they share one database, which
/// needs room to be rewritten whole.
fn is_on_fjall(map: &wire::ClusterMap, report: &wire::NodeReport) -> bool {
    map.has(Feature::ReplicaTrees)
        && report.conversion.is_none()
        && report.replicas.iter().all(|replica| replica.engine() == StorageEngine::Fjall)
}

fn disk_per_byte(map: &wire::ClusterMap, report: &wire::NodeReport) -> u64 {
    shard_count::disk_per_byte(is_on_fjall(map, report))
}

/// The disk space that the node of `report` needs for a copy of `sources`.
fn copy_bytes<'a>(
    map: &wire::ClusterMap,
    observed: &Observed,
    report: &wire::NodeReport,
    sources: impl IntoIterator<Item = &'a wire::ShardInfo>,
) -> u64 {
    let of_shard = |info: &wire::ShardInfo| {
        let shard = ShardId(info.id);
        let (bytes, documents) =
            (bytes_of(shard, observed), observed.replicas(shard).map(|(_, it)| it.keys).max());
        shard_count::copy_bytes(bytes, documents.unwrap_or(0), is_on_fjall(map, report))
            .saturating_add(observed.other_bytes(shard).saturating_mul(disk_per_byte(map, report)))
    };
    sources.into_iter().map(of_shard).fold(0, u64::saturating_add)
}

/// Whether a replica is gone for good, with its node or alone.
#[doc(hidden)]
pub fn is_lost(observed: &Observed, replica: &wire::ReplicaInfo) -> bool {
    let node = NodeId(replica.node);
    observed.health(node) == Health::Down || observed.has_lost(node, replica.id)
}

/// Fails if `target` has fewer working replicas than `source`, so that replacing it would cost fault tolerance.
#[doc(hidden)]
pub fn check_replicas(
    map: &wire::ClusterMap,
    observed: &Observed,
    source: &wire::ShardInfo,
    target: &wire::ShardInfo,
) -> Result<(), String> {
    let works =
        |replica: &&wire::ReplicaInfo| replica.role() != ReplicaRole::Learner && !is_lost(observed, replica);
    let [before, after] = [source, target].map(|info| info.replicas.iter().filter(works).count());
    if after >= before.min(map.replication_factor as usize) {
        return Ok(());
    }
    Err(format!(
        "shard {} has {before} replicas, but its successor would have only {after}; try again once all shards have their replicas",
        source.id
    ))
}

/// Why a shard should be split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Size,
    /// The cluster's shards are too few or too wide to spread the load evenly over its nodes.
    IdleNodes,
    /// The shard is hot, or its leader saturated. It is split only if the load persists.
    Load,
}

/// Whether shards split automatically. `setting` is `placement.auto-split`.
pub fn is_automatic(map: &wire::ClusterMap, setting: Option<bool>) -> bool {
    setting.unwrap_or_else(|| map.resharding.as_ref().is_some_and(|all| all.automatic))
}

pub(crate) fn rules(map: &wire::ClusterMap, settings: &PlacementConfig) -> SplitRules {
    SplitRules {
        started_small: map.started_small(),
        nodes: map.nodes.iter().filter(|node| node.state() == NodeState::Member).count(),
        replicas: map.replication_factor as usize,
        split_bytes: settings.split_bytes,
        first_split_bytes: settings.first_split_bytes,
    }
}

/// Whether the cluster is healthy and has nothing else to do.
fn is_steady(catalog: &wire::Catalog, map: &wire::ClusterMap, observed: &Observed) -> bool {
    let mut members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
    // Such a build waits for an operator. The new shards start it again.
    let is_held_build = |operation: &wire::Operation| {
        is_open_build(operation)
            && (operation.state() == OperationState::Paused || blocking(map, observed, operation.index) > 0)
    };
    // Conversions and purges move no replicas, and can take days.
    let mut open = catalog.operations.iter().filter(|operation| is_open(operation));
    open.all(|operation| {
        operation.conversion.is_some() || operation.purge.is_some() || is_held_build(operation)
    }) && members.all(|node| observed.is_up(NodeId(node.id)))
}

/// The requests a second above which a shard is hot, if the cluster gets `total`.
fn hot_rate(total: f64, nodes: usize) -> f64 {
    HOT_RATE_MIN.max(HOT_FACTOR * total / nodes as f64)
}

/// The shard to split automatically, if the cluster is healthy and has nothing else to do.
pub fn due<'a>(
    catalog: &'a wire::Catalog,
    observed: &Observed,
    split_bytes: u64,
    now_ms: u64,
    skipped: impl Fn(u32) -> bool,
) -> Option<(&'a wire::ShardInfo, Cause)> {
    due_under(
        catalog,
        observed,
        &PlacementConfig { split_bytes, ..PlacementConfig::default() },
        now_ms,
        skipped,
    )
}

/// [`due`], under all the limits in `settings`.
#[doc(hidden)]
pub fn due_under<'a>(
    catalog: &'a wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
    skipped: impl Fn(u32) -> bool,
) -> Option<(&'a wire::ShardInfo, Cause)> {
    let map = catalog.map.as_ref().filter(|map| is_steady(catalog, map, observed))?;
    let rules = rules(map, settings);
    let is_recent = |operation: &&wire::Operation| {
        Duration::from_millis(now_ms.abs_diff(operation.ended_ms)) < RETRY_AFTER
    };
    let recent = || catalog.operations.iter().filter(|operation| is_reshard(operation)).filter(is_recent);
    let has_failed = |info: &wire::ShardInfo| recent().any(|operation| operation.sources.contains(&info.id));
    // A recently merged shard is not split again either.
    let was_merged = |info: &wire::ShardInfo| {
        recent().any(|operation| operation.sources.len() > 1 && operation.targets.contains(&info.id))
    };
    let splittable = || map.shards.iter().filter(|info| !has_failed(info) && !skipped(info.id));
    let candidates = || splittable().filter(|info| !was_merged(info));
    let bytes = |info: &wire::ShardInfo| bytes_of(ShardId(info.id), observed);
    let is_above =
        |info: &wire::ShardInfo, has_room| bytes(info) > rules.bytes_max(map.shards.len(), has_room);
    let has_room = |info: &wire::ShardInfo| {
        room::is_borrowed(catalog, map)
            || room::least(map, observed, &[info]).is_none_or(|room| room.allows(1))
    };
    let too_large = candidates().filter(|info| is_above(info, false) && is_above(info, has_room(info)));
    if let Some(largest) = too_large.max_by_key(|info| bytes(info)) {
        return Some((largest, Cause::Size));
    }
    // A cluster that has merged back to one shard gives a new node its share at once, like a new cluster.
    let is_as_new = rules.started_small && map.shards.len() == 1;
    let widest =
        splittable().filter(|info| is_as_new || !was_merged(info)).max_by_key(|info| info.last - info.first);
    let is_too_few = map.shards.len() < rules.shards_needed();
    if is_too_few || widest.is_some_and(|info| rules.is_too_wide(info.first, info.last)) {
        return widest.map(|widest| (widest, Cause::IdleNodes));
    }
    let load = |info: &wire::ShardInfo| {
        let leading = observed.leading(ShardId(info.id).into());
        leading.map_or(0.0, |(_, report)| report.reads_per_second + report.writes_per_second)
    };
    let hot = hot_rate(map.shards.iter().map(load).sum(), rules.nodes);
    // A wide shard has more than the average node's load just because it is wide.
    let is_wide = |info: &wire::ShardInfo| limit_factor_min(map, info) > 1;
    let saturated =
        candidates().filter(|info| is_wide(info) && saturation::is_saturated(map, observed, info));
    saturated
        .max_by_key(|info| info.last - info.first)
        .or_else(|| candidates().find(|info| !is_wide(info) && load(info) > hot))
        .map(|info| (info, Cause::Load))
}

/// The shard to split because the cluster has too few for its nodes.
fn due_for_nodes<'a>(
    catalog: &'a wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
) -> Option<&'a wire::ShardInfo> {
    let (shard, cause) = due_under(catalog, observed, settings, now_ms, |_| false)?;
    (cause == Cause::IdleNodes).then_some(shard)
}

/// Whether a local split for new nodes is running or about to. A move that went first would copy more than their share.
#[doc(hidden)]
pub fn precedes_moves(
    catalog: &wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
) -> bool {
    let Some(map) = catalog.map.as_ref().filter(|map| is_automatic(map, settings.auto_split)) else {
        return false;
    };
    let rules = rules(map, settings);
    let is_too_wide = |info: &wire::ShardInfo| rules.is_too_wide(info.first, info.last);
    if map.shards.len() >= rules.shards_needed() && !map.shards.iter().any(is_too_wide) {
        return false;
    }
    let is_running =
        |id| catalog.operations.iter().any(|it| it.id == id && it.state() == OperationState::Running);
    match map.running_reshard() {
        Some(running) => running.local && is_running(running.operation),
        None => due_for_nodes(catalog, observed, settings, now_ms).is_some_and(|shard| {
            start(map, observed, shard, false).is_ok_and(|start| start.local_targets > 0)
        }),
    }
}

/// Whether the shards that a finished split or merge has replaced may be deleted: each shard that serves their hashes
/// now has an intact replica. Otherwise `borough recover` may need them (I17).
#[doc(hidden)]
pub fn is_superseded(map: &wire::ClusterMap, observed: &Observed, finished: &wire::Reshard) -> bool {
    let succeeds = |info: &&wire::ShardInfo| {
        finished.sources.iter().any(|source| source.first <= info.last && info.first <= source.last)
    };
    let is_copy =
        |replica: &wire::ReplicaInfo| replica.role() != ReplicaRole::Learner && observed.has_data(replica);
    map.shards.iter().filter(succeeds).all(|info| info.replicas.iter().any(is_copy))
}

/// Fills in the progress of a split or merge, counting the new shards as its moves.
pub(crate) fn describe(operation: &wire::Operation, observed: &Observed, status: &mut OperationStatus) {
    let done = operation.state() == OperationState::Done;
    let step = match operation.state() {
        OperationState::Done => "done",
        OperationState::Running | OperationState::Paused => "copying",
        _ => "cancelled",
    };
    status.moves_total = operation.targets.len() as u64;
    status.moves_done = if done { status.moves_total } else { 0 };
    let size = |shards: &[u32]| shards.iter().map(|&id| bytes_of(ShardId(id), observed)).sum::<u64>();
    // The sources may have grown since the last report before the start.
    let total = operation.bytes.max(size(&operation.sources));
    status.bytes_total = total;
    status.bytes_done = if done { total } else { size(&operation.targets).min(total) };
    if operation.state() == OperationState::Running {
        status.waits = observed.waiting(operation.id, 0).map(str::to_owned);
    }
    let bytes = total / status.moves_total.max(1);
    let target =
        |&id: &u32| MoveStatus { shard: Some(id), bytes, step: step.to_owned(), ..Default::default() };
    status.moves = status.moves.take().map(|_| operation.targets.iter().map(target).collect());
}

#[cfg(test)]
mod tests;
