//! The steps in the coordinator's shard: rehearse, commit, inquire and forget.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, OpStatus, Txn};
use prost::Message;

use super::{Decision, Event, blocked, covers, in_state, operation_count};
use crate::apply::begin_trial;
use crate::dedup::KeyUse;
use crate::index::Indexes;
use crate::{Apply, Header, View, excess_returns, keys, refused_at};

/// Predicts what a unit does to unique values, without changing anything. It takes two steps, so that the caller can
/// choose a thread for the second.
pub struct Rehearsal<'a, V: View + ?Sized> {
    apply: Apply<'a, V>,
    unit: &'a wire::Unit,
    /// See [`Apply::effort`].
    pub effort: usize,
}

impl<'a, V: View + ?Sized> Rehearsal<'a, V> {
    pub fn new(view: &'a V, header: Header, indexes: Arc<Indexes>, unit: &'a wire::Unit) -> Self {
        let mut apply = begin_trial(view, header);
        apply.shard.indexes = indexes;
        let effort = apply.effort_of_units(std::slice::from_ref(unit), &BTreeMap::new());
        Self { apply, unit, effort }
    }

    /// Deducts its work from `budget`. It tests no rules, so an entry with the same budget refuses whatever it does.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn run(self, budget: &mut Option<u64>) -> Result<Option<Vec<wire::ValueChange>>, StoreError> {
        let Self { mut apply, unit, .. } = self;
        if let Some(idempotency) = &unit.idempotency
            && matches!(apply.look_up_key(idempotency, 0)?, KeyUse::Repeat(_))
        {
            return Ok(None);
        }
        apply.entry.budget.0 = *budget;
        let succeeds = apply.run(unit)?.iter().all(wire::OpReply::succeeded);
        *budget = apply.entry.budget.0;
        Ok(succeeds.then_some(apply.unit.changes))
    }
}

/// The replies to all `count` operations of a transaction, if one of those at `positions` was refused.
pub fn find_refusal(
    count: usize,
    positions: &[u32],
    replies: &[wire::OpReply],
) -> Option<Vec<wire::OpReply>> {
    let is_cause = |reply: &wire::OpReply| !reply.succeeded() && reply.status() != OpStatus::Aborted;
    let (number, cause) = replies.iter().enumerate().find(|(_, reply)| is_cause(reply))?;
    if cause.status() == OpStatus::Blocked {
        return Some(vec![cause.clone(); count]);
    }
    Some(refused_at(count, positions.get(number).map_or(0, |&position| position as usize), cause.clone()))
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn commit(
        &mut self,
        txn: Txn,
        commit: &wire::Commit,
        unit: &wire::Unit,
        claims: &[wire::Claim],
    ) -> Result<wire::UnitReply, StoreError> {
        let aborted =
            self.header.time_ms > txn.expires_ms || self.shard.transactions.decisions.contains_key(&txn);
        if aborted || self.is_locked(unit)? {
            return Ok(blocked(unit));
        }
        let is_own = |reply: &wire::OpReply| reply.status() == OpStatus::Unspecified;
        let positions: Vec<u32> = (0..)
            .zip(&commit.replies)
            .filter(|(_, reply)| is_own(reply))
            .map(|(position, _)| position)
            .collect();
        let before = self.begin_unit();
        self.unit.transaction = (!commit.participants.is_empty()).then_some(txn.nonce);
        let own = self.run(unit)?;
        let refusal = find_refusal(commit.replies.len(), &positions, &own);
        let mut ops = commit.replies.clone();
        ops.iter_mut().filter(|reply| is_own(reply)).zip(own).for_each(|(place, reply)| *place = reply);
        if let Some(ops) = refusal.or_else(|| excess_returns(&ops)) {
            self.end_unit(before, false);
            return Ok(wire::UnitReply { ops, ..Default::default() });
        }
        let (changes, conflicts) = (std::mem::take(&mut self.unit.changes), self.claim(claims)?);
        let claimed = conflicts.is_empty() && covers(&commit.expected, &changes);
        self.end_unit(before, claimed);
        if !claimed {
            let step = wire::StepReply { changes, conflicts, ..Default::default() };
            return Ok(wire::UnitReply { step: Some(Box::new(step)), ..blocked(unit) });
        }
        if !commit.participants.is_empty() {
            self.decide(Decision { txn, participants: commit.participants.clone() });
        }
        Ok(wire::UnitReply { ops, participants: commit.participants.clone(), ..in_state(State::Committed) })
    }

    /// The leader's rehearsal was refused. If the operations succeed by now, they must not apply without the others.
    pub(super) fn confirm_refusal(
        &mut self,
        rehearse: &wire::Rehearse,
        unit: &wire::Unit,
    ) -> Result<wire::UnitReply, StoreError> {
        if self.is_locked(unit)? {
            return Ok(blocked(unit));
        }
        let before = self.begin_unit();
        let refusal = find_refusal(operation_count(unit), &rehearse.positions, &self.run(unit)?);
        self.end_unit(before, refusal.is_none() && defect::has(Defect::ProposeHalf));
        Ok(refusal.map_or_else(|| blocked(unit), |ops| wire::UnitReply { ops, ..Default::default() }))
    }

    pub(super) fn inquire(&mut self, txn: Txn, participant: &wire::Participant) -> State {
        if let Some(decision) = self.shard.transactions.decisions.get(&txn) {
            return decision.outcome_for(participant);
        }
        if !defect::has(Defect::NoFence) {
            self.decide(Decision { txn, participants: Vec::new() });
        }
        State::Aborted
    }

    fn decide(&mut self, decision: Decision) {
        self.overlay.put(keys::transaction(keys::DECISION, decision.txn), decision.encode_to_vec().into());
        self.publish(Event::Decided(Arc::new(decision)));
    }

    /// Removes a commit or abort record. An abort record stays for as long as the commit could still be accepted.
    pub(crate) fn forget_decision(&mut self, txn: Txn) {
        let Some(decision) = self.shard.transactions.decisions.get(&txn) else { return };
        if !decision.participants.is_empty() || self.header.time_ms > txn.expires_ms {
            self.remove_decision(txn);
        }
    }

    /// Drops all abort records.
    pub(crate) fn forget_aborts(&mut self) {
        let aborts =
            self.shard.transactions.decisions.values().filter(|decision| decision.participants.is_empty());
        for txn in Vec::from_iter(aborts.map(|decision| decision.txn)) {
            self.remove_decision(txn);
        }
    }

    fn remove_decision(&mut self, txn: Txn) {
        self.overlay.remove(keys::transaction(keys::DECISION, txn));
        self.publish(Event::Forgotten(txn));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{Shard, delete, put, unit};

    #[test]
    fn a_rehearsal_may_see_a_document_that_its_header_has_not_counted() {
        let mut shard = Shard::default();
        let earlier = shard.header();
        shard.op(1, put("a", "{}"));
        for op in [delete("a"), put("a", r#"{"n":1}"#)] {
            let changes =
                Rehearsal::new(&shard.view, earlier, Arc::default(), &unit(vec![op])).run(&mut None).unwrap();
            assert_eq!(changes, Some(Vec::new()));
        }
    }
}
