//! The splits and merges that are due, and whether each can start.
//!
//! Only a shard's own nodes hold its split back, unless the catalog would refuse every start, as during a restore.
//! Listing them takes time that is about linear in the number of shards.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_proto::cluster::shard_count::{SplitRules, limit_factor_min};
use borough_proto::limits::SHARDS_MAX;
use borough_proto::wire::reshard_change::Start;
use borough_proto::wire::{self, NodeState, OperationState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ShardId};
use borough_query::writes::hint::explanation_of;

use super::{
    Cause, Observed, RELAYED_MAX, bytes_of, hot_rate, is_automatic, is_open, is_reshard, obstacle, room,
    rules, saturation, seeds, start_of,
};
use crate::PlacementConfig;
use crate::catalog::operations::is_unfinished;
use crate::catalog::reshard::{awaits_retry, shards_ahead};
use crate::catalog::time_repairs;

/// The pause after a shard's first failure. It doubles with each further one, because some causes, such as too many
/// writes, show only in the next attempt.
pub(super) const REST_MIN: Duration = Duration::from_secs(10);
/// The longest pause. It is also how long a shard is left alone after an operator has cancelled its split, or merged it.
pub(super) const REST_MAX: Duration = Duration::from_secs(3600);

/// A split or merge that should happen.
#[derive(Debug, Clone, PartialEq)]
pub struct Due {
    pub shard: u32,
    /// `None` if an operator has asked for it, and it has failed.
    pub cause: Option<Cause>,
    pub turn: Turn,
}

/// Whether a split or merge can start.
#[derive(Debug, Clone, PartialEq)]
pub enum Turn {
    /// It can start, along with the others whose turn it is.
    Now(Start),
    /// It follows another operation, or the caller has put it off.
    Later,
    /// It may need an operator, so it becomes a health condition if it lasts.
    Held(Held),
}

/// Why a split or merge cannot start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    pub reason: String,
    pub remedy: String,
    /// Why the last attempt failed, if it did.
    pub failed: Option<String>,
}

fn held(reason: impl Into<String>, remedy: impl Into<String>) -> Turn {
    Turn::Held(Held { reason: reason.into(), remedy: remedy.into(), failed: None })
}

/// What the recent operations say about the shards.
pub(super) struct History<'a> {
    now_ms: u64,
    /// For each source, the last split or merge that failed or was cancelled, and how many did.
    setbacks: BTreeMap<u32, (&'a wire::Operation, u32)>,
    /// The shards that a merge has just made.
    merged: BTreeSet<u32>,
}

/// A restore cancels a split too, but leaves a reason.
fn is_cancelled_by_operator(operation: &wire::Operation) -> bool {
    operation.state() != OperationState::Failed && explanation_of(operation).is_none()
}

impl<'a> History<'a> {
    pub(super) fn of(catalog: &'a wire::Catalog, now_ms: u64) -> Self {
        let mut history = Self { now_ms, setbacks: BTreeMap::new(), merged: BTreeSet::new() };
        for operation in catalog.operations.iter().filter(|operation| is_reshard(operation)) {
            match operation.state() {
                OperationState::Failed | OperationState::Cancelled | OperationState::Cancelling => {
                    for &source in &operation.sources {
                        let count = history.setbacks.get(&source).map_or(0, |&(_, count)| count);
                        history.setbacks.insert(source, (operation, count + 1));
                    }
                }
                _ if operation.sources.len() > 1 && history.age(operation) < REST_MAX => {
                    history.merged.extend(&operation.targets);
                }
                _ => {}
            }
        }
        history
    }

    /// A wrong clock may have put its end in the future.
    fn age(&self, operation: &wire::Operation) -> Duration {
        Duration::from_millis(self.now_ms.abs_diff(operation.ended_ms))
    }

    /// Whether the pause after the shard's last setback is still running.
    pub(super) fn is_resting(&self, shard: u32) -> bool {
        self.setbacks.get(&shard).is_some_and(|&(last, count)| {
            let doubled = REST_MIN.saturating_mul(2_u32.saturating_pow(count - 1)).min(REST_MAX);
            is_open(last) || self.age(last) < if is_cancelled_by_operator(last) { REST_MAX } else { doubled }
        })
    }

