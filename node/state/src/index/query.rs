//! Counts index rows or documents, and measures documents, in chunks. The caller keeps apply out during each chunk.

use std::ops::{Bound, Range};
use std::sync::Arc;

use borough_node_storage::store::snapshot::{Instance, PointInTime, VersionedSpace};
use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::wire::{self, Coverage};
use bytes::Bytes;
use prost::Message;

use super::rows::RowRecord;
use super::tally::deadline;
use super::total::{Step, Total, document_count};
use super::{Indexes, Merge, Replaced, Selector, Tallies};
use crate::documents::read;
use crate::documents::record::Record;
use crate::documents::size::document_bytes;
use crate::{View, damaged, keys};

/// Entries after which a count answers with a partial result, so that no request runs for long.
const COUNTED_MAX: usize = 50_000;
/// Likewise, the bytes of documents.
const MEASURED_BYTES_MAX: u64 = 64 << 20;
/// A document counts as one more entry for each so many bytes, so that a budget of entries bounds the bytes too.
pub(super) const ENTRY_BYTES: usize = 4 << 10;
/// The most that a [`Watch`] keeps of what is replaced between two chunks.
const REPLACED_BYTES_MAX: u64 = 64 << 20;

/// What apply changes between the chunks of one [`Cursor`], for as long as that needs to know.
#[derive(Debug, Default)]
pub struct Watch(Option<(Instance, PointInTime)>);

/// An index scan in progress.
#[derive(Debug)]
pub struct Cursor {
    scan: wire::IndexScan,
    now_ms: u64,
    /// What is left to count, the last range first.
    ranges: Vec<KeyRange>,
    /// Reads the scan if it asks for a page.
    page: Option<Merge>,
    /// Answers without reading the ranges, unless it gives up.
    total: Option<Box<Total>>,
    entries: usize,
    bytes: u64,
    pub reply: wire::IndexScanReply,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
    /// The shard does not know how many documents the collection has.
    pub needs_counter: bool,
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
        let ranges: Vec<KeyRange> =
            match scan.partition.as_deref().map(|id| keys::partition(scan.collection, id, 0)) {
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
        let counts_all =
            scan.index == 0 && scan.hashes.is_none() && scan.start.is_empty() && !scan.checks_coverage;
        let total =
            (counts_all && !ranges.iter().all(read::is_empty)).then(|| Box::new(Total::new(&scan, now_ms)));
        Self {
            scan,
            now_ms,
            ranges,
            page,
            total,
            entries: 0,
            bytes: 0,
            reply,
            newest_deadline: 0,
            needs_counter: false,
        }
    }

    pub fn collection(&self) -> u32 {
        self.scan.collection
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
        loop {
            let is_complete =
                self.advance_with(view, &Replaced::default(), indexes, &Tallies::default(), budget)?;
            // Without a watch, a total must be found before the view changes.
            if is_complete || self.total.is_none() {
                return Ok(is_complete);
            }
        }
    }

    /// Like [`Self::advance`], with the counts that are known of `space`. Pass the same `watch` each time. What
    /// it reads entry by entry, it reads at the moment of `replaced`.
    pub fn advance_in(
        &mut self,
        space: &VersionedSpace,
        replaced: &Replaced,
        watch: &mut Watch,
        indexes: &Indexes,
        tallies: &Tallies,
        budget: usize,
    ) -> Result<bool, StoreError> {
        if let Some((instance, mut changes)) = watch.0.take() {
            match (changes.catch_up(), &mut self.total) {
                (Ok(changed), Some(total)) if instance == space.instance() => {
                    total.correct(space, changed)?;
                }
                // Too much has changed, or a snapshot has replaced the space.
                _ => self.total = None,
            }
        }
        let is_complete = self.advance_with(space, replaced, indexes, tallies, budget)?;
        if !is_complete && self.total.is_some() {
            watch.0 = Some((space.instance(), space.begin_scan(REPLACED_BYTES_MAX)));
        }
        Ok(is_complete)
    }

