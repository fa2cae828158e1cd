//! Sets back a shard's time that a wrong clock has put in the future: the one exception to I5's rule. Format 5.
//!
//! First the documents go that have expired by the wrong time. One entry then sets the time back, and bounded steps correct
//! the stored times while writes continue. Entries that were planned by the wrong time are ignored
//! ([`wire::Command::known_repair`]).
//!
//! A record does not tell whether its deadline was counted from the wrong time or was right all along. So only the deadlines
//! shortly after the wrong time move back: a deadline that moves by mistake loses data.

use std::ops::Bound;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use borough_proto::wire::step_reply::State;
use bytes::Bytes;
use prost::Message;

use crate::apply::visit::STEP_BYTES;
use crate::dedup::periods;
use crate::dedup::sessions::decode_session;
use crate::documents::record::Record;
use crate::{Apply, View, changes, damaged, keys, subscriptions};

/// A shard that is no further ahead stays as it is, because clocks differ and a step takes time to arrive.
const TOLERANCE_MS: u64 = 5000;

/// What is corrected, in this order. Change records are copied only to places that come later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Stage {
    Deadlines = 0,
    Keys = 1,
    Sessions = 2,
    Log = 3,
    Reserves = 4,
    WaitingJobs = 5,
    Events = 6,
    Done = 7,
}

/// A repair that has set the time back.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Repair {
    /// The log index of the entry that did, and its last position.
    #[prost(uint64, tag = "1")]
    entry: u64,
    #[prost(uint64, tag = "2")]
    position: u64,
    /// The shard's time before and after that entry.
    #[prost(uint64, tag = "3")]
    pub from_ms: u64,
    #[prost(uint64, tag = "4")]
    pub to_ms: u64,
    /// The last deadline that moves.
    #[prost(uint64, tag = "5")]
    deadline_max_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Progress {
    #[prost(message, required, tag = "1")]
    repair: Repair,
    #[prost(enumeration = "Stage", tag = "2")]
    stage: i32,
    /// The last key that the stage has read.
    #[prost(bytes = "bytes", tag = "3")]
    cursor: Bytes,
}

impl Repair {
    /// The end of a period that was counted from the wrong time, with as much of it left as before.
    pub fn shift(&self, time_ms: u64) -> u64 {
        time_ms.saturating_sub(self.from_ms.saturating_sub(self.to_ms))
    }

    /// The time of something that has happened by `now_ms`. A future one becomes that of the repair.
    pub fn past(&self, time_ms: u64, now_ms: u64) -> u64 {
        if time_ms > now_ms { self.to_ms } else { time_ms }
    }

