//! Keeps the documents of a subscribed collection from expiring while a restore installs them.
//!
//! A later record of the backup may extend or remove such a document, and its `expired` event must follow its restored
//! events. So the sweep moves its entry out of the expiry index, where it would block others, and the restore moves it back.

use std::ops::Bound;

use borough_node_storage::store::StoreError;
use bytes::Bytes;

use super::{DEFERRED_EXPIRY, Queue, WINDOW, key};
use crate::{Apply, View, keys};

impl Queue {
    /// Whether a restore is still keeping documents from expiring.
    pub fn defers_expiry(&self) -> bool {
        self.info.restoring && (!self.installed || self.deferred_from_ms.is_some())
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Defers the expiry of a document that is due, if a restore needs that. Returns whether it did.
    pub(crate) fn defer_expiry(&mut self, expires_ms: u64, document: &[u8]) -> bool {
        let filling = |queue: &Queue| {
            queue.info.restoring
                && !queue.installed
                && keys::parse_collection(document) == Some(queue.info.collection)
        };
        let Some(mut queue) =
            self.shard.queues.all().find(|queue| filling(queue)).map(|queue| Queue::clone(queue))
        else {
            return false;
        };
        let entry = keys::expiry(expires_ms, document);
        let deferred = [&key(DEFERRED_EXPIRY, queue.info.id, expires_ms, 0)[..], document].concat();
        self.overlay.remove(entry.clone());
        self.overlay.put(deferred.into(), entry);
        queue.deferred_from_ms = Some(queue.deferred_from_ms.unwrap_or(u64::MAX).min(expires_ms));
        self.store_queue(queue);
        true
    }

    /// Puts deferred deadlines back into the expiry index. The sweep drops those of documents that have changed since.
    pub(super) fn resume_expiry(&mut self, mut queue: Queue) -> Result<(), StoreError> {
        if let Some(from_ms) = queue.deferred_from_ms {
            let at = |time_ms| key(DEFERRED_EXPIRY, queue.info.id, time_ms, 0);
            let range = (Bound::Included(at(from_ms)), keys::after_prefix(&at(u64::MAX)));
            let entries = self.overlay.first(range, WINDOW, |deferred, entry| Ok((deferred, entry)))?;
            let last = entries.get(WINDOW - 1).and_then(|(_, entry)| keys::parse_expiry(entry));
            queue.deferred_from_ms = last.map(|(expires_ms, _)| expires_ms);
            for (deferred, entry) in entries {
                self.overlay.remove(deferred);
                self.overlay.put(entry, Bytes::new());
            }
        }
        self.store_queue(Queue { installed: true, ..queue });
        Ok(())
    }
}
