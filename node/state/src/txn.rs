//! What the steps of two-phase commit do to a shard (I12).
//!
//! Participants **prepare**: they evaluate their operations, store the results aside and lock the documents. The
//! coordinator's shard then **commits** its own operations and a commit record in one entry. Participants **resolve**
//! by applying or discarding what they stored. One that is left waiting **inquires**, which aborts an undecided
//! transaction. Commit and inquiry are entries of one log, so the first of them decides.

mod claims;
mod commit;
mod prepare;
mod table;

use std::collections::BTreeMap;

use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, OpStatus, op::Action};
use bytes::Bytes;

pub use claims::covers;
pub(super) use claims::drop_superseded;
pub use commit::{Rehearsal, find_refusal};
pub use table::{Decision, Event, Prepared, Table};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;

use super::{Apply, OPS_MAX, View, keys, status};

/// Storage keys of documents, each with whether it is written. Locks on the others are shared.
pub type LockSet = BTreeMap<Bytes, bool>;

/// The documents and claims that a unit uses.
pub fn locks_of(unit: &wire::Unit) -> LockSet {
    let mut locks = LockSet::new();
    for op in &unit.ops {
        let writes = !matches!(op.action, Some(Action::Check(_) | Action::Reindex(_)));
        *locks.entry(keys::document_key(op.collection, &op.id, op.sort.as_deref())).or_default() |= writes;
    }
    let claims = unit.step.iter().flat_map(|step| &step.claims).filter_map(|claim| claim.key.as_ref());
    locks.extend(claims.map(|key| (keys::stored_key(key), true)));
    locks
}

/// Entries that release locks are never refused or held back, because reads and cuts wait for them.
pub fn releases_locks(command: &wire::Command) -> bool {
    let releases = |step: &wire::Step| matches!(step.kind, Some(Kind::Resolve(_) | Kind::Inquire(_)));
    !command.units.is_empty() && command.units.iter().all(|unit| unit.step.as_deref().is_some_and(releases))
}

/// Whether the command leaves a prepare or a commit record behind.
pub fn spans_shards(command: &wire::Command) -> bool {
    command.units.iter().filter_map(|unit| unit.step.as_ref()).any(|step| match &step.kind {
        Some(Kind::Prepare(_)) => true,
        Some(Kind::Commit(commit)) => !commit.participants.is_empty(),
        _ => false,
    })
}

/// The number of operations that the caller sent, in all shards.
pub(super) fn operation_count(unit: &wire::Unit) -> usize {
    match unit.step.as_ref().and_then(|step| step.kind.as_ref()) {
        Some(Kind::Commit(wire::Commit { replies, .. }) | Kind::Reject(wire::Reject { replies })) => {
            replies.len()
        }
        Some(Kind::Rehearse(rehearse)) => (rehearse.operations as usize).min(OPS_MAX),
        _ => unit.ops.len(),
    }
}

/// The reply to a unit that changed nothing and has no outcome yet.
pub fn blocked(unit: &wire::Unit) -> wire::UnitReply {
    wire::UnitReply {
        ops: vec![status(OpStatus::Blocked); operation_count(unit).max(1)],
        ..Default::default()
    }
}

/// A reply with only the transaction's state.
pub fn in_state(state: State) -> wire::UnitReply {
    let step = wire::StepReply { state: state.into(), ..Default::default() };
    wire::UnitReply { step: Some(Box::new(step)), ..Default::default() }
}

/// The inverse of [`in_state`].
pub fn state_of(reply: &wire::UnitReply) -> State {
    reply.step.as_ref().map_or(State::Pending, |step| step.state())
}

/// A unit without operations.
pub fn step_unit(txn: wire::Txn, kind: Kind) -> wire::Unit {
    let step = wire::Step { txn: Some(txn), claims: Vec::new(), kind: Some(kind) };
    wire::Unit { step: Some(Box::new(step)), ..Default::default() }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn step(
        &mut self,
        unit: &wire::Unit,
        step: &wire::Step,
    ) -> Result<wire::UnitReply, StoreError> {
        let txn = step.txn.unwrap_or_default();
        match &step.kind {
            Some(Kind::Prepare(coordinator)) => self.prepare(txn, *coordinator, unit, &step.claims),
            Some(Kind::Commit(commit)) => self.commit(txn, commit, unit, &step.claims),
            Some(Kind::Resolve(resolve)) => self.resolve(txn, *resolve),
            Some(Kind::Inquire(participant)) => Ok(in_state(self.inquire(txn, participant))),
            Some(Kind::Reject(reject)) => {
                Ok(wire::UnitReply { ops: reject.replies.clone(), ..Default::default() })
            }
            Some(Kind::Rehearse(rehearse)) => self.confirm_refusal(rehearse, unit),
            Some(Kind::CloseIndex(index)) => {
                self.close_index(*index);
                Ok(in_state(State::Committed))
            }
            Some(Kind::CloseDeleted(close)) => {
                self.close_deleted(&close.ids, close.rules_epoch);
                Ok(in_state(State::Committed))
            }
            Some(Kind::Erase(erase)) => self.erase(erase).map(in_state),
            Some(Kind::RepairTime(repair)) => self.repair_time(repair).map(in_state),
            // A step without a kind stands for a unit that this entry does not attempt.
            None => Ok(blocked(unit)),
        }
    }

    /// Whether the unit has to wait for a transaction, an erasure or an earlier unit of its command.
    pub(super) fn is_locked(&self, unit: &wire::Unit) -> Result<bool, StoreError> {
        if self.waits_for_erasure(unit)? {
            return Ok(true);
        }
        if self.shard.transactions.lock_count() == 0 && self.entry.deferred.is_empty() {
            return Ok(false);
        }
        for (key, writes) in locks_of(unit) {
            if self.entry.deferred.contains(&key) || self.shard.transactions.conflicts(&key, writes) {
                return Ok(true);
            }
            // A transaction that saw the document may still commit, so nobody may see it expire yet.
            if self.shard.transactions.conflicts(&key, true)
                && !defect::has(Defect::TrustClocks)
                && self.stored(&key)?.is_some_and(|record| !record.is_visible(self.header.time_ms))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn publish(&mut self, event: Event) {
        self.header.has_tables = true;
        self.shard.transactions.update(&event);
        self.batch.events.push(event);
    }
}