    fn failure(&self, shard: u32) -> Option<String> {
        let (last, _) = self.setbacks.get(&shard)?;
        Some(format!("operation {} has failed: {}", last.id, explanation_of(last)?))
    }
}

/// The automatic splits that are due and not running, the most urgent first. A shard is listed once for each cause.
pub(super) fn wanted<'a>(
    catalog: &wire::Catalog,
    map: &'a wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    history: &History<'_>,
) -> Vec<(&'a wire::ShardInfo, Cause)> {
    let rules = rules(map, observed, settings);
    let sources: BTreeSet<u32> =
        map.running_reshards().flat_map(|it| &it.sources).map(|info| info.id).collect();
    let idle = || map.shards.iter().rev().filter(|info| !sources.contains(&info.id));
    let candidates = || idle().filter(|info| !history.merged.contains(&info.id));
    let span = |info: &wire::ShardInfo| info.last - info.first;

    let bytes = |info: &wire::ShardInfo| bytes_of(ShardId(info.id), observed);
    let is_above =
        |info: &wire::ShardInfo, has_room| bytes(info) > rules.bytes_max(map.shards.len(), has_room);
    let is_borrowed = room::borrowed(catalog, map);
    let has_room = |info: &wire::ShardInfo| {
        is_borrowed(info) || room::least(map, observed, &[info]).is_none_or(|room| room.allows(1))
    };
    let mut large: Vec<_> =
        candidates().filter(|info| is_above(info, false) && is_above(info, has_room(info))).collect();
    large.sort_by_cached_key(|info| Reverse(bytes(info)));

    // A cluster that has merged back to one shard gives a new node its share at once, like a new cluster.
    let is_as_new = rules.started_small && map.shards.len() == 1;
    let mut wide: Vec<_> = if is_as_new { idle().collect() } else { candidates().collect() };
    let widest = wide.iter().copied().chain(map.all_targets()).map(span).max().unwrap_or(0);
    let (is_too_few, span_max) = (shards_ahead(map) < rules.shards_needed(), span_max(&rules));
    // Splitting a narrower shard, only because its nodes are free, would leave the shards uneven.
    wide.retain(|info| span(info) > span_max || (is_too_few && span(info) > widest / 4 * 3));
    wide.sort_by_key(|info| Reverse(span(info)));

    let load = |info: &wire::ShardInfo| {
        let leading = observed.leading(ShardId(info.id).into());
        leading.map_or(0.0, |(_, report)| report.reads_per_second + report.writes_per_second)
    };
    let hot = hot_rate(map.shards.iter().map(load).sum(), rules.nodes);
    // A wide shard has more than the average node's load just because it is wide.
    let is_busy = |info: &&wire::ShardInfo| match limit_factor_min(map, info) {
        ..=1 => load(info) > hot,
        _ => saturation::is_saturated(map, observed, info),
    };
    let mut busy: Vec<_> = candidates().filter(is_busy).collect();
    busy.sort_by_key(|info| Reverse(span(info)));

    let causes = [(large, Cause::Size), (wide, Cause::IdleNodes), (busy, Cause::Load)];
    causes.into_iter().flat_map(|(shards, cause)| shards.into_iter().map(move |info| (info, cause))).collect()
}

/// [`SplitRules::is_too_wide`] as a limit, because that works out the needed shards at each call.
pub(crate) fn span_max(rules: &SplitRules) -> u64 {
    if rules.started_small { u64::MAX / rules.shards_needed() as u64 } else { u64::MAX }
}

