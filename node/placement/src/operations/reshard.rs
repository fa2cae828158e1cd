//! Pure functions that choose which shards to split or merge and on which nodes, and that report the
//! progress.

mod excess;
pub mod journal;
pub mod queue;
pub mod restore;
pub mod room;
mod saturation;
pub mod seeds;

use std::time::Duration;

use borough_proto::cluster::shard_count::{self, SplitRules};
use borough_proto::rest::http_api::{MoveStatus, OperationStatus};
use borough_proto::wire::reshard_change::Start;
use borough_proto::wire::{self, NodeState, OperationState, ReplicaRole, StorageEngine};
use borough_proto::{NodeId, ShardId};

use crate::PlacementConfig;
use crate::catalog::operations::is_open;
use crate::catalog::reshard::{is_reshard, obstacle, rival, wait_for};
use crate::observe::{Health, Observed};
use crate::plan::bytes_of;
use queue::Turn;

pub use excess::enough_shards;
pub(crate) use saturation::{fits_one_node, needs_relief};

/// A shard is hot from this many requests a second, if that is also this multiple of the average node's load.
const HOT_RATE_MIN: f64 = 1000.0;
const HOT_FACTOR: f64 = 1.5;
/// The most splits and merges that may copy through the meta leader at once (I8). Local splits do not.
const RELAYED_MAX: usize = 4;
/// How long the sources of a late commit wait for a silent node. They take disk space, and routers renew their maps far sooner.
const SILENT_SOURCE_MAX: Duration = Duration::from_secs(600);
/// The status mentions a copy that has come no closer to the writes for this long.
const LAG_SHOWN_AFTER: Duration = Duration::from_secs(10);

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
    obstacle(map).or_else(|| rival(map, &[shard.id], &[]).map(wait_for)).map_or(Ok(()), Err)?;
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
    start_of(map, observed, shard, &sources)
}

/// The start of the split or merge that replaces `sources` on the nodes of `shard`, which is one of them.
fn start_of(
    map: &wire::ClusterMap,
    observed: &Observed,
    shard: &wire::ShardInfo,
    sources: &[&wire::ShardInfo],
) -> Result<Start, String> {
    let ids: Vec<u32> = sources.iter().map(|info| info.id).collect();
    let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
    let is_local = sources.len() == 1 && seeds::is_local(observed, shard);
    let relayed =
        || map.running_reshards().filter(|running| !running.local && !is_local).nth(RELAYED_MAX - 1);
    rival(map, &ids, &nodes).or_else(relayed).map(wait_for).map_or(Ok(()), Err)?;
    if shard.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter) {
        return Err(format!("a replica of shard {} is being moved; wait for that", shard.id));
    }
    for &id in &nodes {
        let node = NodeId(id);
        if !observed.is_up(node) || observed.is_leaving(node) {
            return Err(format!("node {id}, which has a replica of shard {}, is not up", shard.id));
        }
        let fits = |report: &wire::NodeReport| {
            let spare_bytes = report.disk_free_bytes.saturating_sub(observed.reserve_bytes(report));
            spare_bytes >= copy_bytes(observed, report, sources.iter().copied())
        };
        if !observed.has_room(node) || !observed.latest(node).is_some_and(fits) {
            return Err(format!("node {id} lacks the disk space for a second copy of the shard"));
        }
    }
    for source in sources {
        check_replicas(map, observed, source, shard)?;
    }
    // The first target starts out with the same leader.
    nodes.sort_by_key(|&node| Some(NodeId(node)) != observed.leader(ShardId(shard.id)));
    let bytes = ids.iter().map(|&id| bytes_of(ShardId(id), observed)).sum();
    Ok(Start { sources: ids, nodes, bytes, local_targets: if is_local { 2 } else { 0 }, asked: false })
}

/// Whether the node's new replicas go to fjall.
fn is_on_fjall(report: &wire::NodeReport) -> bool {
    report.conversion.is_none()
        && report.replicas.iter().all(|replica| replica.engine() == StorageEngine::Fjall)
}

fn disk_per_byte(report: &wire::NodeReport) -> u64 {
    shard_count::disk_per_byte(is_on_fjall(report))
}

/// The disk space that the node of `report` needs for a copy of `sources`.
pub(crate) fn copy_bytes<'a>(
    observed: &Observed,
    report: &wire::NodeReport,
    sources: impl IntoIterator<Item = &'a wire::ShardInfo>,
) -> u64 {
    let of_shard = |info: &wire::ShardInfo| {
        let shard = ShardId(info.id);
        let (bytes, documents) =
            (bytes_of(shard, observed), observed.replicas(shard).map(|(_, it)| it.keys).max());
        shard_count::copy_bytes(bytes, documents.unwrap_or(0), is_on_fjall(report))
            .saturating_add(observed.other_bytes(shard).saturating_mul(disk_per_byte(report)))
    };
    sources.into_iter().map(of_shard).fold(0, u64::saturating_add)
}

