//! Remembers how many rows lie in stretches of a shard's indexes, so that a count reads only the rest of its range.
//!
//! Counts add the stretches that they have read, and apply adjusts them. The caller keeps apply out during a count.
//! A stretch is not used once one of its rows may have expired. Nothing here is stored or replicated.
//!
//! Stored counters would cost every write, would serve only whole values, and would include expired
//! documents.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use borough_node_storage::store::{Batch, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

use super::coverage::RowCounts;
use super::is_row;
use super::rows::RowRecord;
use crate::{View, damaged};

/// Fewer rows are read again each time.
const ROWS_MIN: u64 = 32;
/// Each change costs apply a read, so a stretch is forgotten after this many without a count.
const CHANGES_MAX: u32 = 256;
/// Beyond this, all stretches are forgotten (I8).
const BYTES_MAX: usize = 256 << 10;
/// The size of a stretch besides its keys.
const STRETCH_BYTES: usize = 96;

/// The known stretches of one space, and the counts of whole indexes.
#[derive(Debug, Default)]
pub struct Tallies {
    stretches: Mutex<Stretches>,
    pub(super) whole: RowCounts,
}

#[derive(Debug, Default)]
struct Stretches {
    /// They do not overlap.
    by_start: BTreeMap<Bytes, Stretch>,
    bytes: usize,
}

#[derive(Debug)]
struct Stretch {
    /// Exclusive.
    end: Bytes,
    rows: u64,
    /// No row expires before this.
    valid_until_ms: u64,
    /// Since the last count.
    changes: u32,
}

/// The result for the first part of a range.
#[derive(Debug, Default)]
pub(super) struct Counted {
    pub rows: u64,
    /// The seeks and rows that were read from the view.
    pub read: usize,
    /// The latest deadline among the expired rows, or 0.
    pub newest_deadline: u64,
    /// Where the rest of the range starts, if any is left.
    pub rest: Option<Bytes>,
}

impl Tallies {
    /// Counts the known stretches at the start of `range`, and then reads up to `rows_max` rows.
    pub(super) fn count<V: View + ?Sized>(
        &self,
        view: &V,
        range: Range<Bytes>,
        now_ms: u64,
        rows_max: usize,
    ) -> Result<Counted, StoreError> {
        let (known, Range { start, mut end }) = self.stretches.lock().add_up(range.clone(), now_ms);
        let mut counted = Counted { rows: known, ..Counted::default() };
        if start >= end {
            return Ok(counted);
        }
        let (mut rows, mut valid_until_ms) = (0, u64::MAX);
        for entry in view.scan((Bound::Included(start.clone()), Bound::Excluded(end.clone())), false) {
            let (key, value) = entry?;
            if counted.read == rows_max.max(1) {
                end = key;
                break;
            }
            counted.read += 1;
            let deadline = deadline(value)?;
            valid_until_ms = valid_until_ms.min(deadline);
            if deadline <= now_ms {
                counted.newest_deadline = counted.newest_deadline.max(deadline);
            } else {
                rows += 1;
            }
        }
        counted.read += 1;
        counted.rows += rows;
        if rows >= ROWS_MIN && valid_until_ms > now_ms {
            // Copies, since the keys may be slices of much larger buffers.
            let stretch = Stretch { end: Bytes::copy_from_slice(&end), rows, valid_until_ms, changes: 0 };
            self.stretches.lock().insert(Bytes::copy_from_slice(&start), stretch);
        }
        counted.rest = (end < range.end).then_some(end);
        Ok(counted)
    }

    /// Follows a batch that is about to be applied to `view`, and changes each key at most once.
    pub fn before_batch<V: View + ?Sized>(&self, view: &V, batch: &Batch) {
        self.whole.before_batch(view, batch);
        let mut stretches = self.stretches.lock();
        for (key, value) in batch.changes.iter().filter(|(key, _)| is_row(key)) {
            let before = stretches.by_start.range_mut::<Bytes, _>(..=key).next_back();
            if let Some((start, stretch)) = before.filter(|(_, stretch)| *key < stretch.end)
                && stretch.change(view, key, value.clone()).is_none()
            {
                let start = start.clone();
                stretches.remove(&start);
            }
        }
    }
}

impl Stretches {
    /// The rows of the usable stretches at the start of `range`, and what has to be read next.
    fn add_up(&mut self, range: Range<Bytes>, now_ms: u64) -> (u64, Range<Bytes>) {
        let (mut rows, mut reached) = (0, range.start.clone());
        for (start, stretch) in self.by_start.range_mut(range.clone()) {
            if stretch.end > range.end || stretch.valid_until_ms <= now_ms {
                continue;
            }
            if *start != reached {
                return (rows, reached..start.clone());
            }
            (rows, reached, stretch.changes) = (rows + stretch.rows, stretch.end.clone(), 0);
        }
        (rows, reached..range.end)
    }

    /// Replaces the stretches that it overlaps.
    fn insert(&mut self, start: Bytes, stretch: Stretch) {
        while let Some((other, _)) =
            self.by_start.range::<Bytes, _>(..&stretch.end).next_back().filter(|(_, other)| other.end > start)
        {
            let other = other.clone();
            self.remove(&other);
        }
        let bytes = stretch.bytes(&start);
        if self.bytes + bytes > BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.by_start.insert(start, stretch);
    }

    fn remove(&mut self, start: &Bytes) {
        self.bytes -= self.by_start.remove(start).map_or(0, |stretch| stretch.bytes(start));
    }
}

impl Stretch {
    fn bytes(&self, start: &[u8]) -> usize {
        STRETCH_BYTES + start.len() + self.end.len()
    }

    /// `None` if it is to be forgotten. A failed read must not fail apply, which other replicas run without it (I5).
    fn change<V: View + ?Sized>(&mut self, view: &V, key: &[u8], value: Option<Bytes>) -> Option<()> {
        self.changes = Some(self.changes + 1).filter(|&changes| changes <= CHANGES_MAX)?;
        self.rows = self.rows.checked_sub(view.get(key).ok()?.is_some().into())?;
        if let Some(value) = value {
            self.valid_until_ms = self.valid_until_ms.min(deadline(value).ok()?);
            self.rows += 1;
        }
        Some(())
    }
}

/// When a row expires.
pub(super) fn deadline(row: Bytes) -> Result<u64, StoreError> {
    Ok(RowRecord::decode(row).map_err(|error| damaged("index row", &error))?.expires_ms.unwrap_or(u64::MAX))
}
