//! What the meta leader does next, decided purely from the catalog and what nodes report.
//!
//! Where replicas should be is [`super::balance`]'s decision; here it becomes operations with moves, and each move the next
//! step of its way. All that was decided is in the catalog, so that a new meta leader decides the same.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ReplicaId, ShardId};

use super::balance::{self, Cluster, Standing};
use super::catalog::operations::{holds_replicas, is_open, is_unfinished};
use super::catalog::reshard::is_reshard;
use super::observe::{Health, Observed};

mod members;
mod outlook;
mod relief;
mod steps;

pub use outlook::{Outlook, listed, total};
pub use steps::MOVES_PER_NODE_MAX;

/// One thing to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Record moves that are to be made.
    Start(wire::StartOperation),
    /// The next step of a move: `wait` tells why there is none to do now.
    Move { operation: u64, position: u32, group: GroupId, epoch: u64, act: Act },
    /// Record that an operation has ended.
    End { operation: u64 },
    /// Move the leadership.
    Transfer { group: GroupId, epoch: u64, to: ReplicaId },
    /// Bring the members of a group that is not being moved to what the map says.
    Align { group: GroupId, epoch: u64, voters: BTreeMap<ReplicaId, NodeId> },
}

/// What a move needs next.
#[derive(Debug, Clone, PartialEq)]
pub enum Act {
    /// Record that it begins.
    Begin,
    /// Bring the group's voters to these, then record that it is done.
    Switch { voters: BTreeMap<ReplicaId, NodeId> },
    /// Record that it is taken back, or needs nothing more.
    TakeBack,
    /// Bring the group's voters back to these, then record it.
    Undo { voters: BTreeMap<ReplicaId, NodeId> },
    /// Nothing now.
    Wait(String),
}

/// What the driver's settings and clock allow now.
#[derive(Debug, Clone, Copy)]
pub struct Allowed {
    /// Judge nodes as gone and operations as over: not before every node could report in this term.
    pub judge: bool,
    /// Look for moves that are missing: where none were, none are until something changes.
    pub plan: bool,
    /// Start a rebalance that nobody asked for.
    pub rebalance: bool,
    /// Move leaders.
    pub leaders: bool,
    /// Moves under way at once.
    pub moves_max: usize,
}

/// The operation to which moves belong: its kind, and the node for a drain.
type Belongs = (OperationKind, u64);

/// The next steps, and what all of them amount to: `None` when nothing was planned.
pub fn next(catalog: &wire::Catalog, observed: &Observed, allowed: Allowed) -> (Vec<Step>, Option<Outlook>) {
    let Some(map) = &catalog.map else { return (Vec::new(), None) };
    let look = allowed.judge && allowed.plan;
    let missing = if look { all_missing(catalog, observed, Silent::Closed) } else { Missing::default() };
    // What is even depends on who stays: while that is not known of somebody, nothing is moved for it.
    let known = all_up(map, observed);
    // With and without the nodes that have no room plans differ, so that one would take back what the other has planned.
    let roomy = full_members(map, observed).is_empty();
    let anew = look && known && roomy && is_shorter_anew(catalog, observed, &missing.moves);
    let mut moves = steps::moves(catalog, map, observed, anew, allowed.moves_max);
    if !allowed.judge {
        moves.retain(|step| !matches!(step, Step::Move { act: Act::TakeBack, .. }));
    }
    let acts = |which: fn(&Act) -> bool| {
        moves.iter().any(|step| matches!(step, Step::Move { act, .. } if which(act)))
    };
    // What is about to be taken back is planned anew when it is.
    let taking_back = acts(|act| matches!(act, Act::TakeBack));
    let (mut steps, outlook) = if look && !taking_back {
        let outlook =
            if known { Outlook::new(catalog, map, observed, &missing) } else { outlook(catalog, observed) };
        (start(catalog, map, observed, missing.moves, allowed, known), Some(outlook))
    } else {
        (Vec::new(), None)
    };
    let starting = !steps.is_empty();
    steps.extend(moves);
    if allowed.judge
        && !starting
        && let Some(outlook) = outlook.as_ref().or_else(|| observed.outlook())
    {
        steps.extend(ended(catalog, map, outlook));
    }
    let relief = if allowed.judge { relief::transfers(map, observed) } else { Vec::new() };
    if allowed.leaders && !starting && relief.is_empty() {
        steps.extend(leaders(map, observed));
    }
    if allowed.judge {
        steps.extend(steps::misaligned(catalog, map, observed));
    }
    // First: the moves under way ask the same leaders at every tick.
    steps.splice(..0, relief);
    (steps, outlook)
}

