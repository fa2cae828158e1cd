//! Decides which records a watcher gets, and advances its cursor past them. No I/O.
//!
//! A partition's feed covers every recorded collection. A collection that starts recording joins the feed
//! without its earlier writes, and one that stops recording leaves it without an error. If a collection
//! records again after the watcher has seen it, the watcher gets 410, because it has missed the writes in
//! between.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_proto::data::change::EventContext;
use borough_proto::data::positions::HashRange;
use borough_proto::rest::error::ProblemType;
use borough_proto::wire::{ChangeFilter, ChangeRecord, CollectionInfo, Images};
use borough_proto::{ClusterMap, CollectionId};

use super::batch::Batch;
use super::cursor::Cursor;
use super::expired;
use super::tail::ChangeBuffer;
use crate::auth::{Caller, Ids, Principal, Right};
use crate::http::refusal::Refusal;

/// What a watcher asked for, and may see.
pub struct Scope {
    pub filter: ChangeFilter,
    pub range: HashRange,
    pub images: Images,
    pub principal: Option<Arc<Principal>>,
    pub map: Arc<ClusterMap>,
}

impl Scope {
    /// The collection, if it exists and the caller may read it.
    fn readable(&self, id: u32) -> Option<&CollectionInfo> {
        let info = self.map.collection_by_id(CollectionId(id))?;
        let ids = self.filter.partition.as_deref().map_or(Ids::All, Ids::One);
        Caller(self.principal.as_deref()).may(Right::Read, Some(&info.name), ids).is_ok().then_some(info)
    }

    /// The recorded collections of the feed, in the order of their ids.
    pub fn collections(&self) -> impl Iterator<Item = &CollectionInfo> {
        let ids = self.filter.collection.map_or(0..=u32::MAX, |id| id..=id);
        self.map.change_settings().collections.range(ids).filter_map(|(&id, _)| self.readable(id))
    }

    /// A collection that is newer than the map is included, so that its records are not skipped.
    fn includes(&self, record: &ChangeRecord) -> bool {
        self.filter.partition.as_ref().is_none_or(|id| {
            *id == record.id && (self.readable(record.collection).is_some() || self.is_new(record.collection))
        })
    }

    fn is_new(&self, collection: u32) -> bool {
        self.map.collection_by_id(CollectionId(collection)).is_none() && !self.map.is_deleted(collection)
    }

    pub fn write(&self, batch: &mut Batch, collection: &str, record: &ChangeRecord, ends_unit: bool) {
        let context =
            EventContext { cluster_id: self.map.cluster_id(), collection, images: self.images, ends_unit };
        record.events().for_each(|event| batch.push(event.name, |out| event.write(out, context)));
    }
}

/// Consecutive records of one shard, from the cursor up to the position `through`.
pub struct Run<'a, I> {
    pub range: HashRange,
    pub records: I,
    pub through: u64,
    pub started: &'a BTreeMap<u32, u64>,
    /// Whether the records were read for other watchers too.
    pub shared: bool,
}

pub struct Feed {
    pub scope: Scope,
    pub cursor: Cursor,
}

impl Feed {
    /// Takes from a buffer that reaches back to the cursor.
    pub fn take_buffered(
        &mut self,
        batch: &mut Batch,
        range: HashRange,
        buffer: &ChangeBuffer,
    ) -> Result<(), Refusal> {
        let after = self.cursor.positions.lowest(range);
        if after >= buffer.through {
            return Ok(());
        }
        let records =
            buffer.records.range(buffer.records.partition_point(|record| record.position <= after)..);
        self.take(
            batch,
            Run { range, records, through: buffer.through, started: &buffer.started, shared: true },
        )
    }

    /// Adds records until the batch is full. The cursor matches the batch afterwards, even on an error.
    pub fn take<'a, I>(&mut self, batch: &mut Batch, run: Run<'a, I>) -> Result<(), Refusal>
    where
        I: DoubleEndedIterator<Item = &'a ChangeRecord> + Clone,
    {
        self.check_restarts(run.started, &run.records)?;
        let (Self { scope, cursor }, range, mut through) = (self, run.range, run.through);
        let unfinished = run.records.clone().next_back().filter(|last| !last.ends_unit).map(|last| last.unit);
        let seen = cursor.positions.restricted(range);
        let is_unseen = |record: &&ChangeRecord| {
            // A gap follows the records from an earlier period of recording.
            let since = run.started.get(&record.collection).copied().unwrap_or(0);
            let hash = record.id_hash();
            range.contains(hash) && record.position > seen.at(hash) && record.position >= since
        };
        let mut records = run.records.filter(|record| scope.includes(record)).filter(is_unseen).peekable();
        let (mut previous, mut result) = (None::<&ChangeRecord>, Ok(()));
        while let Some(record) = records.next() {
            let may_continue = records.peek().is_none() && unfinished == Some(record.unit);
            // The rest of the unit decides whether this record is the watcher's last one of it.
            let must_wait = may_continue && run.shared;
            let inside_unit = previous.is_some_and(|previous| previous.unit == record.unit);
            let is_full = if inside_unit { batch.is_overfull() } else { batch.is_full() };
            // After a merge of shards, two records can share a position.
            if (is_full || must_wait) && previous.is_none_or(|previous| previous.position < record.position) {
                through = record.position.saturating_sub(1);
                break;
            }
            let Some(collection) = scope.readable(record.collection) else {
                (through, result) = (record.position.saturating_sub(1), Err(stale_map()));
                break;
            };
            let ends_unit = !may_continue && records.peek().is_none_or(|next| next.unit != record.unit);
            scope.write(batch, &collection.name, record, ends_unit);
            cursor.follow(&collection.name);
            previous = Some(record);
        }
        let passed = seen.lowest(range).saturating_add(1)..=through;
        let joined = run.started.iter().filter(|(_, since)| passed.contains(*since));
        joined.filter_map(|(&id, _)| scope.readable(id)).for_each(|info| cursor.follow(&info.name));
        cursor.positions.advance(range, through);
        result
    }

    /// A new collection simply joins a partition's feed, but one that joins for the second time has a gap.
    fn check_restarts<'a>(
        &self,
        started: &BTreeMap<u32, u64>,
        records: &(impl Iterator<Item = &'a ChangeRecord> + Clone),
    ) -> Result<(), Refusal> {
        if self.scope.filter.partition.is_none() {
            return Ok(());
        }
        let after = self.cursor.positions.lowest(self.scope.range).max(self.cursor.began);
        for (&id, &since) in started.iter().filter(|(_, since)| **since > after) {
            if self.scope.is_new(id) {
                return Err(stale_map());
            }
            let is_before_gap = |record: &ChangeRecord| {
                record.collection == id
                    && (after + 1..since).contains(&record.position)
                    && self.scope.includes(record)
            };
            if let Some(CollectionInfo { name, .. }) = self.scope.readable(id)
                && (self.cursor.follows(name) || records.clone().any(is_before_gap))
            {
                return Err(expired(&format!(
                    "after this position, collection {name:?} was recreated, restored or not recorded for a while, \
                     or the id's shard was revived and may have lost changes; clear your copy"
                )));
            }
        }
        Ok(())
    }
}

fn stale_map() -> Refusal {
    Refusal::new(ProblemType::Unavailable, "this router's cluster map is out of date")
}
