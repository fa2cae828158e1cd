//! Delayed jobs. A document has at most one, which its later changes replace or cancel. It needs format 3.
//!
//! A job waits as a copy of its change record, in the order of due times and outside the queue's entries. So nothing
//! reads it until it is due. It then becomes an entry at a new position, at the end of the queue, where it is like any
//! other event and its age begins.
//!
//! A link from the document to the job's key finds it in both places. Links are derived: splits and restores install
//! the jobs in any order, but the one that counts comes last.
//!
//! Jobs enter the queue in the order of their due times, and each keeps the `id`, `sequence` and `time` of
//! its write. Two items of one id can therefore be delivered with the higher `sequence` first.

use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::subscription::event_number;
use borough_proto::data::time::Time;
use borough_proto::limits::BATCH_BYTES_MAX;
use borough_proto::wire::{self, ChangeKind, ChangeRecord};
use borough_query::index::job;
use borough_query::index::row::Source;
use bytes::Bytes;
use prost::Message;

use super::{COPY, ENTRY, Entry, JOB, Queue, Queues, WAITING, WINDOW, key, parse_key};
use crate::apply::refusal::Refusal;
use crate::apply::{bytes_u64, subtract};
use crate::documents::record::Record;
use crate::revive::Shift;
use crate::{Apply, View, changes, keys, status};

/// One log entry moves jobs until it has reached this size.
pub(super) const STEP_BYTES: u64 = 4 << 20;
/// How far a release looks for the next job. Cancelled jobs leave tombstones, and it must not read them all each time.
const LOOK_AHEAD_MS: u64 = 10_000;
/// An upper estimate of a waiting job's key and link.
const WAITING_BYTES: u64 = 112;
/// A step can grow to this size to take the overdue jobs of one request together. A record has up to two images.
const OVERDUE_STEP_BYTES: u64 = STEP_BYTES + 2 * BATCH_BYTES_MAX as u64;
/// Unreadable times are forgotten once there has been none for this long.
const UNREADABLE_RETENTION_MS: u64 = 24 * 3600 * 1000;

pub(super) fn waiting_key(subscription: u64, due_ms: u64, hash: u64, event: u64) -> Bytes {
    [&key(WAITING, subscription, due_ms, hash)[..], &event.to_be_bytes()].concat().into()
}

/// The inverse of [`waiting_key`].
pub(super) fn parse_waiting_key(key: &[u8]) -> Option<(u64, u64, u64, u64)> {
    let (_, subscription, due_ms, hash) = parse_key(key)?;
    Some((subscription, due_ms, hash, u64::from_be_bytes(*key.last_chunk::<8>()?)))
}

fn link_key(queue: &Queue, record: &ChangeRecord) -> Bytes {
    key(JOB, queue.info.id, job::digest(record), record.id_hash())
}

pub(super) fn document_key(record: &ChangeRecord) -> Bytes {
    keys::document_key(record.collection, &record.id, record.sort.as_deref())
}

pub(super) fn source<'a>(record: &'a ChangeRecord, body: &'a Bytes) -> Source<'a> {
    Source { id: &record.id, sort: record.sort.as_deref(), flags: record.flags, body }
}

fn waiting_bytes(record: &ChangeRecord) -> u64 {
    bytes_u64(record.encoded_len()) + WAITING_BYTES
}

/// Where a document's job is.
enum Job {
    Waiting(Bytes, Box<ChangeRecord>),
    Queued(Entry),
}

impl Job {
    fn was_delivered(&self) -> bool {
        match self {
            Self::Waiting(_, record) => record.attempts > 0,
            Self::Queued(entry) => entry.attempts > 0,
        }
    }
}

impl Queue {
    /// Whether a change can start, replace or cancel a job.
    pub(super) fn has_jobs(&self) -> bool {
        !self.removed && (self.info.delays_jobs() || self.waiting > 0 || self.queued_jobs > 0)
    }

    /// No waiting job is due before this time.
    pub fn next_release_ms(&self) -> Option<u64> {
        let is_open = !self.removed && !self.info.restoring && !self.is_seeking();
        (self.waiting > 0 && is_open).then_some(self.due_from_ms)
    }

