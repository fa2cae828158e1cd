//! Decides the next step of each move, within the concurrency limits. Repairs begin before all other moves.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ReplicaId};

use super::{
    Act, Lookup, Step, factor, groups_of, has_quorum_without, is_paused, owner_of, relocates, unfinished,
};
use crate::catalog::operations::{is_open, is_unfinished};
use crate::observe::{Health, Observed};

/// The most concurrent moves per node.
pub const MOVES_PER_NODE_MAX: usize = 2;
/// Concurrent additions of replicas to unwritten shards. They copy no data, so the other limits do not count them.
const EMPTY_ADDITIONS_MAX: usize = 64;
/// The log of an unwritten shard holds only elections and membership changes: at most this many entries.
const UNWRITTEN_ENTRIES_MAX: u64 = 32;

/// Counts running moves, in total and per node, ignoring nodes that are down. Meta group moves are exempt
/// from the limits and not counted, because the catalog is small and everything else depends on it. Nor are
/// those of shards that have long had no leader: they copy nothing, and would block other repairs for ever.
struct MoveLimiter<'a> {
    observed: &'a Observed,
    empty_additions: usize,
    moves: usize,
    moves_max: usize,
    of_nodes: BTreeMap<u64, usize>,
}

impl<'a> MoveLimiter<'a> {
    fn new(catalog: &wire::Catalog, observed: &'a Observed, moves_max: usize) -> Self {
        let mut limiter =
            Self { observed, empty_additions: 0, moves: 0, moves_max, of_nodes: BTreeMap::new() };
        unfinished(catalog)
            .values()
            .filter(|step| step.step() != MoveStep::Pending)
            .filter(|step| !GroupId(step.group).shard().is_some_and(|shard| observed.is_leaderless(shard)))
            .for_each(|step| limiter.add(step));
        limiter
    }

    /// Whether the move adds a replica to a shard whose leader reports no documents and almost no log.
    fn is_empty_addition(&self, step: &wire::Move) -> bool {
        step.from == 0
            && step.group != GroupId::META.get()
            && self.observed.leading(GroupId(step.group)).is_some_and(|(_, report)| {
                report.bytes == 0 && (1..=UNWRITTEN_ENTRIES_MAX).contains(&report.applied_index)
            })
    }

    fn add(&mut self, step: &wire::Move) {
        if self.is_empty_addition(step) {
            self.empty_additions += 1;
        } else if step.group != GroupId::META.get() {
            self.moves += 1;
            let works = |node: &u64| *node != 0 && self.observed.health(NodeId(*node)) != Health::Down;
            for node in [step.from, step.to].into_iter().filter(works) {
                *self.of_nodes.entry(node).or_default() += 1;
            }
        }
    }

    fn allows(&self, step: &wire::Move) -> bool {
        if self.is_empty_addition(step) {
            return self.empty_additions < EMPTY_ADDITIONS_MAX;
        }
        let free = |node| self.of_nodes.get(node).is_none_or(|&moves| moves < MOVES_PER_NODE_MAX);
        step.group == GroupId::META.get()
            || (self.moves < self.moves_max && [step.from, step.to].iter().all(free))
    }
}

/// A move that only the limits and more urgent moves can hold back.
struct Ready<'a> {
    /// The position of its step.
    at: usize,
    step: &'a wire::Move,
    /// For a repair, the shard's copies that are left, and how many of those work now.
    copies: Option<(usize, usize)>,
}

