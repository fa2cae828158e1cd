//! Sums up the splits and moves that new nodes cause, for the status. It decides nothing.
//!
//! The catalog does not record a growth. Its past is the recent operations, and its future is what the planner would
//! do, so a new meta leader shows the same.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use borough_proto::limits::SHARDS_MAX;
use borough_proto::rest::http_api::Growth;
use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState};
use borough_proto::{GroupId, NodeId, ShardId};

use super::balance::{self, Standing};
use super::catalog::operations::{is_active, is_open, is_unfinished};
use super::catalog::reshard::is_reshard;
use super::observe::{Health, Observed};
use super::{plan, progress};
use crate::PlacementConfig;
use crate::operations::reshard;
use crate::operations::reshard::queue::{self, Held, Turn};

/// Operations follow each other after `placement.settle`, or twice that if the meta leader changes, plus this.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// `None` unless a new node is still to get data.
pub fn describe(
    catalog: &wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
) -> Option<Growth> {
    let map = catalog.map.as_ref()?;
    let recent = recent(catalog, settings.settle, now_ms);
    let mut nodes = new_nodes(map, &recent);
    // A dead node has no replicas either, once they have been replaced.
    nodes.retain(|&node| observed.health(NodeId(node)) != Health::Down);
    if nodes.is_empty() {
        return None;
    }
    let ahead = Ahead::of(catalog, map, observed, settings, &nodes);
    let adds =
        |step: &wire::Move| step.from == 0 && step.group != GroupId::META.get() && nodes.contains(&step.to);
    let belongs = |operation: &&wire::Operation| match operation.kind() {
        OperationKind::Split if is_open(operation) => !ahead.splits.is_empty(),
        OperationKind::Split => operation.state() == OperationState::Done,
        kind => kind == OperationKind::Rebalance || operation.moves.iter().any(adds),
    };
    let operations: Vec<&wire::Operation> = recent.into_iter().filter(belongs).collect();
    let is_moving = operations.iter().flat_map(|operation| &operation.moves).any(is_unfinished);
    if !is_moving && ahead.splits.is_empty() && ahead.moves.is_empty() {
        return None;
    }

    let mut growth = Growth::default();
    growth.bytes_total = ahead.bytes(map, observed);
    let (mut started_ms, mut reasons) = (now_ms, Vec::new());
    for operation in operations {
        let status = progress::status(catalog, operation, observed, false);
        // The total of other operations includes moves that are not recorded yet, and `ahead` has those.
        let recorded = operation.moves.iter().filter(|step| step.step() != MoveStep::Dropped);
        let total: u64 =
            if is_reshard(operation) { status.bytes_total } else { recorded.map(|step| step.bytes).sum() };
        growth.bytes_done += status.bytes_done;
        growth.bytes_total += total;
        if total > 0 {
            started_ms = started_ms.min(operation.started_ms);
        }
        if is_open(operation) {
            growth.operations.push(status.id);
            reasons.push(status.waits);
        }
    }
    growth.waits = if reasons.is_empty() {
        obstacle(catalog, map, observed, settings, !ahead.splits.is_empty(), now_ms)
    } else {
        // It makes progress while one of its operations does.
        reasons.into_iter().min().flatten()
    };
    if growth.waits.is_none() && growth.bytes_done > 0 {
        let left = growth.bytes_total.saturating_sub(growth.bytes_done) as f64 / growth.bytes_done as f64;
        growth.seconds_left = Some((left * (now_ms - started_ms) as f64 / 1000.0).ceil() as u64);
    }
    growth.nodes = nodes;
    Some(growth)
}

/// The operations that have changed the placement since it was last at rest, the oldest first.
fn recent(catalog: &wire::Catalog, settle: Duration, now_ms: u64) -> Vec<&wire::Operation> {
    let pause = settle.saturating_mul(2).saturating_add(PAUSE_MAX);
    let reaches = |operation: &wire::Operation, since_ms: u64| {
        is_open(operation) || Duration::from_millis(since_ms.saturating_sub(operation.ended_ms)) <= pause
    };
    let placing =
        || catalog.operations.iter().filter(|operation| is_reshard(operation) || !operation.moves.is_empty());
    let mut since_ms = now_ms;
    for operation in placing().rev() {
        if reaches(operation, since_ms) {
            since_ms = since_ms.min(operation.started_ms);
        }
    }
    placing().filter(|operation| reaches(operation, since_ms)).collect()
}

/// The members that had no replica of a shard before `operations`, found by undoing those.
fn new_nodes(map: &wire::ClusterMap, operations: &[&wire::Operation]) -> Vec<u64> {
    let of_shard = |info: &wire::ShardInfo| -> BTreeSet<u64> {
        info.replicas.iter().map(|replica| replica.node).collect()
    };
    let mut holders: BTreeMap<u32, BTreeSet<u64>> =
        map.shards.iter().map(|info| (info.id, of_shard(info))).collect();
    for operation in operations.iter().rev() {
        if operation.state() == OperationState::Done {
            let nodes: BTreeSet<u64> =
                operation.targets.iter().filter_map(|target| holders.remove(target)).flatten().collect();
            holders.extend(operation.sources.iter().map(|&source| (source, nodes.clone())));
        }
        for step in operation.moves.iter().rev() {
            if matches!(step.step(), MoveStep::Copying | MoveStep::Undoing | MoveStep::Moved)
                && let Some(shard) = GroupId(step.group).shard()
                && let Some(nodes) = holders.get_mut(&shard.get())
            {
                nodes.remove(&step.to);
                nodes.insert(step.from);
            }
        }
    }
    let old: BTreeSet<u64> = holders.into_values().flatten().collect();
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
    members.map(|node| node.id).filter(|id| !old.contains(id)).collect()
}