/// The operation that a move belongs to. A drain that is paused wants nothing: its node may be repaired like any other.
fn belongs(
    step: &wire::Move,
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
) -> Belongs {
    let drain = (OperationKind::Drain, step.from);
    match map.nodes.iter().find(|node| node.id == step.from) {
        Some(node) if node.state() == NodeState::Draining && !is_paused(catalog, drain) => drain,
        Some(node) if step.to != 0 && observed.health(NodeId(node.id)) != Health::Down => {
            (OperationKind::Rebalance, 0)
        }
        Some(_) | None => (OperationKind::Repair, 0),
    }
}

fn is_paused(catalog: &wire::Catalog, belongs: Belongs) -> bool {
    catalog.operations.iter().any(|operation| {
        operation.state() == OperationState::Paused && (operation.kind(), operation.node) == belongs
    })
}

/// Moves that are missing from the operations.
fn start(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    missing: Vec<wire::Move>,
    allowed: Allowed,
    known: bool,
) -> Vec<Step> {
    let mut wanted: BTreeMap<Belongs, Vec<wire::Move>> = BTreeMap::new();
    let mut seen: BTreeSet<u32> = moving_groups(catalog).into_iter().map(GroupId::get).collect();
    for step in missing {
        let belongs = belongs(&step, catalog, map, observed);
        // What a paused operation lacks is seen when it is resumed. A group has one move at a time, and the most urgent comes
        // first.
        if !is_paused(catalog, belongs) && seen.insert(step.group) {
            wanted.entry(belongs).or_default().push(step);
        }
    }
    let asked = catalog.operations.iter().any(|operation| {
        operation.kind() == OperationKind::Rebalance && operation.state() == OperationState::Running
    });
    if !known || (!asked && (!allowed.rebalance || catalog.balance_held)) {
        wanted.remove(&(OperationKind::Rebalance, 0));
    }
    let start = |((kind, node), moves): (Belongs, _)| {
        Step::Start(wire::StartOperation { kind: kind.into(), node, moves, ..Default::default() })
    };
    wanted.into_iter().map(start).collect()
}

/// What operations have in all, by what is missing now. It does not change with each silence: a node that may be down has
/// neither lost its replicas nor the place for others until it is.
pub fn outlook(catalog: &wire::Catalog, observed: &Observed) -> Outlook {
    let missing = all_missing(catalog, observed, Silent::Open);
    catalog.map.as_ref().map(|map| Outlook::new(catalog, map, observed, &missing)).unwrap_or_default()
}

/// What is between where replicas will be, once all recorded moves are made, and where they should be, as far as it
/// can be recorded now: a group that is being moved comes later.
pub fn missing_moves(catalog: &wire::Catalog, observed: &Observed) -> Vec<wire::Move> {
    let moving = moving_groups(catalog);
    let mut missing = all_missing(catalog, observed, Silent::Closed).moves;
    missing.retain(|step| !moving.contains(&GroupId(step.group)));
    missing
}

/// What a node counts as that is neither up nor down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silent {
    /// It keeps what it has, and gets nothing.
    Closed,
    /// It will be up again.
    Open,
}

/// Whether every node is up, of those that stay.
fn all_up(map: &wire::ClusterMap, observed: &Observed) -> bool {
    map.nodes.iter().all(|node| {
        node.state() == NodeState::Removed || standing(node, observed, Silent::Closed) != Standing::Closed
    })
}

/// All that is missing.
#[derive(Debug, Default)]
struct Missing {
    /// The most urgent first.
    moves: Vec<wire::Move>,
    /// What can be made only once nodes have room on their disks.
    held_up: Vec<wire::Move>,
}

