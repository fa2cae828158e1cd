//! Remembers *gaps*: key ranges of a space that are empty but slow to scan, so that later scans skip them.
//!
//! Removed keys stay as tombstones, in the write buffer and until fjall compacts them. A scan reads those and the values
//! below them, so whatever removes the start of a range step by step, or polls an empty one, would pass all of them
//! each time. Engines do not report tombstones, so a gap is recognised by the time that a scan spends in it.
//!
//! **No gap contains a key of the space.** A write splits the gaps before it reaches the space, and shortens those that
//! are being read. Gaps therefore change only the cost of a scan, never its result (I5). Nothing here is stored.
//!
//! Stored cursors would avoid the same scans, but would need a data format and code for each kind of key.
//! They would also miss the tombstones behind a job that is stuck.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::{Batch, KeyRange, Scan, Space, StoreError, Visited, Visitor};

/// A range that is passed faster is not worth the extra seek. This is the time of a few hundred cached tombstones.
const SLOW: Duration = Duration::from_micros(100);
/// Beyond this, the gaps of a space that are worth least are forgotten (I8).
const BYTES_MAX: usize = 256 << 10;
/// The size of a gap besides its keys.
const GAP_BYTES: usize = 160;
/// A visit reads the clock once for each *block* of this many records or bytes, which takes far less than [`SLOW`].
const BLOCK_RECORDS: usize = 64;
const BLOCK_BYTES: usize = 32 << 10;

type Item = Result<(Bytes, Bytes), StoreError>;

/// A place between keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    Before(Bytes),
    End,
}

impl Edge {
    /// Copies `key`, which may be a slice of a much larger buffer.
    fn before(key: &[u8]) -> Self {
        Self::Before(Bytes::copy_from_slice(key))
    }

    fn after(key: &[u8]) -> Self {
        Self::Before([key, &[0]].concat().into())
    }

    fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Before(key) => Some(key),
            Self::End => None,
        }
    }

    /// How many of the sorted `keys` lie below it.
    fn rank(&self, keys: &[Bytes]) -> usize {
        self.key().map_or(keys.len(), |edge| keys.partition_point(|key| key < edge))
    }
}

/// Those of the sorted `keys` that lie in `range`.
fn within<'k>(range: &Range<Edge>, keys: &'k [Bytes]) -> &'k [Bytes] {
    keys.get(range.start.rank(keys)..range.end.rank(keys)).unwrap_or_default()
}

/// A range with the direction in which it is read.
#[derive(Debug, Clone)]
struct Path {
    range: Range<Edge>,
    reverse: bool,
}

impl Path {
    fn new((low, high): KeyRange, reverse: bool) -> Self {
        let start = match low {
            Bound::Included(key) => Edge::before(&key),
            Bound::Excluded(key) => Edge::after(&key),
            Bound::Unbounded => Edge::before(&[]),
        };
        let end = match high {
            Bound::Included(key) => Edge::after(&key),
            Bound::Excluded(key) => Edge::before(&key),
            Bound::Unbounded => Edge::End,
        };
        Self { range: start..end, reverse }
    }

