//! The backlogs that a shard inherits in a split or merge.

use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, HashRange};
use bytes::Bytes;
use prost::Message;

use super::{ENTRY, Entry, QUEUE, Queue, Queues, WAITING, parse_key};
use crate::{Apply, View, changes, damaged};

impl Queues {
    /// Adds the queue that a scan has found under `key`. Other records are ignored.
    pub(crate) fn load_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        if let Some((QUEUE, ..)) = parse_key(key) {
            let queue = Queue::decode(value).map_err(|error| damaged("subscription", &error))?;
            self.0.insert(queue.info.id, Arc::new(queue));
        }
        Ok(())
    }

    /// A stored record as a target gets it: without a lease from before the last seek, whose position it will not know.
    ///
    /// # Errors
    /// `Damaged`.
    pub fn for_copy(&self, key: &[u8], value: Bytes) -> Result<Bytes, StoreError> {
        match parse_key(key).filter(|(kind, ..)| *kind == ENTRY).and_then(|(_, id, ..)| self.get(id)) {
            Some(queue) => Ok(queue.decode_entry(value)?.encode_to_vec().into()),
            None => Ok(value),
        }
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Installs or removes an entry, the copy of its record, or a waiting job. Until the end, a queue has only its id
    /// and counters.
    pub(crate) fn install_event(&mut self, key: Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
        if let Some((ENTRY, id, ..)) = parse_key(&key) {
            let mut queue = self.shard.queues.get(id).map(|queue| Queue::clone(queue)).unwrap_or_default();
            queue.info.id = id;
            if let Some(old) = self.overlay.get(&key)? {
                let old = queue.decode_entry(old)?;
                self.take_entry(&mut queue, &old)?;
            }
            if let Some(value) = value {
                let entry = queue.decode_entry(value.clone())?;
                let listed = self.header.has(Feature::MergedBacklogs);
                self.add_entry(&mut queue, &Entry { listed, ..entry });
            }
            self.store_queue(queue);
            return Ok(());
        }
        if let Some((WAITING, id, ..)) = parse_key(&key) {
            let mut queue = self.shard.queues.get(id).map(|queue| Queue::clone(queue)).unwrap_or_default();
            queue.info.id = id;
            self.install_waiting(&mut queue, key, value.cloned().map(changes::decode).transpose()?)?;
            self.store_queue(queue);
            return Ok(());
        }
        self.overlay.change(key, value.map(|value| Bytes::copy_from_slice(value)));
        Ok(())
    }

    pub(crate) fn inherit_queues(
        &mut self,
        hashes: HashRange,
        sources: &[wire::SealedSource],
    ) -> Result<(), StoreError> {
        for source in sources {
            for stored in &source.queues {
                let from = Queue::decode(stored.clone()).map_err(|error| damaged("subscription", &error))?;
                let mut queue =
                    self.shard.queues.get(from.info.id).map(|queue| Queue::clone(queue)).unwrap_or_default();
                // Keep the older definition, so that the leader applies the newer one to all hashes.
                if queue.info.revision == 0 || from.info.revision < queue.info.revision {
                    queue.info = from.info;
                }
                if source.hashes.is_some_and(|own| hashes.contains(own.first)) {
                    queue.missing += from.missing;
                    queue.unreadable_times += from.unreadable_times;
                    queue.unreadable_at_ms = queue.unreadable_at_ms.max(from.unreadable_at_ms);
                }
                queue.used_ms = queue.used_ms.max(from.used_ms);
                queue.extra_windows = queue.extra_windows.max(from.extra_windows);
                queue.removed |= from.removed;
                queue.installed |= from.installed;
                if self.header.has(Feature::MergedBacklogs) {
                    // Each source of a merge had the whole limit to itself.
                    queue.extra_bytes =
                        if sources.len() > 1 { queue.bytes } else { from.extra_bytes.min(queue.bytes) };
                }
                self.store_queue(queue);
            }
        }
        Ok(())
    }
}
