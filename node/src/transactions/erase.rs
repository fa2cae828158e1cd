//! Drives an erasure once its documents are deleted: through the id's shard, all other shards, and the claims.
//!
//! Each shard keeps its own progress (`state::erase`), so any leader can continue for the next request.
//!
//! The stored response of a transaction across shards can hold the id's documents in any shard. An erasure
//! therefore needs a leader in every shard before it can finish.

use std::time::Duration;

use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Fault, FaultCode, Outcome, op::Action, step::Kind};
use borough_proto::{ClusterMap, ShardId};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::{Host, Leader, claims};
use crate::shard::sweep::deleted_collections;
use crate::state::txn::{state_of, step_unit};

/// A request works for this long, or for a third of its time, and then answers that it is not done.
const WORK_MAX: Duration = Duration::from_millis(500);
/// Shards that are asked at a time.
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

/// Continues after the `reply` to the deletion, and clears its `more` at the end. Returns the last entry's index, or 0.
///
/// # Errors
/// A fault with an unknown outcome, because the documents are deleted. A resend continues.
pub(crate) async fn proceed(
    leader: &Leader,
    erase: wire::Erase,
    reply: &mut wire::CommandReply,
    deadline: Instant,
) -> Result<u64, Fault> {
    let deleted = reply.units.first_mut().and_then(|unit| unit.ops.first_mut());
    let Some(deleted) = deleted.filter(|op| op.more && op.version != 0) else { return Ok(0) };
    let now = Instant::now();
    let pause_at = now + WORK_MAX.min(deadline.saturating_duration_since(now) / 3);
    let run = Run { leader, erase: wire::Erase { began: deleted.version, ..erase }, pause_at, deadline };
    let finished = run.advance().await.map_err(|fault| fault.with_outcome(Outcome::Unknown))?;
    deleted.more = finished.is_none();
    Ok(finished.unwrap_or(0))
}

/// A step covers the deleted collections that its shard has closed. The shard may not have heard of a recent deletion,
/// or of one below format 4, so the same entry closes them first.
fn units_of(map: &ClusterMap, erase: wire::Erase) -> Vec<wire::Unit> {
    let ids =
        deleted_collections(map).into_iter().map(|ids| wire::IdRange { start: ids.start, end: ids.end });
    let close = wire::CloseDeleted { ids: ids.collect(), ..Default::default() };
    let close = (!close.ids.is_empty()).then_some(Kind::CloseDeleted(close));
    close.into_iter().chain([Kind::Erase(erase)]).map(|kind| step_unit(wire::Txn::default(), kind)).collect()
}

/// One request's part of an erasure.
struct Run<'a> {
    leader: &'a Leader,
    erase: wire::Erase,
    pause_at: Instant,
    deadline: Instant,
}

impl Run<'_> {
    /// Returns the index of the entry that finished the erasure, if it got that far.
    async fn advance(&self) -> Result<Option<u64>, Fault> {
        let home = self.leader.id();
        if !self.erase_in(home).await? {
            return Ok(None);
        }
        let mut others: Vec<_> = self.leader.map().shards().iter().map(|info| ShardId(info.id)).collect();
        others.retain(|&shard| shard != home);
        let mut is_done = true;
        for shards in others.chunks(PARALLEL_MAX) {
            let calls: Vec<_> = shards.iter().map(|&shard| self.erase_in(shard)).collect();
            is_done &= !try_join_all(calls).await?.contains(&false);
        }
        if !is_done || !self.clean_claims().await? {
            return Ok(None);
        }
        let (state, index) = self.step(home, wire::Erase { finish: true, ..self.erase.clone() }).await?;
        Ok((state == Some(State::Committed)).then_some(index))
    }

    /// Takes at least one step. Returns whether the shard has no copy left.
    async fn erase_in(&self, shard: ShardId) -> Result<bool, Fault> {
        let elsewhere = shard != self.leader.id();
        loop {
            let erase = wire::Erase { elsewhere, key: None, ..self.erase.clone() };
            let (state, _) = self.step(shard, erase).await?;
            if state != Some(State::Pending) || Instant::now() >= self.pause_at {
                return Ok(state == Some(State::Committed));
            }
        }
    }

    /// A shard that was split or merged has no state to report. The next request asks its successors.
    async fn step(&self, shard: ShardId, erase: wire::Erase) -> Result<(Option<State>, u64), Fault> {
        let units = units_of(&self.leader.map(), erase);
        let (reply, index) = if shard == self.leader.id() {
            let mut command = wire::Command { units, ..Default::default() };
            self.leader.propose(&mut command, self.deadline).await?
        } else {
            Box::pin(self.leader.send(shard, wire::Steps { units, ..Default::default() }, self.deadline))
                .await?
        };
        Ok((reply.units.last().filter(|unit| unit.step.is_some()).map(state_of), index))
    }

    /// Claims name the values that the documents had. Returns whether the released ones are gone.
    async fn clean_claims(&self) -> Result<bool, Fault> {
        let map = self.leader.map();
        let mut indexes = Vec::new();
        for &collection in &self.erase.collections {
            indexes
                .extend(map.indexes_of(collection).filter(|index| index.has_claims()).map(|index| index.id));
        }
        for index in indexes {
            loop {
                let cleaning =
                    Box::pin(claims::clean(self.leader, index, self.leader.shard.group.state.applied()));
                let Ok(more) = timeout_at(self.deadline, cleaning).await else {
                    return Err(Fault::new(FaultCode::DeadlineExceeded, "the deadline passed"));
                };
                if !more? {
                    break;
                }
                if Instant::now() >= self.pause_at {
                    return Ok(false);
                }
            }
        }
        Ok(true)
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
        let erase = || Kind::Erase(wire::Erase::default());
        let ids = vec![wire::IdRange { start: 1, end: 3 }];
        assert_eq!(kinds(1), [erase()]);
        assert_eq!(kinds(3), [Kind::CloseDeleted(wire::CloseDeleted { ids, ..Default::default() }), erase()]);
        let command = wire::Command { units: units(3), ..Default::default() };
        assert_eq!(allowed_until(&command), wire::DiskLevel::Full);
    }
}