/// The next step of every move that is not finished. `repairs` are the groups with a repair that is not recorded yet.
pub(super) fn moves(
    catalog: &wire::Catalog,
    lookup: &Lookup<'_>,
    observed: &Observed,
    replan: bool,
    repairs: &BTreeSet<u32>,
    moves_max: usize,
) -> Vec<Step> {
    let factor = factor(catalog, lookup.map);
    let (mut steps, mut ready) = (Vec::new(), Vec::new());
    // Those that have no move to wait for, and so are about to be recorded.
    let mut due = repairs.clone();
    for operation in catalog.operations.iter().filter(|operation| is_open(operation)) {
        for (position, step) in (0_u32..).zip(&operation.moves).filter(|(_, step)| is_unfinished(step)) {
            let group = GroupId(step.group);
            let Some(info) = lookup.group(group) else {
                // The move was planned just before its shard was split or merged, and recorded just after.
                steps.push(Step::Move {
                    operation: operation.id,
                    position,
                    group,
                    epoch: 0,
                    act: Act::TakeBack,
                });
                continue;
            };
            let act = match step.step() {
                MoveStep::Pending
                    if is_obsolete(operation, step, lookup, observed)
                        || is_outdated(step, info, factor, observed)
                        || (replan && relocates(step)) =>
                {
                    Act::TakeBack
                }
                MoveStep::Pending if removes_needed_witness(step, info, observed) => Act::TakeBack,
                // Another node failed just before the move began. Its leader has refused the change, and the move
                // must make way for that node's replacement.
                MoveStep::Copying
                    if removes_needed_witness(step, info, observed)
                        && removed_voter(group, info, observed).is_none() =>
                {
                    Act::TakeBack
                }
                // The group needs a repair, which must not wait for this operation to resume. The move is
                // replanned when it does.
                MoveStep::Pending
                    if operation.state() == OperationState::Paused
                        && needs_repair(info, catalog, lookup, observed) =>
                {
                    Act::TakeBack
                }
                MoveStep::Pending if is_premature(step, lookup, observed) => Act::TakeBack,
                // A group has one move at a time, so this one makes way for the repair.
                MoveStep::Pending if repairs.contains(&step.group) && moves_live(step, info, observed) => {
                    Act::TakeBack
                }
                MoveStep::Pending
                    if removes_live(step, info, observed) && !keeps_quorum(step, info, observed) =>
                {
                    Act::Wait(format!("{} would have no quorum without node {}", group.title(), step.from))
                }
                // The replica is needed for a quorum after all.
                MoveStep::Copying
                    if removes_live(step, info, observed) && !keeps_quorum(step, info, observed) =>
                {
                    Act::TakeBack
                }
                MoveStep::Pending => match wait_reason(operation, step, observed) {
                    Some(why) => Act::Wait(why),
                    None => {
                        let copies =
                            is_repair(operation.kind(), step, info, observed).then(|| copies(info, observed));
                        ready.push(Ready { at: steps.len(), step, copies });
                        Act::Begin
                    }
                },
                // Do not cancel if the old replica is gone and already out of the group, because it could not
                // rejoin.
                MoveStep::Copying
                    if has_failed(step, lookup, observed)
                        && removed_voter(group, info, observed).is_none() =>
                {
                    Act::TakeBack
                }
                MoveStep::Copying => Act::Switch { voters: voters(info, ReplicaRole::Leaving) },
                _ => Act::Undo { voters: voters_before(group, info, observed) },
            };
            if act != Act::TakeBack {
                due.remove(&step.group);
            }
            steps.push(Step::Move { operation: operation.id, position, group, epoch: info.epoch, act });
        }
    }
    hold_back(&mut steps, ready, MoveLimiter::new(catalog, observed, moves_max), !due.is_empty());
    steps
}

/// Makes those of the `ready` moves wait that may not begin yet. The shard with the fewest copies goes first. While a
/// repair waits, no other move begins even on other nodes, because it would share the senders' bandwidth.
fn hold_back(
    steps: &mut [Step],
    mut ready: Vec<Ready<'_>>,
    mut limiter: MoveLimiter<'_>,
    mut repair_waits: bool,
) {
    ready.sort_by_key(|ready| (ready.copies.is_none(), ready.copies));
    for Ready { at, step, copies } in ready {
        let is_optional = copies.is_none() && step.group != GroupId::META.get();
        let why = if is_optional && repair_waits {
            "missing replicas are made anew first"
        } else if limiter.allows(step) {
            limiter.add(step);
            continue;
        } else {
            repair_waits |= !is_optional;
            "other moves are under way"
        };
        if let Some(Step::Move { act, .. }) = steps.get_mut(at) {
            *act = Act::Wait(why.to_owned());
        }
    }
}

