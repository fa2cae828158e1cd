//! Counts index rows or documents, and measures documents, in chunks. The caller keeps apply out during each chunk.

use std::ops::Bound;
use std::sync::Arc;

use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use super::rows::RowRecord;
use super::{Indexes, Merge, Selector, Tallies, number};
use crate::record::Record;
use crate::size::{self, document_bytes, size_of_record};
use crate::store::{KeyRange, StoreError};
use crate::{View, damaged, keys, read};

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
    /// What is left to count, the last range first.
    ranges: Vec<KeyRange>,
    /// Reads the scan if it asks for a page.
    page: Option<Merge>,
    entries: usize,
    bytes: u64,
    pub reply: wire::IndexScanReply,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
}

impl Cursor {
    pub fn new(mut scan: wire::IndexScan, now_ms: u64) -> Self {
        scan.count |= scan.index == 0;
        scan.size &= scan.index == 0;
        scan.partition.take_if(|_| !scan.size);
        let key = |position: &[u8]| match scan.index {
            0 => keys::scoped(keys::DOCUMENT, scan.collection, position),
            index => keys::scoped(keys::ROW, index, position),
        };
        let end =
            if scan.end.is_empty() { keys::after_prefix(&key(&[])) } else { Bound::Excluded(key(&scan.end)) };
        let ranges = match scan.partition.as_deref().map(|id| keys::partition(scan.collection, id, 0)) {
            Some(first) => {
                vec![(
                    Bound::Included(key(&scan.start).max(first.clone().freeze())),
                    keys::after_prefix(&first),
                )]
            }
            None if scan.ranges.is_empty() => vec![(Bound::Included(key(&scan.start)), end)],
            None => {
                let left = |range: &wire::PositionRange| {
                    (
                        Bound::Included(key(&range.start).max(key(&scan.start))),
                        Bound::Excluded(key(&range.end)),
                    )
                };
                scan.ranges.iter().rev().map(left).collect()
            }
        };
        let page = (!scan.count).then(|| Merge::new(Arc::new(Selector::of_range(scan.clone())), [now_ms]));
        let reply = wire::IndexScanReply { selected: !scan.ranges.is_empty(), ..Default::default() };
        Self { scan, now_ms, ranges, page, entries: 0, bytes: 0, reply, newest_deadline: 0 }
    }

    /// Whether a replica with these indexes can answer.
    pub fn is_served_by(&self, indexes: &Indexes) -> bool {
        indexes.can_scan(&self.scan)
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
        self.advance_with(view, indexes, &Tallies::default(), budget)
    }

    /// Like [`Self::advance`], with the counts that are known of `view`.
    #[doc(hidden)]
    pub fn advance_with<V: View + ?Sized>(
        &mut self,
        view: &V,
        indexes: &Indexes,
        tallies: &Tallies,
        budget: usize,
    ) -> Result<bool, StoreError> {
        if let Some(page) = &mut self.page {
            // Finding its place again takes a step.
            let is_complete = page.advance(&[view], |steps| steps <= budget as u64)?;
            if is_complete {
                self.reply = page.reply.clone();
                self.newest_deadline = page.parts.first().map_or(0, |part| part.newest_deadline);
            }
            return Ok(is_complete);
        }
        let counts_all = self.scan.index == 0
            && self.scan.hashes.is_none()
            && self.entries == 0
            && self.scan.start.is_empty();
        if counts_all && !self.ranges.iter().all(read::is_empty) && self.use_stored_total(view, indexes)? {
            return Ok(true);
        }
        let until = self.entries.saturating_add(budget);
        while let Some(range) = self.ranges.pop() {
            let rest = match &range {
                _ if read::is_empty(&range) => None,
                (Bound::Included(from), Bound::Excluded(to))
                    if self.scan.index != 0 && self.scan.hashes.is_none() =>
                {
                    let counted = tallies.count(view, from.clone()..to.clone(), self.now_ms, budget)?;
                    self.entries += counted.read;
                    self.reply.count += counted.rows;
                    self.newest_deadline = self.newest_deadline.max(counted.newest_deadline);
                    counted.rest
                }
                _ => self.read(view, range.clone(), until)?,
            };
            self.ranges.extend(rest.map(|rest| (Bound::Included(rest), range.1)));
            if let Some((Bound::Included(next), _)) = self.ranges.last()
                && (self.entries >= COUNTED_MAX || self.bytes > MEASURED_BYTES_MAX)
            {
                self.reply.resume = Some(next.slice(keys::SCOPE_BYTES..));
                return Ok(true);
            }
            if self.entries >= until {
                break;
            }
        }
        Ok(self.ranges.is_empty())
    }

    /// Reads entry by entry, and returns the key at which it has stopped.
    fn read<V: View + ?Sized>(
        &mut self,
        view: &V,
        range: KeyRange,
        until: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        for entry in view.scan(range, false) {
            let (key, value) = entry?;
            if self.entries >= until || self.bytes > MEASURED_BYTES_MAX {
                return Ok(Some(key));
            }
            self.entries += 1;
            self.take(&key, value)?;
        }
        Ok(None)
    }

    fn take(&mut self, key: &Bytes, value: Bytes) -> Result<(), StoreError> {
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
            return Ok(());
        }
        if let Some(deadline) = row.expires_ms.filter(|&deadline| deadline <= self.now_ms) {
            self.newest_deadline = self.newest_deadline.max(deadline);
        } else if self.scan.size {
            self.bytes += document_bytes(key, Record::decode(&value)?.body.len());
            self.reply.count = self.bytes;
        } else {
            self.reply.count += 1;
        }
        Ok(())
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
