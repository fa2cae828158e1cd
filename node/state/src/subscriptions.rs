//! A shard's part of each subscription: a queue of its unacknowledged events.
//!
//! An entry is added in the batch of its change record, and removed by its acknowledgement. It points to that record,
//! which is copied if retention removes it first. So a slow subscription keeps nobody else's records alive, and an
//! idle one needs no log entries.
//!
//! Entries are kept in the order of their positions. That is also the order of their times, except for those that came
//! from several shards, by a merge or a restore.

mod backlog;
pub mod backup;
mod delivery;
mod erase;
mod expiry;
mod inherit;
mod jobs;
mod leases;
mod redrive;
mod select;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod time_repair;
mod window;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use borough_proto::data::subscription::{event_number, position_of};
use borough_proto::wire;
use borough_proto::wire::subscription_task::Task;
use bytes::Bytes;
use prost::Message;

pub use backlog::queued_bytes;
pub use delivery::LockedJobs;
pub use select::{Selection, peek};
pub(crate) use window::Windows;

use borough_node_storage::store::{KeyRange, StoreError};

use super::apply::subtract;
use super::{Apply, View, changes, damaged, keys};

/// Only this many of a queue's oldest entries can be leased, times the shard's limit factor. It also bounds the work
/// of one log entry.
const WINDOW: usize = 1000;

/// The second byte of a key.
const QUEUE: u8 = 0;
const ENTRY: u8 = 1;
const COPY: u8 = 2;
const BY_TIME: u8 = 3;
const DEFERRED_EXPIRY: u8 = 4;
const WAITING: u8 = 5;
const JOB: u8 = 6;

/// A subscription's definition and exact counters.
#[derive(Clone, PartialEq, Message)]
pub struct Queue {
    #[prost(message, required, tag = "1")]
    pub info: wire::SubscriptionInfo,
    /// The log index of the last change.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    #[prost(uint64, tag = "3")]
    pub events: u64,
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// Events dropped since the last seek.
    #[prost(uint64, tag = "5")]
    pub missing: u64,
    /// The time of the last lease or acknowledgement.
    #[prost(uint64, tag = "6")]
    pub used_ms: u64,
    /// How many entries have been leased.
    #[prost(uint64, tag = "7")]
    pub delivered: u64,
    /// No entry is below this event number. Scans start here, past the engine's tombstones.
    #[prost(uint64, tag = "8")]
    first: u64,
    /// The position of the last seek. Earlier leases and attempts do not count.
    #[prost(uint64, tag = "9")]
    seek_position: u64,
    /// During a seek: the position up to which records have been queued again.
    #[prost(uint64, optional, tag = "10")]
    replayed: Option<u64>,
    /// The subscription was deleted, and its entries are being removed.
    #[prost(bool, tag = "11")]
    pub removed: bool,
    /// Extra room for the backlog that came with a merge or a restore. It shrinks to the lowest `bytes` since then.
    /// Format 3, like the fields below.
    #[prost(uint64, tag = "110")]
    extra_bytes: u64,
    /// How many entries are also listed by time, and a lower bound on their times.
    #[prost(uint64, tag = "111")]
    listed: u64,
    #[prost(uint64, tag = "112")]
    listed_from_ms: u64,
    /// During a seek: how far the scan for entries older than the seek's time has come.
    #[prost(uint64, tag = "113")]
    checked_event: u64,
    #[prost(uint64, tag = "114")]
    checked_hash: u64,
    /// The earliest deadline among the documents whose expiry waits for the restore.
    #[prost(uint64, optional, tag = "115")]
    deferred_from_ms: Option<u64>,
    /// The restore has installed everything.
    #[prost(bool, tag = "116")]
    installed: bool,
    /// Jobs that are not due yet. They count in `bytes`, but not in `events`.
    #[prost(uint64, tag = "360")]
    pub waiting: u64,
    /// A lower bound on the times of the waiting jobs.
    #[prost(uint64, tag = "361")]
    due_from_ms: u64,
    /// How many entries are the job of a document.
    #[prost(uint64, tag = "362")]
    queued_jobs: u64,
    /// Jobs that were due at once because their field held no time, and when the last one was written. Format 4.
    #[prost(uint64, tag = "460")]
    unreadable_times: u64,
    #[prost(uint64, tag = "461")]
    unreadable_at_ms: u64,
    /// How many times [`WINDOW`] can be leased beyond the first. It follows the shard's limit factor. Format 4.
    #[prost(uint32, tag = "683")]
    extra_windows: u32,
}

