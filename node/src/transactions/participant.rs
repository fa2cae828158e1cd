//! Serves the steps that other shards' leaders send: prepares, resolves and inquiries.

use std::time::Duration;

use borough_net::load::costly::in_place;
use borough_proto::NodeId;
use borough_proto::data::work::effort::REQUEST_PASSES;
use borough_proto::rest::http_api::TIME_AHEAD_MS_MAX;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_state::txn::{self, LockSet, in_state, locks_of};
use prost::Message as _;
use tokio::time::Instant;

use super::{Entry, Host};
use crate::shard::locks::{Purpose, QUEUE_MAX, Ticket};

/// The longest wait for locks. It ends before the sender suspects this node, so the outcome stays known.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Waiting ends this long before the deadline, so that the sender still hears that nothing was applied.
const REPLY_MARGIN: Duration = Duration::from_millis(50);
/// Locked documents above which a shard refuses prepares (I8), times the shard's limit factor.
const LOCKS_MAX: u64 = 16_384;
/// Locks that one entry resolves. Each takes one of the entry's 65,536 positions for change records.
const RESOLVED_LOCKS_MAX: usize = 32_768;

pub(super) fn contended() -> Fault {
    Fault::new(FaultCode::Contended, "a document is locked by another transaction")
}

pub(super) fn quiescing() -> Fault {
    Fault::new(FaultCode::Contended, "the shard is about to be split or merged")
}

pub(super) fn merge_locks<'u>(units: impl IntoIterator<Item = &'u wire::Unit>) -> LockSet {
    let mut merged = LockSet::new();
    for (key, writes) in units.into_iter().flat_map(locks_of) {
        *merged.entry(key).or_default() |= writes;
    }
    merged
}

/// Includes the targets that the units will probably lock. Otherwise a stream of prepares could starve a target's writer.
fn locks_with_targets(host: &impl Host, units: &[&wire::Unit]) -> LockSet {
    let (mut locks, indexes) = (merge_locks(units.iter().copied()), host.machine().indexes.load_full());
    if indexes.has_references() {
        for unit in units {
            for target in in_place(unit.encoded_len() * REQUEST_PASSES, || indexes.targets_of(&unit.ops)) {
                locks.entry(target).or_default();
            }
        }
    }
    locks
}

/// How a call waits for locks.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    /// The time of its first attempt.
    pub began: Instant,
    pub until: Instant,
}

impl Wait {
    pub fn new(age_ms: u32, deadline: Instant) -> Self {
        let now = Instant::now();
        Self {
            began: now.checked_sub(Duration::from_millis(age_ms.into())).unwrap_or(now),
            until: deadline - REPLY_MARGIN.min(deadline.saturating_duration_since(now) / 4),
        }
    }
}

/// Waits in this shard's queue.
pub(super) async fn acquire(
    host: &impl Host,
    purpose: Purpose,
    locks: LockSet,
    wait: Wait,
) -> Result<Ticket<'_>, Fault> {
    let mut ticket = host.machine().locks.request(wait.began, purpose, locks).ok_or_else(|| Fault {
        retry_after_ms: 1000,
        ..Fault::new(FaultCode::Contended, format!("{QUEUE_MAX} requests are waiting for the same document"))
    })?;
    if !ticket.is_granted() {
        metrics::counter!("borough_lock_waits_total").increment(1);
        let until = wait.until.min(Instant::now() + WAIT_MAX);
        tokio::time::timeout_at(until, ticket.granted()).await.map_err(|_| contended())?;
    }
    Ok(ticket)
}

/// Proposes the steps that cannot be answered from memory.
///
/// # Errors
/// Why they were not applied in time.
pub async fn serve(host: &impl Host, steps: wire::Steps, deadline: Instant) -> Result<Entry, Fault> {
    if host.map().is_lost(NodeId(steps.node)) {
        return Err(Fault::new(FaultCode::Invalid, format!("node {} was removed by a revival", steps.node)));
    }
    let mut replies =
        steps.units.iter().map(|unit| answer_from_memory(host, unit)).collect::<Result<Vec<_>, _>>()?;
    let mut tickets = Vec::new();
    if steps.wait {
        let open = steps.units.iter().zip(&replies).filter(|(_, reply)| reply.is_none());
        let locks = locks_with_targets(host, &Vec::from_iter(open.map(|(unit, _)| unit)));
        tickets.push(acquire(host, Purpose::Prepare, locks, Wait::new(steps.age_ms, deadline)).await?);
    } else {
        for (unit, reply) in steps.units.iter().zip(&mut replies) {
            let locks = locks_with_targets(host, &[unit]);
            match host
                .machine()
                .locks
                .request(Instant::now(), Purpose::Prepare, locks)
                .filter(Ticket::is_granted)
            {
                Some(ticket) => tickets.push(ticket),
                None => *reply = Some(txn::blocked(unit)),
            }
        }
    }
    let units = steps
        .units
        .into_iter()
        .zip(&replies)
        .filter_map(|(unit, reply)| reply.is_none().then_some(unit))
        .collect();
    let (applied, index) = propose_steps(host, units, deadline).await?;
    drop(tickets);
    let mut applied = applied.into_iter();
    let units = replies.into_iter().filter_map(|reply| reply.or_else(|| applied.next())).collect();
    let mut reply = wire::CommandReply { units, ..Default::default() };
    reply.omit_merged_documents();
    Ok((reply, index))
}