fn all_missing(catalog: &wire::Catalog, observed: &Observed, silent: Silent) -> Missing {
    let Some(map) = &catalog.map else { return Missing::default() };
    let mut cluster = cluster_with(catalog, map, observed, silent);
    let paused = |node: &&mut balance::Node| is_paused(catalog, (OperationKind::Drain, node.id.get()));
    for node in cluster.nodes.iter_mut().filter(paused) {
        // It keeps what it has until the drain goes on, or its moves would stand in the way of repairs.
        if observed.health(node.id) != Health::Down {
            node.standing = Standing::Closed;
        }
    }
    let node = |node: Option<NodeId>| node.map_or(0, NodeId::get);
    let of_shard = |step: balance::Move| wire::Move {
        group: step.group.get(),
        from: node(step.from),
        to: node(step.to),
        bytes: step.bytes,
        step: MoveStep::Pending.into(),
        learner: 0,
    };
    let (plan, held_up) = within_room(&mut cluster, observed);
    let shards = plan.moves.into_iter().map(of_shard);
    // The replica that a group has lost may be the one that its move takes away.
    let moving = moving_groups(catalog);
    let lost = lost_replicas(map, observed).filter(|step| !moving.contains(&GroupId(step.group)));
    let of_catalog = members::moves(map, &cluster, unfinished(catalog).get(&GroupId::META.get()));
    Missing {
        moves: lost.chain(of_catalog).chain(shards).collect(),
        held_up: held_up.into_iter().map(of_shard).collect(),
    }
}

/// Plans so that nodes without room on their disks get nothing, though they may give; and what groups lack for that. Such nodes
/// are closed afterwards.
pub fn within_room(cluster: &mut Cluster, observed: &Observed) -> (balance::Plan, Vec<balance::Move>) {
    let wished = balance::plan(cluster);
    let mut plan = wished.clone();
    // Only those that would get something are closed for the plan: closed nodes give nothing either.
    loop {
        let to: BTreeSet<NodeId> = plan.moves.iter().filter_map(|step| step.to).collect();
        if !close_full(cluster, observed, |node| to.contains(&node)) {
            break;
        }
        plan = balance::plan(cluster);
    }
    close_full(cluster, observed, |_| true);
    let short: BTreeSet<GroupId> = plan.short.iter().copied().collect();
    let no_room = |step: &balance::Move| step.to.is_some_and(|to| !observed.has_room(to));
    let held_up = wished.moves.into_iter().filter(|step| no_room(step) && short.contains(&step.group));
    (plan, held_up.collect())
}

/// Closes the nodes without room among `these`; whether there were any.
fn close_full(cluster: &mut Cluster, observed: &Observed, these: impl Fn(NodeId) -> bool) -> bool {
    let full = |node: &&mut balance::Node| {
        node.standing == Standing::Open && !observed.has_room(node.id) && these(node.id)
    };
    cluster.nodes.iter_mut().filter(full).map(|node| node.standing = Standing::Closed).count() > 0
}

/// Voters whose data is gone: they leave, and the group gets another one in their place.
fn lost_replicas<'a>(
    map: &'a wire::ClusterMap,
    observed: &'a Observed,
) -> impl Iterator<Item = wire::Move> + 'a {
    let meta = map.meta.iter().map(|info| (GroupId::META, info));
    let groups = meta.chain(map.shards.iter().map(|info| (GroupId::from(ShardId(info.id)), info)));
    groups.filter_map(|(group, info)| {
        let lost = |replica: &&wire::ReplicaInfo| observed.has_lost(NodeId(replica.node), replica.id);
        let lost = info.replicas.iter().find(lost).filter(|_| info.replicas.len() > 1)?;
        let (group, step) = (group.get(), MoveStep::Pending.into());
        Some(wire::Move { group, from: lost.node, to: 0, bytes: 0, step, learner: 0 })
    })
}

/// The shards as they will be once all recorded moves are made.
pub fn cluster(catalog: &wire::Catalog, map: &wire::ClusterMap, observed: &Observed) -> Cluster {
    cluster_with(catalog, map, observed, Silent::Closed)
}

fn cluster_with(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    silent: Silent,
) -> Cluster {
    let moving = unfinished(catalog);
    let groups = map.shards.iter().map(|info| {
        let shard = ShardId(info.id);
        let leader = observed.leader(shard);
        let report = furthest(shard, observed);
        let group = GroupId::from(shard);
        balance::Group {
            id: group,
            bytes: report.map_or(0, |report| report.bytes),
            load: report.map_or(0.0, |report| report.reads_per_second + report.writes_per_second),
            replicas: settled(info, moving.get(&group.get())),
            leader,
        }
    });
    let nodes =
        map.nodes.iter().filter(|node| node.state() != NodeState::Removed).map(|node| balance::Node {
            id: NodeId(node.id),
            zone: node.zone.clone(),
            standing: standing(node, observed, silent),
        });
    Cluster {
        replication_factor: map.replication_factor as usize,
        nodes: nodes.collect(),
        groups: groups.collect(),
    }
}

