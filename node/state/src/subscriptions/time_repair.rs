//! The part of a time repair that concerns backlogs. Format 5.
//!
//! Leases and retry delays were counted from the wrong time, and keep what they have left. The time in a job's document is
//! right. A job that the wrong time has queued early goes back to waiting when a pull finds it (`delivery.rs`).

use std::sync::Arc;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::data::time::Time;
use borough_proto::wire::ChangeRecord;
use borough_query::index::job;
use bytes::Bytes;
use prost::Message;

use super::jobs::{document_key, source};
use super::{COPY, ENTRY, Entry, Queue, WAITING, parse_key};
use crate::maintenance::time_repair::Repair;
use crate::{Apply, View, changes, keys};

pub(crate) fn waiting_ranges() -> Vec<KeyRange> {
    vec![keys::prefixed(&[keys::SUBSCRIPTION, WAITING])]
}

pub(crate) fn event_ranges() -> Vec<KeyRange> {
    [ENTRY, COPY].map(|kind| keys::prefixed(&[keys::SUBSCRIPTION, kind])).into()
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Corrects a waiting job, an entry or the copy of its record. Returns the bytes that it has read besides `value`.
    pub(crate) fn repair_event(
        &mut self,
        repair: &Repair,
        key: Bytes,
        value: Bytes,
    ) -> Result<usize, StoreError> {
        let Some((kind, id, ..)) = parse_key(&key) else { return Ok(0) };
        let Some(queue) = self.shard.queues.get(id).map(|queue| Queue::clone(queue)) else { return Ok(0) };
        match kind {
            ENTRY => self.repair_entry(repair, queue, value)?,
            // A restore or a standby finds a waiting job by the time that it has in the backup.
            WAITING if queue.info.restoring => {}
            WAITING => return self.repair_waiting(repair, queue, key, &changes::decode(value)?),
            _ => {
                let old = changes::decode(value)?;
                let new = self.with_past_stamps(repair, &old);
                if new != old {
                    self.overlay.put(key, new.encode_to_vec().into());
                }
            }
        }
        Ok(0)
    }

    pub(crate) fn repair_queues(&mut self, repair: &Repair) {
        let (queues, now_ms) = (Arc::clone(&self.shard.queues), self.header.time_ms);
        for queue in queues.all() {
            let [used_ms, unreadable_at_ms] =
                [queue.used_ms, queue.unreadable_at_ms].map(|time_ms| repair.past(time_ms, now_ms));
            self.store_queue(Queue { used_ms, unreadable_at_ms, ..Queue::clone(queue) });
        }
    }

    fn with_past_stamps(&self, repair: &Repair, record: &ChangeRecord) -> ChangeRecord {
        let [stamp_ms, queued_ms] =
            [record.stamp_ms, record.queued_ms].map(|time_ms| repair.past(time_ms, self.header.time_ms));
        ChangeRecord { stamp_ms, queued_ms, ..record.clone() }
    }

    fn repair_entry(&mut self, repair: &Repair, mut queue: Queue, value: Bytes) -> Result<(), StoreError> {
        let old = queue.decode_entry(value)?;
        let mut new = Entry { stamp_ms: repair.past(old.stamp_ms, self.header.time_ms), ..old };
        if old.repair != self.header.repair {
            new.until_ms = repair.shift(old.until_ms);
            new.retry_ms = old.retry_ms.map(|retry_ms| repair.shift(retry_ms));
        }
        if new != old {
            let extra_bytes = queue.extra_bytes;
            self.take_entry(&mut queue, &old)?;
            self.add_entry(&mut queue, &new);
            self.store_queue(Queue { extra_bytes, ..queue });
        }
        Ok(())
    }

    /// Corrects the time of a waiting job. Returns the size of the job's document.
    fn repair_waiting(
        &mut self,
        repair: &Repair,
        mut queue: Queue,
        key: Bytes,
        old: &ChangeRecord,
    ) -> Result<usize, StoreError> {
        let (new, now_ms) = (self.with_past_stamps(repair, old), self.header.time_ms);
        let body = match &old.after {
            Some(body) => body.clone(),
            None => self.stored(&document_key(old))?.map(|stored| stored.body).unwrap_or_default(),
        };
        let text =
            queue.info.not_before.as_deref().and_then(|path| job::field_text(source(old, &body), path));
        let asked_ms = text.and_then(|text| Time::parse_or_unix(&text)).map_or(0, Time::unix_ms_ceil);
        let due_ms = match old.due_ms {
            due_ms if due_ms <= now_ms => due_ms,
            // The job was queued before, so it waits for a retry.
            due_ms if old.queued_ms != 0 => repair.shift(due_ms).max(asked_ms),
            due_ms if due_ms > repair.from_ms => due_ms,
            _ => asked_ms,
        };
        if new != *old || due_ms != old.due_ms {
            let extra_bytes = queue.extra_bytes;
            self.remove_waiting(&mut queue, key, old)?;
            self.wait_until(&mut queue, new, due_ms);
            self.store_queue(Queue { extra_bytes: extra_bytes.min(queue.bytes), ..queue });
        }
        Ok(body.len())
    }
}
