//! Decides the meta leader's next steps, as a pure function of the catalog and the nodes' reports.
//!
//! [`super::balance`] decides where replicas belong. This module turns that into operations with moves, and
//! picks each move's next step. Every decision is recorded in the catalog, so a new meta leader continues the
//! same way.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ReplicaId, ShardId};

use super::balance::{self, Cluster, Standing};
use super::catalog::operations::{holds_replicas, is_open, is_unfinished};
use super::catalog::replicas;
use super::catalog::reshard::is_reshard;
use super::observe::{Health, Observed};

mod full_disks;
mod leader_zones;
mod lookup;
mod members;
pub mod outlook;
mod rounds;
mod steps;
mod together;

pub use leader_zones::unfit;
use lookup::Lookup;
pub use outlook::{Outlook, listed, total};
pub use rounds::{Planner, slowdown};
pub use steps::MOVES_PER_NODE_MAX;
pub use together::Gathering;
pub(crate) use together::leader_host;

/// One action for the meta leader.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Record planned moves in the catalog.
    Start(wire::StartOperation),
    /// Take the next step of a move. `act` is `Wait` if there is none yet.
    Move { operation: u64, position: u32, group: GroupId, epoch: u64, act: Act },
    /// Record that an operation has ended.
    End { operation: u64 },
    /// Transfer a group's leadership.
    Transfer { group: GroupId, epoch: u64, to: ReplicaId },
    /// Make the membership of a group that is not being moved match the map.
    Align { group: GroupId, epoch: u64, voters: BTreeMap<ReplicaId, NodeId> },
}

/// What a move needs next.
#[derive(Debug, Clone, PartialEq)]
pub enum Act {
    /// Record that the move has started.
    Begin,
    /// Change the group's voters to these, then record that the move is done.
    Switch { voters: BTreeMap<ReplicaId, NodeId> },
    /// Record that the move is cancelled or no longer needed.
    TakeBack,
    /// Change the group's voters back to these, then record that.
    Undo { voters: BTreeMap<ReplicaId, NodeId> },
    /// Wait, for the given reason.
    Wait(String),
}

/// What the driver's settings and clock allow now.
#[derive(Debug, Clone, Copy)]
pub struct Allowed {
    /// Whether nodes may be treated as gone and operations as finished. False until every node has had time
    /// to report in this term.
    pub judge: bool,
    /// Whether to look for missing moves. If there were none, there will be none until something changes.
    pub plan: bool,
    /// Whether to start a rebalance automatically.
    pub rebalance: bool,
    /// Whether to rebalance leaders.
    pub leaders: bool,
    /// The most concurrent moves.
    pub moves_max: usize,
}

/// The operation to which moves belong: its kind, and the node for a drain.
type Owner = (OperationKind, u64);