/// All splits and merges that are due and not running, the most urgent first. Those that `is_put_off` take no node.
pub fn of(
    catalog: &wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
    now_ms: u64,
    is_put_off: impl Fn(u32, Cause) -> bool,
) -> Vec<Due> {
    // A standby keeps its shards by design.
    let is_standby = |map: &wire::ClusterMap| map.restores.iter().any(|restore| restore.standby.is_some());
    let Some(map) = catalog.map.as_ref().filter(|map| !is_standby(map)) else { return Vec::new() };
    let mut round = Round::new(catalog, map, observed, settings, now_ms);
    let retries = catalog.operations.iter().filter(|operation| awaits_retry(operation));
    let mut all: Vec<Due> = retries.filter_map(|operation| round.retry(operation)).collect();
    if !is_automatic(map, settings.auto_split) {
        return all;
    }
    let (needed, span_max) = (round.rules.shards_needed(), span_max(&round.rules));
    // Any of these will do to make up the number of shards.
    let mut alternatives = Vec::new();
    for (info, cause) in wanted(catalog, map, observed, settings, &round.history) {
        let is_optional = cause == Cause::IdleNodes && info.last - info.first <= span_max;
        if is_optional && round.shards >= needed {
            continue;
        }
        let turn =
            if is_put_off(info.id, cause) { Turn::Later } else { round.take(info, &[info], Some(cause)) };
        let list = if is_optional && !matches!(turn, Turn::Now(_)) { &mut alternatives } else { &mut all };
        list.push(Due { shard: info.id, cause: Some(cause), turn });
    }
    if round.shards < needed {
        all.append(&mut alternatives);
    }
    all
}

/// The turn of every split and merge, if the catalog would refuse to start any.
fn cluster_obstacle(catalog: &wire::Catalog, map: &wire::ClusterMap) -> Option<Turn> {
    if let Some(repair) = time_repairs::current(catalog) {
        let reason = format!("operation {} is repairing the shards' time", repair.id);
        return Some(held(reason, "let it finish; `borough cluster status` shows what it waits for"));
    }
    let remedy = if map.lost_shards().next().is_some() {
        "let the revival finish; start any node that it waits for"
    } else if map.restores.is_empty() {
        "bring back the shards that are unavailable"
    } else {
        "let the restore finish, or run it again"
    };
    obstacle(map).map(|reason| held(reason, remedy))
}

/// One pass over the due splits and merges, which gives each free node to at most one of them.
struct Round<'a> {
    map: &'a wire::ClusterMap,
    observed: &'a Observed,
    settings: &'a PlacementConfig,
    rules: SplitRules,
    history: History<'a>,
    /// Why the catalog would refuse any start.
    obstacle: Option<Turn>,
    members: BTreeSet<u64>,
    /// The groups that running operations are moving, or will move.
    moving: BTreeSet<u32>,
    // The remaining fields count the running splits and merges, and those whose turn it is.
    sources: BTreeSet<u32>,
    nodes: BTreeSet<u64>,
    relayed: usize,
    shards: usize,
}

impl<'a> Round<'a> {
    fn new(
        catalog: &'a wire::Catalog,
        map: &'a wire::ClusterMap,
        observed: &'a Observed,
        settings: &'a PlacementConfig,
        now_ms: u64,
    ) -> Self {
        let running =
            catalog.operations.iter().filter(|operation| operation.state() == OperationState::Running);
        let moves = running.flat_map(|operation| &operation.moves).filter(|step| is_unfinished(step));
        let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
        Self {
            map,
            observed,
            settings,
            rules: rules(map, observed, settings),
            history: History::of(catalog, now_ms),
            obstacle: cluster_obstacle(catalog, map),
            members: members.map(|node| node.id).collect(),
            moving: moves.map(|step| step.group).collect(),
            sources: map.running_reshards().flat_map(|it| &it.sources).map(|info| info.id).collect(),
            nodes: map.running_reshards().flat_map(wire::Reshard::nodes).collect(),
            relayed: map.running_reshards().filter(|running| !running.local).count(),
            shards: shards_ahead(map),
        }
    }

    /// The turn of an operation that has failed. A merge may use the nodes of either source.
    fn retry(&mut self, operation: &wire::Operation) -> Option<Due> {
        let map = self.map;
        let find = |&id: &u32| map.shards.iter().find(|info| info.id == id);
        let sources = operation.sources.iter().map(find).collect::<Option<Vec<_>>>()?;
        let mut turn = Turn::Later;
        for host in &sources {
            turn = self.take(host, &sources, None);
            if matches!(turn, Turn::Now(_)) {
                break;
            }
        }
        if let Turn::Held(Held { remedy, .. }) = &mut turn {
            *remedy = format!("{remedy}; to give it up, run `borough cluster cancel {}`", operation.id);
        }
        Some(Due { shard: sources.first()?.id, cause: None, turn })
    }

