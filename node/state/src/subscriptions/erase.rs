//! Takes an id's documents out of backlogs. Format 4.
//!
//! The event of a write is cancelled like a job, and that of a removal stays without its image. Waiting jobs need
//! nothing, because the deletion of their documents has cancelled them.

use std::ops::Bound;

use borough_proto::subscription::event_number;
use borough_proto::wire::{ChangeKind, ChangeRecord};
use bytes::Bytes;
use prost::Message;

use super::{COPY, ENTRY, Entry, Queue, has_event, key, parse_key};
use crate::erase::ErasureTarget;
use crate::store::{KeyRange, StoreError};
use crate::{Apply, View, changes};

impl<V: View + ?Sized> Apply<'_, V> {
    /// The backlogs' own copies of records, up to the position `through`.
    pub(crate) fn backlog_copy_ranges(&self, target: &ErasureTarget, through: u64) -> Vec<KeyRange> {
        let last = through.saturating_mul(2).saturating_add(1);
        let range = |id, first| {
            (Bound::Included(key(COPY, id, first, 0)), Bound::Included(key(COPY, id, last, u64::MAX)))
        };
        let queues = self.queues.all().filter(|queue| target.covers(queue.info.collection));
        queues.map(|queue| range(queue.info.id, queue.first)).collect()
    }

    pub(crate) fn erase_backlog_copy(
        &mut self,
        target: &ErasureTarget,
        copy: &[u8],
        value: Bytes,
    ) -> Result<(), StoreError> {
        if let Some((_, subscription, event, hash)) = parse_key(copy)
            && hash == target.hash
            && let Some(left) = target.redact_change(&changes::decode(value)?)
        {
            self.erase_event(subscription, event, &left)?;
        }
        Ok(())
    }

    /// Erases the events of a `record` of the log, of which `left` remains.
    pub(crate) fn erase_events(
        &mut self,
        record: &ChangeRecord,
        left: &ChangeRecord,
    ) -> Result<(), StoreError> {
        let queues = self.queues.all().filter(|queue| queue.info.collection == record.collection);
        for subscription in Vec::from_iter(queues.map(|queue| queue.info.id)) {
            for event in record.events() {
                self.erase_event(subscription, event_number(record, event.kind), left)?;
            }
        }
        Ok(())
    }

    fn erase_event(&mut self, id: u64, event: u64, left: &ChangeRecord) -> Result<(), StoreError> {
        let Some(mut queue) = self.queues.get(id).map(|queue| Queue::clone(queue)) else { return Ok(()) };
        let hash = left.id_hash();
        let Some(entry) = self.find_entry(&queue, event, hash)? else { return Ok(()) };
        if left.kind() == ChangeKind::Erased && !has_event(left, event) {
            if entry.copied {
                self.overlay.remove(key(COPY, id, event, hash));
            }
            self.cancel_entry(&mut queue, &Entry { copied: false, ..entry })?;
        } else {
            if entry.copied {
                self.overlay.put(key(COPY, id, event, hash), left.encode_to_vec().into());
            }
            self.store_entry(&queue, &Entry { attempts: 0, ..entry });
            // A standby keeps an event that it has already, so it is removed first.
            self.tell_backups(&queue, key(ENTRY, id, event, hash), hash, None);
            self.tell_backups(&queue, key(ENTRY, id, event, hash), hash, Some(left));
        }
        self.store_queue(queue);
        Ok(())
    }
}
