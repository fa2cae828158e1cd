//! Coordinates an erasure across shards, once the id's documents are deleted.
//!
//! A **copy** is the body of a deleted document that a shard still stores, and a **step** is a log entry that removes
//! some copies (`node/state/src/maintenance/erase.rs`). The **owning shard** is the one that the id hashes to. Its leader:
//!
//! 1. removes the copies in the owning shard;
//! 2. removes the copies in all other shards, because the stored response of a transaction across shards can hold the
//!    id's documents in any shard. An erasure therefore needs a leader in every shard;
//! 3. deletes the claims of unique indexes on the values that the documents had;
//! 4. ends the erasure in the owning shard, which lets writes to the id resume.
//!
//! One request works for a bounded time, and the client repeats it until the erasure is done. Each shard stores its own
//! progress, so the next request continues where this one stopped, even under another leader.

use std::time::Duration;

use borough_net::exchange::backup::ERASED_EVERYWHERE;
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Fault, FaultCode, Outcome};
use borough_proto::{ClusterMap, CollectionId, ShardId};
use borough_state::txn::{state_of, step_unit};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::{Host, Leader, claims};
use crate::shard::sweep::deleted_collections;

/// A request works for this long, or for a third of its time, and then answers that it is not done.
const WORK_MAX: Duration = Duration::from_millis(500);
/// The most shards that take steps for one request at the same time.
const PARALLEL_MAX: usize = 128;

/// The erasure that a caller's command asks for.
pub(crate) fn requested_by(command: &wire::Command) -> Option<Box<wire::Erase>> {
    let unit = command.units.first()?;
    let op = unit.ops.first().filter(|op| matches!(&op.action, Some(Action::DeleteAll(all)) if all.erase))?;
    Some(Box::new(wire::Erase {
        id: op.id.clone(),
        scope: op.collection,
        collections: op.collections().collect(),
        key: unit.idempotency.clone(),
        ..Default::default()
    }))
}

/// Continues an erasure after its deletion was answered with `reply`. If the erasure finishes, this clears `more` in
/// `reply` and returns the log index of the last step. Otherwise it returns 0.
///
/// # Errors
/// A fault with an unknown outcome, because the documents are already deleted. A resend continues the erasure.
pub(crate) async fn proceed(
    leader: &Leader,
    erase: wire::Erase,
    reply: &mut wire::CommandReply,
    deadline: Instant,
) -> Result<u64, Fault> {
    let Some(deletion) = reply.units.first_mut().and_then(|unit| unit.ops.first_mut()) else { return Ok(0) };
    // `more` says that documents or copies are left. `version` identifies the erasure, once no document is left.
    let only_copies_are_left = deletion.more && deletion.version != 0;
    if !only_copies_are_left {
        return Ok(0);
    }
    let now = Instant::now();
    let work_time = WORK_MAX.min(deadline.saturating_duration_since(now) / 3);
    let erase = wire::Erase { began: deletion.version, ..erase };
    let request = ErasureRequest { leader, erase, pause_at: now + work_time, deadline };
    let last_index = request.run().await.map_err(|fault| fault.with_outcome(Outcome::Unknown))?;
    deletion.more = last_index.is_none();
    Ok(last_index.unwrap_or(0))
}

/// The units of one step's log entry.
///
/// A step covers only the deleted collections that its shard has closed. The shard may not have heard of a recent
/// deletion, or of one below format 4, and would keep the copies from that collection. The same entry therefore closes
/// all deleted collections first.
fn units_of(map: &ClusterMap, erase: wire::Erase) -> Vec<wire::Unit> {
    let deleted = deleted_collections(map);
    let mut units = Vec::new();
    if !deleted.is_empty() {
        let ids = deleted.into_iter().map(|ids| wire::IdRange { start: ids.start, end: ids.end }).collect();
        let close = wire::CloseDeleted { ids, ..Default::default() };
        units.push(step_unit(wire::Txn::default(), Kind::CloseDeleted(close)));
    }
    let named = map.collection_by_id(CollectionId(erase.scope)).map_or("", |info| info.name.as_str());
    let scope_name = if erase.scope == 0 { ERASED_EVERYWHERE } else { named }.to_owned();
    units.push(step_unit(wire::Txn::default(), Kind::Erase(wire::Erase { scope_name, ..erase })));
    units
}

/// How far a request has come with one phase of an erasure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PhaseOutcome {
    /// The phase has nothing left to remove.
    Finished,
    /// The next request has to continue the phase.
    Unfinished,
}

/// A shard's answer to one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepOutcome {
    /// Copies may be left in the shard.
    Pending,
    /// No copy is left in the shard after its log entry `index`.
    Done { index: u64 },
    /// Further steps are useless. Either the erasure has ended or timed out, and the next request starts over, or the
    /// shard was split or merged, and the next request asks its successors.
    Interrupted,
}

/// One request's part of an erasure.
struct ErasureRequest<'a> {
    /// The leader of the owning shard.
    leader: &'a Leader,
    /// What all steps have in common.
    erase: wire::Erase,
    /// From this time on, a phase that is not finished is left to the next request.
    pause_at: Instant,
    deadline: Instant,
}