/// Fails if `target` has fewer working replicas than `source`, so that replacing it would cost fault tolerance.
pub fn check_replicas(
    map: &wire::ClusterMap,
    observed: &Observed,
    source: &wire::ShardInfo,
    target: &wire::ShardInfo,
) -> Result<(), String> {
    let works =
        |replica: &&wire::ReplicaInfo| replica.role() != ReplicaRole::Learner && !observed.is_gone(replica);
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

/// Whether the shards are too few or too wide for the nodes.
fn lacks_shards(map: &wire::ClusterMap, rules: &SplitRules) -> bool {
    let widest = map.shards.iter().map(|info| info.last - info.first).max().unwrap_or(0);
    map.shards.len() < rules.shards_needed() || rules.is_too_wide(0, widest)
}

/// A node that is down needs no shards. If it did, replacing it would split some.
pub(crate) fn rules(map: &wire::ClusterMap, observed: &Observed, settings: &PlacementConfig) -> SplitRules {
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
    SplitRules {
        started_small: map.started_small(),
        nodes: members.filter(|node| observed.health(NodeId(node.id)) != Health::Down).count(),
        replicas: map.replication_factor as usize,
        split_bytes: settings.split_bytes,
        first_split_bytes: settings.first_split_bytes,
    }
}

/// The requests a second above which a shard is hot, if the cluster gets `total`.
fn hot_rate(total: f64, nodes: usize) -> f64 {
    HOT_RATE_MIN.max(HOT_FACTOR * total / nodes as f64)
}

/// The shard that most needs an automatic split, apart from those that are being split or pause after a failure.
pub fn due<'a>(
    catalog: &'a wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
    skipped: impl Fn(u32) -> bool,
) -> Option<(&'a wire::ShardInfo, Cause)> {
    let (map, history) = (catalog.map.as_ref()?, queue::History::of(catalog, now_ms));
    let mut wanted = queue::wanted(catalog, map, observed, settings, &history).into_iter();
    wanted.find(|(info, _)| !skipped(info.id) && !history.is_resting(info.id))
}

/// Whether a local split for new nodes is running or about to. A move that went first would copy more than their share.
pub fn precedes_moves(
    catalog: &wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
) -> bool {
    let Some(map) = catalog.map.as_ref().filter(|map| is_automatic(map, settings.auto_split)) else {
        return false;
    };
    if !lacks_shards(map, &rules(map, observed, settings)) {
        return false;
    }
    let is_running =
        |id| catalog.operations.iter().any(|it| it.id == id && it.state() == OperationState::Running);
    let is_next = |due: &queue::Due| {
        due.cause == Some(Cause::IdleNodes)
            && matches!(&due.turn, Turn::Now(start) if start.local_targets > 0)
    };
    map.running_reshards().any(|running| running.local && is_running(running.operation))
        || queue::of(catalog, observed, settings, now_ms, |_, cause| cause != Cause::IdleNodes)
            .iter()
            .any(is_next)
}

/// Whether the shards that a finished split or merge has replaced may be deleted: each shard that serves their hashes
/// now has an intact replica. Otherwise `borough recover` may need them (I17).
///
/// After a late commit, their nodes must also know that they are replaced. Until then, session tokens have to name them.
pub fn is_superseded(map: &wire::ClusterMap, observed: &Observed, finished: &wire::Reshard) -> bool {
    let succeeds = |info: &&wire::ShardInfo| {
        finished.sources.iter().any(|source| source.first <= info.last && info.first <= source.last)
    };
    let is_copy =
        |replica: &wire::ReplicaInfo| replica.role() != ReplicaRole::Learner && observed.has_data(replica);
    let knows = |replica: &wire::ReplicaInfo| {
        let epoch = observed.latest(NodeId(replica.node)).map_or(0, |report| report.map_epoch);
        epoch >= finished.late_commit_epoch
            || observed.silence(NodeId(replica.node)) >= SILENT_SOURCE_MAX
            || !map.nodes.iter().any(|node| node.id == replica.node && node.state() != NodeState::Removed)
    };
    map.shards.iter().filter(succeeds).all(|info| info.replicas.iter().any(is_copy))
        && finished.sources.iter().flat_map(|source| &source.replicas).all(knows)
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
        let lag = observed.copy_lag(operation.id).filter(|lag| lag.stalled >= LAG_SHOWN_AFTER);
        let lag = lag.map(|_| "writes arrive as fast as they are copied".to_owned());
        status.waits = observed.waiting(operation.id, 0).map(str::to_owned).or(lag);
    }
    let bytes = total / status.moves_total.max(1);
    let target =
        |&id: &u32| MoveStatus { shard: Some(id), bytes, step: step.to_owned(), ..Default::default() };
    status.moves = status.moves.take().map(|_| operation.targets.iter().map(target).collect());
}

#[cfg(test)]
mod tests;
