//! Backlogs in backups: reads their events, and installs them in a restore.
//!
//! Pages list the entries while they change. Change records report every entry that was added or removed since the
//! chain began, so applying them in order gives the backlog at the cut. Leases and attempts are not copied.
//!
//! Listing a backlog after the cut would not work. The list would miss the events that were acknowledged
//! meanwhile, although the cut lacks their effects.

use std::ops::{Bound, RangeInclusive};

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{COLLECTION_SUBSCRIPTIONS_MAX, DOCUMENT_BYTES_MAX, ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::wire::{self, BacklogChange, ChangeKind, ChangeRecord, QueuedEvent};
use bytes::Bytes;
use prost::Message;

use super::jobs::{parse_waiting_key, waiting_key};
use super::{COPY, ENTRY, Entry, Queue, Queues, WAITING, has_event, key, parse_key, record_of};
use crate::documents::install::FLOOR_MAX;
use crate::{Apply, View, changes, keys};

/// The cursor of the first page.
pub const FIRST_CURSOR: &[u8] = &[keys::SUBSCRIPTION, ENTRY];
/// The waiting jobs follow the entries.
const WAITING_CURSOR: &[u8] = &[keys::SUBSCRIPTION, WAITING];

/// Whether `cursor` is one for [`page`].
pub fn is_cursor(cursor: &[u8]) -> bool {
    cursor.starts_with(FIRST_CURSOR) || cursor.starts_with(WAITING_CURSOR)
}

/// The event of the entry or waiting job under `key`, as a change that removes it.
fn removal(key: &[u8]) -> Option<BacklogChange> {
    let (subscription, due_ms, hash, event) = match parse_key(key)? {
        (WAITING, ..) => parse_waiting_key(key)?,
        (_, subscription, event, hash) => (subscription, 0, hash, event),
    };
    Some(BacklogChange { hash, events: vec![QueuedEvent { subscription, event }], record: None, due_ms })
}

fn added(events: Vec<QueuedEvent>, mut record: ChangeRecord) -> BacklogChange {
    (record.queued, record.ends_unit) = (Vec::new(), false);
    if record.images.is_some() {
        record.limit_images(record.images());
    }
    BacklogChange { hash: record.id_hash(), events, record: Some(record), due_ms: 0 }
}

/// The events of `hashes` after the key `cursor`, and the next cursor unless that was all.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn page<V: View + ?Sized>(
    view: &V,
    hashes: &RangeInclusive<u64>,
    cursor: Bytes,
    bytes_max: usize,
) -> Result<(Vec<BacklogChange>, Option<Bytes>), StoreError> {
    page_of(view, hashes, cursor, bytes_max, |info| !info.restoring)
}

/// A [`page`] of the subscriptions that are `wanted`.
pub fn page_of<V: View + ?Sized>(
    view: &V,
    hashes: &RangeInclusive<u64>,
    cursor: Bytes,
    bytes_max: usize,
    wanted: impl Fn(&wire::SubscriptionInfo) -> bool,
) -> Result<(Vec<BacklogChange>, Option<Bytes>), StoreError> {
    let (queues, mut found, mut bytes) = (Queues::load(view)?, Vec::new(), 0);
    let rest = |prefix: &'static [u8]| {
        let from = Bound::Excluded(cursor.clone().max(Bytes::from_static(prefix)));
        view.scan((from, keys::after_prefix(prefix)), false)
    };
    let entries = cursor.starts_with(FIRST_CURSOR).then(|| rest(FIRST_CURSOR));
    for stored in entries.into_iter().flatten().chain(rest(WAITING_CURSOR)) {
        let (key, value) = stored?;
        bytes += key.len() + value.len();
        if let Some(BacklogChange { hash, events, due_ms, .. }) =
            removal(&key).filter(|change| hashes.contains(&change.hash))
            && let Some(&QueuedEvent { subscription, event }) = events.first()
            && let Some(queue) =
                queues.get(subscription).filter(|queue| !queue.removed && wanted(&queue.info))
        {
            if due_ms != 0 {
                found.push(BacklogChange { due_ms, ..added(events, changes::decode(value)?) });
            // An event without a record was removed just now, and a change record reports that.
            } else if !queue.decode_entry(value)?.cancelled
                && let Some(record) = record_of(view, queue, event, hash)?
            {
                bytes += record.encoded_len();
                found.push(added(events, record));
            }
        }
        if bytes >= bytes_max {
            return Ok((found, Some(key)));
        }
    }
    Ok((found, None))
}

