//! The totals of operations for progress reports: moves and bytes, including those not yet recorded.

use std::collections::BTreeMap;

use borough_proto::wire::{self, MoveStep, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, ShardId};

use super::{Lookup, Missing, Owner, bytes_of, owner_of};
use crate::catalog::operations::{is_active, is_unfinished};
use crate::observe::Observed;

/// The total moves and bytes of each operation, as of the last plan. A group has only one recorded move at a
/// time, so this also counts the moves that will be recorded later.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook(BTreeMap<Owner, (u64, u64)>);

impl Outlook {
    pub(super) fn new(
        catalog: &wire::Catalog,
        map: &wire::ClusterMap,
        observed: &Observed,
        missing: &Missing,
    ) -> Self {
        let mut totals: BTreeMap<Owner, (u64, u64)> = BTreeMap::new();
        let lookup = Lookup::new(map);
        let missing = missing.moves.iter().chain(&missing.blocked);
        let missing = missing.map(|step| (owner_of(step, catalog, &lookup, observed), count(step)));
        let recorded = catalog
            .operations
            .iter()
            .filter(|operation| is_active(operation))
            .map(|operation| ((operation.kind(), operation.node), recorded(operation)));
        for (owner, (moves, bytes)) in missing.chain(recorded) {
            let (all_moves, all_bytes) = totals.entry(owner).or_default();
            *all_moves += moves;
            *all_bytes += bytes;
        }
        Self(totals)
    }

    /// The operation's total moves and bytes.
    pub fn total(&self, operation: &wire::Operation) -> (u64, u64) {
        let planned = self.0.get(&(operation.kind(), operation.node)).filter(|_| is_active(operation));
        most(recorded(operation), planned.copied().unwrap_or_default())
    }

    /// Whether the operation has moves that are not recorded yet. A rebalance or a change of the replica
    /// count cannot be complete until repairs are done.
    pub fn has_more(&self, operation: &wire::Operation) -> bool {
        let repairs = || {
            matches!(operation.kind(), OperationKind::Rebalance | OperationKind::Replicas) && self.repairs()
        };
        self.total(operation).0 > recorded(operation).0 || (is_active(operation) && repairs())
    }

    /// Whether a repair is running or needed.
    pub fn repairs(&self) -> bool {
        self.0.keys().any(|(kind, _)| *kind == OperationKind::Repair)
    }
}

/// The operation's total moves and bytes, as far as they are known.
pub fn total(map: &wire::ClusterMap, observed: &Observed, operation: &wire::Operation) -> (u64, u64) {
    let planned = observed.outlook().map_or_else(|| recorded(operation), |outlook| outlook.total(operation));
    if operation.kind() != OperationKind::Drain || !is_active(operation) {
        return planned;
    }
    // Every replica still on the node must move, whether or not it has a target yet.
    let made = operation.moves.iter().filter(|step| step.step() == MoveStep::Moved).map(count);
    // A move of a learner onto the node is cancelled instead.
    let leaves = |replica: &wire::ReplicaInfo| {
        replica.node == operation.node && replica.role() != ReplicaRole::Learner
    };
    let here = |info: &wire::ShardInfo| info.replicas.iter().any(leaves);
    let unfinished = operation.moves.iter().filter(|step| is_unfinished(step));
    let unfinished: BTreeMap<u32, u64> = unfinished.map(|step| (step.group, step.bytes)).collect();
    let recorded = |info: &wire::ShardInfo| {
        let bytes = unfinished.get(&GroupId::from(ShardId(info.id)).get()).copied();
        bytes.unwrap_or_else(|| bytes_of(ShardId(info.id), observed))
    };
    let held = map.shards.iter().filter(|info| here(info)).map(|info| (1, recorded(info)));
    let catalog = map.meta.iter().filter(|info| here(info)).map(|_| (1, 0));
    sum(made.chain(held).chain(catalog))
}

fn sum(counts: impl Iterator<Item = (u64, u64)>) -> (u64, u64) {
    counts.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
}

fn most(one: (u64, u64), other: (u64, u64)) -> (u64, u64) {
    (one.0.max(other.0), one.1.max(other.1))
}

fn count(step: &wire::Move) -> (u64, u64) {
    (1, step.bytes)
}

/// Recorded moves and their bytes.
fn recorded(operation: &wire::Operation) -> (u64, u64) {
    sum(listed(operation).map(|(_, step)| count(step)))
}

/// The operation's moves with their positions. Dropped moves are omitted, because they get replanned. A
/// cancelled operation also lists each group's last move, which shows its outcome.
pub fn listed(operation: &wire::Operation) -> impl Iterator<Item = (u32, &wire::Move)> {
    let cancelled = matches!(operation.state(), OperationState::Cancelling | OperationState::Cancelled);
    let mut last: BTreeMap<u32, u32> = BTreeMap::new();
    if cancelled {
        last.extend((0..).zip(&operation.moves).map(|(position, step)| (step.group, position)));
    }
    (0..).zip(&operation.moves).filter(move |(position, step)| {
        step.step() != MoveStep::Dropped || last.get(&step.group) == Some(position)
    })
}
