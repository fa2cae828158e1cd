//! Decides the next step of each move, within the concurrency limits.

use std::collections::BTreeMap;

use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, NodeId, ReplicaId};

use super::{Act, Step, factor, groups_of, has_quorum_without, is_paused, owner_of, relocates, unfinished};
use crate::catalog::operations::{is_open, is_unfinished};
use crate::observe::{Health, Observed};

/// The most concurrent moves per node.
pub const MOVES_PER_NODE_MAX: usize = 2;
/// Concurrent additions of replicas to unwritten shards. They copy no data, so the other limits do not count them.
const EMPTY_ADDITIONS_MAX: usize = 64;
/// The log of an unwritten shard holds only elections and membership changes: at most this many entries.
const UNWRITTEN_ENTRIES_MAX: u64 = 32;

/// Counts running moves, in total and per node, ignoring nodes that are down. Meta group moves are exempt
/// from the limits and not counted, because the catalog is small and everything else depends on it.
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

/// The next step of every move that is not finished.
pub(super) fn moves(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    replan: bool,
    moves_max: usize,
) -> Vec<Step> {
    let mut limiter = MoveLimiter::new(catalog, observed, moves_max);
    let mut steps = Vec::new();
    for operation in catalog.operations.iter().filter(|operation| is_open(operation)) {
        for (position, step) in (0_u32..).zip(&operation.moves).filter(|(_, step)| is_unfinished(step)) {
            let group = GroupId(step.group);
            let info = match group.shard() {
                Some(shard) => map.shards.iter().find(|info| info.id == shard.get()),
                None => map.meta.as_ref(),
            };
            let Some(info) = info else {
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
                    if is_obsolete(operation, step, map, observed)
                        || is_outdated(step, info, factor(catalog, map), observed)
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
                        && needs_repair(info, catalog, map, observed) =>
                {
                    Act::TakeBack
                }
                MoveStep::Pending if is_premature(step, map, observed) => Act::TakeBack,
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
                MoveStep::Pending => match wait_reason(operation, step, &limiter, observed) {
                    Some(why) => Act::Wait(why),
                    None => {
                        limiter.add(step);
                        Act::Begin
                    }
                },
                // Do not cancel if the old replica is gone and already out of the group, because it could not
                // rejoin.
                MoveStep::Copying
                    if has_failed(step, map, observed) && removed_voter(group, info, observed).is_none() =>
                {
                    Act::TakeBack
                }
                MoveStep::Copying => Act::Switch { voters: voters(info, ReplicaRole::Leaving) },
                _ => Act::Undo { voters: voters_before(group, info, observed) },
            };
            steps.push(Step::Move { operation: operation.id, position, group, epoch: info.epoch, act });
        }
    }
    steps
}

/// Whether the move removes a working replica of a shard without replacing it.
fn removes_live(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    step.to == 0
        && step.group != GroupId::META.get()
        && info.replicas.iter().any(|replica| replica.node == step.from && observed.is_intact(replica))
}

/// Whether the move removes a working replica of a shard that has one that is gone, which must go first.
pub(super) fn is_premature(step: &wire::Move, map: &wire::ClusterMap, observed: &Observed) -> bool {
    let shard = GroupId(step.group).shard().filter(|_| step.to == 0);
    shard.and_then(|shard| map.shards.iter().find(|info| info.id == shard.get())).is_some_and(|info| {
        removes_live(step, info, observed) && info.replicas.iter().any(|replica| is_gone(replica, observed))
    })
}

/// Whether a quorum of the replicas that stay can take over.
fn keeps_quorum(step: &wire::Move, info: &wire::ShardInfo, observed: &Observed) -> bool {
    let stay = info.replicas.iter().filter(|replica| replica.node != step.from);
    stay.clone().filter(|replica| observed.can_take_over(replica)).count() * 2 > stay.count()
}

/// Why a move cannot begin now.
fn wait_reason(
    operation: &wire::Operation,
    step: &wire::Move,
    limiter: &MoveLimiter<'_>,
    observed: &Observed,
) -> Option<String> {
    let group = GroupId(step.group);
    if operation.state() == OperationState::Paused {
        Some("the operation is paused".to_owned())
    } else if !limiter.allows(step) {
        Some("other moves are under way".to_owned())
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
fn has_failed(step: &wire::Move, map: &wire::ClusterMap, observed: &Observed) -> bool {
    let to = NodeId(step.to);
    lost(step.to, map, observed)
        || observed.has_lost(to, step.learner)
        || observed.is_damaged(to, step.learner)
        || observed.has_filled_disk(to, step.learner)
        || observed.stays_full(to)
}

/// The departing replica, if it is gone and its group has already removed it from the voters.
fn removed_voter(group: GroupId, info: &wire::ShardInfo, observed: &Observed) -> Option<ReplicaId> {
    let old = info.replicas.iter().find(|replica| replica.role() == ReplicaRole::Leaving)?;
    let voters = &observed.told_of(group)?.1.voters;
    let is_removed = is_gone(old, observed) && !voters.is_empty() && !voters.contains(&old.id);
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
            |replica: &wire::ReplicaInfo| observed.is_up(NodeId(replica.node)) && !is_gone(replica, observed);
        let voters = || voters(info, ReplicaRole::Learner);
        (differs && missing.all(can_vote)).then(|| Step::Align { group, epoch: info.epoch, voters: voters() })
    };
    let groups = map.shards.iter().chain(&map.meta).zip(groups_of(map));
    groups.filter(|(_, group)| !moving.contains_key(&group.get())).filter_map(align).collect()
}

/// Whether a move's target node is down, cannot be reached or is no longer a member.
fn lost(node: u64, map: &wire::ClusterMap, observed: &Observed) -> bool {
    let member = map.nodes.iter().any(|info| info.id == node && info.state() == NodeState::Member);
    node != 0
        && (!member || observed.health(NodeId(node)) == Health::Down || observed.is_unreachable(NodeId(node)))
}

/// Whether a move that has not started should be dropped: its target is lost or lacks disk space, or the node
/// whose replica it replaces is back.
fn is_obsolete(
    operation: &wire::Operation,
    step: &wire::Move,
    map: &wire::ClusterMap,
    observed: &Observed,
) -> bool {
    let back = operation.kind() == OperationKind::Repair
        && step.from != 0
        && step.to != 0
        && observed.is_up(NodeId(step.from));
    lost(step.to, map, observed) || !observed.has_room(NodeId(step.to)) || back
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

/// Whether the replica is gone, because its node is down or has lost it.
pub(super) fn is_gone(replica: &wire::ReplicaInfo, observed: &Observed) -> bool {
    let node = NodeId(replica.node);
    observed.health(node) == Health::Down || observed.has_lost(node, replica.id)
}

/// Whether the group has a replica that is gone, and the operation that would replace it is not paused.
fn needs_repair(
    info: &wire::ShardInfo,
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
) -> bool {
    info.replicas.iter().filter(|replica| is_gone(replica, observed)).any(|replica| {
        let leaves = wire::Move { from: replica.node, ..Default::default() };
        !is_paused(catalog, owner_of(&leaves, catalog, map, observed))
    })
}
