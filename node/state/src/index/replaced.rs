//! The documents and index rows of a collection as they were at one moment, while apply goes on.
//!
//! Before apply changes one of them for the first time, its value is saved. A reader looks at the live value first and
//! for a saved one second, which corrects any value that was too new. So neither waits for the other.
//!
//! A [`PointInTime`](borough_node_storage::store::PointInTime) does the same for a whole space, for one reader that
//! copies it in key order. This saves only what a count or aggregate can meet, and lies over any view.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range, RangeBounds as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use borough_node_storage::store::{KeyRange, Scan, StoreError, Visited, Visitor, visit_scan};
use borough_proto::wire;
use bytes::Bytes;
use parking_lot::RwLock;

use super::Indexes;
use crate::{View, keys};

/// The memory of a saved value besides its bytes and those of its key.
const ENTRY_BYTES: usize = 128;
/// If more documents of a shard expire in an interval, one of them is taken to be in the collection.
const EXPIRIES_MAX: usize = 64;

/// A key, and the value that it had.
type Saved = (Bytes, Option<Bytes>);

/// What has been replaced since a moment. The default is a moment at which nothing is watched.
#[derive(Debug, Default)]
pub struct Replaced {
    collection: u32,
    /// As they were at the moment.
    indexes: Arc<Indexes>,
    /// The ids of those whose rows are saved.
    watched: Vec<u32>,
    old: RwLock<BTreeMap<Bytes, Option<Bytes>>>,
    /// The memory of `old`. It grows with each entry, so it also tells readers when to look again.
    bytes: AtomicUsize,
}

fn shortcut(scan: &wire::IndexScan) -> Option<u32> {
    Some(scan.select.as_ref()?.shortcut.as_ref()?.index)
}

impl Replaced {
    /// For `scan`. Unless that `is_alone`, other scans may use any index of its collection.
    pub fn new(scan: &wire::IndexScan, indexes: Arc<Indexes>, is_alone: bool) -> Self {
        let all = indexes.of(scan.collection).map(|index| index.info.id);
        let watched = all.filter(|&id| !is_alone || id == scan.index || Some(id) == shortcut(scan)).collect();
        Self { collection: scan.collection, indexes, watched, ..Self::default() }
    }

    /// Whether all that `scan` reads was complete at the moment, and is saved.
    pub fn serves(&self, scan: &wire::IndexScan) -> bool {
        scan.collection == self.collection
            && !scan.global
            && self.indexes.can_scan(scan)
            && (scan.index == 0 || self.watched.contains(&scan.index))
            && shortcut(scan)
                .is_none_or(|id| self.watched.contains(&id) && self.indexes.has_all_rows(self.collection, id))
    }

    /// Whether the value of `key` must be saved before it changes.
    pub fn wants(&self, key: &[u8]) -> bool {
        let is_watched = match key.first_chunk::<{ keys::SCOPE_BYTES }>() {
            Some(&[keys::DOCUMENT, ref id @ ..]) => u32::from_be_bytes(*id) == self.collection,
            Some(&[keys::ROW, ref id @ ..]) => self.watched.contains(&u32::from_be_bytes(*id)),
            _ => false,
        };
        is_watched && !self.old.read().contains_key(key)
    }

    /// Only for a key that it [wants](Self::wants). Neither should be a slice of a larger buffer.
    pub fn save(&self, key: Bytes, old: Option<Bytes>) {
        let bytes = ENTRY_BYTES + key.len() + old.as_ref().map_or(0, Bytes::len);
        self.old.write().insert(key, old);
        self.bytes.fetch_add(bytes, Ordering::Release);
    }

    /// The memory of what is saved.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// What `live` had at the moment.
    pub fn over<'a, V: View + ?Sized>(&'a self, live: &'a V) -> Earlier<'a, V> {
        Earlier { replaced: self, live }
    }

    /// Up to `limit` of the first keys in `range` that have changed.
    pub(super) fn first_in(&self, range: Range<&Bytes>, limit: usize) -> Vec<Saved> {
        let old = self.old.read();
        let inside = old.range::<Bytes, _>(range.start..).take_while(|(key, _)| *key < range.end);
        inside.take(limit).map(|(key, old)| (key.clone(), old.clone())).collect()
    }
}