/// Returns the next steps, and the operations' totals if a plan was made.
pub fn next(catalog: &wire::Catalog, observed: &Observed, allowed: Allowed) -> (Vec<Step>, Option<Outlook>) {
    let Some(map) = &catalog.map else { return (Vec::new(), None) };
    let look = allowed.judge && allowed.plan;
    let missing = if look { all_missing(catalog, observed, Silent::Closed) } else { Missing::default() };
    // An even placement depends on which nodes stay, so do not rebalance while that is unknown for any node.
    let known = all_up(map, observed);
    // Plans with and without the nodes that lack disk space differ, and would keep cancelling each other's
    // moves.
    let all_have_space = full_members(map, observed).is_empty();
    let replan = look && known && all_have_space && replanning_saves_moves(catalog, observed, &missing.moves);
    let lookup = Lookup::new(map);
    let unrecorded = missing.moves.iter().chain(&missing.later);
    let repairs = unrecorded.filter(|step| is_due_repair(step, catalog, &lookup, observed));
    let repairs = repairs.map(|step| step.group).collect();
    let mut moves = steps::moves(catalog, &lookup, observed, replan, &repairs, allowed.moves_max);
    if !allowed.judge {
        moves.retain(|step| !matches!(step, Step::Move { act: Act::TakeBack, .. }));
    }
    let acts = |which: fn(&Act) -> bool| {
        moves.iter().any(|step| matches!(step, Step::Move { act, .. } if which(act)))
    };
    // Moves that are about to be cancelled are replanned afterwards.
    let cancelling = acts(|act| matches!(act, Act::TakeBack));
    let (mut steps, outlook) = if look && !cancelling {
        let outlook =
            if known { Outlook::new(catalog, map, observed, &missing) } else { outlook(catalog, observed) };
        (start(catalog, &lookup, observed, missing.moves, allowed, known), Some(outlook))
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
    let handovers = if allowed.judge { full_disks::transfers(map, observed) } else { Vec::new() };
    if allowed.leaders && !starting && handovers.is_empty() {
        steps.extend(leaders(map, observed));
    }
    if allowed.judge {
        steps.extend(steps::misaligned(catalog, map, observed));
    }
    // These go first, because running moves send requests to the same leaders on every tick.
    steps.splice(..0, handovers);
    (steps, outlook)
}

/// Whether a move that is not recorded yet gives a shard a missing copy, and no paused operation holds it back.
fn is_due_repair(
    step: &wire::Move,
    catalog: &wire::Catalog,
    lookup: &Lookup<'_>,
    observed: &Observed,
) -> bool {
    let Some(info) = lookup.shard(GroupId(step.group)) else { return false };
    let owner = owner_of(step, catalog, lookup, observed);
    // Other operations may have such moves too, but they may not start for long.
    matches!(owner.0, OperationKind::Repair | OperationKind::Drain)
        && steps::is_repair(owner.0, step, info, observed)
        && !is_paused(catalog, owner)
}

/// The operation that a move belongs to. A paused drain claims no moves, so its node can be repaired like any
/// other.
fn owner_of(step: &wire::Move, catalog: &wire::Catalog, lookup: &Lookup<'_>, observed: &Observed) -> Owner {
    let drain = (OperationKind::Drain, step.from);
    match lookup.node(step.from) {
        Some(node) if node.state() == NodeState::Draining && !is_paused(catalog, drain) => drain,
        _ if changes_count(step, catalog, lookup, observed) => (OperationKind::Replicas, 0),
        Some(node) if step.to != 0 && observed.health(NodeId(node.id)) != Health::Down => {
            (OperationKind::Rebalance, 0)
        }
        Some(_) | None => (OperationKind::Repair, 0),
    }
}

/// Whether the move is part of a change of the replica count. That includes the moves that even out nodes and zones,
/// but not repairs, which must go on while it is paused.
fn changes_count(
    step: &wire::Move,
    catalog: &wire::Catalog,
    lookup: &Lookup<'_>,
    observed: &Observed,
) -> bool {
    let Some(operation) = replicas::current(catalog) else { return false };
    let Some(info) = lookup.shard(GroupId(step.group)) else { return false };
    if step.from == 0 {
        // A damaged replica is removed only after its group has grown.
        let intact = !info.replicas.iter().any(|replica| observed.has_lost(NodeId(replica.node), replica.id));
        return intact
            && info.replicas.len()
                >= operation.previous_replicas.min(lookup.map.replication_factor) as usize;
    }
    observed.health(NodeId(step.from)) != Health::Down
        && !info.replicas.iter().any(|replica| replica.node == step.from && observed.is_gone(replica))
}

fn is_paused(catalog: &wire::Catalog, owner: Owner) -> bool {
    catalog.operations.iter().any(|operation| {
        operation.state() == OperationState::Paused && (operation.kind(), operation.node) == owner
    })
}

/// Builds the steps that record the missing moves in their operations.
fn start(
    catalog: &wire::Catalog,
    lookup: &Lookup<'_>,
    observed: &Observed,
    missing: Vec<wire::Move>,
    allowed: Allowed,
    known: bool,
) -> Vec<Step> {
    let mut wanted: BTreeMap<Owner, Vec<wire::Move>> = BTreeMap::new();
    let mut seen: BTreeSet<u32> = moving_groups(catalog).into_iter().map(GroupId::get).collect();
    for step in missing {
        let owner = owner_of(&step, catalog, lookup, observed);
        // A paused operation gets its missing moves when it resumes. A group has one move at a time, the most
        // urgent first.
        if !is_paused(catalog, owner)
            && !steps::is_premature(&step, lookup, observed)
            && seen.insert(step.group)
        {
            wanted.entry(owner).or_default().push(step);
        }
    }
    let asked = catalog.operations.iter().any(|operation| {
        operation.kind() == OperationKind::Rebalance && operation.state() == OperationState::Running
    });
    if !known || (!asked && (!allowed.rebalance || catalog.balance_held)) {
        wanted.remove(&(OperationKind::Rebalance, 0));
    }
    if !known {
        wanted.remove(&(OperationKind::Replicas, 0));
    }
    let start = |((kind, node), moves): (Owner, _)| {
        Step::Start(wire::StartOperation { kind: kind.into(), node, moves, ..Default::default() })
    };
    wanted.into_iter().map(start).collect()
}

/// The operations' totals, including the moves that are missing now. A silent node counts as up until it is
/// declared down, so that the totals do not change with every brief silence.
pub fn outlook(catalog: &wire::Catalog, observed: &Observed) -> Outlook {
    let missing = all_missing(catalog, observed, Silent::Open);
    catalog.map.as_ref().map(|map| Outlook::new(catalog, map, observed, &missing)).unwrap_or_default()
}

/// The moves still needed after all recorded moves are made. Groups that are being moved are left for later.
pub fn missing_moves(catalog: &wire::Catalog, observed: &Observed) -> Vec<wire::Move> {
    let moving = moving_groups(catalog);
    let mut missing = all_missing(catalog, observed, Silent::Closed).moves;
    missing.retain(|step| !moving.contains(&GroupId(step.group)));
    missing
}

/// How to treat a node that is neither up nor down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silent {
    /// It keeps its replicas and gets no new ones.
    Closed,
    /// It is assumed to come back.
    Open,
}