/// Whether a move of an operation of this kind makes up for a copy that is missing or gone.
pub(super) fn is_repair(
    kind: OperationKind,
    step: &wire::Move,
    info: &wire::ShardInfo,
    observed: &Observed,
) -> bool {
    !moves_live(step, info, observed)
        && (kind == OperationKind::Repair || info.replicas.iter().any(|replica| observed.is_gone(replica)))
}

/// Whether the move takes away a replica that is not gone.
fn moves_live(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    info.replicas.iter().any(|replica| replica.node == step.from && !observed.is_gone(replica))
}

/// The group's replicas that are not gone, and those that are intact.
fn copies(info: &wire::ShardInfo, observed: &Observed) -> (usize, usize) {
    let left = info.replicas.iter().filter(|replica| !observed.is_gone(replica));
    (left.clone().count(), left.filter(|replica| observed.is_intact(replica)).count())
}

/// Whether the move removes a working replica of a shard without replacing it.
fn removes_live(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    step.to == 0
        && step.group != GroupId::META.get()
        && info.replicas.iter().any(|replica| replica.node == step.from && observed.is_intact(replica))
}

/// Whether the move removes a working replica of a shard that has one that is gone, which must go first.
pub(super) fn is_premature(step: &wire::Move, lookup: &Lookup<'_>, observed: &Observed) -> bool {
    lookup.shard(GroupId(step.group)).is_some_and(|info| {
        removes_live(step, info, observed) && info.replicas.iter().any(|replica| observed.is_gone(replica))
    })
}

/// Whether a quorum of the replicas that stay can take over.
fn keeps_quorum(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    let stay = info.replicas.iter().filter(|replica| replica.node != step.from);
    stay.clone().filter(|replica| observed.can_take_over(replica)).count() * 2 > stay.count()
}

/// Why a move cannot begin now, whatever the limits.
fn wait_reason(operation: &wire::Operation, step: &wire::Move, observed: &Observed) -> Option<String> {
    let group = GroupId(step.group);
    if operation.state() == OperationState::Paused {
        Some("the operation is paused".to_owned())
    } else if step.to != 0 && !observed.is_up(NodeId(step.to)) {
        Some(format!("node {} is not up", step.to))
    } else if group.shard().is_some_and(|shard| observed.leader(shard).is_none()) {
        Some(format!("{} has no leader", group.title()))
    } else {
        None
    }
}

/// All replicas except those with the role `without`.
fn voters(info: &wire::ShardInfo, without: ReplicaRole) -> BTreeMap<ReplicaId, NodeId> {
    let stay = info.replicas.iter().filter(|replica| replica.role() != without);
    stay.map(|replica| (ReplicaId(replica.id), NodeId(replica.node))).collect()
}

/// Whether a running move can no longer be expected to finish.
fn has_failed(step: &wire::Move, lookup: &Lookup<'_>, observed: &Observed) -> bool {
    let to = NodeId(step.to);
    lost(step.to, lookup, observed)
        || observed.has_lost(to, step.learner)
        || observed.is_damaged(to, step.learner)
        || observed.has_filled_disk(to, step.learner)
        || observed.stays_full(to)
}

/// The departing replica, if it is gone and its group has already removed it from the voters.
fn removed_voter(group: GroupId, info: &wire::ShardInfo, observed: &Observed) -> Option<ReplicaId> {
    let old = info.replicas.iter().find(|replica| replica.role() == ReplicaRole::Leaving)?;
    let voters = &observed.told_of(group)?.1.voters;
    let is_removed = observed.is_gone(old) && !voters.is_empty() && !voters.contains(&old.id);
    is_removed.then_some(ReplicaId(old.id))
}

