//! Keeps the index rows that queries have read in the node's cache, so that a repeated range needs no seek.
//!
//! An entry holds all rows between two keys, in the order in which a scan has read them. It is stored under the prefix
//! that every key of that scan's range has. Apply removes the entries under all prefixes of each row that it changes,
//! and readers keep apply out, so an entry is never stale (I7). Nothing is read for the cache's sake.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::snapshot::{Instance, VersionedSpace};
use borough_node_storage::store::{Batch, KeyRange, Scan, StoreError, Visited, Visitor};
use borough_state::View;
use borough_state::index::{Tallies, collection_of, is_claim_row, is_row};
use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;

use crate::base::cache::Cache;

/// The most bytes of rows in an entry. A longer scan continues in the engine.
const ROWS_BYTES_MAX: usize = 8 << 10;
/// Longer prefixes are cut, so their ranges share an entry.
const PREFIX_BYTES_MAX: usize = u128::BITS as usize;
/// Visiting this many records costs about as much as one other call to the engine.
const VISITS_PER_READ: u64 = 4;

/// What a replica remembers of its index rows, apart from the entries themselves.
#[derive(Default)]
pub(super) struct RowCache {
    /// Bit `n` is set once there has been an entry under a prefix of `n + 1` bytes.
    lengths: Mutex<u128>,
    tallies: Mutex<Option<(Instance, Arc<Tallies>)>>,
    /// The indexes whose global rows are cached too. Those are stored like documents.
    global: Mutex<BTreeSet<u32>>,
}

/// The key in the cache of the entry under `prefix`. It is never that of a document, claim or claim row.
fn entry_key(prefix: &[u8]) -> Cow<'_, [u8]> {
    if is_row(prefix) && !is_claim_row(prefix) {
        Cow::Borrowed(prefix)
    } else {
        Cow::Owned([&[0][..], prefix].concat())
    }
}

impl RowCache {
    /// Call it before reading the global rows of `index`, while apply is kept out.
    pub(super) fn include_global(&self, index: u32) {
        self.global.lock().insert(index);
    }

    fn is_global_row(&self, key: &[u8]) -> bool {
        collection_of(key).is_some_and(|id| self.global.lock().contains(&id))
    }

    /// The counts that are known of `space`.
    pub(super) fn tallies(&self, space: &VersionedSpace) -> Arc<Tallies> {
        let mut known = self.tallies.lock();
        known.take_if(|(instance, _)| *instance != space.instance());
        Arc::clone(&known.get_or_insert_with(|| (space.instance(), Arc::default())).1)
    }

    /// Call it before `batch` is applied, and keep readers out until then.
    pub(super) fn before_batch(&self, cache: &Cache, space: &VersionedSpace, batch: &Batch) {
        self.tallies(space).before_batch(space, batch);
        let has_global = !self.global.lock().is_empty() && !defect::has(Defect::StaleGlobalRows);
        let is_cached = |key: &&Bytes| is_row(key) || (has_global && self.is_global_row(key));
        let mut rows = batch.changes.iter().map(|(key, _)| key).filter(is_cached).peekable();
        if rows.peek().is_none() {
            return;
        }
        let lengths = *self.lengths.lock();
        for key in rows {
            let mut left = lengths;
            while left != 0
                && let Some(prefix) = key.get(..=left.trailing_zeros() as usize)
            {
                cache.remove(space.instance(), &entry_key(prefix));
                left &= left - 1;
            }
        }
    }
}

/// What a read does when the cache lacks the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnMiss {
    /// Reads the engine, and adds documents and index rows to the cache.
    Fill,
    /// Reads the engine, and adds only index rows, so that a long scan does not displace other documents.
    FillRows,
    /// Fails, for a caller that must not wait for the disk.
    Fail,
}

fn not_cached() -> StoreError {
    let source = std::io::ErrorKind::WouldBlock.into();
    StoreError::Io { operation: "read", path: "the cache".into(), source }
}

/// A space, read through the cache. Apply must be kept out for as long as this lives.
pub(super) struct Cached<'a> {
    pub cache: &'a Cache,
    pub rows: &'a RowCache,
    pub space: &'a VersionedSpace,
    pub on_miss: OnMiss,
    /// Counts the calls to the engine: lookups, and steps of scans.
    pub engine_reads: &'a AtomicU64,
}