/// What the leader says of the shard; without one, the replica that is furthest.
fn furthest(shard: ShardId, observed: &Observed) -> Option<&wire::ReplicaReport> {
    let leader = observed.leader(shard);
    let reports = observed.replicas(shard);
    let last = reports.max_by_key(|(node, report)| (Some(*node) == leader, report.applied_index));
    last.map(|(_, report)| report)
}

pub(super) fn bytes_of(shard: ShardId, observed: &Observed) -> u64 {
    furthest(shard, observed).map_or(0, |report| report.bytes)
}

fn standing(node: &wire::NodeInfo, observed: &Observed, silent: Silent) -> Standing {
    let id = NodeId(node.id);
    if node.state() == NodeState::Draining || observed.health(id) == Health::Down {
        Standing::Leaving
    } else if silent == Silent::Open || (observed.is_up(id) && !observed.is_leaving(id)) {
        Standing::Open
    } else {
        Standing::Closed
    }
}

/// Unfinished moves by group; there is at most one of each.
fn unfinished(catalog: &wire::Catalog) -> BTreeMap<u32, &wire::Move> {
    let operations = catalog.operations.iter().filter(|operation| is_open(operation));
    let moves = operations.flat_map(|operation| &operation.moves).filter(|step| is_unfinished(step));
    moves.map(|step| (step.group, step)).collect()
}

/// Where a group's replicas will be once its move is made.
fn settled(info: &wire::ShardInfo, step: Option<&&wire::Move>) -> Vec<NodeId> {
    let undoing = step.is_some_and(|step| step.step() == MoveStep::Undoing);
    let stays = |replica: &&wire::ReplicaInfo| match replica.role() {
        ReplicaRole::Learner => !undoing,
        ReplicaRole::Leaving => undoing,
        ReplicaRole::Voter | ReplicaRole::Unspecified => true,
    };
    let mut nodes: Vec<u64> = info.replicas.iter().filter(stays).map(|replica| replica.node).collect();
    if let Some(step) = step.filter(|step| step.step() == MoveStep::Pending) {
        nodes.retain(|&node| node != step.from);
        nodes.extend(Some(step.to).filter(|&to| to != 0 && !nodes.contains(&to)));
    }
    nodes.into_iter().map(NodeId).collect()
}

/// Whether a replica of a shard goes from one node to another; one too few or too many is another matter.
fn relocates(step: &wire::Move) -> bool {
    step.from != 0 && step.to != 0 && step.group != GroupId::META.get()
}

/// Whether fewer moves are left to make if those that have not begun are planned anew: better places may have come up since.
/// What is paused is left as it is.
fn is_shorter_anew(catalog: &wire::Catalog, observed: &Observed, missing: &[wire::Move]) -> bool {
    let waits = |step: &wire::Move| step.step() == MoveStep::Pending && relocates(step);
    let waiting = unfinished(catalog).values().filter(|step| waits(step)).count();
    let mut open = catalog.operations.iter().filter(|operation| is_open(operation));
    if waiting == 0 || !open.all(|operation| operation.state() == OperationState::Running) {
        return false;
    }
    let mut anew = catalog.clone();
    for step in
        anew.operations.iter_mut().flat_map(|operation| &mut operation.moves).filter(|step| waits(step))
    {
        step.step = MoveStep::Dropped.into();
    }
    let of_shards =
        |moves: &[wire::Move]| moves.iter().filter(|step| step.group != GroupId::META.get()).count();
    of_shards(&all_missing(&anew, observed, Silent::Closed).moves) < waiting + of_shards(missing)
}

/// Operations whose moves have all ended and that have nothing else to wait for.
fn ended(catalog: &wire::Catalog, map: &wire::ClusterMap, outlook: &Outlook) -> Vec<Step> {
    let over = |operation: &&wire::Operation| match operation.state() {
        _ if operation.kind() == OperationKind::Index => false,
        OperationState::Running if is_reshard(operation) => false,
        OperationState::Running if operation.kind() == OperationKind::Drain => {
            !holds_replicas(map, operation.node)
        }
        OperationState::Running => !outlook.has_more(operation),
        OperationState::Cancelling => true,
        _ => false,
    };
    let idle = |operation: &&wire::Operation| !operation.moves.iter().any(is_unfinished);
    let ended = catalog.operations.iter().filter(over).filter(idle);
    ended.map(|operation| Step::End { operation: operation.id }).collect()
}