impl Queue {
    pub fn is_seeking(&self) -> bool {
        self.replayed.is_some()
    }

    /// Whether the queue refuses writes when full, instead of dropping events. Jobs can outlast the option that delayed them.
    pub fn refuses(&self) -> bool {
        self.info.refuse_when_full || self.waiting > 0
    }

    /// How many of the queue's oldest entries can be leased.
    fn window(&self) -> usize {
        WINDOW.saturating_mul((self.extra_windows as usize).saturating_add(1))
    }

    /// How many events cannot be leased until older ones have left.
    pub fn held_back(&self) -> u64 {
        self.events.saturating_sub(self.window() as u64)
    }

    fn range(&self) -> KeyRange {
        (
            Bound::Included(key(ENTRY, self.info.id, self.first, 0)),
            Bound::Included(key(ENTRY, self.info.id, u64::MAX, u64::MAX)),
        )
    }

    fn listed_range(&self) -> KeyRange {
        (
            Bound::Included(key(BY_TIME, self.info.id, self.listed_from_ms, 0)),
            keys::after_prefix(&key(BY_TIME, self.info.id, u64::MAX, u64::MAX)),
        )
    }

    /// The numbers of the events that `record` adds to the queue, other than jobs.
    fn events_of(&self, record: &wire::ChangeRecord) -> impl Iterator<Item = u64> {
        let wanted = record.collection == self.info.collection && !self.removed && !self.info.delays_jobs();
        let events =
            record.events().filter(move |event| wanted && self.info.accepts(event.kind, event.restored()));
        events.map(|event| event_number(record, event.kind))
    }

    fn count(&mut self, entry: &Entry) {
        self.first = if self.events == 0 { entry.event } else { self.first.min(entry.event) };
        self.events += 1;
        self.bytes += entry.bytes;
        self.delivered += u64::from(entry.lease != 0);
        self.queued_jobs += u64::from(entry.job.is_some());
        if entry.listed {
            self.listed_from_ms =
                if self.listed == 0 { entry.stamp_ms } else { self.listed_from_ms.min(entry.stamp_ms) };
            self.listed += 1;
        }
        if self.info.restoring {
            self.extra_bytes = self.bytes;
        }
    }

    fn uncount(&mut self, entry: &Entry) {
        self.events = subtract(self.events, 1);
        self.bytes = subtract(self.bytes, entry.bytes);
        self.delivered = self.delivered.saturating_sub(u64::from(entry.lease != 0));
        self.queued_jobs = subtract(self.queued_jobs, u64::from(entry.job.is_some()));
        self.listed = subtract(self.listed, u64::from(entry.listed));
        self.extra_bytes = self.extra_bytes.min(self.bytes);
    }

    /// Whether the queue's counters agree with each other.
    fn is_consistent(&self) -> bool {
        self.delivered.max(self.listed).max(self.queued_jobs) <= self.events
            && self.extra_bytes <= self.bytes
            && (self.bytes == 0 || self.events > 0 || self.waiting > 0)
    }

    fn decode_entry(&self, bytes: Bytes) -> Result<Entry, StoreError> {
        let entry = Entry::decode(bytes).map_err(|error| damaged("subscription entry", &error))?;
        Ok(self.since_seek(entry))
    }

    fn since_seek(&self, entry: Entry) -> Entry {
        if entry.lease < self.seek_position { entry.undelivered() } else { entry }
    }
}

/// An unacknowledged event.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Entry {
    #[prost(uint64, tag = "1")]
    event: u64,
    #[prost(fixed64, tag = "2")]
    hash: u64,
    #[prost(uint64, tag = "3")]
    stamp_ms: u64,
    /// The size of the record and this entry.
    #[prost(uint64, tag = "4")]
    bytes: u64,
    /// The last lease; 0 if there was none.
    #[prost(uint64, tag = "5")]
    lease: u64,
    #[prost(uint64, tag = "6")]
    until_ms: u64,
    #[prost(uint32, tag = "7")]
    attempts: u32,
    #[prost(bool, tag = "8")]
    copied: bool,
    /// The entry is also listed by time, because an entry before it may be newer. Format 3.
    #[prost(bool, tag = "9")]
    listed: bool,
    /// The digest of the document whose job it is. Format 3, like the fields below.
    #[prost(fixed64, optional, tag = "360")]
    job: Option<u64>,
    /// The job was replaced or cancelled while leased, so it gets no further attempt.
    #[prost(bool, tag = "361")]
    cancelled: bool,
    /// The time of the next attempt, if the worker chose one.
    #[prost(uint64, optional, tag = "362")]
    retry_ms: Option<u64>,
    /// The last time repair that had begun when `until_ms` was set. Format 5.
    #[prost(uint64, tag = "1040")]
    repair: u64,
}

