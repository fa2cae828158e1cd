//! How events enter a queue, and leave it without being delivered: definitions, retention, seeks and limits.

use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::subscription::{event_number, position_of};
use borough_proto::wire::{self, ChangeRecord};
use borough_query::index::job;
use bytes::Bytes;
use prost::Message;

use super::{COPY, ENTRY, Entry, QUEUE, Queue, WINDOW, key};
use crate::apply::bytes_u64;
use crate::reshard::Phase;
use crate::{Apply, View, changes};

/// An upper estimate of an entry with its key and the key of its copy.
const ENTRY_BYTES: u64 = 112;

/// An upper estimate of what an event of `record` adds to a backlog, if it is queued at a later position.
pub fn queued_bytes(record: &ChangeRecord) -> u64 {
    /// The size of the fields that a later position adds.
    const LATER_BYTES: u64 = 32;
    bytes_u64(record.encoded_len()) + ENTRY_BYTES + LATER_BYTES
}

impl Entry {
    pub(super) fn new(record: &ChangeRecord, event: u64) -> Self {
        let bytes = bytes_u64(record.encoded_len()) + ENTRY_BYTES;
        let stamp_ms = record.stamp_ms.max(record.queued_ms);
        let job = (record.due_ms != 0).then(|| job::digest(record));
        Self { event, hash: record.id_hash(), stamp_ms, bytes, job, ..Self::default() }
    }
}

/// The entries that `record` adds to `queue`.
fn entries_of(queue: &Queue, record: &ChangeRecord) -> Vec<Entry> {
    queue.events_of(record).map(|event| Entry::new(record, event)).collect()
}

