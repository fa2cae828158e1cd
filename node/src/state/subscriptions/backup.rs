//! Backlogs in backups: reads their events, and installs them in a restore.
//!
//! Pages list the entries while they change. Change records report every entry that was added or removed since the
//! chain began, so applying them in order gives the backlog at the cut. Leases and attempts are not copied.

use std::ops::{Bound, RangeInclusive};

use borough_proto::limits::{COLLECTION_SUBSCRIPTIONS_MAX, DOCUMENT_BYTES_MAX, ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::subscription::event_number;
use borough_proto::wire::{self, BacklogChange, ChangeKind, ChangeRecord, QueuedEvent};
use bytes::Bytes;
use prost::Message;

use super::{COPY, ENTRY, Entry, Queue, Queues, key, parse_key, record_of};
use crate::state::install::FLOOR_MAX;
use crate::state::{Apply, View, changes, keys};
use crate::store::StoreError;

/// The cursor of the first page. Those of later pages start with it.
pub const FIRST_CURSOR: &[u8] = &[keys::SUBSCRIPTION, ENTRY];

fn added(events: Vec<QueuedEvent>, mut record: ChangeRecord) -> BacklogChange {
    (record.queued, record.ends_unit) = (Vec::new(), false);
    if record.images.is_some() {
        record.limit_images(record.images());
    }
    BacklogChange { hash: record.id_hash(), events, record: Some(record) }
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
    let (queues, mut found, mut bytes) = (Queues::load(view)?, Vec::new(), 0);
    for stored in view.scan((Bound::Excluded(cursor), keys::after_prefix(FIRST_CURSOR)), false) {
        let (key, value) = stored?;
        bytes += key.len() + value.len();
        // An event without a record was removed just now, and a change record reports that.
        if let Some((_, subscription, event, hash)) =
            parse_key(&key).filter(|(.., hash)| hashes.contains(hash))
            && let Some(queue) =
                queues.get(subscription).filter(|queue| !queue.removed && !queue.info.restoring)
            && let Some(record) = record_of(view, queue, event, hash)?
        {
            bytes += record.encoded_len();
            found.push(added(vec![QueuedEvent { subscription, event }], record));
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
    let Some((_, subscription, event, hash)) = parse_key(&record.key) else { return Ok(None) };
    let events = vec![QueuedEvent { subscription, event }];
    Ok(Some(match record.after.clone() {
        Some(stored) => added(events, changes::decode(stored)?),
        None => BacklogChange { hash, events, record: None },
    }))
}

/// Whether a write could have produced the change.
pub fn is_well_formed(change: &BacklogChange) -> bool {
    let is_event_of = |record: &ChangeRecord, number: u64| {
        record.events().any(|event| event_number(record, event.kind) == number)
    };
    let is_image = |body: &Bytes| body.len() <= DOCUMENT_BYTES_MAX && body.trim_ascii().starts_with(b"{");
    // A record has up to two events.
    change.events.len() <= 2 * COLLECTION_SUBSCRIPTIONS_MAX
        && change.record.as_ref().is_none_or(|record| {
            (1..=ID_BYTES_MAX).contains(&record.id.len())
                && record.sort.as_ref().is_none_or(|sort| (1..=SORT_BYTES_MAX).contains(&sort.len()))
                && record.hash.is_none()
                && record.id_hash() == change.hash
                && record.position <= FLOOR_MAX
                && record.after.iter().chain(&record.before).all(is_image)
                && change.events.iter().all(|queued| is_event_of(record, queued.event))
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
    /// Skips the subscriptions that were deleted during the restore.
    pub(in crate::state) fn install_backlog(&mut self, change: &BacklogChange) -> Result<(), StoreError> {
        for &QueuedEvent { subscription, event } in &change.events {
            let queue = self.queues.get(subscription).filter(|queue| queue.info.restoring && !queue.removed);
            let Some(mut queue) = queue.map(|queue| Queue::clone(queue)) else { continue };
            match (self.find_entry(&queue, event, change.hash)?, &change.record) {
                (None, Some(record)) => {
                    let record = ChangeRecord { collection: queue.info.collection, ..record.clone() };
                    self.add_entry(
                        &mut queue,
                        &Entry { copied: true, listed: true, ..Entry::new(&record, event) },
                    );
                    self.overlay
                        .put(key(COPY, subscription, event, change.hash), record.encode_to_vec().into());
                }
                (Some(entry), None) => self.remove_entry(&mut queue, &entry),
                (Some(_), Some(_)) | (None, None) => continue,
            }
            self.store_queue(queue);
        }
        Ok(())
    }
}