/// Whether every node that is staying in the cluster is up.
fn all_up(map: &wire::ClusterMap, observed: &Observed) -> bool {
    map.nodes.iter().all(|node| {
        node.state() == NodeState::Removed || standing(node, observed, Silent::Closed) != Standing::Closed
    })
}

/// The moves that are needed but not yet recorded.
#[derive(Debug, Default)]
struct Missing {
    /// The most urgent first.
    moves: Vec<wire::Move>,
    /// Moves that must wait until nodes have disk space.
    blocked: Vec<wire::Move>,
    /// Removals of lost replicas from groups that have a recorded move.
    later: Vec<wire::Move>,
}

fn all_missing(catalog: &wire::Catalog, observed: &Observed, silent: Silent) -> Missing {
    let Some(map) = &catalog.map else { return Missing::default() };
    let mut cluster = cluster_with(catalog, map, observed, silent);
    let paused = |node: &&mut balance::Node| is_paused(catalog, (OperationKind::Drain, node.id.get()));
    for node in cluster.nodes.iter_mut().filter(paused) {
        // The node keeps its replicas until the drain resumes, or its moves would block repairs.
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
    let (plan, blocked) = within_room(&mut cluster, observed);
    let mut shards: Vec<wire::Move> = plan.moves.into_iter().map(of_shard).collect();
    // The balancer cannot tell a dead node from one that drains.
    shards.sort_by_key(|step| step.from != 0 && observed.health(NodeId(step.from)) != Health::Down);
    // Skip groups that are being moved, because the move may remove the lost replica anyway.
    let moving = moving_groups(catalog);
    let (later, mut lost): (Vec<_>, Vec<_>) =
        lost_replicas(map, observed).partition(|step| moving.contains(&GroupId(step.group)));
    let mut others = members::moves(map, &cluster, unfinished(catalog).get(&GroupId::META.get()));
    others.extend(shards);
    // A group that is short of replicas grows first, or two damaged ones would leave a single voter.
    let growing: BTreeSet<u32> = others.iter().filter(|step| step.from == 0).map(|step| step.group).collect();
    lost.retain(|step| !growing.contains(&step.group));
    let blocked = blocked.into_iter().map(of_shard).collect();
    Missing { moves: [lost, others].concat(), blocked, later }
}

/// Plans so that nodes without disk space get no replicas, although they may give some up. Also returns the
/// moves that are blocked for lack of space. Leaves such nodes closed in `cluster`.
pub fn within_room(cluster: &mut Cluster, observed: &Observed) -> (balance::Plan, Vec<balance::Move>) {
    let unconstrained = balance::plan(cluster, observed.leader_zones());
    let mut plan = unconstrained.clone();
    // Close only the nodes that would receive a replica, because closed nodes do not give any up either.
    loop {
        let to: BTreeSet<NodeId> = plan.moves.iter().filter_map(|step| step.to).collect();
        if !close_full(cluster, observed, |node| to.contains(&node)) {
            break;
        }
        plan = balance::plan(cluster, observed.leader_zones());
    }
    close_full(cluster, observed, |_| true);
    let short: BTreeSet<GroupId> = plan.short.iter().copied().collect();
    let no_room = |step: &balance::Move| step.to.is_some_and(|to| !observed.has_room(to));
    let blocked = unconstrained.moves.into_iter().filter(|step| no_room(step) && short.contains(&step.group));
    (plan, blocked.collect())
}

/// Closes the nodes among `these` that lack disk space. Returns whether there were any.
fn close_full(cluster: &mut Cluster, observed: &Observed, these: impl Fn(NodeId) -> bool) -> bool {
    let full = |node: &&mut balance::Node| {
        node.standing == Standing::Open && !observed.has_room(node.id) && these(node.id)
    };
    cluster.nodes.iter_mut().filter(full).map(|node| node.standing = Standing::Closed).count() > 0
}

/// Moves that remove voters whose data is lost. The group then gets a replacement.
fn lost_replicas<'a>(
    map: &'a wire::ClusterMap,
    observed: &'a Observed,
) -> impl Iterator<Item = wire::Move> + 'a {
    let meta = map.meta.iter().map(|info| (GroupId::META, info));
    let groups = meta.chain(map.shards.iter().map(|info| (GroupId::from(ShardId(info.id)), info)));
    groups.filter_map(|(group, info)| {
        let lost = |replica: &&wire::ReplicaInfo| observed.has_lost(NodeId(replica.node), replica.id);
        let lost = info.replicas.iter().filter(lost).find(|lost| has_quorum_without(info, lost, observed))?;
        let (group, step) = (group.get(), MoveStep::Pending.into());
        Some(wire::Move { group, from: lost.node, to: 0, bytes: 0, step, learner: 0 })
    })
}