/// The work that the number of nodes still calls for.
struct Ahead {
    /// The shards that will be split, or are being split.
    splits: BTreeSet<u32>,
    /// The moves that follow those splits and the recorded moves.
    moves: Vec<balance::Move>,
}

/// A shard as it will be after the splits.
#[derive(Clone)]
struct Part {
    source: u32,
    group: balance::Group,
}

impl Ahead {
    fn of(
        catalog: &wire::Catalog,
        map: &wire::ClusterMap,
        observed: &Observed,
        settings: &PlacementConfig,
        new_nodes: &[u64],
    ) -> Self {
        let mut cluster = plan::cluster(catalog, map, observed);
        // A node that is silent for a moment must not make the growth look finished.
        for node in cluster.nodes.iter_mut().filter(|node| node.standing == Standing::Closed) {
            node.standing = Standing::Open;
        }
        let splits = if reshard::is_automatic(map, settings.auto_split) {
            split_for_nodes(map, observed, settings, &mut cluster)
        } else {
            BTreeSet::new()
        };
        let is_asked = |operation: &wire::Operation| {
            operation.kind() == OperationKind::Rebalance && is_active(operation)
        };
        let rebalances =
            (settings.rebalance && !catalog.balance_held) || catalog.operations.iter().any(is_asked);
        let mut moves = plan::within_room(&mut cluster, observed).0.moves;
        // The replicas of other nodes move in a drain or a repair.
        let stays =
            |id: NodeId| cluster.nodes.iter().any(|node| node.id == id && node.standing != Standing::Leaving);
        moves.retain(|step| match (step.from, step.to) {
            (Some(from), Some(_)) => rebalances && stays(from),
            (None, Some(to)) => new_nodes.contains(&to.get()),
            (_, None) => false,
        });
        Self { splits, moves }
    }

    /// Without the running splits, which are operations. A shard counts once, however many parts it gets.
    fn bytes(&self, map: &wire::ClusterMap, observed: &Observed) -> u64 {
        let running = running_sources(map);
        let splits = self.splits.difference(&running);
        let splits = splits.map(|&id| plan::bytes_of(ShardId(id), observed));
        splits.chain(self.moves.iter().map(|step| step.bytes)).sum()
    }
}

fn running_sources(map: &wire::ClusterMap) -> BTreeSet<u32> {
    map.running_reshards().flat_map(|running| &running.sources).map(|info| info.id).collect()
}

/// Halves the widest group of `cluster` until its nodes have the shards that they need. Returns the shards that it
/// has split.
fn split_for_nodes(
    map: &wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    cluster: &mut balance::Cluster,
) -> BTreeSet<u32> {
    let (rules, running) = (reshard::rules(map, observed, settings), running_sources(map));
    let groups = map.shards.iter().zip(std::mem::take(&mut cluster.groups));
    let mut parts: Vec<Part> = groups.map(|(info, group)| Part { source: info.id, group }).collect();
    // Each part's last hash minus its first, and its place. Among equals, those that are being split come first.
    let rank = |(place, info): (usize, &wire::ShardInfo)| {
        (info.last - info.first, running.contains(&info.id), place)
    };
    let mut widest: BinaryHeap<_> = map.shards.iter().enumerate().map(rank).collect();
    let (needed, span_max, mut splits) = (rules.shards_needed(), queue::span_max(&rules), BTreeSet::new());
    while parts.len() < SHARDS_MAX as usize
        && let Some((span, _, place)) = widest.pop()
        && (parts.len() < needed || span > span_max)
    {
        let count = parts.len();
        let Some(part) = parts.get_mut(place) else { break };
        splits.insert(part.source);
        part.group.bytes /= 2;
        let mut other = part.clone();
        // The planner needs only that ids differ.
        other.group.id = GroupId(u32::MAX - count as u32);
        parts.push(other);
        widest.extend([(span / 2, false, place), (span / 2, false, count)]);
    }
    cluster.groups = parts.into_iter().map(|part| part.group).collect();
    splits
}

/// Why the next operation does not start, if that is more than the usual pause.
fn obstacle(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    has_splits: bool,
    now_ms: u64,
) -> Option<String> {
    let splits =
        if has_splits { queue::of(catalog, observed, settings, now_ms, |_, _| false) } else { Vec::new() };
    if splits.iter().any(|due| matches!(due.turn, Turn::Now(_))) {
        return None;
    }
    if let Some(node) = plan::silent_members(map, observed).first() {
        return Some(format!("node {} is silent", node.get()));
    }
    if !has_splits {
        return plan::unreachable_member(map, observed);
    }
    let held = splits.into_iter().find_map(|due| {
        let Turn::Held(Held { reason, failed, .. }) = due.turn else { return None };
        let failed = failed.map(|failed| format!("; {failed}")).unwrap_or_default();
        Some(format!("shard {} cannot split yet: {reason}{failed}", due.shard))
    });
    Some(held.unwrap_or_else(|| {
        "the shards split after their other operations, or an hour after a merge".to_owned()
    }))
}