    /// The turn of the split or merge of `sources` on the nodes of `host`, which it takes if it can start.
    fn take(&mut self, host: &wire::ShardInfo, sources: &[&wire::ShardInfo], cause: Option<Cause>) -> Turn {
        let mut turn = self.hindrance(host, sources).unwrap_or_else(|| {
            start_of(self.map, self.observed, host, sources)
                .map_or_else(|reason| held(reason, "grow the volumes, or let the repairs finish"), Turn::Now)
        });
        match &mut turn {
            Turn::Now(start) => {
                start.asked = cause.is_none();
                if start.local_targets > 0 && cause.is_some() {
                    start.local_targets = seeds::targets_needed(self.map, self.observed, self.settings, host);
                }
                self.sources.extend(&start.sources);
                self.nodes.extend(&start.nodes);
                self.relayed += usize::from(start.local_targets == 0);
                self.shards += if sources.len() == 1 { start.local_targets.max(2) as usize - 1 } else { 0 };
            }
            Turn::Held(why) => why.failed = self.history.failure(host.id),
            Turn::Later => {}
        }
        turn
    }

    /// What is in the way, apart from a lack of disk space.
    fn hindrance(&self, host: &wire::ShardInfo, sources: &[&wire::ShardInfo]) -> Option<Turn> {
        if sources.iter().any(|info| self.sources.contains(&info.id)) {
            return Some(Turn::Later);
        }
        let unsettled = || sources.iter().find_map(|info| self.unsettled(info));
        if let Some(turn) = self.obstacle.clone().or_else(unsettled) {
            return Some(turn);
        }
        if self.history.is_resting(host.id) {
            return Some(match self.history.failure(host.id) {
                Some(_) => held("it is tried again after a pause", "remove the cause of that failure"),
                None => held(
                    "its last split or merge was cancelled less than an hour ago",
                    format!("wait, or run `borough cluster split {}`", host.id),
                ),
            });
        }
        if sources.len() == 1 && self.shards >= SHARDS_MAX as usize {
            let reason = format!("the cluster has reached its limit of {SHARDS_MAX} shards");
            return Some(held(reason, "raise placement.split-bytes, or merge small shards"));
        }
        let is_relayed = || sources.len() > 1 || !seeds::is_local(self.observed, host);
        let is_busy = host.replicas.iter().any(|replica| self.nodes.contains(&replica.node));
        (is_busy || (self.relayed >= RELAYED_MAX && is_relayed())).then_some(Turn::Later)
    }

    /// `None` if all of the shard's replicas are intact, up and not moving. Its successors would get the same nodes.
    fn unsettled(&self, info: &wire::ShardInfo) -> Option<Turn> {
        let is_moving = self.moving.contains(&GroupId::from(ShardId(info.id)).get())
            || info.replicas.iter().any(|replica| replica.role() != ReplicaRole::Voter);
        if is_moving {
            return Some(Turn::Later);
        }
        for replica in &info.replicas {
            let id = replica.node;
            if !self.observed.is_up(NodeId(id)) || self.observed.is_leaving(NodeId(id)) {
                let remedy =
                    format!("start node {id}, or add a new node and run `borough cluster remove {id}`");
                return Some(held(format!("its node {id} is not up"), remedy));
            }
            if !self.members.contains(&id) {
                return Some(held(
                    format!("its node {id} is being drained"),
                    "let the drain finish, or cancel it",
                ));
            }
        }
        let intact = info.replicas.iter().filter(|replica| self.observed.is_intact(replica)).count();
        (intact < self.rules.replicas.min(self.rules.nodes)).then(|| {
            held(
                "it lacks a replica",
                "let the repair finish; `borough cluster status` shows what that waits for",
            )
        })
    }
}