/// Transfers that bring the leaders per node within one of even, as far as the replicas allow.
fn leaders(map: &wire::ClusterMap, observed: &Observed) -> Vec<Step> {
    let mut cluster = cluster(&wire::Catalog::default(), map, observed);
    // They keep what nobody else can lead.
    close_full(&mut cluster, observed, |node| observed.was_full(node));
    let replica_of = |group: GroupId, node: NodeId| {
        let info = group.shard().and_then(|shard| map.shards.iter().find(|info| info.id == shard.get()))?;
        // One that is on its way has other members soon.
        info.replicas.iter().all(|replica| replica.role() == ReplicaRole::Voter).then_some(())?;
        let replica = info.replicas.iter().find(|replica| replica.node == node.get())?;
        Some((info.epoch, ReplicaId(replica.id)))
    };
    let transfers = balance::spread_leaders(&cluster).into_iter();
    transfers
        .filter_map(|transfer| {
            let (epoch, to) = replica_of(transfer.group, transfer.to)?;
            Some(Step::Transfer { group: transfer.group, epoch, to })
        })
        .collect()
}

/// The groups of all shards, in the map's order, and the meta group after them.
pub fn groups_of(map: &wire::ClusterMap) -> impl Iterator<Item = GroupId> + '_ {
    let shards = map.shards.iter().map(|info| GroupId::from(ShardId(info.id)));
    shards.chain(map.meta.iter().map(|_| GroupId::META))
}

/// Whether an unfinished move, or one that `steps` plan, adds a replica to an empty group, as in a new cluster.
pub fn adds_empty_replicas(catalog: &wire::Catalog, steps: &[Step]) -> bool {
    let adds = |step: &wire::Move| step.from == 0 && step.bytes == 0;
    unfinished(catalog).into_values().any(adds)
        || steps.iter().any(|step| matches!(step, Step::Start(start) if start.moves.iter().any(adds)))
}

/// Groups that are being moved.
pub fn moving_groups(catalog: &wire::Catalog) -> BTreeSet<GroupId> {
    unfinished(catalog).into_keys().map(GroupId).collect()
}

/// Members that are neither up nor down: what becomes of them decides on moves.
pub fn silent_members(map: &wire::ClusterMap, observed: &Observed) -> Vec<NodeId> {
    let members = map.nodes.iter().filter(|info| info.state() == NodeState::Member);
    let ids = members.map(|info| NodeId(info.id));
    ids.filter(|&id| !observed.is_up(id) && observed.health(id) != Health::Down).collect()
}

/// Members that lack room on their disks for more replicas.
pub fn full_members(map: &wire::ClusterMap, observed: &Observed) -> Vec<NodeId> {
    let members = map.nodes.iter().filter(|info| info.state() == NodeState::Member);
    members.map(|info| NodeId(info.id)).filter(|&id| !observed.has_room(id)).collect()
}

/// Why a drain of `node` could not end.
pub fn cannot_drain(catalog: &wire::Catalog, observed: &Observed, node: NodeId) -> Option<String> {
    let map = catalog.map.as_ref()?;
    let mut replicas = map.shards.iter().flat_map(|info| &info.replicas);
    if !replicas.any(|replica| replica.node == node.get()) {
        // The catalog's group does with fewer members, and of nothing else there is less without it.
        return None;
    }
    let mut cluster = cluster(catalog, map, observed);
    close_full(&mut cluster, observed, |_| true);
    let mut why = balance::cannot_leave(&cluster, node)?;
    let others = map.nodes.iter().filter(|info| info.state() == NodeState::Member && info.id != node.get());
    let others: Vec<NodeId> = others.map(|info| NodeId(info.id)).collect();
    let (up, silent): (Vec<NodeId>, _) = others.into_iter().partition(|&id| observed.is_up(id));
    let full = up.into_iter().filter(|&id| !observed.has_room(id)).collect();
    for (what, nodes) in [("Not up", silent), ("Not enough disk space on", full)] {
        if !nodes.is_empty() {
            why = format!("{why} {what}: {}.", balance::list(&nodes));
        }
    }
    Some(why)
}

#[cfg(test)]
mod tests;
