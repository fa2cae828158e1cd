//! Reads and counts index rows in chunks. The caller keeps apply out during each chunk, so that rows match their documents.

use std::ops::Bound;

use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use super::rows::RowRecord;
use super::{Indexes, number};
use crate::state::apply::bytes_u64;
use crate::state::record::Record;
use crate::state::size::{self, document_bytes, size_of_record};
use crate::state::{View, damaged, decode_document, keys, read};
use crate::store::{KeyRange, StoreError};

/// Entries after which a count answers with a partial result, so that no request runs for long.
const COUNTED_MAX: usize = 50_000;
/// Likewise, the bytes of documents.
const MEASURED_BYTES_MAX: u64 = 64 << 20;
/// With more expired documents than this waiting for the sweep, the stored count is not used.
const UNSWEPT_MAX: usize = 10_000;

/// An index scan in progress.
#[derive(Debug)]
pub struct Cursor {
    scan: wire::IndexScan,
    now_ms: u64,
    /// What is left to read.
    range: KeyRange,
    entries: usize,
    bytes: u64,
    pub reply: wire::IndexScanReply,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
}

impl Cursor {
    pub fn new(mut scan: wire::IndexScan, now_ms: u64) -> Self {
        scan.count |= scan.index == 0;
        scan.reverse &= !scan.count;
        scan.size &= scan.index == 0;
        scan.partition.take_if(|_| !scan.size);
        let key = |position: &[u8]| match scan.index {
            0 => keys::scoped(keys::DOCUMENT, scan.collection, position),
            index => keys::scoped(keys::ROW, index, position),
        };
        let end =
            if scan.end.is_empty() { keys::after_prefix(&key(&[])) } else { Bound::Excluded(key(&scan.end)) };
        let range = match scan.partition.as_deref().map(|id| keys::partition(scan.collection, id, 0)) {
            Some(first) => {
                (Bound::Included(key(&scan.start).max(first.clone().freeze())), keys::after_prefix(&first))
            }
            None => (Bound::Included(key(&scan.start)), end),
        };
        Self {
            scan,
            now_ms,
            range,
            entries: 0,
            bytes: 0,
            reply: wire::IndexScanReply::default(),
            newest_deadline: 0,
        }
    }

    /// Whether a replica with these indexes can answer.
    pub fn is_served_by(&self, indexes: &Indexes) -> bool {
        self.scan.index == 0 || indexes.is_built(self.scan.collection, self.scan.index)
    }

    /// Reads up to `budget` entries, and says whether the reply is complete.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn advance<V: View + ?Sized>(
        &mut self,
        view: &V,
        indexes: &Indexes,
        budget: usize,
    ) -> Result<bool, StoreError> {
        let counts_all = self.scan.index == 0
            && self.scan.hashes.is_none()
            && self.entries == 0
            && self.scan.start.is_empty();
        if read::is_empty(&self.range) || (counts_all && self.use_stored_total(view, indexes)?) {
            return Ok(true);
        }
        for (taken, entry) in view.scan(self.range.clone(), self.scan.reverse).enumerate() {
            let (key, value) = entry?;
            if taken == budget {
                *(if self.scan.reverse { &mut self.range.1 } else { &mut self.range.0 }) =
                    Bound::Included(key);
                return Ok(false);
            }
            if !self.take(view, &key, value)? {
                break;
            }
        }
        Ok(true)
    }

    /// Adds one entry to the reply, unless the reply is full.
    fn take<V: View + ?Sized>(&mut self, view: &V, key: &Bytes, value: Bytes) -> Result<bool, StoreError> {
        let position = || key.slice(keys::SCOPE_BYTES..);
        self.entries += 1;
        if self.scan.count && (self.entries > COUNTED_MAX || self.bytes > MEASURED_BYTES_MAX) {
            self.reply.resume = Some(position());
            return Ok(false);
        }
        let row = match self.scan.index {
            0 => RowRecord {
                document_at: keys::SCOPE_BYTES as u32,
                expires_ms: Record::decode(&value)?.expires_ms,
            },
            _ => RowRecord::decode(value.clone()).map_err(|error| damaged("index row", &error))?,
        };
        let rest = key.get(row.document_at as usize..).unwrap_or_default();
        if self.scan.hashes.zip(keys::parse_number(rest)).is_some_and(|(hashes, hash)| !hashes.contains(hash))
        {
            return Ok(true);
        }
        let (items_max, bytes_max) = read::page_limits(self.scan.limit, self.scan.limit_bytes);
        if let Some(deadline) = row.expires_ms.filter(|&deadline| deadline <= self.now_ms) {
            self.newest_deadline = self.newest_deadline.max(deadline);
        } else if self.scan.size {
            self.bytes += document_bytes(key, Record::decode(&value)?.body.len());
            self.reply.count = self.bytes;
        } else if self.scan.count {
            self.reply.count += 1;
        } else if self.reply.items.len() == items_max || self.bytes > bytes_max {
            self.reply.more = true;
        } else {
            let stored = keys::scoped(keys::DOCUMENT, self.scan.collection, rest);
            let record =
                view.get(&stored)?.ok_or_else(|| damaged("index row", &"its document is missing"))?;
            self.bytes += bytes_u64(record.len());
            self.reply.items.push(wire::IndexItem {
                position: position(),
                document: Some(decode_document(&stored, &record)?),
            });
        }
        Ok(!self.reply.more)
    }

    /// Answers with the stored count or size less the expired documents, unless there are too many of those.
    fn use_stored_total<V: View + ?Sized>(
        &mut self,
        view: &V,
        indexes: &Indexes,
    ) -> Result<bool, StoreError> {
        let collection = self.scan.collection;
        let partition = self.scan.partition.as_deref().map(|id| keys::partition(collection, id, 0));
        let stored = if self.scan.size {
            size::recorded(view, collection, partition.as_deref())?
        } else if indexes.is_built(collection, collection) {
            Some(number(view.get(&keys::scoped(keys::COUNT, collection, &[]))?)?)
        } else {
            None
        };
        let Some(mut count) = stored else { return Ok(false) };
        let prefix = partition.unwrap_or_else(|| keys::collection(collection));
        for (seen, entry) in view.scan(keys::numbered_until(keys::EXPIRY, self.now_ms), false).enumerate() {
            if seen == UNSWEPT_MAX {
                return Ok(false);
            }
            if let Some((deadline, key)) = keys::parse_expiry(&entry?.0)
                && key.starts_with(&prefix)
            {
                let expired = if self.scan.size {
                    size_of_record(&key, view.get(&key)?.as_ref().map(Record::decode).transpose()?.as_ref())
                } else {
                    1
                };
                count = count.saturating_add_signed(-expired);
                self.newest_deadline = deadline;
            }
        }
        self.reply.count = count;
        Ok(true)
    }
}