/// Whether the other replicas can form a quorum of their own. If not, removing `replica` would stop the group.
fn has_quorum_without(info: &wire::ShardInfo, replica: &wire::ReplicaInfo, observed: &Observed) -> bool {
    let others = info.replicas.iter().filter(|other| other.id != replica.id);
    others.clone().filter(|other| observed.votes(other)).count() * 2 > others.count()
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
        let report = best_report(shard, observed);
        let group = GroupId::from(shard);
        balance::Group {
            id: group,
            bytes: report.map_or(0, |report| report.bytes),
            load: report.map_or(0.0, |report| report.reads_per_second + report.writes_per_second),
            replicas: final_nodes(info, moving.get(&group.get())),
            leader,
        }
    });
    let nodes =
        map.nodes.iter().filter(|node| node.state() != NodeState::Removed).map(|node| balance::Node {
            id: NodeId(node.id),
            zone: node.zone.clone(),
            standing: standing(node, observed, silent),
        });
    Cluster { replication_factor: factor(catalog, map), nodes: nodes.collect(), groups: groups.collect() }
}

/// The replicas that each shard is to have. While a drain shrinks the cluster, they are no more than the nodes that stay.
fn factor(catalog: &wire::Catalog, map: &wire::ClusterMap) -> usize {
    let running = catalog.operations.iter().filter(|operation| operation.state() == OperationState::Running);
    let shrinking: Vec<u64> = running.filter(|drain| drain.shrinks).map(|drain| drain.node).collect();
    let wanted = map.replication_factor as usize;
    if shrinking.is_empty() {
        return wanted;
    }
    // Other drains must not lose a copy.
    let counts = |node: &&wire::NodeInfo| {
        node.state() == NodeState::Member || (holds_replicas(map, node.id) && !shrinking.contains(&node.id))
    };
    wanted.min(map.nodes.iter().filter(counts).count())
}

/// The leader's report on the shard or, without a leader, that of the most advanced replica.
fn best_report(shard: ShardId, observed: &Observed) -> Option<&wire::ReplicaReport> {
    let leader = observed.leader(shard);
    let reports = observed.replicas(shard);
    let last =
        reports.max_by_key(|(node, report)| (Some(*node) == leader, report.applied_index, report.bytes));
    last.map(|(_, report)| report)
}

pub(crate) fn bytes_of(shard: ShardId, observed: &Observed) -> u64 {
    best_report(shard, observed).map_or(0, |report| report.bytes)
}