/// Proposes `units` in one entry, or in several if they resolve many locks. Returns the replies and the last index.
pub(super) async fn propose_steps(
    host: &impl Host,
    units: Vec<wire::Unit>,
    deadline: Instant,
) -> Result<(Vec<wire::UnitReply>, u64), Fault> {
    let entries = split(units, |unit| resolved_locks(host, unit));
    let (mut replies, mut last) = (Vec::new(), 0);
    for units in entries {
        let mut command = wire::Command { units, ..Default::default() };
        let (applied, index) = host.propose(&mut command, deadline).await?;
        debug_assert_eq!(applied.units.len(), command.units.len(), "replies to entry {index}");
        replies.extend(applied.units);
        last = index;
    }
    Ok((replies, last))
}

/// Groups `units` into entries, in order.
fn split(units: Vec<wire::Unit>, resolves: impl Fn(&wire::Unit) -> usize) -> Vec<Vec<wire::Unit>> {
    let (mut entries, mut locks) = (Vec::<Vec<wire::Unit>>::new(), 0);
    for unit in units {
        let own = resolves(&unit);
        locks += own;
        match entries.last_mut() {
            Some(entry) if locks <= RESOLVED_LOCKS_MAX => entry.push(unit),
            Some(_) | None => {
                locks = own;
                entries.push(vec![unit]);
            }
        }
    }
    entries
}

fn resolved_locks(host: &impl Host, unit: &wire::Unit) -> usize {
    let step = unit.step.as_ref().filter(|step| matches!(step.kind, Some(Kind::Resolve(_))));
    let Some(txn) = step.and_then(|step| step.txn) else { return 0 };
    host.machine().locks.table().prepared.get(&txn).map_or(0, |prepared| prepared.locks.len())
}

/// The replies of a shard that was split or merged. It was sealed without a prepare or a commit record (I16).
pub fn answer_for_gone(steps: &wire::Steps) -> wire::CommandReply {
    let answer = |unit: &wire::Unit| match unit.step.as_ref().and_then(|step| step.kind.as_ref()) {
        Some(Kind::Resolve(_)) => in_state(State::Pending),
        Some(Kind::Inquire(_)) => in_state(State::Aborted),
        _ => txn::blocked(unit),
    };
    wire::CommandReply { units: steps.units.iter().map(answer).collect(), ..Default::default() }
}

fn answer_from_memory(host: &impl Host, unit: &wire::Unit) -> Result<Option<wire::UnitReply>, Fault> {
    let locks = &host.machine().locks;
    let table = locks.table();
    let locks_max = LOCKS_MAX * host.machine().limit_factor();
    match unit.step.as_ref().and_then(|step| step.txn.zip(step.kind.as_ref())) {
        Some((_, Kind::Prepare(_))) if table.lock_count() as u64 >= locks_max => Err(Fault::new(
            FaultCode::Busy,
            format!("the shard has reached its limit of {locks_max} locked documents"),
        )),
        // A duplicate would wait for its own locks.
        Some((txn, Kind::Prepare(_))) => Ok(table.prepared.contains_key(&txn).then(|| txn::blocked(unit))),
        Some((txn, Kind::Inquire(asking))) => Ok(match table.decisions.get(&txn) {
            Some(decision) => Some(in_state(decision.outcome_for(asking))),
            None => locks.running.lock().contains(&txn).then(|| in_state(State::Pending)),
        }),
        Some((_, Kind::CloseDeleted(close))) if host.map().epoch() < close.map_epoch => {
            Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"))
        }
        // A close is proposed even if it changes nothing, which proves that the node with this map leads.
        Some((_, Kind::Resolve(_) | Kind::CloseDeleted(_))) => Ok(None),
        Some((_, Kind::RepairTime(step)))
            if step.time_ms.abs_diff(crate::base::clock::now_ms()) > TIME_AHEAD_MS_MAX =>
        {
            Err(Fault::new(FaultCode::NotFresh, "this node's time differs from the repair's"))
        }
        Some((_, Kind::RepairTime(_))) => Ok(None),
        Some((_, Kind::Erase(erase))) if erase.elsewhere => Ok(None),
        Some((_, Kind::CloseIndex(id))) => {
            // A definition that is missing may not be applied here yet.
            let is_closed = host.machine().indexes.load().by_id(*id).is_some_and(|index| index.info.closed);
            Ok(is_closed.then(|| in_state(State::Committed)))
        }
        _ => Err(Fault::new(FaultCode::Invalid, "expected a prepare, a resolve or an inquiry")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_resolves_a_bounded_number_of_locks() {
        let sizes = |count: usize, locks: usize| -> Vec<usize> {
            split(vec![wire::Unit::default(); count], |_| locks).iter().map(Vec::len).collect()
        };
        assert!(sizes(0, 1).is_empty());
        assert_eq!(sizes(1000, 0), [1000]);
        assert_eq!(sizes(9, RESOLVED_LOCKS_MAX / 4), [4, 4, 1]);
        assert_eq!(sizes(2, RESOLVED_LOCKS_MAX + 1), [1, 1]);
    }
}
