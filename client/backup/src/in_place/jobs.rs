//! Finds out which delayed jobs of the changed documents have never run.
//!
//! A shard forgets a job once it is cancelled or acknowledged, but backups record every job that enters or leaves a
//! backlog. They are read in order, first up to the start of the interval, which gives the jobs that the documents had
//! then, and from there up to the present.
//!
//! A job has run if it left the queue and no change of its document removed it. That includes a job that became a dead
//! letter or that a seek discarded. Memory grows with the changed documents, not with the backlog.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use borough_proto::wire::{ChangeOrigin, ChangeRecord, CopyRecord};

/// The low bits of a position, which number the changes of one log entry.
const SLOT_BITS: u32 = 16;

/// What became of one document's jobs in one subscription.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fate {
    /// When the job that it had at the start was due.
    due_ms: Option<u64>,
    /// The position of the write whose job was the first to run since.
    ran: Option<u64>,
    /// It has a job now.
    pub is_pending: bool,
}

impl Fate {
    /// The time of the job that it had at the start, unless a job has run since.
    pub fn owed_ms(self) -> Option<u64> {
        self.due_ms.filter(|_| self.ran.is_none())
    }
}

/// A job in a backlog.
struct Job {
    /// The id that its subscription had then.
    subscription: u64,
    document: u64,
    /// The position of its write.
    written: u64,
    due_ms: u64,
    expires_ms: Option<u64>,
    /// A write has cancelled it. If a worker held it, its acknowledgement removes it once more.
    is_cancelled: bool,
}

/// Follows the delayed jobs of some documents, which it knows by the hashes of their keys.
#[derive(Default)]
pub struct Jobs {
    hasher: RandomState,
    /// The position of each document's last change since the start, or 0.
    documents: HashMap<u64, u64>,
    /// The ids of the live subscriptions, by their ids in the records.
    subscriptions: HashMap<u64, u64>,
    /// The live subscriptions that did not exist at the start. A document's first job counts in place of the one it had.
    newer: HashSet<u64>,
    backlog: HashMap<u64, Job>,
    /// By live subscription and document.
    fates: HashMap<(u64, u64), Fate>,
    has_started: bool,
}

impl Jobs {
    fn key(&self, id: &str, sort: Option<&str>) -> u64 {
        self.hasher.hash_one((id, sort))
    }

    pub fn follow_document(&mut self, id: &str, sort: Option<&str>) {
        self.documents.insert(self.key(id, sort), 0);
    }

    /// `earlier` is the id that the subscription of this name had at the start.
    pub fn follow_subscription(&mut self, live: u64, earlier: Option<u64>) {
        self.subscriptions.insert(earlier.unwrap_or(live), live);
        self.newer.extend(earlier.is_none().then_some(live));
    }

    pub fn is_newer(&self, subscription: u64) -> bool {
        self.newer.contains(&subscription)
    }

    pub fn fate(&self, subscription: u64, id: &str, sort: Option<&str>) -> Fate {
        self.fates.get(&(subscription, self.key(id, sort))).copied().unwrap_or_default()
    }

    /// The position of the document's last change that was read, or 0.
    pub fn last_change(&self, id: &str, sort: Option<&str>) -> u64 {
        self.documents.get(&self.key(id, sort)).copied().unwrap_or(0)
    }

    /// Ends the records that lead to the start of the interval.
    pub fn start(&mut self) {
        for job in self.backlog.values() {
            if let Some(&live) = self.subscriptions.get(&job.subscription) {
                self.fates.entry((live, job.document)).or_default().due_ms = Some(job.due_ms);
            }
        }
        for live in Vec::from_iter(self.subscriptions.values().copied()) {
            self.subscriptions.insert(live, live);
        }
        self.has_started = true;
    }

    /// Ends the records that lead to the present.
    pub fn finish(&mut self) {
        for job in std::mem::take(&mut self.backlog).into_values().filter(|job| !job.is_cancelled) {
            if let Some(fate) = self.fates.get_mut(&(job.subscription, job.document)) {
                fate.is_pending = true;
            }
        }
    }

    /// Takes the next record. Those of one id must come in order.
    pub fn add(&mut self, record: &CopyRecord) {
        let origin = record.origin.as_deref();
        let Some(change) = &record.backlog else {
            let key = self.key(&record.id, record.sort.as_deref());
            if let Some(last) = self.documents.get_mut(&key).filter(|_| self.has_started) {
                // The origin omits a position that equals the version.
                *last = record.version.max(origin.map_or(0, |origin| origin.position));
            }
            return;
        };
        for queued in &change.events {
            let key = self.hasher.hash_one((queued.subscription, queued.event, change.hash, change.due_ms));
            match (&change.record, origin.filter(|_| self.has_started && change.due_ms == 0)) {
                (Some(written), _) => self.enter(key, queued.subscription, written),
                (None, Some(origin)) => self.leave_queue(key, origin),
                (None, None) => {
                    self.backlog.remove(&key);
                }
            }
        }
    }

    fn enter(&mut self, key: u64, subscription: u64, record: &ChangeRecord) {
        let Some(&live) = self.subscriptions.get(&subscription).filter(|_| record.due_ms != 0) else {
            return;
        };
        let document = self.key(&record.id, record.sort.as_deref());
        let Some(&last_change) = self.documents.get(&document) else { return };
        let (written, due_ms) = (record.change_position(), record.scheduled_ms.unwrap_or(record.due_ms));
        let expires_ms = record.expires_ms;
        self.backlog
            .insert(key, Job { subscription, document, written, due_ms, expires_ms, is_cancelled: false });
        if self.has_started {
            let fate = self.fates.entry((live, document)).or_default();
            // A job that waits for another attempt has left the queue, but is not done.
            fate.ran.take_if(|ran| *ran == written);
            if last_change == 0 || self.newer.contains(&live) {
                fate.due_ms.get_or_insert(due_ms);
            }
        }
    }

    fn leave_queue(&mut self, key: u64, origin: &ChangeOrigin) {
        let Some(job) = self.backlog.remove(&key) else { return };
        let last_change = self.documents.get(&job.document).copied().unwrap_or(0);
        if last_change >> SLOT_BITS == origin.position >> SLOT_BITS {
            self.backlog.insert(key, Job { is_cancelled: true, ..job });
        } else if job.expires_ms.is_none_or(|expires_ms| expires_ms > origin.stamp_ms)
            && let Some(&live) = self.subscriptions.get(&job.subscription)
        {
            self.fates.entry((live, job.document)).or_default().ran.get_or_insert(job.written);
        }
    }
}
