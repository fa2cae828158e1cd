//! A stored count or size, less the expired documents that no sweep has removed yet.
//!
//! Those are added up in chunks, so that a long backlog does not hold up writes. The sum is corrected for what changes
//! between the chunks, and subtracted from the total that is stored at the last one.

use std::collections::BTreeMap;
use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::wire;
use bytes::Bytes;

use super::{Indexes, number};
use crate::documents::record::Record;
use crate::documents::size::{self, size_of_record};
use crate::{View, keys};

/// A chunk ends after this many entries of the expiry index, or this many bytes of their documents.
const CHUNK_ENTRIES: u64 = 1024;
const CHUNK_BYTES: usize = 4 << 20;
/// A backlog of up to this many entries is read to its end, however small the collection is.
const SHORT_BACKLOG: u64 = 10_000;
/// Reading an entry, and looking up its document, each cost about as much as scanning this many bytes.
const ENTRY_COST_BYTES: u64 = 1 << 10;
const LOOKUP_COST_BYTES: u64 = 16 << 10;

/// What a chunk has led to.
pub(super) enum Step {
    Found(u64),
    More,
    /// Reading the documents costs less than the backlog has so far.
    Scan,
    /// No total is stored.
    Unknown,
}

/// The documents of a collection, including expired ones, if the shard knows their number. A collection that had some
/// before [`Feature::Counts`](borough_proto::cluster::format::Feature::Counts) needs a counter for that.
pub(super) fn document_count<V: View + ?Sized>(
    view: &V,
    indexes: &Indexes,
    collection: u32,
) -> Result<Option<u64>, StoreError> {
    if indexes.is_built(collection, collection) {
        return number(view.get(&keys::scoped(keys::COUNT, collection, &[]))?).map(Some);
    }
    size::recorded_documents(view, collection)
}

#[derive(Debug)]
pub(super) struct Total {
    collection: u32,
    /// Of the documents' keys.
    prefix: Bytes,
    is_partition: bool,
    is_size: bool,
    now_ms: u64,
    /// What the documents of the entries before `next` add to the total.
    expired: i64,
    next: Bytes,
    entries: u64,
    lookups: u64,
    /// Of those documents, or 0.
    pub newest_deadline: u64,
}

impl Total {
    pub(super) fn new(scan: &wire::IndexScan, now_ms: u64) -> Self {
        let partition = scan.partition.as_deref().map(|id| keys::partition(scan.collection, id, 0));
        Self {
            collection: scan.collection,
            is_partition: partition.is_some(),
            prefix: partition.unwrap_or_else(|| keys::collection(scan.collection)).freeze(),
            is_size: scan.size,
            now_ms,
            expired: 0,
            next: Bytes::from_static(&[keys::EXPIRY]),
            entries: 0,
            lookups: 0,
            newest_deadline: 0,
        }
    }

    pub(super) fn advance<V: View + ?Sized>(
        &mut self,
        view: &V,
        indexes: &Indexes,
    ) -> Result<Step, StoreError> {
        let Some(stored) = self.stored(view, indexes)? else { return Ok(Step::Unknown) };
        let (_, end) = keys::numbered_until(keys::EXPIRY, self.now_ms);
        let (until, mut bytes) = (self.entries + CHUNK_ENTRIES, 0);
        for entry in view.scan((Bound::Included(self.next.clone()), end), false) {
            let (entry, _) = entry?;
            if self.entries == until || bytes >= CHUNK_BYTES {
                self.next = entry;
                let gives_up = self.entries > SHORT_BACKLOG && self.cost() > stored;
                return Ok(if gives_up { Step::Scan } else { Step::More });
            }
            self.entries += 1;
            if let Some((deadline, key)) = keys::parse_expiry(&entry)
                && key.starts_with(&self.prefix)
            {
                let value = if self.is_size { view.get(&key)? } else { None };
                bytes += value.as_ref().map_or(0, Bytes::len);
                self.lookups += u64::from(self.is_size);
                self.expired += self.amount(&key, value.as_ref().map(Record::decode).transpose()?.as_ref());
                self.newest_deadline = self.newest_deadline.max(deadline);
            }
        }
        Ok(Step::Found(stored.saturating_add_signed(-self.expired)))
    }

    /// Takes in the keys that have `changed` since the last chunk, with the values that they had then.
    pub(super) fn correct<V: View + ?Sized>(
        &mut self,
        view: &V,
        mut changed: BTreeMap<Bytes, Option<Bytes>>,
    ) -> Result<(), StoreError> {
        changed.retain(|key, _| key.starts_with(&self.prefix));
        for (key, old) in changed {
            for (sign, value) in [(-1, old), (1, view.get(&key)?)] {
                let Some(record) = value.as_ref().map(Record::decode).transpose()? else { continue };
                if let Some(deadline) = record.expires_ms
                    && keys::expiry(deadline, &key) < self.next
                {
                    self.expired += sign * self.amount(&key, Some(&record));
                    self.newest_deadline = self.newest_deadline.max(deadline);
                }
            }
        }
        Ok(())
    }

    fn stored<V: View + ?Sized>(&self, view: &V, indexes: &Indexes) -> Result<Option<u64>, StoreError> {
        if self.is_size {
            size::recorded(view, self.collection, self.is_partition.then_some(self.prefix.as_ref()))
        } else {
            document_count(view, indexes, self.collection)
        }
    }

    /// What a document adds to the total. Only a size needs its record.
    fn amount(&self, key: &[u8], record: Option<&Record>) -> i64 {
        if self.is_size { size_of_record(key, record) } else { 1 }
    }

    /// The work so far, in the unit of the total.
    fn cost(&self) -> u64 {
        if self.is_size {
            self.entries * ENTRY_COST_BYTES + self.lookups * LOOKUP_COST_BYTES
        } else {
            self.entries
        }
    }
}
