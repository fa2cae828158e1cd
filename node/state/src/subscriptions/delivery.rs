//! The last checks before a job goes to a worker or to the dead letters. Format 4.
//!
//! A change of a document reaches its job in the same batch. But a transaction is acknowledged before all of its shards
//! have resolved it, and a document expires before the sweep removes it.

use std::collections::BTreeSet;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::time::Time;
use borough_proto::wire::{self, ChangeRecord};
use borough_query::index::job;

use super::jobs::{document_key, source};
use super::{COPY, Entry, Queue, key};
use crate::apply::bytes_u64;
use crate::txn::Table;
use crate::{Apply, View, changes, keys};

/// The jobs whose documents a prepared transaction writes. It may have cancelled or postponed them already.
#[derive(Debug, Default)]
pub struct LockedJobs(BTreeSet<(u64, u64)>);

impl LockedJobs {
    pub fn new(transactions: &Table, queue: &Queue) -> Self {
        if queue.queued_jobs == 0 {
            return Self::default();
        }
        let locked = transactions.locked_in(keys::collection_range(queue.info.collection));
        let written = locked.filter(|key| transactions.conflicts(key, false));
        let jobs =
            written.filter_map(|key| keys::parse_key(key)).map(|wire::DocumentKey { id, sort, .. }| {
                let record = ChangeRecord { id, sort, ..Default::default() };
                (record.id_hash(), job::digest(&record))
            });
        Self(jobs.collect())
    }

    pub(super) fn contains(&self, entry: &Entry) -> bool {
        entry.job.is_some_and(|digest| self.0.contains(&(entry.hash, digest)))
    }
}

/// What to do with an event that is next in line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Deliver,
    /// The job's document has expired.
    Cancel,
    /// The job was queued at format 3, which could not read its time, or by a time that has been repaired since.
    WaitUntil(u64),
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn locked_jobs(&self, queue: &Queue) -> LockedJobs {
        if !self.header.has(Feature::JobChecks) {
            return LockedJobs::default();
        }
        LockedJobs::new(&self.shard.transactions, queue)
    }

    /// Judges an entry that is not locked, and adds the size of its document to `read_bytes`.
    pub(super) fn verdict(
        &self,
        queue: &Queue,
        entry: &Entry,
        read_bytes: &mut u64,
    ) -> Result<Verdict, StoreError> {
        if !self.header.has(Feature::JobChecks) || entry.job.is_none() {
            return Ok(Verdict::Deliver);
        }
        let Some(copy) = self.overlay.get(&key(COPY, queue.info.id, entry.event, entry.hash))? else {
            return Ok(Verdict::Deliver);
        };
        let (record, now_ms) = (changes::decode::<ChangeRecord>(copy)?, self.header.time_ms);
        let stored = self.stored(&document_key(&record))?;
        *read_bytes += stored.as_ref().map_or(0, |stored| bytes_u64(stored.body.len()));
        // A worker's own write changes the deadline, but not the job.
        let expires_ms = stored.as_ref().map_or(record.expires_ms, |stored| stored.expires_ms);
        if expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms) {
            return Ok(Verdict::Cancel);
        }
        let is_early = self.header.has(Feature::TimeRepair) && record.scheduled_ms > Some(now_ms);
        let asked_ms = || {
            let path =
                queue.info.not_before.as_deref().filter(|_| is_early || record.scheduled_ms.is_none())?;
            let document = source(&record, record.after.as_ref().or(stored.as_ref().map(|it| &it.body))?);
            let text = job::field_text(document, path)
                .filter(|_| is_early || job::due_ms(document, path).is_none())?;
            Time::parse_or_unix_in_format(&text, self.header.format).map(Time::unix_ms_ceil)
        };
        Ok(asked_ms().filter(|&due_ms| due_ms > now_ms).map_or(Verdict::Deliver, Verdict::WaitUntil))
    }
}