    /// The deadline of a document that was written or prepared before the repair.
    pub fn deadline(&self, expires_ms: u64) -> u64 {
        if expires_ms <= self.deadline_max_ms { self.shift(expires_ms) } else { expires_ms }
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Applies one step of a repair. Returns `Pending` while there is more to do.
    pub(crate) fn repair_time(&mut self, step: &wire::RepairTime) -> Result<State, StoreError> {
        if let Some(progress) = self.repair_progress()? {
            self.continue_repair(progress)?;
        } else if step.operation > self.header.repair && self.header.has(Feature::TimeRepair) {
            if self.header.time_ms <= step.time_ms.saturating_add(TOLERANCE_MS) {
                self.header.repair = step.operation;
            } else if step.keep_expired || self.sweep_expired()? {
                self.set_time_back(step)?;
            }
        }
        Ok(if self.header.repaired() >= step.operation { State::Committed } else { State::Pending })
    }

    /// The repair that has set the time back since the log entry `index`, until it is finished.
    pub(crate) fn repair_since(&self, index: u64) -> Result<Option<Repair>, StoreError> {
        Ok(self.repair_progress()?.map(|progress| progress.repair).filter(|repair| repair.entry > index))
    }

    /// The deadline that a stored document has once the running repair, if any, has reached it. A write that keeps a
    /// deadline needs this one, because the repair passes over the documents that were written since it began.
    pub(crate) fn repaired_deadline(&self, record: &Record) -> Result<Option<u64>, StoreError> {
        let Some(expires_ms) = record.expires_ms else { return Ok(None) };
        let repair = self.repair_progress()?.map(|progress| progress.repair);
        let pending =
            repair.filter(|repair| record.version <= repair.position && expires_ms > repair.from_ms);
        Ok(Some(pending.map_or(expires_ms, |repair| repair.deadline(expires_ms))))
    }

    fn repair_progress(&self) -> Result<Option<Progress>, StoreError> {
        let stored = if self.header.repairing { self.overlay.get(&keys::TIME_REPAIR)? } else { None };
        stored.map(Progress::decode).transpose().map_err(|error| damaged("time repair", &error))
    }

    fn store_repair_progress(&mut self, progress: &Progress) {
        self.overlay.put(Bytes::from_static(&keys::TIME_REPAIR), progress.encode_to_vec().into());
    }

    fn set_time_back(&mut self, step: &wire::RepairTime) -> Result<(), StoreError> {
        let (from_ms, to_ms) = (self.header.time_ms, step.time_ms);
        // A longer TTL ends at most twice as late as it should. And a deadline that has moved cannot move again.
        let ttl_max_ms = if step.keep_expired { 0 } else { step.ttl_max_ms.min(from_ms - to_ms) };
        let repair = Repair {
            entry: self.entry.index,
            position: self.header.end_of(self.entry.index),
            from_ms,
            to_ms,
            deadline_max_ms: from_ms.saturating_add(ttl_max_ms),
        };
        (self.header.time_ms, self.header.repair, self.header.repairing) = (to_ms, step.operation, true);
        self.store_repair_progress(&Progress { repair, ..Progress::default() });
        // The aborted transactions were planned before this entry, so their commits are ignored.
        self.forget_aborts();
        self.repair_holds(&repair)?;
        // Erasures look for idempotency records by time, so they start over.
        self.end_erasures()
    }

    fn continue_repair(&mut self, mut progress: Progress) -> Result<(), StoreError> {
        let (repair, mut budget) = (progress.repair, STEP_BYTES);
        while progress.stage() != Stage::Done {
            if progress.stage() == Stage::Sessions {
                // The cached records would bring their times back.
                std::mem::take(&mut self.shard.sessions).write_back(&mut self.overlay);
            }
            for range in self.ranges_to_repair(progress.stage(), &repair) {
                let visit = |apply: &mut Self, key, value| apply.repair_value(&repair, key, value);
                if !self.visit_range(range, &mut progress.cursor, &mut budget, &visit)? {
                    self.store_repair_progress(&progress);
                    return Ok(());
                }
            }
            (progress.stage, progress.cursor) = (progress.stage + 1, Bytes::new());
        }
        // The deadlines of earlier prepares are corrected when those are resolved.
        if self.shard.transactions.prepared.values().any(|prepared| prepared.entry < repair.entry) {
            self.store_repair_progress(&progress);
        } else {
            self.finish_repair(&repair);
        }
        Ok(())
    }

    /// The keys of a stage, in order.
    fn ranges_to_repair(&self, stage: Stage, repair: &Repair) -> Vec<KeyRange> {
        let between = |prefix: u8, after_ms: u64, until_ms: u64| {
            let first = [&[prefix][..], &after_ms.saturating_add(1).to_be_bytes()].concat();
            vec![(Bound::Included(Bytes::from(first)), keys::numbered_until(prefix, until_ms).1)]
        };
        match stage {
            Stage::Deadlines => between(keys::EXPIRY, repair.from_ms, repair.deadline_max_ms),
            Stage::Keys => {
                let now_ms = self.header.time_ms;
                let in_periods =
                    self.header.has(Feature::CompactKeys).then(|| periods::stamped_after(now_ms));
                in_periods.into_iter().chain(between(keys::IDEMPOTENCY_AGE, now_ms, u64::MAX)).collect()
            }
            Stage::Sessions => vec![keys::prefixed(&[keys::SESSION])],
            Stage::Log => vec![changes::record_range(self.header.changes_trimmed, repair.position)],
            Stage::Reserves => self.reserved_ranges(|_| true, repair.position),
            Stage::WaitingJobs => subscriptions::time_repair::waiting_ranges(),
            Stage::Events => subscriptions::time_repair::event_ranges(),
            Stage::Done => Vec::new(),
        }
    }

    /// Corrects the times in one stored value. Returns the bytes that it has read besides `value`.
    fn repair_value(&mut self, repair: &Repair, key: Bytes, value: Bytes) -> Result<usize, StoreError> {
        match key.first().copied() {
            Some(keys::EXPIRY) => self.repair_deadline(repair, &key),
            Some(keys::IDEMPOTENCY) => self.restamp_in_period(key, value),
            Some(keys::IDEMPOTENCY_AGE) => self.restamp_key(key, value),
            Some(keys::SUBSCRIPTION) => self.repair_event(repair, key, value),
            Some(keys::SESSION) => {
                let mut session = decode_session(value)?;
                session.last_ms = repair.past(session.last_ms, self.header.time_ms);
                self.overlay.put(key, session.encode_to_vec().into());
                Ok(0)
            }
            _ => self.repair_change(repair, key, value).map(|()| 0),
        }
    }

    /// The document keeps its version, and has no change record. So the repair's end also ends the backup chains.
    fn repair_deadline(&mut self, repair: &Repair, entry: &Bytes) -> Result<usize, StoreError> {
        let (_, key) =
            keys::parse_expiry(entry).ok_or_else(|| damaged("expiry index", &"an entry has no deadline"))?;
        let Some(old) = self.stored(&key)? else { return Ok(0) };
        let expires_ms = old.expires_ms.map(|expires_ms| repair.deadline(expires_ms));
        if old.version <= repair.position {
            self.replace(key, Some(&old), Some(&Record { expires_ms, ..old.clone() }))?;
            // No claim changes, and a step's list of kept values could take much memory.
            self.unit.changes.clear();
        }
        Ok(old.body.len())
    }

    /// Corrects the summaries' times last, because trimming and sweeps copy them from records that may be uncorrected.
    fn finish_repair(&mut self, repair: &Repair) {
        let (now_ms, header) = (self.header.time_ms, &mut self.header);
        for time_ms in [&mut header.changes_trimmed_ms, &mut header.keys_evicted_ms] {
            *time_ms = repair.past(*time_ms, now_ms);
        }
        // Upper bounds, which tell erasures how far to look.
        (header.keys_mixed_ms, header.keys_unlisted_ms) = (now_ms, header.keys_unlisted_ms.min(now_ms));
        header.restored_ms = header.restored_ms.min(now_ms);
        header.repairing = false;
        self.repair_history(repair);
        self.repair_queues(repair);
        self.overlay.remove(Bytes::from_static(&keys::TIME_REPAIR));
    }
}