impl Entry {
    fn time_key(&self, subscription: u64) -> Bytes {
        [&key(BY_TIME, subscription, self.stamp_ms, self.hash)[..], &self.event.to_be_bytes()].concat().into()
    }

    fn undelivered(self) -> Self {
        Self { lease: 0, until_ms: 0, attempts: 0, retry_ms: None, ..self }
    }

    /// The entry as if its last delivery had not happened.
    fn without_attempt(self) -> Self {
        Self { attempts: self.attempts.saturating_sub(1), ..self }
    }

    pub fn last_lease(&self) -> wire::Lease {
        wire::Lease { event: self.event, hash: self.hash, id: self.lease, attempt: self.attempts }
    }
}

/// All queues of a shard.
#[derive(Debug, Clone, Default)]
pub struct Queues(BTreeMap<u64, Arc<Queue>>);

impl Queues {
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn load<V: View + ?Sized>(view: &V) -> Result<Self, StoreError> {
        let mut queues = Self::default();
        for stored in view.scan(keys::prefixed(&[keys::SUBSCRIPTION, QUEUE]), false) {
            let queue = Queue::decode(stored?.1).map_err(|error| damaged("subscription", &error))?;
            queues.0.insert(queue.info.id, Arc::new(queue));
        }
        Ok(queues)
    }

    pub fn get(&self, id: u64) -> Option<&Arc<Queue>> {
        self.0.get(&id)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.0.values()
    }

    /// The size at which `queue` is full. Half of `total_max` goes to whoever comes first. Each queue may also always
    /// grow to an equal share of the other half, so an abandoned one cannot take all the room. Extra room
    /// comes on top, and is taken from nobody.
    pub fn bytes_max(&self, queue: &Queue, total_max: u64) -> u64 {
        let others = self.all().filter(|other| other.info.id != queue.info.id && !other.removed);
        let sizes = others.map(|other| other.bytes.saturating_sub(other.extra_bytes));
        let (count, used) =
            sizes.fold((1, 0), |(count, used), bytes| (count + 1, bytes.saturating_add(used)));
        (total_max / 2 / count).max((total_max / 2).saturating_sub(used)).saturating_add(queue.extra_bytes)
    }

    /// The events that `record` adds to all queues.
    pub(super) fn events_of(&self, record: &wire::ChangeRecord) -> Vec<wire::QueuedEvent> {
        let mut events = Vec::new();
        for queue in self.all() {
            let subscription = queue.info.id;
            events.extend(queue.events_of(record).map(|event| wire::QueuedEvent { subscription, event }));
        }
        events
    }

    /// The full subscription that refuses one of `ops`, if any. Writes that can add no event to it pass.
    ///
    /// Deletions always pass. Their events are bounded, because no document can be created meanwhile.
    pub fn refusing<'a>(
        &self,
        ops: impl Iterator<Item = &'a wire::Op> + Clone,
        total_max: u64,
    ) -> Option<&str> {
        use wire::ChangeKind::{Created, Deleted, Expired, Merged, Replaced};
        use wire::op::Action;
        let adds_event = |info: &wire::SubscriptionInfo, op: &wire::Op| {
            let kinds: &[_] = match &op.action {
                // A deletion can also unset a reference in the new document, which is a merge.
                Some(Action::Put(_)) => &[Created, Replaced, Merged, Deleted],
                Some(Action::Update(update)) if update.create_ttl_ms.is_some() => {
                    &[Created, Merged, Deleted, Expired]
                }
                Some(Action::Update(update)) if update.create.is_some() => &[Created, Merged, Deleted],
                Some(Action::Merge(_) | Action::Add(_) | Action::Update(_)) => &[Merged],
                Some(Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_) | Action::Reindex(_))
                | None => {
                    return false;
                }
            };
            op.collections().any(|collection| collection == info.collection)
                && (kinds.iter().any(|&kind| info.accepts(kind, op.restored()))
                    || (op.ttl_ms.is_some() && info.delivers(Expired)))
        };
        self.all()
            .filter(|queue| queue.refuses() && !queue.removed)
            .filter(|queue| ops.clone().any(|op| adds_event(&queue.info, op)))
            .find(|queue| queue.bytes >= self.bytes_max(queue, total_max))
            .map(|queue| queue.info.name.as_str())
    }
}