/// What a change record says about backlogs, if anything.
///
/// # Errors
/// `Damaged`.
pub fn change_of(record: &ChangeRecord) -> Result<Option<BacklogChange>, StoreError> {
    if record.kind() != ChangeKind::Backlog {
        return Ok((!record.queued.is_empty()).then(|| added(record.queued.clone(), record.clone())));
    }
    let Some(change) = removal(&record.key) else { return Ok(None) };
    Ok(Some(match record.after.clone() {
        Some(stored) => {
            BacklogChange { due_ms: change.due_ms, ..added(change.events, changes::decode(stored)?) }
        }
        None => change,
    }))
}

/// Whether a write could have produced the change.
pub fn is_well_formed(change: &BacklogChange) -> bool {
    let is_image = |body: &Bytes| body.len() <= DOCUMENT_BYTES_MAX && body.trim_ascii().starts_with(b"{");
    // A record has up to two events.
    change.events.len() <= 2 * COLLECTION_SUBSCRIPTIONS_MAX
        && change.record.as_ref().is_none_or(|record| {
            (1..=ID_BYTES_MAX).contains(&record.id.len())
                && record.sort.as_ref().is_none_or(|sort| (1..=SORT_BYTES_MAX).contains(&sort.len()))
                && record.hash.is_none()
                && record.id_hash() == change.hash
                && record.position <= FLOOR_MAX
                && (change.due_ms == 0 || change.due_ms == record.due_ms)
                && record.after.iter().chain(&record.before).all(is_image)
                && change.events.iter().all(|queued| has_event(record, queued.event))
        })
}

impl Queues {
    /// What a cut needs to know of the queues besides their entries.
    pub fn reports(&self) -> impl Iterator<Item = (u64, wire::BacklogReport)> {
        self.all().filter(|queue| queue.info.seek_revision > 0 || queue.missing > 0).map(|queue| {
            let seek_revision = if queue.is_seeking() { 0 } else { queue.info.seek_revision };
            (queue.info.id, wire::BacklogReport { seek_revision, missing: queue.missing })
        })
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Installs a change of backlogs, except for the subscriptions that were deleted during the restore.
    pub(crate) fn install_backlog(&mut self, change: &BacklogChange) -> Result<(), StoreError> {
        for &QueuedEvent { subscription, event } in &change.events {
            let queue =
                self.shard.queues.get(subscription).filter(|queue| queue.info.restoring && !queue.removed);
            let Some(mut queue) = queue.map(|queue| Queue::clone(queue)) else { continue };
            let collection = queue.info.collection;
            let record = change.record.clone().map(|record| {
                // Older replicas would drop the field (I5).
                let scheduled_ms = record.scheduled_ms.filter(|_| self.header.has(Feature::JobTimes));
                ChangeRecord { collection, scheduled_ms, ..self.without_unknown_mark(record) }
            });
            if change.due_ms != 0 {
                let key = waiting_key(subscription, change.due_ms, change.hash, event);
                self.install_waiting(&mut queue, key, record)?;
                self.store_queue(queue);
                continue;
            }
            match (self.find_entry(&queue, event, change.hash)?, record) {
                (None, Some(record)) => {
                    self.add_entry(
                        &mut queue,
                        &Entry { copied: true, listed: true, ..Entry::new(&record, event) },
                    );
                    self.overlay
                        .put(key(COPY, subscription, event, change.hash), record.encode_to_vec().into());
                }
                (Some(entry), None) => self.remove_entry(&mut queue, &entry)?,
                // Earlier jobs of its document may have come and gone since a page installed it.
                (Some(entry), Some(_)) => self.link_entry(&queue, &entry),
                (None, None) => continue,
            }
            self.store_queue(queue);
        }
        Ok(())
    }
}