/// Whether a document of `collection` may have its deadline after `after_ms` and no later than `until_ms`.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn may_expire_between<V: View + ?Sized>(
    view: &V,
    collection: u32,
    after_ms: u64,
    until_ms: u64,
) -> Result<bool, StoreError> {
    if after_ms >= until_ms {
        return Ok(false);
    }
    let (_, end) = keys::numbered_until(keys::EXPIRY, until_ms);
    for (seen, entry) in view.scan((Bound::Included(keys::expiry(after_ms + 1, &[])), end), false).enumerate()
    {
        let owner = keys::parse_expiry(&entry?.0).and_then(|(_, key)| keys::parse_collection(&key));
        if owner == Some(collection) || seen == EXPIRIES_MAX {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A view as it was at a moment.
pub struct Earlier<'a, V: ?Sized> {
    replaced: &'a Replaced,
    live: &'a V,
}

/// The saved values in the part of a range that a scan has yet to pass.
struct Ahead<'a> {
    replaced: &'a Replaced,
    range: KeyRange,
    reverse: bool,
    /// The last key that was passed, or empty.
    passed: Vec<u8>,
    /// The first of those values, as of these [`Replaced::bytes`].
    first: Option<Saved>,
    as_of: Option<usize>,
}

impl<'a> Ahead<'a> {
    fn new(replaced: &'a Replaced, range: KeyRange, reverse: bool) -> Self {
        Self { replaced, range, reverse, passed: Vec::new(), first: None, as_of: None }
    }

    /// Passes the next saved value that does not come after the `live` key, which was just read. If there is none, it
    /// passes that key. `None` stands for the end of the range.
    fn next_through(&mut self, live: Option<&[u8]>) -> Option<Saved> {
        let as_of = Some(self.replaced.bytes());
        if self.as_of != as_of {
            (self.first, self.as_of) = (self.look_up(), as_of);
        }
        let reverse = self.reverse;
        let is_due = |key: &[u8]| live.is_none_or(|live| if reverse { key >= live } else { key <= live });
        let due = self.first.take_if(|(key, _)| is_due(&key[..]));
        if let Some(key) = due.as_ref().map(|(key, _)| &key[..]).or(live) {
            self.passed.clear();
            self.passed.extend_from_slice(key);
        }
        if due.is_some() {
            self.as_of = None;
        }
        due
    }

    fn look_up(&self) -> Option<Saved> {
        let start = if self.reverse { &self.range.1 } else { &self.range.0 };
        let start: Bound<&[u8]> = if self.passed.is_empty() {
            start.as_ref().map(|key| &key[..])
        } else {
            Bound::Excluded(&self.passed[..])
        };
        let old = self.replaced.old.read();
        let (key, value) = if self.reverse {
            old.range::<[u8], _>((Bound::Unbounded, start)).next_back()
        } else {
            old.range::<[u8], _>((start, Bound::Unbounded)).next()
        }?;
        self.range.contains(key).then(|| (key.clone(), value.clone()))
    }
}

impl<V: View + ?Sized> View for Earlier<'_, V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let live = self.live.get(key)?;
        Ok(self.replaced.old.read().get(key).cloned().unwrap_or(live))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let mut ahead = Ahead::new(self.replaced, range.clone(), reverse);
        let mut live = self.live.scan(range, reverse).peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                let key = match live.peek() {
                    Some(Ok((key, _))) => Some(&key[..]),
                    Some(Err(_)) => return live.next(),
                    None => None,
                };
                let Some((saved, old)) = ahead.next_through(key) else { return live.next() };
                if key == Some(&saved[..]) {
                    live.next();
                }
                if let Some(old) = old {
                    return Some(Ok((saved, old)));
                }
            }
        }))
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        let mut ahead = Ahead::new(self.replaced, range.clone(), reverse);
        let flow = self.live.visit(range, reverse, &mut |key: &[u8], value: &[u8]| {
            while let Some((saved, old)) = ahead.next_through(Some(key)) {
                if let Some(old) = old {
                    visitor(&saved, &old)?;
                }
                if *saved == *key {
                    return ControlFlow::Continue(());
                }
            }
            visitor(key, value)
        })?;
        if flow.is_break() {
            return Ok(flow);
        }
        let rest = std::iter::from_fn(|| ahead.next_through(None));
        visit_scan(rest.filter_map(|(key, old)| Some(Ok((key, old?)))), visitor)
    }
}