/// After a merge, ids from different shards can have the same event number.
fn key(kind: u8, subscription: u64, event: u64, hash: u64) -> Bytes {
    [&[keys::SUBSCRIPTION, kind][..], [subscription, event, hash].map(u64::to_be_bytes).as_flattened()]
        .concat()
        .into()
}

/// The inverse of [`key`].
fn parse_key(key: &[u8]) -> Option<(u8, u64, u64, u64)> {
    let [keys::SUBSCRIPTION, kind, numbers @ ..] = key else { return None };
    let [subscription, event, hash] = numbers.as_chunks().0.first_chunk()?.map(u64::from_be_bytes);
    Some((*kind, subscription, event, hash))
}

/// The hash of the id that the entry, copy or waiting job under `key` belongs to.
pub(super) fn hash_of(key: &[u8]) -> Option<u64> {
    parse_key(key).filter(|(kind, ..)| matches!(*kind, ENTRY | COPY | WAITING)).map(|(.., hash)| hash)
}

/// Whether the value under `key` is an entry that a restore has moved out of the expiry index.
pub(super) fn is_deferred_expiry(key: &[u8]) -> bool {
    matches!(parse_key(key), Some((DEFERRED_EXPIRY, ..)))
}

/// The records of `leases`, up to the first one that is gone.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn records<V: View + ?Sized>(
    view: &V,
    subscription: u64,
    leases: &[wire::Lease],
) -> Result<Vec<wire::ChangeRecord>, StoreError> {
    let mut records = Vec::with_capacity(leases.len());
    let Some(queue) = view.get(&key(QUEUE, subscription, 0, 0))? else { return Ok(records) };
    let queue = Queue::decode(queue).map_err(|error| damaged("subscription", &error))?;
    for lease in leases {
        let Some(record) = record_of(view, &queue, lease.event, lease.hash)? else { break };
        records.push(record);
    }
    Ok(records)
}

/// Whether `record` has the event with this number.
pub(crate) fn has_event(record: &wire::ChangeRecord, number: u64) -> bool {
    record.events().any(|event| event_number(record, event.kind) == number)
}

fn record_of<V: View + ?Sized>(
    view: &V,
    queue: &Queue,
    event: u64,
    hash: u64,
) -> Result<Option<wire::ChangeRecord>, StoreError> {
    let read = |key: Bytes| view.get(&key)?.map(changes::decode::<wire::ChangeRecord>).transpose();
    // Read the log before the copy, because retention may move the record at any moment.
    match read(changes::record_key(position_of(event), hash))? {
        Some(record) if record.kind() == wire::ChangeKind::Erased && !has_event(&record, event) => {
            read(key(COPY, queue.info.id, event, hash))
        }
        // The position of a restored event may be that of an unrelated change here.
        Some(record) if record.collection == queue.info.collection => Ok(Some(record)),
        Some(_) | None => read(key(COPY, queue.info.id, event, hash)),
    }
}

/// The time of the queue's oldest event.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn oldest_ms<V: View + ?Sized>(view: &V, queue: &Queue) -> Result<Option<u64>, StoreError> {
    Ok(first_ms(view, queue)?.into_iter().chain(oldest_listed_ms(view, queue)?).min())
}

fn oldest_listed_ms<V: View + ?Sized>(view: &V, queue: &Queue) -> Result<Option<u64>, StoreError> {
    if queue.listed == 0 { Ok(None) } else { first_listed_ms(view.scan(queue.listed_range(), false)) }
}

fn first_listed_ms(
    mut listed: impl Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
) -> Result<Option<u64>, StoreError> {
    Ok(listed.next().transpose()?.and_then(|(key, _)| parse_key(&key)).map(|(_, _, stamp_ms, _)| stamp_ms))
}

