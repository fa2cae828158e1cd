//! Tells whether an index that omits nulls has a row for each document of its collection, so that it can order them all.
//!
//! The shard stores the number of its documents. The rows are counted once, over as many requests as that takes, and
//! apply then adjusts their number. Both include what has expired. The caller keeps apply out during each step.
//!
//! Documents with an id of their own are counted in the same way. Where there is none, a key serves a filter on `id`.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use borough_node_storage::store::{Batch, StoreError};
use borough_proto::wire::Coverage;
use borough_query::language::path::own_id;
use bytes::Bytes;
use parking_lot::Mutex;

use super::query::ENTRY_BYTES;
use crate::documents::record::Borrowed;
use crate::{View, keys};

/// Each change costs apply a read. So a count is forgotten once this many more changes than entries have passed without a query.
const SPARE_CHANGES: u64 = 1024;
/// Beyond this, all counts are forgotten (I8).
const COUNTS_MAX: usize = 1024;

/// The counts of one space, by their first key. Nothing here is stored or replicated.
#[derive(Debug, Default)]
pub(super) struct RowCounts(Mutex<BTreeMap<Bytes, RowCount>>);

#[derive(Debug, Clone)]
struct RowCount {
    /// The rows before this key are counted.
    reached: Bytes,
    rows: u64,
    /// The entries that counting has read.
    read: u64,
    /// Since the last query.
    changes: u64,
}

impl RowCounts {
    /// Counts up to `rows_max` more rows of `range`, and at its end compares them with `documents`.
    pub(super) fn compare<V: View + ?Sized>(
        &self,
        view: &V,
        range: Range<Bytes>,
        documents: u64,
        rows_max: usize,
    ) -> Result<Coverage, StoreError> {
        let known = self.0.lock().get(&range.start).filter(|count| count.reached <= range.end).cloned();
        let (from, mut rows, before) =
            known.map_or((range.start.clone(), 0, 0), |count| (count.reached, count.rows, count.read));
        let mut read = 0;
        let mut reached = range.end.clone();
        if from < range.end {
            let rest = view.scan((Bound::Included(from), Bound::Excluded(range.end.clone())), false);
            for entry in rest {
                let (key, value) = entry?;
                if read >= rows_max.max(1) {
                    // A copy, since the key may be a slice of a much larger buffer.
                    reached = Bytes::copy_from_slice(&key);
                    break;
                }
                rows += u64::from(is_counted(&key, &value)?);
                read += 1 + value.len() / ENTRY_BYTES;
            }
        }
        let coverage = if reached < range.end {
            Coverage::Counting
        } else if rows == documents {
            Coverage::Complete
        } else {
            Coverage::Incomplete
        };
        let mut counts = self.0.lock();
        if counts.len() >= COUNTS_MAX {
            counts.clear();
        }
        // A concurrent request may have come further.
        if counts.get(&range.start).is_none_or(|other| other.reached <= reached) {
            counts.insert(range.start, RowCount { reached, rows, read: before + read as u64, changes: 0 });
        }
        Ok(coverage)
    }

    /// Follows a batch that is about to be applied to `view`, and changes each key at most once.
    pub(super) fn before_batch<V: View + ?Sized>(&self, view: &V, batch: &Batch) {
        let mut counts = self.0.lock();
        for (key, value) in &batch.changes {
            let before = counts.range_mut::<Bytes, _>(..=key).next_back();
            if let Some((start, count)) = before.filter(|(_, count)| *key < count.reached)
                && count.change(view, key, value.as_ref()).is_none()
            {
                let start = start.clone();
                counts.remove(&start);
            }
        }
    }
}

impl RowCount {
    /// `None` if it is to be forgotten. A failed read must not fail apply, which other replicas run without it (I5).
    fn change<V: View + ?Sized>(&mut self, view: &V, key: &[u8], new: Option<&Bytes>) -> Option<()> {
        self.changes =
            Some(self.changes + 1).filter(|&changes| changes <= self.rows.max(self.read) + SPARE_CHANGES)?;
        let weight =
            |value: Option<&Bytes>| value.map_or(Some(0), |value| is_counted(key, value).ok().map(u64::from));
        self.rows = self.rows.checked_sub(weight(view.get(key).ok()?.as_ref())?)? + weight(new)?;
        Some(())
    }
}

/// Every row counts, and a document if it has an id of its own.
fn is_counted(key: &[u8], value: &[u8]) -> Result<bool, StoreError> {
    if key.first() != Some(&keys::DOCUMENT) {
        return Ok(true);
    }
    let id = keys::parse_document_key(key).map_or("", |(id, _)| id);
    Ok(own_id(id, Borrowed::decode(value)?.body).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::record::Record;
    use crate::tests::MemoryView;

    fn key(number: u32) -> Bytes {
        keys::scoped(keys::ROW, 2, &number.to_be_bytes())
    }

    #[test]
    fn one_item_with_its_own_id_is_found_among_many() {
        let (view, counts) = (MemoryView::default(), RowCounts::default());
        let write = |sort: u32, body: Option<&'static str>| {
            let record = |body: &'static str| {
                Record { flags: 0, version: 1, expires_ms: None, body: body.into() }.encode()
            };
            let key = keys::document_key(1, "acme", Some(&format!("{sort:04}")));
            let batch = Batch { changes: vec![(key, body.map(record))] };
            counts.before_batch(&view, &batch);
            view.write(batch);
        };
        let range = keys::scoped(keys::DOCUMENT, 1, &[])..keys::scoped(keys::DOCUMENT, 2, &[]);
        let step = || counts.compare(&view, range.clone(), 0, 600).unwrap();
        (0..1000)
            .for_each(|sort| write(sort, Some(["{}", r#"{"id":"acme"}"#, r#"{"id":7}"#][sort as usize % 3])));
        write(999, Some(r#"{"id":"bolt"}"#));
        assert_eq!([step(), step()], [Coverage::Counting, Coverage::Incomplete]);
        write(999, None);
        assert_eq!(step(), Coverage::Complete);
        write(5, Some(r#"{"id":"cove"}"#));
        assert_eq!(step(), Coverage::Incomplete);
    }

    #[test]
    fn rows_are_read_once_and_their_number_follows_writes() {
        let (view, counts) = (MemoryView::default(), RowCounts::default());
        let write = |number: u32, is_put: bool| {
            let batch = Batch { changes: vec![(key(number), is_put.then(Bytes::new))] };
            counts.before_batch(&view, &batch);
            view.write(batch);
        };
        // Each step reads at most 40 rows. Row 0 stands for one with a null, which is outside the range.
        let step = |documents| counts.compare(&view, key(1)..key(1000), documents, 40).unwrap();
        (0..=100).for_each(|number| write(2 * number, true));
        assert_eq!([step(100), step(100)], [Coverage::Counting; 2]);
        for (number, is_put) in [(3, true), (4, true), (6, false), (7, false), (199, true), (0, false)] {
            write(number, is_put);
        }
        assert_eq!([step(101), step(102)], [Coverage::Complete, Coverage::Incomplete]);
        write(999, true);
        assert_eq!(step(102), Coverage::Complete);
        (0..2 * SPARE_CHANGES).for_each(|_| write(2, true));
        assert_eq!(step(102), Coverage::Counting, "a count that is only written to is forgotten");
    }
}