impl Cached<'_> {
    fn engine_scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if self.on_miss == OnMiss::Fail {
            return Box::new(std::iter::repeat_with(|| Err(not_cached())));
        }
        let mut scan = View::scan(self.space, range, reverse);
        Box::new(std::iter::from_fn(move || {
            self.engine_reads.fetch_add(1, Ordering::Relaxed);
            scan.next()
        }))
    }

    fn engine_visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        if self.on_miss == OnMiss::Fail {
            return Err(not_cached());
        }
        let mut visits = 0_u64;
        View::visit(self.space, range, reverse, &mut |key, value| {
            if visits.is_multiple_of(VISITS_PER_READ) {
                self.engine_reads.fetch_add(1, Ordering::Relaxed);
            }
            visits += 1;
            visitor(key, value)
        })
    }

    /// A scan through the cache, or else the range to read from the engine.
    fn cached_rows(&self, range: KeyRange, reverse: bool) -> Result<Rows<'_>, KeyRange> {
        let (low, high) = match range {
            (Bound::Included(low), Bound::Excluded(high)) => (low, high),
            (Bound::Included(low), Bound::Included(last)) => (low, successor(&last)),
            range => return Err(range),
        };
        let prefix = shared_prefix(&low, &high);
        let is_cached = is_row(prefix) || self.rows.is_global_row(prefix);
        if !is_cached || low >= high || high.len().max(low.len()) > ROWS_BYTES_MAX {
            return Err((Bound::Included(low), Bound::Excluded(high)));
        }
        let (start, stop) = if reverse { (high.clone(), low.clone()) } else { (low.clone(), high.clone()) };
        let found =
            self.cache.look_up(self.space.instance(), &entry_key(prefix)).flatten().and_then(Entry::decode);
        let entry = found.filter(|entry| entry.reverse == reverse && entry.covers(&start));
        let entry =
            entry.unwrap_or_else(|| Entry { reverse, near: start.clone(), far: start, rows: Bytes::new() });
        let (prefix_bytes, unread) = (prefix.len(), entry.rows.clone());
        Ok(Rows { view: self, low, high, stop, prefix_bytes, entry, unread, extension: None })
    }
}

impl View for Cached<'_> {
    /// Only documents are cached here, because the key of a row may be that of an entry.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let load = || {
            self.engine_reads.fetch_add(1, Ordering::Relaxed);
            View::get(self.space, key)
        };
        let space = self.space.instance();
        match self.on_miss {
            OnMiss::Fail if is_row(key) => Err(not_cached()),
            _ if is_row(key) => load(),
            OnMiss::Fill => self.cache.get_or_load_between_batches(space, key, load),
            OnMiss::FillRows => self.cache.look_up(space, key).map_or_else(load, Ok),
            OnMiss::Fail => self.cache.get_between_batches(space, key).ok_or_else(not_cached),
        }
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        match self.cached_rows(range, reverse) {
            Ok(rows) => Box::new(rows),
            Err(range) => self.engine_scan(range, reverse),
        }
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        let mut rows = match self.cached_rows(range, reverse) {
            // Rows from the middle of a long scan would only replace those that queries start with.
            Ok(rows) if self.on_miss == OnMiss::FillRows && rows.unread.is_empty() => {
                let range = (Bound::Included(rows.low.clone()), Bound::Excluded(rows.high.clone()));
                return self.engine_visit(range, reverse, visitor);
            }
            Ok(rows) => rows,
            Err(range) => return self.engine_visit(range, reverse, visitor),
        };
        while let Some((key, value)) = rows.next().transpose()? {
            if visitor(&key, &value).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            // The entry is full, so further rows need no copies.
            if rows.extension.as_ref().is_some_and(|extension| extension.is_closed) {
                let (low, high) =
                    if reverse { (rows.low.clone(), key) } else { (successor(&key), rows.high.clone()) };
                drop(rows);
                return self.engine_visit((Bound::Included(low), Bound::Excluded(high)), reverse, visitor);
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// The first key after `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// What all keys from `low` up to `high` start with.
fn shared_prefix<'a>(low: &'a [u8], high: &[u8]) -> &'a [u8] {
    let same = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    // The keys with one prefix end at that prefix with its last byte raised.
    let next = low.get(same).and_then(|byte| byte.checked_add(1));
    let one_more = high.len() == same + 1 && high.last().copied() == next;
    low.get(..(same + usize::from(one_more)).min(PREFIX_BYTES_MAX)).unwrap_or_default()
}