/// The time of the event that would be dropped first.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn first_ms<V: View + ?Sized>(view: &V, queue: &Queue) -> Result<Option<u64>, StoreError> {
    view.scan(queue.range(), false)
        .next()
        .map(|stored| Ok(queue.decode_entry(stored?.1)?.stamp_ms))
        .transpose()
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn subscription_task(
        &mut self,
        task: &wire::SubscriptionTask,
    ) -> Result<wire::UnitReply, StoreError> {
        let mut outcome = wire::LeaseOutcome::default();
        let queue = self.shard.queues.get(task.subscription).map(|queue| Queue::clone(queue));
        match (&task.task, queue) {
            (Some(Task::Define(info)), _) => self.define_queue(info),
            (Some(Task::Remove(_)), Some(queue)) => self.remove_queue(queue)?,
            (Some(Task::Seek(_)), Some(queue)) => self.continue_seek(queue)?,
            (Some(Task::Drop(limits)), Some(queue)) => self.drop_events(queue, limits)?,
            (Some(Task::Pull(pull)), Some(queue)) => outcome = self.pull(queue, pull)?,
            (Some(Task::Update(update)), Some(queue)) => outcome = self.update_leases(queue, update)?,
            (Some(Task::DeadLetters(letters)), Some(queue)) => outcome = self.dead_letters(queue, letters)?,
            (Some(Task::ResumeExpiry(_)), Some(queue)) => self.resume_expiry(queue)?,
            (Some(Task::Release(release)), Some(queue)) => self.release_jobs(queue, release)?,
            (Some(Task::Redrive(letters)), Some(queue)) => outcome = self.redrive(queue, letters)?,
            (None, _) | (_, None) => {}
        }
        Ok(wire::UnitReply { leases: Some(Box::new(outcome)), ..Default::default() })
    }

    fn store_queue(&mut self, mut queue: Queue) {
        debug_assert!(queue.is_consistent(), "entry {} left wrong counters: {queue:?}", self.entry.index);
        queue.version = self.entry.index;
        // A lease outside the window would not hold back the other events of its id.
        let kept = if queue.delivered > 0 { queue.extra_windows } else { 0 };
        queue.extra_windows = kept.max(self.shard.rules.limit_factor() - 1);
        self.header.has_tables = true;
        self.overlay.put(key(QUEUE, queue.info.id, 0, 0), queue.encode_to_vec().into());
        Arc::make_mut(&mut self.shard.queues).0.insert(queue.info.id, Arc::new(queue));
    }

    fn find_entry(&self, queue: &Queue, event: u64, hash: u64) -> Result<Option<Entry>, StoreError> {
        self.overlay
            .get(&key(ENTRY, queue.info.id, event, hash))?
            .map(|stored| queue.decode_entry(stored))
            .transpose()
    }

    /// Only this and [`Self::take_entry`] may change an entry, because they keep the windows in step.
    fn store_entry(&mut self, queue: &Queue, entry: &Entry) {
        debug_assert!(!self.overlay.in_unit, "entry {} changes a window inside a unit", self.entry.index);
        self.shard.windows.after_store(queue, entry);
        self.overlay.put(key(ENTRY, queue.info.id, entry.event, entry.hash), entry.encode_to_vec().into());
    }

    fn add_entry(&mut self, queue: &mut Queue, entry: &Entry) {
        queue.count(entry);
        self.store_entry(queue, entry);
        if entry.listed {
            self.overlay.put(entry.time_key(queue.info.id), Bytes::new());
        }
        self.link_entry(queue, entry);
    }

    /// Undoes [`Self::add_entry`].
    fn take_entry(&mut self, queue: &mut Queue, entry: &Entry) -> Result<(), StoreError> {
        queue.uncount(entry);
        self.shard.windows.after_removal(queue, entry);
        self.overlay.remove(key(ENTRY, queue.info.id, entry.event, entry.hash));
        if entry.listed {
            self.overlay.remove(entry.time_key(queue.info.id));
        }
        self.unlink_entry(queue, entry)
    }

    fn remove_entry(&mut self, queue: &mut Queue, entry: &Entry) -> Result<(), StoreError> {
        self.take_entry(queue, entry)?;
        if entry.copied {
            self.overlay.remove(key(COPY, queue.info.id, entry.event, entry.hash));
        }
        self.tell_backups(queue, key(ENTRY, queue.info.id, entry.event, entry.hash), entry.hash, None);
        Ok(())
    }

    /// Records that the entry or waiting job under `key` was added with `record` or, without one, removed.
    fn tell_backups(&mut self, queue: &Queue, key: Bytes, hash: u64, record: Option<&wire::ChangeRecord>) {
        // Later cuts lack a deleted subscription, and backups copy the backlog of a restored one.
        if !queue.removed && !queue.info.restoring {
            self.record_backlog(key, hash, record);
        }
    }
}