    /// The range must not be empty.
    fn bounds(&self) -> KeyRange {
        let low = self.range.start.key().filter(|key| !key.is_empty()).cloned();
        let high = self.range.end.key().cloned();
        (low.map_or(Bound::Unbounded, Bound::Included), high.map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// `key` must lie in the range.
    fn start_after(&mut self, key: &[u8]) {
        if self.reverse {
            self.range.end = Edge::before(key);
        } else {
            self.range.start = Edge::after(key);
        }
    }

    /// Ends the path before the first of the sorted `keys` that lies on it.
    fn stop_at(&mut self, keys: &[Bytes]) {
        match within(&self.range, keys) {
            [] => {}
            [.., last] if self.reverse => self.range.start = Edge::after(last),
            [first, ..] => self.range.end = Edge::before(first),
        }
    }
}

#[derive(Debug)]
struct Gap {
    range: Range<Edge>,
    /// About how long a scan would take to pass it.
    cost: Duration,
    /// Its cost plus [`Known::floor`] at its last use.
    worth: Duration,
}

impl Gap {
    fn bytes(&self) -> usize {
        let key_bytes = |edge: &Edge| edge.key().map_or(0, Bytes::len);
        GAP_BYTES + key_bytes(&self.range.start) + key_bytes(&self.range.end)
    }

    /// The parts between the sorted `keys`, all of which lie in it, whose share of the cost is still `slow`.
    ///
    /// The outer parts get at least half of the cost, because a queue has all its tombstones on one side of new keys.
    fn split(&self, keys: &[Bytes], slow: Duration, floor: Duration) -> Vec<Self> {
        let between = u32::try_from(keys.len().saturating_sub(1)).unwrap_or(u32::MAX);
        let inner = (self.cost / 2).checked_div(between).filter(|&cost| cost >= slow).unwrap_or_default();
        let outer = self.cost.saturating_sub(inner * between) / 2;
        let part = |number: usize| {
            let (below, above) = (number.checked_sub(1).and_then(|at| keys.get(at)), keys.get(number));
            let cost =
                Some(if below.and(above).is_some() { inner } else { outer }).filter(|&it| it >= slow)?;
            let start = below.map_or_else(|| self.range.start.clone(), |key| Edge::after(key));
            let end = above.map_or_else(|| self.range.end.clone(), |key| Edge::before(key));
            (start < end).then(|| Self { range: start..end, cost, worth: floor + cost })
        };
        (0..=keys.len()).filter_map(part).collect()
    }
}

#[derive(Debug, Default)]
struct Known {
    /// In key order. They do not overlap.
    gaps: Vec<Gap>,
    /// The worth of the best gap that was evicted. As it rises, unused gaps fall behind cheaper ones (GreedyDual).
    floor: Duration,
    /// The seeks in progress, each up to the first key that was written on its path since it began.
    seeks: BTreeMap<u64, Path>,
    next_seek: u64,
    /// The sorted keys of each write in progress, which a seek may or may not find.
    writes: Vec<Arc<Vec<Bytes>>>,
}

impl Known {
    /// Takes the next part without a gap off `rest`, together with the gap behind it.
    fn next_part(&mut self, rest: &mut Path) -> Option<Path> {
        let (range, reverse) = (&mut rest.range, rest.reverse);
        while !range.is_empty() {
            let first = self.gaps.partition_point(|gap| gap.range.end <= range.start);
            let end = self.gaps.partition_point(|gap| gap.range.start < range.end);
            let ahead = self.gaps.get_mut(first..end).unwrap_or_default();
            let Some(gap) = (if reverse { ahead.last_mut() } else { ahead.first_mut() }) else {
                return Some(Path { range: mem::replace(range, Edge::End..Edge::End), reverse });
            };
            gap.worth = self.floor + gap.cost;
            let Range { start, end } = gap.range.clone();
            let part = if reverse {
                end..mem::replace(&mut range.end, start)
            } else {
                mem::replace(&mut range.start, end)..start
            };
            if !part.is_empty() {
                return Some(Path { range: part, reverse });
            }
        }
        None
    }

    fn begin_seek(&mut self, mut path: Path) -> u64 {
        self.writes.iter().for_each(|keys| path.stop_at(keys));
        self.next_seek += 1;
        self.seeks.insert(self.next_seek, path);
        self.next_seek
    }

    /// Adds an empty range that is `slow` to pass. One that extends a gap needs no further seek, and is always added.
    fn add(&mut self, mut range: Range<Edge>, mut cost: Duration, slow: Duration) {
        let first = self.gaps.partition_point(|gap| gap.range.end < range.start);
        let end = self.gaps.partition_point(|gap| gap.range.start <= range.end);
        if range.is_empty() || (first == end && cost < slow) {
            return;
        }
        for gap in self.gaps.drain(first..end) {
            range = range.start.min(gap.range.start)..range.end.max(gap.range.end);
            cost += gap.cost;
        }
        self.gaps.insert(first, Gap { range, cost, worth: self.floor + cost });
        self.evict();
    }

    /// Takes the sorted `keys` out of the gaps.
    fn split(&mut self, mut keys: &[Bytes], slow: Duration) {
        let before = self.gaps.len();
        while let Some(key) = keys.first() {
            let at = self.gaps.partition_point(|gap| gap.range.end.key().is_some_and(|end| end <= key));
            let Some(gap) = self.gaps.get(at) else { break };
            let inside = within(&gap.range, keys);
            keys = keys.get(gap.range.end.rank(keys)..).unwrap_or_default();
            if !inside.is_empty() {
                let parts = gap.split(inside, slow, self.floor);
                self.gaps.splice(at..=at, parts);
            }
        }
        if self.gaps.len() > before {
            self.evict();
        }
    }

    /// Frees a quarter of the limit once that is exceeded, so that the sorting is rare.
    fn evict(&mut self) {
        let mut bytes: usize = self.gaps.iter().map(Gap::bytes).sum();
        if bytes <= BYTES_MAX {
            return;
        }
        self.gaps.sort_by_key(|gap| Reverse(gap.worth));
        while bytes > BYTES_MAX / 4 * 3
            && let Some(gap) = self.gaps.pop()
        {
            bytes -= gap.bytes();
            self.floor = self.floor.max(gap.worth);
        }
        self.gaps.sort_by(|one, other| one.range.start.cmp(&other.range.start));
    }
}

/// The gaps of one space. Every write to the space must be announced with [`Self::begin_write`].
#[derive(Debug)]
pub(super) struct Gaps {
    known: Mutex<Known>,
    slow: Duration,
}

impl Default for Gaps {
    fn default() -> Self {
        Self { known: Mutex::default(), slow: SLOW }
    }
}

impl Gaps {
    /// Like [`Space::scan`], without reading the gaps.
    pub(super) fn scan<'a>(&'a self, space: &'a dyn Space, range: KeyRange, reverse: bool) -> Scan<'a> {
        let rest = Path::new(range, reverse);
        Box::new(Skipping { gaps: self, space, rest, part: None, last: Vec::new(), patience: self.slow })
    }

    /// Like [`Space::visit`], without reading the gaps. A slow block is scanned again, which finds any gap in it.
    pub(super) fn visit(
        &self,
        space: &dyn Space,
        range: KeyRange,
        reverse: bool,
        visitor: Visitor<'_>,
    ) -> Visited {
        let (mut rest, mut patience) = (Path::new(range, reverse), self.slow);
        // The block starts where `path` does, and ends at `key`.
        let mut end_block = |path: &Path, key: Option<&[u8]>, started: Instant| {
            if started.elapsed() < patience {
                return;
            }
            let mut block = path.clone();
            block.stop_at(key.map(Bytes::copy_from_slice).as_slice());
            if !block.range.is_empty() {
                self.scan(space, block.bounds(), reverse).take(BLOCK_RECORDS).for_each(drop);
            }
            // The time may have been the disk's or the visitor's, and then every block would be read twice.
            patience = patience.saturating_mul(2);
        };
        loop {
            let part = self.known.lock().next_part(&mut rest);
            let Some(mut path) = part else { return Ok(ControlFlow::Continue(())) };
            let (mut started, mut records, mut bytes) = (Instant::now(), 0, 0);
            let flow = space.visit(path.bounds(), reverse, &mut |key, value| {
                (records, bytes) = (records + 1, bytes + value.len());
                let flow = visitor(key, value);
                if records == BLOCK_RECORDS || bytes >= BLOCK_BYTES || flow.is_break() {
                    end_block(&path, Some(key), started);
                    path.start_after(key);
                    (started, records, bytes) = (Instant::now(), 0, 0);
                }
                flow
            })?;
            if flow.is_break() {
                return Ok(flow);
            }
            end_block(&path, None, started);
        }
    }

    /// Call it before `batch` is applied, and keep the result until then.
    pub(super) fn begin_write(&self, batch: &Batch) -> Writing<'_> {
        let puts = batch.changes.iter().filter(|(_, value)| value.is_some());
        let mut keys: Vec<_> = puts.map(|(key, _)| key.clone()).collect();
        keys.sort();
        let keys = Arc::new(keys);
        let mut known = self.known.lock();
        known.split(&keys, self.slow);
        known.seeks.values_mut().for_each(|path| path.stop_at(&keys));
        known.writes.push(Arc::clone(&keys));
        Writing { gaps: self, keys }
    }

    /// Reads the first item on `path`, and remembers the range before it. Also returns the rest of the scan, and the
    /// time that it took.
    fn seek<'a>(&self, space: &'a dyn Space, path: &Path) -> (Option<Item>, Scan<'a>, Duration) {
        let seek = self.known.lock().begin_seek(path.clone());
        let started = Instant::now();
        let mut scan = space.scan(path.bounds(), path.reverse);
        let (first, cost) = (scan.next(), started.elapsed());
        let mut known = self.known.lock();
        if let Some(empty) = known.seeks.remove(&seek).and_then(|path| until(path, first.as_ref())) {
            known.add(empty.range, cost, self.slow);
        }
        (first, scan, cost)
    }
}