/// All rows from `near` to `far`, in the order of a scan. The lower of the two is inclusive.
struct Entry {
    reverse: bool,
    near: Bytes,
    far: Bytes,
    /// Keys and values in turn, each after its length.
    rows: Bytes,
}

impl Entry {
    fn decode(mut bytes: Bytes) -> Option<Self> {
        let reverse = bytes.try_get_u8().ok()? != 0;
        Some(Self { reverse, near: take(&mut bytes)?, far: take(&mut bytes)?, rows: bytes })
    }

    fn precedes(&self, one: &Bytes, other: &Bytes) -> bool {
        if self.reverse { one > other } else { one < other }
    }

    fn covers(&self, bound: &Bytes) -> bool {
        !self.precedes(bound, &self.near) && !self.precedes(&self.far, bound)
    }
}

/// `part` must be shorter than 64 KiB.
fn put(bytes: &mut Vec<u8>, part: &[u8]) {
    bytes.extend(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
    bytes.extend_from_slice(part);
}

fn take(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(bytes.try_get_u16().ok()?);
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

/// A scan that reads an entry and then the engine. When it is dropped, it adds what it has read to the entry.
struct Rows<'a> {
    view: &'a Cached<'a>,
    low: Bytes,
    high: Bytes,
    /// The one of the two at which it ends.
    stop: Bytes,
    prefix_bytes: usize,
    entry: Entry,
    unread: Bytes,
    extension: Option<Extension<'a>>,
}

/// The part of a scan that is beyond its entry.
struct Extension<'a> {
    engine: Scan<'a>,
    /// The rows that follow those of the entry.
    rows: Vec<u8>,
    /// How far they are complete.
    far: Option<Bytes>,
    /// A row did not fit, or could not be read.
    is_closed: bool,
}

impl Iterator for Rows<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (view, entry) = (self.view, &self.entry);
        while let Some((key, value)) = take(&mut self.unread).zip(take(&mut self.unread)) {
            let (is_below, is_above) = (key < self.low, key >= self.high);
            if if entry.reverse { is_below } else { is_above } {
                return None;
            }
            if !is_below && !is_above {
                return Some(Ok((key, value)));
            }
        }
        if !entry.precedes(&entry.far, &self.stop) {
            return None;
        }
        let extension = self.extension.get_or_insert_with(|| {
            let (low, high) = if entry.reverse { (&self.stop, &entry.far) } else { (&entry.far, &self.stop) };
            let engine = view
                .engine_scan((Bound::Included(low.clone()), Bound::Excluded(high.clone())), entry.reverse);
            Extension { engine, rows: Vec::new(), far: None, is_closed: false }
        });
        let next = extension.engine.next();
        let room = ROWS_BYTES_MAX.saturating_sub(entry.rows.len() + extension.rows.len());
        match &next {
            _ if extension.is_closed => {}
            Some(Ok((key, value))) if key.len() + value.len() <= room => {
                put(&mut extension.rows, key);
                put(&mut extension.rows, value);
                extension.far = Some(if entry.reverse { key.clone() } else { successor(key) });
            }
            Some(_) => extension.is_closed = true,
            None => extension.far = Some(self.stop.clone()),
        }
        next
    }
}

impl Drop for Rows<'_> {
    fn drop(&mut self) {
        let Some(Extension { rows, far: Some(far), .. }) = &self.extension else { return };
        let Some(prefix) = self.low.get(..self.prefix_bytes) else { return };
        let entry = &self.entry;
        let mut bytes = Vec::with_capacity(5 + entry.near.len() + far.len() + entry.rows.len() + rows.len());
        bytes.push(entry.reverse.into());
        put(&mut bytes, &entry.near);
        put(&mut bytes, far);
        bytes.extend_from_slice(&entry.rows);
        bytes.extend_from_slice(rows);
        *self.view.rows.lengths.lock() |= 1 << (prefix.len() - 1);
        self.view.cache.insert_between_batches(
            self.view.space.instance(),
            &entry_key(prefix),
            Some(bytes.into()),
        );
    }
}
