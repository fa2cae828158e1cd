//! Chooses the events of a pull. The leader runs this before a pull is proposed, and apply runs it again.

use std::collections::{BTreeMap, BTreeSet};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::limits::{PAGE_BYTES_MAX, RETRY_DELAY_MAX};
use borough_proto::wire;

use super::window::{SEARCH_STEP, Sleep, Window};
use super::{Entry, LockedJobs, Queue, oldest_listed_ms};
use crate::{Memory, View};

/// The most dead letters in one log entry.
const DEAD_LETTERS_MAX: usize = 100;
/// When to look at a locked job again. An abort does not change the queue, so it wakes no waiting pull.
const LOCKED_RETRY_MS: u64 = 50;

/// What a pull finds.
#[derive(Debug, Default)]
pub struct Selection {
    /// The events to deliver, in order, each with the number of its next attempt.
    pub ready: Vec<Entry>,
    pub ready_bytes: u64,
    /// Events that have failed their last attempt.
    pub exhausted: Vec<Entry>,
    /// Jobs that were cancelled during a lease that has ended.
    pub cancelled: Vec<wire::Lease>,
    pub leased: u64,
    /// When the next lease or retry delay ends.
    pub retry_at_ms: Option<u64>,
    pub oldest_ms: Option<u64>,
    pub(super) first: u64,
}

/// What `pull` would find at `now_ms`, without the `locked` jobs. Only the pull itself reads documents, so it may find
/// that some have expired.
///
/// Apply will rely on what this adds to `memory`, so `memory`, `view` and `queue` must all be as one batch has left them.
pub fn peek<V: View + ?Sized>(
    memory: &mut Memory,
    view: &V,
    queue: &Queue,
    pull: &wire::Pull,
    now_ms: u64,
    locked: &LockedJobs,
) -> Result<Selection, StoreError> {
    let window = memory.windows().of(queue);
    let found = select(window, queue, pull, now_ms, locked, |range, limit| {
        view.scan(range, false).take(limit).map(|stored| queue.decode_entry(stored?.1)).collect()
    })?;
    let is_open = !queue.is_seeking() && !queue.removed && queue.missing == 0;
    if is_open && pull.max > 0 && found.ready.is_empty() && queue.held_back() > 0 {
        window.stall();
    }
    let oldest_ms = found.oldest_ms.into_iter().chain(oldest_listed_ms(view, queue)?).min();
    Ok(Selection { oldest_ms, ..found })
}

/// Reads only entries that `window` lacks, and only until it has all leases and enough ready events.
pub(super) fn select(
    window: &mut Window,
    queue: &Queue,
    pull: &wire::Pull,
    now_ms: u64,
    locked: &LockedJobs,
    read: impl Fn(KeyRange, usize) -> Result<Vec<Entry>, StoreError>,
) -> Result<Selection, StoreError> {
    let now_ms = if defect::has(Defect::ForgetLease) { now_ms.saturating_add(500) } else { now_ms };
    window.wake_until(now_ms);
    let mut count = (queue.delivered as usize).saturating_add(pull.max as usize).max(1);
    let mut step = SEARCH_STEP;
    loop {
        let has_more = window.load(queue, count, &read)?;
        let Some(oldest) = window.oldest() else { return Ok(Selection::default()) };
        let (first, oldest_ms) = (oldest.event, Some(oldest.stamp_ms));
        if queue.is_seeking() || queue.removed {
            return Ok(Selection { first, oldest_ms, ..Selection::default() });
        }
        let (mut selection, sleeps) = select_among(&window.awake(), queue, pull, now_ms, locked);
        if let Some(sleep) = window.sleep() {
            selection.leased += sleep.leased;
            selection.retry_at(sleep.until_ms);
        }
        for (hash, sleep) in sleeps {
            window.put_to_sleep(hash, sleep);
        }
        if !has_more || selection.fills(pull) {
            return Ok(Selection { first, oldest_ms, ..selection });
        }
        count = window.loaded() + step;
        step *= 2;
    }
}

/// An id is delivered only while none of its events is leased. Only its oldest event can fail an attempt, because
/// workers do not get to the others.
///
/// Also returns the hashes of the ids that give a pull nothing until some time, unless their entries change.
pub(super) fn select_among(
    entries: &[Entry],
    queue: &Queue,
    pull: &wire::Pull,
    now_ms: u64,
    locked: &LockedJobs,
) -> (Selection, BTreeMap<u64, Sleep>) {
    let (mut selection, mut sleeps) = (Selection::default(), BTreeMap::<u64, Sleep>::new());
    let (mut blocked, mut started, mut exhausted_bytes) = (BTreeSet::new(), BTreeSet::new(), 0);
    for entry in entries.iter().filter(|entry| entry.until_ms > now_ms) {
        blocked.insert(entry.hash);
        selection.leased += 1;
        selection.retry_at(entry.until_ms);
        let sleep = sleeps.entry(entry.hash).or_insert(Sleep { until_ms: u64::MAX, leased: 0 });
        *sleep = Sleep { until_ms: sleep.until_ms.min(entry.until_ms), leased: sleep.leased + 1 };
    }
    for entry in entries {
        if entry.cancelled {
            selection.cancelled.extend((entry.until_ms <= now_ms).then(|| entry.last_lease()));
            continue;
        }
        if blocked.contains(&entry.hash) {
            continue;
        }
        let is_oldest = started.insert(entry.hash);
        let has_failed = is_oldest && entry.attempts > 0;
        let backoff = || entry.until_ms.saturating_add(retry_delay_ms(queue, entry.attempts));
        let due_ms = entry.retry_ms.unwrap_or_else(backoff);
        if locked.contains(entry) {
            blocked.insert(entry.hash);
            selection.retry_at(now_ms.saturating_add(LOCKED_RETRY_MS));
        } else if has_failed && (1..=entry.attempts).contains(&queue.info.max_attempts) {
            blocked.insert(entry.hash);
            if selection.exhausted.len() < DEAD_LETTERS_MAX && exhausted_bytes < u64::from(PAGE_BYTES_MAX / 2)
            {
                exhausted_bytes += entry.bytes;
                selection.exhausted.push(*entry);
            }
        } else if (has_failed || entry.retry_ms.is_some()) && due_ms > now_ms {
            blocked.insert(entry.hash);
            selection.retry_at(due_ms);
            if is_oldest {
                sleeps.insert(entry.hash, Sleep { until_ms: due_ms, leased: 0 });
            }
        } else if !selection.fills(pull) && queue.missing == 0 {
            let attempts = if has_failed { entry.attempts.saturating_add(1) } else { 1 };
            selection.ready_bytes += entry.bytes;
            selection.ready.push(Entry { attempts, ..*entry });
        }
    }
    // Every peek must find the cancelled jobs until they are removed.
    for lease in &selection.cancelled {
        sleeps.remove(&lease.hash);
    }
    (selection, sleeps)
}

fn retry_delay_ms(queue: &Queue, failures: u32) -> u64 {
    let factor = 2_u64.saturating_pow(failures.saturating_sub(1));
    queue.info.retry_delay_ms.saturating_mul(factor).min(RETRY_DELAY_MAX.as_secs() * 1000)
}

impl Selection {
    fn fills(&self, pull: &wire::Pull) -> bool {
        self.ready.len() >= pull.max as usize || self.ready_bytes >= pull.bytes_max.min(PAGE_BYTES_MAX.into())
    }

    fn retry_at(&mut self, time_ms: u64) {
        self.retry_at_ms = Some(self.retry_at_ms.map_or(time_ms, |earlier| earlier.min(time_ms)));
    }
}