fn standing(node: &wire::NodeInfo, observed: &Observed, silent: Silent) -> Standing {
    let id = NodeId(node.id);
    if node.state() == NodeState::Draining || observed.health(id) == Health::Down {
        Standing::Leaving
    } else if silent == Silent::Open
        || (observed.is_up(id) && !observed.is_leaving(id) && !observed.is_unreachable(id))
    {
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
fn final_nodes(info: &wire::ShardInfo, step: Option<&&wire::Move>) -> Vec<NodeId> {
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

/// Whether the move takes a shard's replica from one node to another, as opposed to only adding or removing
/// one.
fn relocates(step: &wire::Move) -> bool {
    step.from != 0 && step.to != 0 && step.group != GroupId::META.get()
}

/// Whether replanning the moves that have not started would leave fewer moves, because better targets have
/// appeared. Nothing is replanned while an operation is paused.
fn replanning_saves_moves(catalog: &wire::Catalog, observed: &Observed, missing: &[wire::Move]) -> bool {
    let waits = |step: &wire::Move| step.step() == MoveStep::Pending && relocates(step);
    let waiting: Vec<&wire::Move> = unfinished(catalog).into_values().filter(|step| waits(step)).collect();
    let mut open =
        catalog.operations.iter().filter(|operation| is_open(operation) && operation.purge.is_none());
    if waiting.is_empty() || !open.all(|operation| operation.state() == OperationState::Running) {
        return false;
    }
    let mut replan = catalog.clone();
    for step in
        replan.operations.iter_mut().flat_map(|operation| &mut operation.moves).filter(|step| waits(step))
    {
        step.step = MoveStep::Dropped.into();
    }
    let replanned = all_missing(&replan, observed, Silent::Closed).moves;
    // With several zones, a plan does not always have the fewest moves. So the plan that follows the waiting moves can
    // be longer than the rest of the plan that they came from. Replanning would then cancel them and record them again
    // for ever, and none would begin.
    let route = |step: &wire::Move| (step.group, step.from, step.to);
    let routes: BTreeSet<_> = replanned.iter().map(route).collect();
    if waiting.iter().all(|&step| routes.contains(&route(step))) {
        return false;
    }
    let of_shards =
        |moves: &[wire::Move]| moves.iter().filter(|step| step.group != GroupId::META.get()).count();
    of_shards(&replanned) < waiting.len() + of_shards(missing)
}

/// Operations whose moves have all ended and that have nothing else to wait for.
fn ended(catalog: &wire::Catalog, map: &wire::ClusterMap, outlook: &Outlook) -> Vec<Step> {
    let over = |operation: &&wire::Operation| match operation.state() {
        _ if operation.kind() == OperationKind::Index => false,
        OperationState::Running if is_reshard(operation) => false,
        OperationState::Running
            if matches!(
                operation.kind(),
                OperationKind::Engine | OperationKind::Purge | OperationKind::Time
            ) =>
        {
            false
        }
        OperationState::Running if operation.kind() == OperationKind::Drain => {
            !holds_replicas(map, operation.node)
        }
        OperationState::Running if operation.kind() == OperationKind::Replicas => {
            !outlook.has_more(operation) && count_obstacle(map).is_none()
        }
        OperationState::Running => !outlook.has_more(operation),
        OperationState::Cancelling => true,
        _ => false,
    };
    let idle = |operation: &&wire::Operation| !operation.moves.iter().any(is_unfinished);
    let ended = catalog.operations.iter().filter(over).filter(idle);
    ended.map(|operation| Step::End { operation: operation.id }).collect()
}

/// Why a change of the replica count is not complete, although it has no moves left.
pub(crate) fn count_obstacle(map: &wire::ClusterMap) -> Option<String> {
    let wanted = map.replication_factor as usize;
    if let Some(running) = map.running_reshards().find(|running| running.nodes().count() != wanted) {
        return Some(format!(
            "operation {} is making new shards, which are changed afterwards",
            running.operation
        ));
    }
    let info = map.shards.iter().find(|info| info.replicas.len() != wanted)?;
    let has = info.replicas.len();
    let reason = if has < wanted { "; it needs another node that is up and has disk space" } else { "" };
    Some(format!("shard {} has {has} replicas instead of {wanted}{reason}", info.id))
}

/// Transfers that balance the number of leaders per node to within one, as far as replica placement and the
/// leader zones allow, or that gather them on one node. The meta group moves last, because its leader requests the
/// other transfers.
fn leaders(map: &wire::ClusterMap, observed: &Observed) -> Vec<Step> {
    let lookup = Lookup::new(map);
    let mut cluster = cluster(&wire::Catalog::default(), map, observed);
    // Nodes that were full keep only the groups that no other node can lead.
    close_full(&mut cluster, observed, |node| observed.was_full(node));
    let replica_of = |group: GroupId, node: NodeId| {
        let info = lookup.shard(group)?;
        // Skip a group that is being moved, because its membership is about to change.
        info.replicas.iter().all(|replica| replica.role() == ReplicaRole::Voter).then_some(())?;
        let replica = info.replicas.iter().find(|replica| replica.node == node.get())?;
        (!observed.has_lost(node, replica.id)).then_some((info.epoch, ReplicaId(replica.id)))
    };
    let unfit = unfit(map, observed);
    let host = leader_host(&cluster, observed);
    let may_lead = |group, node| !unfit.contains(&(group, node)) && host.is_none_or(|host| host == node);
    let transfers = balance::spread_leaders(&cluster, observed.leader_zones(), may_lead).into_iter();
    let steps: Vec<Step> = transfers
        .filter_map(|transfer| {
            let (epoch, to) = replica_of(transfer.group, transfer.to)?;
            Some(Step::Transfer { group: transfer.group, epoch, to })
        })
        .collect();
    if steps.is_empty() { Vec::from_iter(leader_zones::meta_transfer(map, observed, &unfit)) } else { steps }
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

/// Members that are neither up nor down. Some moves depend on whether they return.
pub fn silent_members(map: &wire::ClusterMap, observed: &Observed) -> Vec<NodeId> {
    let members = map.nodes.iter().filter(|info| info.state() == NodeState::Member);
    let ids = members.map(|info| NodeId(info.id));
    ids.filter(|&id| !observed.is_up(id) && observed.health(id) != Health::Down).collect()
}

/// Names the first member that reports but cannot be reached.
pub fn unreachable_member(map: &wire::ClusterMap, observed: &Observed) -> Option<String> {
    let mut members = map.nodes.iter().filter(|info| info.state() == NodeState::Member);
    let info = members.find(|info| observed.is_unreachable(NodeId(info.id)))?;
    Some(format!("node {} cannot be reached at {}", info.id, info.addr))
}

/// Members that lack room on their disks for more replicas.
pub fn full_members(map: &wire::ClusterMap, observed: &Observed) -> Vec<NodeId> {
    let members = map.nodes.iter().filter(|info| info.state() == NodeState::Member);
    members.map(|info| NodeId(info.id)).filter(|&id| !observed.has_room(id)).collect()
}

/// Explains why a drain of `node` could not finish, if it could not.
pub fn cannot_drain(catalog: &wire::Catalog, observed: &Observed, node: NodeId) -> Option<String> {
    let map = catalog.map.as_ref()?;
    let mut replicas = map.shards.iter().flat_map(|info| &info.replicas);
    // A copy for a node that cannot be reached is rolled back.
    let counts = |role| role != ReplicaRole::Learner || !observed.is_unreachable(node);
    if !replicas.any(|replica| replica.node == node.get() && counts(replica.role())) {
        // The meta group can run with fewer members, and the node holds no other replicas.
        return None;
    }
    let mut cluster = cluster(catalog, map, observed);
    close_full(&mut cluster, observed, |_| true);
    let mut why = balance::cannot_leave(&cluster, node)?;
    let others = map.nodes.iter().filter(|info| info.state() == NodeState::Member && info.id != node.get());
    let others: Vec<NodeId> = others.map(|info| NodeId(info.id)).collect();
    let (up, silent): (Vec<NodeId>, _) = others.into_iter().partition(|&id| observed.is_up(id));
    let unreachable = up.iter().copied().filter(|&id| observed.is_unreachable(id)).collect();
    let full = up.into_iter().filter(|&id| !observed.has_room(id)).collect();
    for (what, nodes) in
        [("Not up", silent), ("Unreachable", unreachable), ("Not enough disk space on", full)]
    {
        if !nodes.is_empty() {
            why = format!("{why} {what}: {}.", balance::list(&nodes));
        }
    }
    Some(why)
}

#[cfg(test)]
mod tests;
