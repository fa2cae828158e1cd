//! Removes an erased id's documents from the backlogs of subscriptions. Format 4. `crate::maintenance::erase` defines the terms.
//!
//! The event of a write is cancelled like a job. The event of a deletion or an expiry is still delivered, without its
//! image of the old document. Delayed jobs need nothing here, because the deletion of their documents has cancelled them.

use std::ops::Bound;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::data::subscription::event_number;
use borough_proto::wire::{ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::{COPY, ENTRY, Entry, Queue, has_event, key, parse_key};
use crate::maintenance::erase::ErasureTarget;
use crate::{Apply, View, changes};

impl<V: View + ?Sized> Apply<'_, V> {
    /// The keys of the change records that trimming has copied into the covered backlogs, up to the position `through`.
    pub(crate) fn backlog_copy_ranges(&self, target: &ErasureTarget, through: u64) -> Vec<KeyRange> {
        // Each position has two event numbers: see `event_number`.
        let last_event = through.saturating_mul(2).saturating_add(1);
        let queues = self.shard.queues.all().filter(|queue| target.covers(queue.info.collection));
        let ranges = queues.map(|queue| {
            let first = key(COPY, queue.info.id, queue.first, 0);
            let last = key(COPY, queue.info.id, last_event, u64::MAX);
            (Bound::Included(first), Bound::Included(last))
        });
        ranges.collect()
    }

    /// Erases the event whose change record is stored in a backlog under `copy_key`, if it is one of the target's.
    pub(crate) fn erase_backlog_copy(
        &mut self,
        target: &ErasureTarget,
        copy_key: &[u8],
        value: Bytes,
    ) -> Result<(), StoreError> {
        let Some((_, subscription, event, hash)) = parse_key(copy_key) else { return Ok(()) };
        if hash != target.hash {
            return Ok(());
        }
        let record: ChangeRecord = changes::decode(value)?;
        if let Some(redacted) = target.redact_change(&record) {
            self.erase_event(subscription, event, &redacted)?;
        }
        Ok(())
    }

    /// Erases the events of `record` from all backlogs, after the change log has replaced it with `redacted`.
    pub(crate) fn erase_events(
        &mut self,
        record: &ChangeRecord,
        redacted: &ChangeRecord,
    ) -> Result<(), StoreError> {
        let queues = self.shard.queues.all().filter(|queue| queue.info.collection == record.collection);
        let subscriptions: Vec<u64> = queues.map(|queue| queue.info.id).collect();
        for subscription in subscriptions {
            for event in record.events() {
                self.erase_event(subscription, event_number(record, event.kind), redacted)?;
            }
        }
        Ok(())
    }

    /// Cancels or redacts one event, if the subscription's backlog still has it.
    fn erase_event(
        &mut self,
        subscription: u64,
        event: u64,
        redacted: &ChangeRecord,
    ) -> Result<(), StoreError> {
        let Some(mut queue) = self.shard.queues.get(subscription).map(|queue| Queue::clone(queue)) else {
            return Ok(());
        };
        let hash = redacted.id_hash();
        let Some(entry) = self.find_entry(&queue, event, hash)? else { return Ok(()) };
        let copy_key = key(COPY, subscription, event, hash);
        let is_erased_write = redacted.kind() == ChangeKind::Erased && !has_event(redacted, event);
        if is_erased_write {
            // A leased entry stays until its lease ends, but its copy has to go at once.
            if entry.copied {
                self.overlay.remove(copy_key);
            }
            self.cancel_entry(&mut queue, &Entry { copied: false, ..entry })?;
        } else {
            if entry.copied {
                self.overlay.put(copy_key, redacted.encode_to_vec().into());
            }
            // The leader may already have made a dead letter that contains the document. An entry without attempts
            // refuses that letter.
            self.store_entry(&queue, &Entry { attempts: 0, ..entry });
            // A standby ignores an added event that it already has, and would keep the document. The event is therefore
            // recorded as removed, and then as added again.
            let entry_key = key(ENTRY, subscription, event, hash);
            self.tell_backups(&queue, entry_key.clone(), hash, None);
            self.tell_backups(&queue, entry_key, hash, Some(redacted));
        }
        self.store_queue(queue);
        Ok(())
    }
}
