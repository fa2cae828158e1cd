//! Log cleaning: copies live records forward so that a few of them cannot keep old segments forever.
//!
//! The log is kept to about twice its live data plus a few segments. Beyond that, the oldest segment becomes
//! the victim. Its live records are added to the next batches, at most [`CHUNK`] bytes per batch, so that
//! they delay no write for long. Little more than one segment is copied per rotation.

use std::sync::Arc;

use super::index::{Group, Loc};
use super::ledger::Ledger;
use super::log::Shared;
use super::queue::{Change, Op};
use super::record::Record;
use super::segment::Segment;
use super::{ReplicaId, WalError};

/// Bytes copied forward in one batch; one larger record goes alone.
const CHUNK: u64 = 256 << 10;
/// Segments allowed beyond twice the live data.
const SLACK: u64 = 2;

/// A live record to be copied forward.
#[derive(Debug)]
pub(super) struct Move {
    pub group: Arc<Group>,
    pub record: Record,
}

/// What to copy next.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub moves: Vec<Move>,
    /// Bytes of their frames.
    pub bytes: u64,
}

#[derive(Debug)]
struct Victim {
    sequence: u64,
    /// Replicas that still have to be scanned.
    replicas: Vec<ReplicaId>,
    /// The next index to scan in the last of `replicas`.
    cursor: u64,
}

#[derive(Debug, Default)]
pub(super) struct Cleaner {
    victim: Option<Victim>,
    moved_bytes: u64,
}

impl Cleaner {
    pub fn is_busy(&self) -> bool {
        self.victim.is_some()
    }

    pub fn rotated(&mut self) {
        self.moved_bytes = 0;
    }

    /// Picks a victim if there are too many segments and this rotation's copy budget is not used up.
    pub fn choose(&mut self, ledger: &Ledger, segment_bytes: u64) {
        let allowed = SLACK + 2 * ledger.live_bytes() / segment_bytes;
        let within_budget = self.moved_bytes <= segment_bytes / 4;
        if within_budget && ledger.needed() as u64 > allowed {
            self.choose_oldest(ledger);
        }
    }

    /// Makes the oldest segment the victim, unless there is one. It must not be the active segment.
    pub fn choose_oldest(&mut self, ledger: &Ledger) {
        if self.victim.is_none() {
            let sequence = ledger.oldest();
            self.victim = Some(Victim { sequence, replicas: ledger.replicas_in(sequence), cursor: 0 });
        }
    }

    /// Reads the next records to copy. If a record's header is corrupt, pushes an operation onto `ops` that
    /// marks its replica as damaged (I10).
    pub fn plan(
        &mut self,
        ledger: &Ledger,
        shared: &Shared,
        ops: &mut std::collections::VecDeque<Op>,
    ) -> Result<Plan, WalError> {
        let mut plan = Plan::default();
        let Some(victim) = &mut self.victim else { return Ok(plan) };
        let segment = ledger.segment(victim.sequence);
        while let Some(&replica) = victim.replicas.last().filter(|_| plan.bytes < CHUNK) {
            let group = shared.groups.lock().get(&replica).cloned();
            let (Some(group), Some(segment)) = (group, segment) else {
                victim.replicas.pop();
                continue;
            };
            let (found, next) = live_in(&group, victim.sequence, victim.cursor, CHUNK - plan.bytes);
            victim.cursor = next.unwrap_or(0);
            if next.is_none() {
                victim.replicas.pop();
            }
            match read(segment, &group, &found, &mut plan) {
                Ok(()) => {}
                Err(WalError::Damaged(damage)) => {
                    tracing::error!(%replica, %damage, "damaged log record; stopping the replica");
                    group.damage.get_or_init(|| damage.clone());
                    ops.push_front(Op::new(group, Change::Damage(damage), None, None));
                    if next.is_some() {
                        victim.replicas.pop();
                        victim.cursor = 0;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if victim.replicas.is_empty() {
            self.victim = None;
        }
        self.moved_bytes += plan.bytes;
        Ok(plan)
    }
}

/// Finds the records of `group` in the segment, starting at index `from`: at least one, and up to
/// `bytes_max`. Also returns the index to continue from, if any remain.
fn live_in(group: &Group, sequence: u64, from: u64, bytes_max: u64) -> (Vec<(u64, Loc)>, Option<u64>) {
    let view = group.view.lock();
    let start = from.max(view.durable.first);
    let skipped = usize::try_from(start - view.durable.first).unwrap_or(usize::MAX);
    let (mut found, mut bytes) = (Vec::new(), 0);
    for (index, loc) in (start..).zip(view.durable.locs.iter().skip(skipped)) {
        if loc.segment != sequence {
            continue;
        }
        if bytes >= bytes_max {
            return (found, Some(index));
        }
        bytes += u64::from(loc.len);
        found.push((index, *loc));
    }
    (found, None)
}

fn read(
    segment: &Segment,
    group: &Arc<Group>,
    found: &[(u64, Loc)],
    plan: &mut Plan,
) -> Result<(), WalError> {
    let mut records = Vec::with_capacity(found.len());
    for &(index, loc) in found {
        match segment.read_records(group.replica, index, &[loc], &mut records) {
            Ok(()) => {}
            // Keep its index and term, which the replica needs to vote.
            Err(WalError::Damaged(damage)) => {
                let Some(term) = segment.term_at(loc) else { return Err(WalError::Damaged(damage)) };
                tracing::error!(%damage, "damaged log record; dropping its payload");
                group.damage.get_or_init(|| damage);
                records.push(Record { index, term, payload: bytes::Bytes::new() });
            }
            Err(error) => return Err(error),
        }
    }
    plan.bytes += records.iter().map(|record| super::frame::frame_bytes(record.payload.len())).sum::<u64>();
    plan.moves.extend(records.into_iter().map(|record| Move { group: Arc::clone(group), record }));
    Ok(())
}