impl ErasureRequest<'_> {
    /// Runs the phases in order. Returns the log index of the step that ended the erasure, if the request got that far.
    async fn run(&self) -> Result<Option<u64>, Fault> {
        let owner = self.leader.id();
        if self.erase_in(owner).await? == PhaseOutcome::Unfinished {
            return Ok(None);
        }
        if self.erase_in_other_shards().await? == PhaseOutcome::Unfinished {
            return Ok(None);
        }
        if self.delete_released_claims().await? == PhaseOutcome::Unfinished {
            return Ok(None);
        }
        let last_step = wire::Erase { finish: true, ..self.erase.clone() };
        match self.step(owner, last_step).await? {
            StepOutcome::Done { index } => Ok(Some(index)),
            StepOutcome::Pending | StepOutcome::Interrupted => Ok(None),
        }
    }

    /// Every shard gets a step, even after one is unfinished. A shard without steps would time out and lose its progress.
    async fn erase_in_other_shards(&self) -> Result<PhaseOutcome, Fault> {
        let owner = self.leader.id();
        let mut others: Vec<_> = self.leader.map().shards().iter().map(|info| ShardId(info.id)).collect();
        others.retain(|&shard| shard != owner);
        let mut outcome = PhaseOutcome::Finished;
        for shards in others.chunks(PARALLEL_MAX) {
            let calls: Vec<_> = shards.iter().map(|&shard| self.erase_in(shard)).collect();
            let outcomes = try_join_all(calls).await?;
            if outcomes.contains(&PhaseOutcome::Unfinished) {
                outcome = PhaseOutcome::Unfinished;
            }
        }
        Ok(outcome)
    }

    /// Takes steps in `shard` until no copy is left or the request has to pause. The first step is taken even after
    /// `pause_at`, so that every request makes progress.
    async fn erase_in(&self, shard: ShardId) -> Result<PhaseOutcome, Fault> {
        let elsewhere = shard != self.leader.id();
        loop {
            let erase = wire::Erase { elsewhere, key: None, ..self.erase.clone() };
            match self.step(shard, erase).await? {
                StepOutcome::Done { .. } => return Ok(PhaseOutcome::Finished),
                StepOutcome::Pending if Instant::now() < self.pause_at => {}
                StepOutcome::Pending | StepOutcome::Interrupted => return Ok(PhaseOutcome::Unfinished),
            }
        }
    }

    async fn step(&self, shard: ShardId, erase: wire::Erase) -> Result<StepOutcome, Fault> {
        let is_owner = shard == self.leader.id();
        assert!(is_owner || !erase.finish, "the last step of erasure {} went to shard {shard}", erase.began);
        let units = units_of(&self.leader.map(), erase);
        let (reply, index) = if is_owner {
            let mut command = wire::Command { units, ..Default::default() };
            self.leader.propose(&mut command, self.deadline).await?
        } else {
            let steps = wire::Steps { units, ..Default::default() };
            Box::pin(self.leader.send(shard, steps, self.deadline)).await?
        };
        // A shard that was split or merged reports no state.
        let state = reply.units.last().filter(|unit| unit.step.is_some()).map(state_of);
        Ok(match state {
            Some(State::Pending) => StepOutcome::Pending,
            Some(State::Committed) => StepOutcome::Done { index },
            Some(State::Aborted | State::Prepared) | None => StepOutcome::Interrupted,
        })
    }

    /// The claim of a unique index contains the indexed value, so that value would outlive its erased document.
    async fn delete_released_claims(&self) -> Result<PhaseOutcome, Fault> {
        for index in self.indexes_with_claims() {
            loop {
                let applied = self.leader.shard.group.state.applied();
                let cleaning = Box::pin(claims::clean(self.leader, index, applied));
                let Ok(cleaned) = timeout_at(self.deadline, cleaning).await else {
                    return Err(Fault::new(FaultCode::DeadlineExceeded, "the deadline passed"));
                };
                let has_more = cleaned?;
                if !has_more {
                    break;
                }
                if Instant::now() >= self.pause_at {
                    return Ok(PhaseOutcome::Unfinished);
                }
            }
        }
        Ok(PhaseOutcome::Finished)
    }

    /// The ids of the indexes that have claims, in the erasure's collections.
    fn indexes_with_claims(&self) -> Vec<u32> {
        let map = self.leader.map();
        let mut ids = Vec::new();
        for &collection in &self.erase.collections {
            ids.extend(map.indexes_of(collection).filter(|index| index.has_claims()).map(|index| index.id));
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transactions::reserve::allowed_until;

    #[test]
    fn a_step_first_closes_the_deleted_collections() {
        let units = |next_collection| {
            let map = ClusterMap::try_from(wire::ClusterMap { next_collection, ..Default::default() });
            units_of(&map.unwrap(), wire::Erase::default())
        };
        let kinds = |next| Vec::from_iter(units(next).into_iter().filter_map(|unit| unit.step?.kind));
        let erase = || Kind::Erase(wire::Erase { scope_name: "*".to_owned(), ..Default::default() });
        let ids = vec![wire::IdRange { start: 1, end: 3 }];
        assert_eq!(kinds(1), [erase()]);
        assert_eq!(kinds(3), [Kind::CloseDeleted(wire::CloseDeleted { ids, ..Default::default() }), erase()]);
        let command = wire::Command { units: units(3), ..Default::default() };
        assert_eq!(allowed_until(&command), wire::DiskLevel::Full);
    }
}