/// The part of `path` that a scan has passed when it returns `item`. `None` if that is unknown or empty.
fn until(mut path: Path, item: Option<&Item>) -> Option<Path> {
    if let Some(item) = item {
        path.stop_at(std::slice::from_ref(&item.as_ref().ok()?.0));
    }
    (!path.range.is_empty()).then_some(path)
}

/// A write in progress.
#[must_use]
pub(super) struct Writing<'a> {
    gaps: &'a Gaps,
    keys: Arc<Vec<Bytes>>,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.gaps.known.lock().writes.retain(|keys| !Arc::ptr_eq(keys, &self.keys));
    }
}

/// A scan that reads the parts between gaps, one after the other.
struct Skipping<'a> {
    gaps: &'a Gaps,
    space: &'a dyn Space,
    /// What comes after the current part.
    rest: Path,
    part: Option<(Path, Scan<'a>)>,
    /// The last key of the current part.
    last: Vec<u8>,
    /// A step that takes this long may have passed a gap.
    patience: Duration,
}

impl Skipping<'_> {
    /// The next item of the current part.
    fn step(&mut self) -> Option<Item> {
        let (path, scan) = self.part.as_mut()?;
        let started = Instant::now();
        let item = scan.next();
        if started.elapsed() >= self.patience {
            // Read it again: the scan may be older than a write, or have waited for the disk or the CPU.
            path.start_after(&self.last);
            if let Some(passed) = until(path.clone(), item.as_ref())
                && self.gaps.seek(self.space, &passed).2 < self.gaps.slow
            {
                // Otherwise a scan of cold data would seek again for every block.
                self.patience = self.patience.saturating_mul(2);
            }
        }
        item
    }
}

impl Iterator for Skipping<'_> {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        let mut item = self.step();
        while item.is_none() {
            self.part = None;
            let path = self.gaps.known.lock().next_part(&mut self.rest)?;
            let (first, scan, _) = self.gaps.seek(self.space, &path);
            (item, self.part) = (first, Some((path, scan)));
        }
        if let Some(Ok((key, _))) = &item {
            self.last.clear();
            self.last.extend_from_slice(key);
        } else {
            // An error ends the scan.
            (self.part, self.rest.range) = (None, Edge::End..Edge::End);
        }
        item
    }
}