    pub(super) fn advance_with<V: View + ?Sized>(
        &mut self,
        view: &V,
        replaced: &Replaced,
        indexes: &Indexes,
        tallies: &Tallies,
        budget: usize,
    ) -> Result<bool, StoreError> {
        if let Some(page) = &mut self.page {
            // Finding its place again takes a step.
            let is_complete = page.advance(&[view], indexes, |steps| steps <= budget as u64)?;
            if is_complete {
                self.reply = page.reply.clone();
                self.newest_deadline = page.parts.first().map_or(0, |part| part.newest_deadline);
            }
            return Ok(is_complete);
        }
        if self.scan.checks_coverage {
            let coverage = self.coverage(view, indexes, tallies, budget)?;
            self.reply.set_coverage(coverage);
            self.entries = self.entries.saturating_add(budget);
            return Ok(coverage != Coverage::Counting || self.entries >= COUNTED_MAX);
        }
        if let Some(total) = &mut self.total {
            match total.advance(view, indexes)? {
                Step::Found(count) => {
                    (self.reply.count, self.newest_deadline) = (count, total.newest_deadline);
                    return Ok(true);
                }
                Step::More => return Ok(false),
                Step::Scan => self.total = None,
                Step::Unknown => (self.total, self.needs_counter) = (None, !self.scan.size),
            }
        }
        let until = self.entries.saturating_add(budget);
        while let Some(range) = self.ranges.pop() {
            let rest = match &range {
                _ if read::is_empty(&range) => None,
                (Bound::Included(from), Bound::Excluded(to))
                    if self.scan.index != 0 && self.scan.hashes.is_none() =>
                {
                    self.count_rows(view, replaced, tallies, from..to, budget)?
                }
                _ => self.read(&replaced.over(view), range.clone(), until)?,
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

    /// Counts the first rows of `range` as they are now, which `tallies` may know, and takes back what has changed since
    /// the moment. Returns the key at which it has stopped.
    fn count_rows<V: View + ?Sized>(
        &mut self,
        view: &V,
        replaced: &Replaced,
        tallies: &Tallies,
        range: Range<&Bytes>,
        budget: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        let changed = replaced.first_in(range.clone(), budget.max(1).saturating_add(1));
        let cut = changed.get(budget.max(1)).map(|(key, _)| key.clone());
        let end = cut.as_ref().unwrap_or(range.end).clone();
        let counted = tallies.count(view, range.start.clone()..end, self.now_ms, budget)?;
        self.entries += counted.read;
        self.reply.count += counted.rows;
        self.newest_deadline = self.newest_deadline.max(counted.newest_deadline);
        let rest = counted.rest.or(cut);
        for (key, old) in changed.into_iter().filter(|(key, _)| rest.as_ref().is_none_or(|rest| key < rest)) {
            self.entries += 1;
            for (sign, row) in [(1, old), (-1, view.get(&key)?)] {
                match row.map(deadline).transpose()? {
                    Some(deadline) if deadline <= self.now_ms => {
                        self.newest_deadline = self.newest_deadline.max(deadline);
                    }
                    Some(_) => self.reply.count = self.reply.count.saturating_add_signed(sign),
                    None => {}
                }
            }
        }
        Ok(rest)
    }

    /// Takes one step of comparing the rows in the scan's range with the documents of its collection, or without an
    /// index, of looking for documents with an id of their own.
    fn coverage<V: View + ?Sized>(
        &mut self,
        view: &V,
        indexes: &Indexes,
        tallies: &Tallies,
        budget: usize,
    ) -> Result<Coverage, StoreError> {
        let collection = self.scan.collection;
        match self.ranges.as_slice() {
            [(Bound::Included(from), Bound::Excluded(to))] if self.scan.index == 0 => {
                tallies.whole.compare(view, from.clone()..to.clone(), 0, budget)
            }
            [(Bound::Included(from), Bound::Excluded(to))] => {
                let Some(documents) = document_count(view, indexes, collection)? else {
                    self.needs_counter = true;
                    return Ok(Coverage::Incomplete);
                };
                tallies.whole.compare(view, from.clone()..to.clone(), documents, budget)
            }
            _ => Ok(Coverage::Incomplete),
        }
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
            self.entries += 1 + value.len() / ENTRY_BYTES;
            self.take(&key, value)?;
        }
        Ok(None)
    }

    fn take(&mut self, key: &Bytes, value: Bytes) -> Result<(), StoreError> {
        let row = match self.scan.index {
            0 => RowRecord {
                document_at: keys::SCOPE_BYTES as u32,
                expires_ms: Record::decode(&value)?.expires_ms,
                ..RowRecord::default()
            },
            _ => RowRecord::decode(value.clone()).map_err(|error| damaged("index row", &error))?,
        };
        let rest = row.document(key, &value);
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
}