/// The voters from before a move. One that is gone would have to catch up before it could vote again. It is
/// therefore left out if the others are up and form a quorum of the full set, and [`misaligned`] adds it back
/// when that is possible.
fn voters_before(group: GroupId, info: &wire::ShardInfo, observed: &Observed) -> BTreeMap<ReplicaId, NodeId> {
    let all = voters(info, ReplicaRole::Learner);
    let Some(gone) = removed_voter(group, info, observed) else { return all };
    let mut others = all.clone();
    others.remove(&gone);
    let is_quorum = others.len() * 2 > all.len() && others.values().all(|&node| observed.is_up(node));
    if is_quorum { others } else { all }
}

/// Finds groups that are not being moved, whose membership differs from the map and can be corrected now.
pub(super) fn misaligned(catalog: &wire::Catalog, map: &wire::ClusterMap, observed: &Observed) -> Vec<Step> {
    let moving = unfinished(catalog);
    let align = |(info, group): (&wire::ShardInfo, GroupId)| {
        let (epoch, reported) = observed.told_of(group)?;
        // A leader that has not seen the newest map may report an outdated membership.
        if epoch < map.epoch || reported.voters.is_empty() {
            return None;
        }
        let mut missing =
            info.replicas.iter().filter(|replica| !reported.voters.contains(&replica.id)).peekable();
        let more = !reported.learners.is_empty() || reported.voters.len() > info.replicas.len();
        let differs = more || missing.peek().is_some();
        let can_vote =
            |replica: &wire::ReplicaInfo| observed.is_up(NodeId(replica.node)) && !observed.is_gone(replica);
        let voters = || voters(info, ReplicaRole::Learner);
        (differs && missing.all(can_vote)).then(|| Step::Align { group, epoch: info.epoch, voters: voters() })
    };
    let groups = map.shards.iter().chain(&map.meta).zip(groups_of(map));
    groups.filter(|(_, group)| !moving.contains_key(&group.get())).filter_map(align).collect()
}

/// Whether a move's target node is down, cannot be reached or is no longer a member.
fn lost(node: u64, lookup: &Lookup<'_>, observed: &Observed) -> bool {
    let member = lookup.node(node).is_some_and(|info| info.state() == NodeState::Member);
    node != 0
        && (!member || observed.health(NodeId(node)) == Health::Down || observed.is_unreachable(NodeId(node)))
}

/// Whether a move that has not started should be dropped: its target is lost or lacks disk space, or the node
/// whose replica it replaces is back.
fn is_obsolete(
    operation: &wire::Operation,
    step: &wire::Move,
    lookup: &Lookup<'_>,
    observed: &Observed,
) -> bool {
    let back = operation.kind() == OperationKind::Repair
        && step.from != 0
        && step.to != 0
        && observed.is_up(NodeId(step.from));
    lost(step.to, lookup, observed) || !observed.has_room(NodeId(step.to)) || back
}

/// Whether the move only removes a damaged replica, which the group's quorum has come to need.
fn removes_needed_witness(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    step.to == 0
        && info.replicas.iter().any(|replica| {
            replica.node == step.from
                && observed.has_lost(NodeId(replica.node), replica.id)
                && !has_quorum_without(info, replica, observed)
        })
}

/// Whether the move adds or removes a replica of a shard for a replication factor that has changed since.
fn is_outdated(step: &wire::Move, info: &wire::ShardInfo, wanted: usize, observed: &Observed) -> bool {
    let has = info.replicas.len();
    (step.from == 0 && step.group != GroupId::META.get() && has >= wanted)
        || (removes_live(step, info, observed) && has <= wanted)
}

/// Whether the group has a replica that is gone, and the operation that would replace it is not paused.
fn needs_repair(
    info: &wire::ShardInfo,
    catalog: &wire::Catalog,
    lookup: &Lookup<'_>,
    observed: &Observed,
) -> bool {
    info.replicas.iter().filter(|replica| observed.is_gone(replica)).any(|replica| {
        let leaves = wire::Move { from: replica.node, ..Default::default() };
        !is_paused(catalog, owner_of(&leaves, catalog, lookup, observed))
    })
}