/// Whether the last seek discards the entry.
fn is_skipped(queue: &Queue, entry: &Entry) -> bool {
    entry.stamp_ms < queue.info.seek_ms && position_of(entry.event) <= queue.seek_position
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Queues the changes that this log entry has made and not rolled back.
    pub(crate) fn enqueue_changes(&mut self) -> Result<(), StoreError> {
        if !self.shard.queues.is_empty() {
            let before = self.header.position(self.entry.index, 0).saturating_sub(1);
            for stored in self.overlay.written(changes::record_range(before, u64::MAX)) {
                self.enqueue(&changes::decode(stored)?)?;
            }
        }
        Ok(())
    }

    fn enqueue(&mut self, record: &ChangeRecord) -> Result<(), StoreError> {
        for queue in self.queues_of(record) {
            let entries = entries_of(&queue, record);
            if !entries.is_empty() || queue.has_jobs() {
                let mut queue = Queue::clone(&queue);
                let changed = self.schedule(&mut queue, record)?;
                entries.iter().for_each(|entry| self.add_entry(&mut queue, entry));
                if changed || !entries.is_empty() {
                    self.store_queue(queue);
                }
            }
        }
        Ok(())
    }

    /// Copies a record that retention removes into the backlogs that still need it.
    pub(crate) fn keep_unacknowledged(&mut self, stored: &Bytes) -> Result<(), StoreError> {
        let record = &changes::decode::<ChangeRecord>(stored.clone())?;
        for queue in self.queues_of(record) {
            if queue.replayed.is_some_and(|replayed| replayed < record.position) {
                let mut queue = Queue::clone(&queue);
                self.entry.seek = queue.info.seek_revision;
                self.replay(&mut queue, record)?;
                self.entry.seek = 0;
                self.store_queue(queue);
            } else if queue.events == 0 || record.position < position_of(queue.first) {
                continue;
            }
            for event in record.events() {
                if let Some(entry) =
                    self.find_entry(&queue, event_number(record, event.kind), record.id_hash())?
                {
                    self.store_entry(&queue, &Entry { copied: true, ..entry });
                    self.overlay.put(key(COPY, queue.info.id, entry.event, entry.hash), stored.clone());
                }
            }
        }
        Ok(())
    }

    fn queues_of(&self, record: &ChangeRecord) -> Vec<Arc<Queue>> {
        self.shard.queues.all().filter(|queue| queue.info.collection == record.collection).cloned().collect()
    }

    pub(super) fn define_queue(&mut self, info: &wire::SubscriptionInfo) {
        let mut queue = self.shard.queues.get(info.id).map(|queue| Queue::clone(queue)).unwrap_or_default();
        if info.revision <= queue.info.revision {
            return;
        }
        if info.resume_revision > queue.info.resume_revision || info.not_before != queue.info.not_before {
            queue.unreadable_times = 0;
        }
        if info.resume_revision > queue.info.resume_revision {
            queue.missing = 0;
        }
        if info.seek_revision > queue.info.seek_revision {
            if self.header.phase() == Phase::Journaling {
                self.header.set_phase(Phase::Rewound);
            }
            (queue.seek_position, queue.delivered) = (self.header.end_of(self.entry.index), 0);
            (queue.checked_event, queue.checked_hash) = (0, 0);
            let since = self.shard.rules.collections.get(&info.collection).map(|rule| rule.since);
            queue.replayed =
                Some(since.filter(|_| info.seek_ms <= self.header.time_ms).unwrap_or(queue.seek_position));
        }
        self.store_queue(Queue { info: info.clone(), used_ms: self.header.time_ms, ..queue });
    }

    /// First removes the entries before the seek's time, then queues the retained records after it.
    pub(super) fn continue_seek(&mut self, mut queue: Queue) -> Result<(), StoreError> {
        let Some(replayed) = queue.replayed else { return Ok(()) };
        self.entry.seek = queue.info.seek_revision;
        if self.remove_oldest(&mut queue, is_skipped)? < WINDOW && self.remove_skipped(&mut queue)? {
            let records = self.changes_after(replayed, WINDOW)?;
            for record in &records {
                self.replay(&mut queue, record)?;
            }
            queue.replayed =
                records.last().map(|last| last.position).filter(|&last| last < queue.seek_position);
        }
        self.entry.seek = 0;
        self.store_queue(queue);
        Ok(())
    }

    /// Removes entries that are older than the seek's time but queued after newer ones. Returns whether it has
    /// scanned all entries.
    fn remove_skipped(&mut self, queue: &mut Queue) -> Result<bool, StoreError> {
        if !self.header.has(Feature::MergedBacklogs) || queue.info.seek_ms == 0 {
            return Ok(true);
        }
        let (event, hash) = (queue.checked_event, queue.checked_hash).max((queue.first, 0));
        let range = (Bound::Included(key(ENTRY, queue.info.id, event, hash)), queue.range().1);
        let entries = self.overlay.first(range, WINDOW, |_, stored| queue.decode_entry(stored))?;
        for entry in &entries {
            if is_skipped(queue, entry) {
                self.remove_entry(queue, entry)?;
            }
        }
        let next = entries.get(WINDOW - 1).filter(|last| position_of(last.event) <= queue.seek_position);
        (queue.checked_event, queue.checked_hash) =
            next.map_or((u64::MAX, 0), |last| (last.event, last.hash));
        Ok(next.is_none())
    }

    fn replay(&mut self, queue: &mut Queue, record: &ChangeRecord) -> Result<(), StoreError> {
        if record.stamp_ms >= queue.info.seek_ms && record.position <= queue.seek_position {
            self.schedule_again(queue, record)?;
            for entry in entries_of(queue, record) {
                if self.find_entry(queue, entry.event, entry.hash)?.is_none() {
                    // The record may be from before a merge.
                    let listed = self.header.has(Feature::MergedBacklogs);
                    self.add_entry(queue, &Entry { listed, ..entry });
                    let key = key(ENTRY, queue.info.id, entry.event, entry.hash);
                    self.record_backlog(key, entry.hash, Some(record));
                }
            }
        }
        Ok(())
    }

    pub(super) fn drop_events(
        &mut self,
        mut queue: Queue,
        limits: &wire::DropEvents,
    ) -> Result<(), StoreError> {
        let excess = |queue: &Queue, entry: &Entry| {
            !queue.refuses()
                && !queue.is_seeking()
                && (queue.bytes > limits.bytes_max || entry.stamp_ms.max(queue.used_ms) < limits.before_ms)
        };
        let dropped = self.remove_oldest(&mut queue, excess)?;
        queue.missing += dropped as u64;
        self.store_queue(queue);
        Ok(())
    }

    pub(super) fn remove_queue(&mut self, mut queue: Queue) -> Result<(), StoreError> {
        queue.removed = true;
        if queue.deferred_from_ms.is_some() {
            self.resume_expiry(queue)?;
        } else if self.remove_oldest(&mut queue, |_, _| true)? == WINDOW
            || self.remove_waiting_jobs(&mut queue)?
        {
            self.store_queue(queue);
        } else {
            self.overlay.remove(key(QUEUE, queue.info.id, 0, 0));
            Arc::make_mut(&mut self.shard.queues).0.remove(&queue.info.id);
            self.shard.windows.forget(queue.info.id);
        }
        Ok(())
    }

    /// Removes up to [`WINDOW`] entries while `unwanted` holds. Returns how many.
    fn remove_oldest(
        &mut self,
        queue: &mut Queue,
        unwanted: impl Fn(&Queue, &Entry) -> bool,
    ) -> Result<usize, StoreError> {
        let mut removed = 0;
        let entries = self.overlay.first(queue.range(), WINDOW, |_, stored| queue.decode_entry(stored))?;
        for entry in entries {
            queue.first = entry.event;
            if !unwanted(queue, &entry) {
                break;
            }
            self.remove_entry(queue, &entry)?;
            removed += 1;
        }
        Ok(removed)
    }
}