    /// Whether a release at `now_ms` may find a job.
    pub fn has_due_jobs(&self, now_ms: u64) -> bool {
        self.next_release_ms().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// How many recent jobs were due at once because their field held no time.
    pub fn unreadable_times(&self, now_ms: u64) -> u64 {
        let is_recent = now_ms.saturating_sub(self.unreadable_at_ms) < UNREADABLE_RETENTION_MS;
        if is_recent { self.unreadable_times } else { 0 }
    }

    /// Whether `entry` can leave the queue until its next attempt. Other events stay, to keep their id's order.
    pub(super) fn can_postpone(&self, entry: &Entry) -> bool {
        entry.job.is_some() && !(1..=entry.attempts).contains(&self.info.max_attempts)
    }
}

impl Queues {
    /// The subscriptions of `collection` that cannot read the time of the job in `document`, each with that field's path.
    pub fn unable_to_schedule<'a>(
        &'a self,
        collection: u32,
        document: Source<'a>,
        format: u32,
    ) -> impl Iterator<Item = (&'a wire::SubscriptionInfo, &'a str)> {
        let own = self.all().filter(move |queue| queue.info.collection == collection && !queue.removed);
        own.filter_map(move |queue| {
            let path = queue.info.not_before.as_deref()?;
            job::is_unreadable(document, path, format).then_some((&queue.info, path))
        })
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Refuses `op` if it would store an unreadable time for a job. A write that starts no job may leave an old one as it is.
    pub(crate) fn check_job_time(
        &self,
        op: &wire::Op,
        kind: ChangeKind,
        old: Option<&Record>,
        new: &Record,
    ) -> Result<(), Refusal> {
        if self.shard.queues.is_empty() || !self.header.has(Feature::CheckedJobTimes) {
            return Ok(());
        }
        let new = Source { id: &op.id, sort: op.sort.as_deref(), flags: new.flags, body: &new.body };
        let old = old.map(|old| Source { flags: old.flags, body: &old.body, ..new });
        for (info, path) in self.shard.queues.unable_to_schedule(op.collection, new, self.header.format) {
            let is_unchanged = old.is_some_and(|old| {
                job::is_unreadable(old, path, self.header.format)
                    && job::field_text(old, path) == job::field_text(new, path)
            });
            if info.accepts(kind, self.mark_of(op)) || !is_unchanged {
                let hint = Some(Box::new(wire::Hint::unreadable_time(&info.name, path)));
                return Err(wire::OpReply { hint, ..status(wire::OpStatus::BadValue) }.into());
            }
        }
        Ok(())
    }

    /// Starts, replaces or cancels the job of the record's document. Returns whether it did.
    ///
    /// The subscription's types say which writes start a job. Any other write still replaces one, unless a worker has
    /// had it: that write is probably the worker's own. A restore's write never is, and its mark says what to do.
    pub(super) fn schedule(&mut self, queue: &mut Queue, record: &ChangeRecord) -> Result<bool, StoreError> {
        if !queue.has_jobs() {
            return Ok(false);
        }
        let (kind, old) = (record.kind(), self.job_of(queue, record)?);
        let restored = record.restored.as_deref();
        let is_wanted = queue.info.accepts(kind, restored) && !kind.is_removal();
        let keeps_job = matches!(kind, ChangeKind::Replaced | ChangeKind::Merged)
            && !restored.is_some_and(|restored| restored.cancel_jobs.contains(&queue.info.id));
        if keeps_job && !is_wanted {
            match (&old, restored) {
                (Some(job), None) if job.was_delivered() => return Ok(false),
                (Some(Job::Queued(entry)), Some(_)) if entry.until_ms > self.header.time_ms => {
                    return self.restore_running_job(queue, entry, record).map(|()| true);
                }
                _ => {}
            }
        }
        let replaces = old.is_some();
        match old {
            Some(Job::Waiting(key, record)) => self.remove_waiting(queue, key, &record)?,
            Some(Job::Queued(entry)) => self.cancel_entry(queue, &entry)?,
            None => {}
        }
        let starts = if is_wanted { queue.info.delays_jobs() } else { keeps_job && replaces };
        if starts {
            self.start_job(queue, record)?;
        }
        Ok(starts || replaces)
    }

    /// For a seek: starts a job again if `record` is its document's last change.
    pub(super) fn schedule_again(
        &mut self,
        queue: &mut Queue,
        record: &ChangeRecord,
    ) -> Result<(), StoreError> {
        let info = &queue.info;
        if info.delays_jobs()
            && !queue.removed
            && record.collection == info.collection
            && info.accepts(record.kind(), record.restored.as_deref())
            && self.stored(&document_key(record))?.is_some_and(|stored| stored.version == record.version)
            && self.job_of(queue, record)?.is_none()
        {
            self.start_job(queue, record)?;
        }
        Ok(())
    }

    fn start_job(&mut self, queue: &mut Queue, record: &ChangeRecord) -> Result<(), StoreError> {
        let (record, due_ms) = self.job_for(queue, record)?;
        self.wait_until(queue, record, due_ms);
        Ok(())
    }

    /// Gives the restored document and its time to any further attempt of a leased job. A new job would run although this
    /// attempt succeeds.
    fn restore_running_job(
        &mut self,
        queue: &mut Queue,
        entry: &Entry,
        record: &ChangeRecord,
    ) -> Result<(), StoreError> {
        let [entry_key, copy_key] =
            [ENTRY, COPY].map(|kind| key(kind, queue.info.id, entry.event, entry.hash));
        let Some(stored) = self.overlay.get(&copy_key)? else { return Ok(()) };
        let (ChangeRecord { version, flags, expires_ms, after, restored, .. }, due_ms) =
            self.job_for(queue, record)?;
        let scheduled_ms = Some(due_ms);
        let job = ChangeRecord {
            version,
            flags,
            expires_ms,
            after,
            restored,
            scheduled_ms,
            ..changes::decode(stored)?
        };
        self.overlay.put(copy_key, job.encode_to_vec().into());
        // A restore or a standby ignores an added event that it already has.
        self.tell_backups(queue, entry_key.clone(), entry.hash, None);
        self.tell_backups(queue, entry_key, entry.hash, Some(&job));
        Ok(())
    }

    /// The job that `record` asks for, and its time.
    fn job_for(&self, queue: &mut Queue, record: &ChangeRecord) -> Result<(ChangeRecord, u64), StoreError> {
        let body = match &record.after {
            Some(body) => Some(body.clone()),
            // The collection records no images. If this entry has changed the document again, that replaces the job.
            None => self.stored(&document_key(record))?.map(|stored| stored.body),
        };
        let due_ms = body.and_then(|body| self.read_time(queue, source(record, &body)));
        let mut record = ChangeRecord { queued: Vec::new(), ..record.clone() };
        if record.images.is_some() {
            record.limit_images(record.images());
        }
        Ok((record, due_ms.unwrap_or(self.header.time_ms)))
    }

    /// A job's time, rounded up so that no job is early. A missing time means "now"; any other value counts as a mistake.
    fn read_time(&self, queue: &mut Queue, document: Source<'_>) -> Option<u64> {
        let (path, now_ms) = (queue.info.not_before.as_deref()?, self.header.time_ms);
        if !self.header.has(Feature::JobTimes) {
            return job::due_ms(document, path);
        }
        let time = Time::parse_or_unix_in_format(&job::field_text(document, path)?, self.header.format);
        if time.is_none() {
            (queue.unreadable_times, queue.unreadable_at_ms) = (queue.unreadable_times(now_ms) + 1, now_ms);
        }
        time.map(Time::unix_ms_ceil)
    }

    pub(super) fn wait_until(&mut self, queue: &mut Queue, record: ChangeRecord, due_ms: u64) {
        let scheduled_ms = self.header.has(Feature::JobTimes).then_some(due_ms);
        // A job never waits in the past, where a release would have to read the tombstones of earlier jobs.
        let record = ChangeRecord { due_ms: due_ms.max(self.header.time_ms).max(1), scheduled_ms, ..record };
        let (hash, event) = (record.id_hash(), event_number(&record, record.kind()));
        let key = waiting_key(queue.info.id, record.due_ms, hash, event);
        self.add_waiting(queue, key.clone(), &record);
        self.tell_backups(queue, key, hash, Some(&record));
    }

    fn job_of(&self, queue: &Queue, record: &ChangeRecord) -> Result<Option<Job>, StoreError> {
        let Some(key) = self.overlay.get(&link_key(queue, record))? else { return Ok(None) };
        let Some(stored) = self.overlay.get(&key)? else { return Ok(None) };
        Ok(Some(match parse_key(&key) {
            Some((WAITING, ..)) => Job::Waiting(key, Box::new(changes::decode(stored)?)),
            Some(_) | None => Job::Queued(queue.decode_entry(stored)?),
        }))
    }

    /// A leased job stays until its lease ends, so that its worker can acknowledge it and nobody else gets its id.
    pub(super) fn cancel_entry(&mut self, queue: &mut Queue, entry: &Entry) -> Result<(), StoreError> {
        if entry.until_ms <= self.header.time_ms {
            return self.remove_entry(queue, entry);
        }
        self.unlink_entry(queue, entry)?;
        queue.queued_jobs = subtract(queue.queued_jobs, u64::from(entry.job.is_some()));
        self.store_entry(queue, &Entry { job: None, cancelled: true, ..*entry });
        self.tell_backups(queue, key(ENTRY, queue.info.id, entry.event, entry.hash), entry.hash, None);
        Ok(())
    }

    /// Makes a leased job wait again, so that it takes no place among the entries that can be leased.
    pub(super) fn postpone(
        &mut self,
        queue: &mut Queue,
        entry: &Entry,
        due_ms: u64,
    ) -> Result<(), StoreError> {
        if let Some(stored) = self.overlay.get(&key(COPY, queue.info.id, entry.event, entry.hash))? {
            let record = ChangeRecord { attempts: entry.attempts, ..changes::decode(stored)? };
            self.remove_entry(queue, entry)?;
            self.wait_until(queue, record, due_ms);
        }
        Ok(())
    }

    pub(super) fn release_jobs(
        &mut self,
        mut queue: Queue,
        release: &wire::ReleaseJobs,
    ) -> Result<(), StoreError> {
        let now_ms = self.header.time_ms;
        for lease in release.cancelled.iter().take(WINDOW) {
            let entry = self.find_entry(&queue, lease.event, lease.hash)?;
            if let Some(entry) = entry.filter(|entry| entry.cancelled && entry.until_ms <= now_ms) {
                self.remove_entry(&mut queue, &entry)?;
            }
        }
        if queue.has_due_jobs(now_ms) {
            let mut jobs = self.next_waiting(&mut queue, now_ms)?;
            // Overdue jobs wait under the time of their write.
            jobs.sort_by_key(|(_, record)| record.scheduled_ms.unwrap_or(record.due_ms));
            for (key, record) in jobs {
                self.remove_waiting(&mut queue, key, &record)?;
                if !self.has_expired(&record)? {
                    let kind = record.kind();
                    self.append(&mut queue, record, kind);
                }
            }
        }
        self.store_queue(queue);
        Ok(())
    }

    /// Whether the job's document has expired, although no sweep has removed it yet. A restore can move the deadline,
    /// and so can a transaction that holds the document.
    fn has_expired(&self, record: &ChangeRecord) -> Result<bool, StoreError> {
        let (key, now_ms) = (document_key(record), self.header.time_ms);
        Ok(record.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
            && !self.shard.transactions.conflicts(&key, true)
            && self.stored(&key)?.is_none_or(|stored| !stored.is_visible(now_ms)))
    }

    /// Queues the event `kind` of an earlier change at a position of this log entry, with its own copy of the record.
    pub(super) fn append(&mut self, queue: &mut Queue, record: ChangeRecord, kind: ChangeKind) {
        let attempts = record.attempts;
        let record = ChangeRecord {
            position: self.position(),
            written_position: record.change_position(),
            queued_ms: self.header.time_ms,
            attempts: 0,
            ..record
        };
        self.entry.slot += 1;
        // Attempts count only together with a lease.
        let lease = if attempts > 0 { self.header.end_of(self.entry.index) } else { 0 };
        let entry =
            Entry { copied: true, lease, attempts, ..Entry::new(&record, event_number(&record, kind)) };
        // The worker's delay has taken the place of the subscription's.
        self.add_entry(queue, &Entry { retry_ms: (attempts > 0).then_some(0), ..entry });
        self.overlay.put(key(COPY, queue.info.id, entry.event, entry.hash), record.encode_to_vec().into());
        self.tell_backups(
            queue,
            key(ENTRY, queue.info.id, entry.event, entry.hash),
            entry.hash,
            Some(&record),
        );
    }

    /// One step of deleting a subscription. Returns whether another is needed.
    pub(super) fn remove_waiting_jobs(&mut self, queue: &mut Queue) -> Result<bool, StoreError> {
        if queue.waiting == 0 {
            return Ok(false);
        }
        let jobs = self.next_waiting(queue, u64::MAX)?;
        for (key, record) in &jobs {
            self.remove_waiting(queue, key.clone(), record)?;
        }
        Ok(!jobs.is_empty())
    }

    /// One step's worth of the jobs that are due by `until_ms`. The caller must remove them.
    fn next_waiting(
        &self,
        queue: &mut Queue,
        until_ms: u64,
    ) -> Result<Vec<(Bytes, ChangeRecord)>, StoreError> {
        let (id, horizon_ms) = (queue.info.id, until_ms.saturating_add(LOOK_AHEAD_MS));
        let from = Bound::Included(key(WAITING, id, queue.due_from_ms, 0));
        let (mut jobs, mut bytes, mut overdue_at_ms) = (Vec::new(), 0, None);
        queue.due_from_ms = horizon_ms;
        for stored in
            self.overlay.scan((from, Bound::Included(waiting_key(id, horizon_ms, u64::MAX, u64::MAX))))
        {
            let (key, value) = stored?;
            let due_ms = parse_key(&key).map_or(0, |(_, _, due_ms, _)| due_ms);
            let (jobs_max, bytes_max) = if overdue_at_ms == Some(due_ms) {
                (2 * WINDOW, OVERDUE_STEP_BYTES)
            } else {
                (WINDOW, STEP_BYTES)
            };
            if due_ms > until_ms || jobs.len() >= jobs_max || bytes >= bytes_max {
                queue.due_from_ms = due_ms;
                break;
            }
            bytes += bytes_u64(value.len());
            let record: ChangeRecord = changes::decode(value)?;
            if record.scheduled_ms.is_some_and(|scheduled_ms| scheduled_ms < due_ms) {
                overdue_at_ms = Some(due_ms);
            }
            jobs.push((key, record));
        }
        Ok(jobs)
    }

    /// Sets or removes a waiting job that comes from another shard or a backup.
    pub(super) fn install_waiting(
        &mut self,
        queue: &mut Queue,
        key: Bytes,
        record: Option<ChangeRecord>,
    ) -> Result<(), StoreError> {
        if let Some(old) = self.overlay.get(&key)? {
            self.take_waiting(queue, key.clone(), &changes::decode(old)?)?;
        }
        if let Some(record) = record {
            self.add_waiting(queue, key, &record);
        }
        Ok(())
    }

    /// Shifts the versions in a waiting job, or in a queued event's copy of its record. Other keys have no versions.
    pub(crate) fn shift_job(&mut self, key: Bytes, value: Bytes, shift: Shift) -> Result<(), StoreError> {
        let Some((kind @ (WAITING | COPY), id, ..)) = parse_key(&key) else { return Ok(()) };
        let old_bytes = value.len();
        let new = shift.of_change(value)?.encode_to_vec();
        // A queued event counts with the size in its entry, but a waiting job with that of its record.
        let queue = self.shard.queues.get(id).filter(|_| kind == WAITING).map(|queue| Queue::clone(queue));
        if let Some(mut queue) = queue {
            queue.bytes += bytes_u64(new.len().saturating_sub(old_bytes));
            self.store_queue(queue);
        }
        self.overlay.put(key, new.into());
        Ok(())
    }

    fn add_waiting(&mut self, queue: &mut Queue, key: Bytes, record: &ChangeRecord) {
        queue.due_from_ms =
            if queue.waiting == 0 { record.due_ms } else { queue.due_from_ms.min(record.due_ms) };
        queue.waiting += 1;
        queue.bytes += waiting_bytes(record);
        if queue.info.restoring {
            queue.extra_bytes = queue.bytes;
        }
        self.overlay.put(key.clone(), record.encode_to_vec().into());
        self.overlay.put(link_key(queue, record), key);
    }

    /// Undoes [`Self::add_waiting`].
    fn take_waiting(
        &mut self,
        queue: &mut Queue,
        key: Bytes,
        record: &ChangeRecord,
    ) -> Result<(), StoreError> {
        queue.waiting = subtract(queue.waiting, 1);
        queue.bytes = subtract(queue.bytes, waiting_bytes(record));
        queue.extra_bytes = queue.extra_bytes.min(queue.bytes);
        self.unlink(link_key(queue, record), &key)?;
        self.overlay.remove(key);
        Ok(())
    }

    pub(super) fn remove_waiting(
        &mut self,
        queue: &mut Queue,
        key: Bytes,
        record: &ChangeRecord,
    ) -> Result<(), StoreError> {
        self.take_waiting(queue, key.clone(), record)?;
        self.tell_backups(queue, key, record.id_hash(), None);
        Ok(())
    }

    /// Links `entry` to its document, if it is a job.
    pub(super) fn link_entry(&mut self, queue: &Queue, entry: &Entry) {
        if let Some(digest) = entry.job {
            let id = queue.info.id;
            self.overlay.put(key(JOB, id, digest, entry.hash), key(ENTRY, id, entry.event, entry.hash));
        }
    }

    pub(super) fn unlink_entry(&mut self, queue: &Queue, entry: &Entry) -> Result<(), StoreError> {
        let (Some(digest), id) = (entry.job, queue.info.id) else { return Ok(()) };
        self.unlink(key(JOB, id, digest, entry.hash), &key(ENTRY, id, entry.event, entry.hash))
    }

    /// Removes the link to `job`, unless a split or a restore has already installed the document's next job.
    fn unlink(&mut self, link: Bytes, job: &Bytes) -> Result<(), StoreError> {
        if self.overlay.get(&link)?.as_ref() == Some(job) {
            self.overlay.remove(link);
        }
        Ok(())
    }
}
