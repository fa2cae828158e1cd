//! Grants, extends and ends leases by the shard's time, and moves failed events to the dead letters.
//!
//! Job leases follow the same time as expiry, so they end early if most clocks jump ahead. After the clocks
//! are corrected, job leases last about a third longer for as long as the shard's time is still ahead.

use std::collections::BTreeSet;

use borough_node_storage::store::StoreError;
use borough_proto::data::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::limits::PAGE_BYTES_MAX;
use borough_proto::wire::{self, LeaseOutcome};

use super::delivery::Verdict;
use super::jobs::STEP_BYTES;
use super::select::select;
use super::{Entry, Queue, WINDOW, first_listed_ms};
use crate::{Apply, View};

/// The pause after a dead letter was locked, or rejected by an index that was newer than it.
const DEAD_LETTER_RETRY_MS: u64 = 5000;
/// One log entry checks the documents of jobs until it has read this much.
const CHECKED_BYTES_MAX: u64 = PAGE_BYTES_MAX as u64;

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn pull(&mut self, mut queue: Queue, pull: &wire::Pull) -> Result<LeaseOutcome, StoreError> {
        let (now_ms, locked) = (self.header.time_ms, self.locked_jobs(&queue));
        let (window, overlay) = (self.shard.windows.of(&queue), &self.overlay);
        let selection = select(window, &queue, pull, now_ms, &locked, |range, limit| {
            overlay.first(range, limit, |_, stored| queue.decode_entry(stored))
        })?;
        let mut outcome =
            LeaseOutcome { until_ms: now_ms.saturating_add(pull.lease_ms), ..Default::default() };
        let mut read_bytes = 0;
        for &entry in &selection.ready {
            if read_bytes >= CHECKED_BYTES_MAX {
                break;
            }
            match self.verdict(&queue, &entry, &mut read_bytes)? {
                Verdict::Cancel => self.remove_entry(&mut queue, &entry)?,
                Verdict::WaitUntil(due_ms) => self.postpone(&mut queue, &entry.without_attempt(), due_ms)?,
                Verdict::Deliver => {
                    queue.delivered += u64::from(entry.lease == 0);
                    let (lease, repair) = (self.header.end_of(self.entry.index), self.header.repair);
                    let entry = Entry { lease, until_ms: outcome.until_ms, retry_ms: None, repair, ..entry };
                    self.store_entry(&queue, &entry);
                    outcome.leases.push(entry.last_lease());
                }
            }
        }
        let retried =
            outcome.leases.iter().filter(|lease| lease.attempt > 1).map(|lease| lease.hash).collect();
        self.reset_later_events(&mut queue, &retried)?;
        if !selection.ready.is_empty() {
            if queue.listed > 0 {
                // Later scans start past the engine's tombstones.
                queue.listed_from_ms = first_listed_ms(self.overlay.scan(queue.listed_range()))?.unwrap_or(0);
            }
            self.store_queue(Queue { first: selection.first, used_ms: now_ms, ..queue });
        }
        Ok(outcome)
    }

    pub(super) fn update_leases(
        &mut self,
        mut queue: Queue,
        update: &wire::UpdateLeases,
    ) -> Result<LeaseOutcome, StoreError> {
        let now_ms = self.header.time_ms;
        let until_ms = now_ms.saturating_add(update.extend_ms.unwrap_or(0));
        let mut outcome = LeaseOutcome { until_ms, ..Default::default() };
        let (retry_ms, mut moved_bytes) =
            (update.delay_ms.map(|delay_ms| until_ms.saturating_add(delay_ms)), 0);
        // Only a failure is followed by the subscription's `retryDelay`.
        let next_ms = retry_ms.or(update.unstarted.then_some(until_ms));
        // A time repair would take a job that is postponed now for one from before it.
        let (repair, retry_ms) = (self.header.repair, retry_ms.filter(|_| !self.header.repairing));
        for lease in update.leases.iter().take(WINDOW) {
            let entry = self.entry_with(&queue, lease)?.filter(|entry| entry.until_ms > now_ms);
            let entry = entry.map(|entry| if update.unstarted { entry.without_attempt() } else { entry });
            match (entry, retry_ms) {
                (Some(entry), _) if update.extend_ms.is_none() => self.remove_entry(&mut queue, &entry)?,
                (Some(entry), Some(due_ms)) if queue.can_postpone(&entry) && moved_bytes < STEP_BYTES => {
                    moved_bytes += entry.bytes;
                    self.postpone(&mut queue, &entry, due_ms)?;
                }
                (Some(entry), _) => {
                    self.store_entry(&queue, &Entry { until_ms, retry_ms: next_ms, repair, ..entry })
                }
                (None, _) => {}
            }
            outcome.accepted.push(entry.is_some());
        }
        self.store_queue(Queue { used_ms: now_ms, ..queue });
        Ok(outcome)
    }

    /// Forgets the ended leases of the ids in `failed`: no worker got past their failed event to try the later ones.
    fn reset_later_events(&mut self, queue: &mut Queue, failed: &BTreeSet<u64>) -> Result<(), StoreError> {
        if failed.is_empty() {
            return Ok(());
        }
        let (window, overlay) = (self.shard.windows.of(queue), &self.overlay);
        window.load(queue, 0, |range, limit| {
            overlay.first(range, limit, |_, stored| queue.decode_entry(stored))
        })?;
        for entry in window.entries_of(failed) {
            if entry.lease != 0 && entry.until_ms <= self.header.time_ms {
                queue.delivered = queue.delivered.saturating_sub(1);
                self.store_entry(queue, &Entry { retry_ms: entry.retry_ms, ..entry.undelivered() });
            }
        }
        Ok(())
    }

    /// The entry whose last lease is `lease`.
    fn entry_with(&self, queue: &Queue, lease: &wire::Lease) -> Result<Option<Entry>, StoreError> {
        Ok(self.find_entry(queue, lease.event, lease.hash)?.filter(|entry| entry.lease == lease.id))
    }

    pub(super) fn dead_letters(
        &mut self,
        mut queue: Queue,
        letters: &wire::DeadLetters,
    ) -> Result<LeaseOutcome, StoreError> {
        let (mut outcome, mut moved) = (LeaseOutcome::default(), BTreeSet::new());
        if letters.collection != queue.info.dead_letters || letters.collection == queue.info.collection {
            return Ok(outcome);
        }
        let (locked, mut read_bytes) = (self.locked_jobs(&queue), 0);
        for item in &letters.items {
            let entry = self.entry_with(&queue, &item.lease.unwrap_or_default())?;
            // An erasure resets the attempts, because the letter may have been rendered before it.
            let is_due = |entry: &Entry| {
                entry.until_ms <= self.header.time_ms && !entry.cancelled && entry.attempts > 0
            };
            let Some(entry) = entry.filter(is_due) else { continue };
            if locked.contains(&entry) || read_bytes >= CHECKED_BYTES_MAX {
                continue;
            }
            if self.verdict(&queue, &entry, &mut read_bytes)? == Verdict::Cancel {
                self.remove_entry(&mut queue, &entry)?;
                moved.insert(entry.hash);
                continue;
            }
            let stored = self.put_dead_letter(letters, item)?;
            if stored {
                self.remove_entry(&mut queue, &entry)?;
                moved.insert(entry.hash);
            } else {
                let until_ms = self.header.time_ms.saturating_add(DEAD_LETTER_RETRY_MS);
                self.store_entry(
                    &queue,
                    &Entry { lease: self.header.end_of(self.entry.index), until_ms, ..entry },
                );
            }
            outcome.accepted.push(stored);
        }
        self.reset_later_events(&mut queue, &moved)?;
        self.store_queue(queue);
        Ok(outcome)
    }

    fn put_dead_letter(
        &mut self,
        letters: &wire::DeadLetters,
        item: &wire::dead_letters::Item,
    ) -> Result<bool, StoreError> {
        let flags = if item.omit_key { 0 } else { DOCUMENT_ADD_ID | DOCUMENT_ADD_SORT };
        let put = wire::Put { document: item.document.clone(), flags };
        let op = wire::Op {
            collection: letters.collection,
            id: item.id.clone(),
            sort: Some(item.sort.clone()),
            ttl_ms: letters.ttl_ms,
            action: Some(wire::op::Action::Put(put)),
            ..Default::default()
        };
        self.apply_op(op)
    }
}
