//! Makes bulk writes, such as those of an import or a write by filter, give way to other requests.
//!
//! A shard applies its log in order, so a request waits for all entries before it. While the node has other requests, the
//! bulk writes of a shard may therefore have only one [step](crate::base::pace::Pacer::log_step) of work in the log
//! together. A batch that costs more is written in several entries. Without other requests, nothing waits.

#[cfg(test)]
mod tests;

use std::time::Duration;

use borough_proto::wire::{self, Fault, FaultCode, Outcome};
use tokio::time::{Instant, sleep, timeout};

use super::{Entry, Host, Leader, coordinator};
use crate::base::pace::IDLE_TIMES_MAX;
use crate::shard::Shard;
use crate::shard::throttle::STEP_PERMITS;

/// A batch with no more time than the routers' default deadline is a request, for which somebody waits.
const REQUEST_DEADLINE_MAX: Duration = Duration::from_secs(10);
/// One attempt's longest wait for its turn. It ends before the sender suspects this node.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A write that takes longer probably waits for a lock, and must not hold up the others.
const TURN_MAX: Duration = Duration::from_secs(1);
/// What storing a document or an index row takes, beyond the shard's estimate of the work on its JSON.
const KEY: Duration = Duration::from_micros(8);
/// Every part of a costlier write would still exceed a step by far, and the leader would have to rehearse each. Only the
/// limits on unapplied work hold it back.
const COST_MAX: Duration = Duration::from_millis(100);
/// Each entry has a cost of its own, and repeats the results of the whole batch.
const ENTRIES_MAX: usize = 8;
/// The fewest documents to which a write by filter is shortened. Each entry stores an idempotency record.
const OPERATIONS_MIN: usize = 24;
/// The longest rest after a bulk write.
const REST_MAX: Duration = Duration::from_millis(50);

fn has_time(deadline: Instant) -> bool {
    Instant::now() + REQUEST_DEADLINE_MAX < deadline
}

/// Whether `command` is part of a job, as opposed to a request that jobs give way to.
pub(crate) fn is_bulk(shard: &Shard, command: &wire::Command, deadline: Instant) -> bool {
    let throttle = &shard.machine.throttle;
    let is_by_filter = command.units.iter().any(|unit| unit.filter.is_some());
    if is_by_filter || (command.units.len() > 1 && has_time(deadline)) {
        throttle.note_job();
        return true;
    }
    // A batch may have only one item for this shard. An import would otherwise give way to itself.
    has_time(deadline) && throttle.has_job()
}

/// About how long applying `command` takes.
async fn cost_of(leader: &Leader, command: &wire::Command) -> Duration {
    let estimate = leader.shard.estimate(&leader.map(), &leader.node().config.limits, command).await;
    let indexes = leader.machine().indexes.load();
    let ops = command.units.iter().flat_map(|unit| &unit.ops);
    let keys: usize = ops.map(|op| 1 + indexes.of(op.collection).count()).sum();
    Duration::from_nanos(estimate.map_or(0, |estimate| estimate.cost as u64)) + KEY * keys as u32
}

/// Lets a write by filter that costs several `steps` end after the first. Its sender makes new batches of the rest.
fn shorten(leader: &Leader, command: &mut wire::Command, steps: f64) {
    let [wire::Unit { ops, filter: Some(filter), .. }] = command.units.as_mut_slice() else { return };
    let indexes = leader.machine().indexes.load();
    // Documents that refer to each other, or trade unique values, may be writable only together.
    let is_entangled =
        |op: &wire::Op| indexes.is_guarded(op.collection) || coordinator::has_claims(&indexes, op);
    if steps > 1.0 && !ops.first().is_some_and(is_entangled) {
        filter.operations_max = Some(((ops.len() as f64 / steps) as usize).max(OPERATIONS_MIN) as u32);
    }
}

/// Like [`coordinator::write`], for a command that [`is_bulk`].
///
/// # Errors
/// Also `Contended`, if its turn has not come and its sender has time to try again.
pub(crate) async fn write(
    leader: &Leader,
    mut command: wire::Command,
    deadline: Instant,
) -> Result<Entry, Fault> {
    let node = leader.node();
    if !node.admission.gives_way() {
        return coordinator::write(leader, command, deadline).await;
    }
    let share = node.admission.pacer.note_work().share;
    let cost = cost_of(leader, &command).await;
    if cost > COST_MAX {
        return coordinator::write(leader, command, deadline).await;
    }
    let steps = cost.div_duration_f64(node.admission.pacer.log_step());
    let permits = (steps.min(1.0) * f64::from(STEP_PERMITS)).ceil() as u32;
    let wait = WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 4);
    let turn = timeout(wait, leader.machine().throttle.turns.acquire_many(permits)).await;
    if turn.is_err() && has_time(deadline) {
        let why = "bulk writes wait for the shard's other requests";
        return Err(Fault::new(FaultCode::Contended, why).with_outcome(Outcome::NotApplied));
    }
    shorten(leader, &mut command, steps);
    let entries = (steps.ceil() as usize).min(ENTRIES_MAX).min(command.units.len()).max(1);
    let units_max = command.units.len().div_ceil(entries);
    let leader = if entries > 1 { &leader.admitting(&command)? } else { leader };
    let started = Instant::now();
    let mut writing = Box::pin(coordinator::write_in_rounds(leader, command, units_max, deadline));
    let Ok(written) = timeout(TURN_MAX, &mut writing).await else {
        drop(turn);
        return writing.await;
    };
    // The requests that have queued up behind it catch up, and get more time while they suffer.
    let entry =
        if steps > entries as f64 { cost.min(started.elapsed()) / entries as u32 } else { Duration::ZERO };
    let idle = cost.min(started.elapsed()).mul_f64((share.recip() - 1.0).min(IDLE_TIMES_MAX));
    let rest = entry.div_f64(share).max(idle).min(REST_MAX).min(wait);
    if !rest.is_zero() {
        sleep(rest).await;
    }
    written
}
