//! Point-in-time scans over any engine, concurrent with writes.
//!
//! sled has no snapshots. While a scan is active, apply therefore saves the old value of each key in that
//! scan's *overlay* before changing it, unless the reader has acknowledged the key. The reader reads the live
//! space first and the overlay second, so the overlay corrects any value that was too new.
//!
//! The overlay's memory is bounded (I8), and writes never wait for the reader. Apply writes what does not fit to the
//! scan's *spill*, a space of its own, and a scan without one fails. A key is saved in only one of the two, and never
//! leaves the spill.
//!
//! A reader that does not need key order can take values out of the memory early, leaving only their keys until the
//! scan passes them. A reader that can correct its result for changes takes the keys out too.

mod gaps;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use self::gaps::Gaps;
use super::{Batch, KeyRange, Scan, Space, StoreError, Visited, Visitor};

/// Keys with their values, in key order.
type Items = Vec<(Bytes, Bytes)>;

/// The approximate overhead of an overlay entry, in bytes.
const ENTRY_BYTES: u64 = 96;
/// The most changed keys that one call examines when taking values. Writes wait meanwhile.
const TAKEN_KEYS_MAX: usize = 4096;

/// A space that can be read as it was at one moment, and whose live scans skip the tombstones that earlier ones have
/// passed. All writes must go through it.
#[derive(Debug)]
pub struct VersionedSpace {
    shared: Arc<Shared>,
    /// Point-in-time scans do not use them: a copy or a hash is of what the engine really holds.
    gaps: Gaps,
}

/// Identifies one opening of a space. What is cached about one instance does not apply to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Instance(u64);

impl Instance {
    /// Returns an id that is new in this process.
    pub fn next() -> Self {
        static OPENED: AtomicU64 = AtomicU64::new(0);
        Self(OPENED.fetch_add(1, Ordering::Relaxed))
    }
}

/// The disk space for the old values that do not fit in a scan's memory. It is dropped with the scan.
pub trait Spill: Send + Sync + Debug {
    /// Creates an empty space. It is called at most once, by the apply that first needs it.
    ///
    /// # Errors
    /// [`StoreError`] of the engine. It fails the scan, but not the apply.
    fn open(&self) -> Result<Arc<dyn Space>, StoreError>;
}

#[derive(Debug)]
struct Shared {
    space: Arc<dyn Space>,
    instance: Instance,
    /// The length of `scans`, so that apply can skip the lock while it is 0.
    active: AtomicUsize,
    /// While a scan is active, a batch holds this from saving its old values until it is written. Lock it first.
    applying: Mutex<()>,
    scans: Mutex<Vec<Arc<Mutex<Overlay>>>>,
}

#[derive(Debug)]
struct Overlay {
    /// The values that changed keys had when the scan began.
    before: BTreeMap<Bytes, Option<Bytes>>,
    /// Changed keys whose old values the reader has already taken. The scan skips them.
    taken: BTreeSet<Bytes>,
    /// The reader never asks again for keys up to this one.
    acknowledged: Option<Bytes>,
    /// The size of `before` and `taken`.
    bytes: u64,
    /// The size of the values in `before`.
    value_bytes: u64,
    limit_bytes: u64,
    overrun: bool,
    /// The space of `spill` once it is in use. Its values come from [`encode_spilled`].
    spilled: Option<Arc<dyn Space>>,
    spill: Option<Arc<dyn Spill>>,
}

impl VersionedSpace {
    /// Wraps `space`.
    pub fn new(space: Arc<dyn Space>) -> Self {
        let shared = Shared {
            space,
            instance: Instance::next(),
            active: AtomicUsize::new(0),
            applying: Mutex::default(),
            scans: Mutex::default(),
        };
        Self { shared: Arc::new(shared), gaps: Gaps::default() }
    }

    /// Distinguishes this space from every other that this process has opened.
    pub fn instance(&self) -> Instance {
        self.shared.instance
    }

    /// The space itself, for reads and flushes. Writes that bypass this wrapper would make its scans wrong.
    pub fn space(&self) -> &Arc<dyn Space> {
        &self.shared.space
    }

    /// Starts a scan that sees every [`Space::apply`] so far and no later one. Call it on the applying
    /// thread. Overwritten values are kept in memory, up to `overlay_bytes_max`.
    pub fn begin_scan(&self, overlay_bytes_max: u64) -> PointInTime {
        let overlay = Arc::new(Mutex::new(Overlay {
            before: BTreeMap::new(),
            taken: BTreeSet::new(),
            acknowledged: None,
            bytes: 0,
            value_bytes: 0,
            limit_bytes: overlay_bytes_max,
            overrun: false,
            spilled: None,
            spill: None,
        }));
        let mut scans = self.shared.scans.lock();
        scans.push(Arc::clone(&overlay));
        self.shared.active.store(scans.len(), Ordering::Release);
        drop(scans);
        PointInTime { shared: Arc::clone(&self.shared), overlay, position: None, ended: false }
    }

    /// Like [`Self::begin_scan`], but the values beyond `overlay_bytes_max` go to `spill`, so no writes can outrun it.
    pub fn begin_spilling_scan(&self, overlay_bytes_max: u64, spill: Arc<dyn Spill>) -> PointInTime {
        let scan = self.begin_scan(overlay_bytes_max);
        scan.overlay.lock().spill = Some(spill);
        scan
    }
}

impl Space for VersionedSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.shared.space.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.gaps.scan(&*self.shared.space, range, reverse)
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        self.gaps.visit(&*self.shared.space, range, reverse, visitor)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let scanned = (self.shared.active.load(Ordering::Acquire) > 0).then(|| self.shared.applying.lock());
        if scanned.is_some() {
            self.shared.save_old_values(&batch)?;
        }
        let _writing = self.gaps.begin_write(&batch);
        self.shared.space.apply(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.shared.space.flush()
    }

    fn drain_due(&self) -> bool {
        self.shared.space.drain_due()
    }

    fn drain(&self) -> Result<u64, StoreError> {
        self.shared.space.drain()
    }

    fn compaction_debt(&self) -> f64 {
        self.shared.space.compaction_debt()
    }
}

impl Shared {
    fn save_old_values(&self, batch: &Batch) -> Result<(), StoreError> {
        let scans = self.scans.lock();
        for (key, _) in &batch.changes {
            let mut before = None;
            for overlay in scans.iter() {
                if !overlay.lock().wants(key) {
                    continue;
                }
                let value: &Option<Bytes> = match &mut before {
                    Some(value) => value,
                    none => none.insert(self.space.get(key)?),
                };
                if let Err(error) = save(overlay, key, value.as_ref()) {
                    tracing::warn!(%error, "failed to keep overwritten data on disk for a scan");
                    overlay.lock().give_up();
                }
            }
        }
        Ok(())
    }
}

/// Saves an old value in memory, or else in the spill. The overlay is not locked while the spill is used.
fn save(overlay: &Mutex<Overlay>, key: &Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
    let spilled = overlay.lock().spilled.clone();
    if let Some(space) = &spilled
        && space.get(key)?.is_some()
    {
        return Ok(());
    }
    let Some(spill) = overlay.lock().save(key, value) else { return Ok(()) };
    let space = spilled.map_or_else(|| spill.open(), Ok)?;
    overlay.lock().spilled = Some(Arc::clone(&space));
    // A copy, because the key may be a slice of a much larger buffer.
    space.apply_and_drain(Batch { changes: vec![(Bytes::copy_from_slice(key), Some(encode_spilled(value)))] })
}

/// A first byte says whether the key existed.
fn encode_spilled(value: Option<&Bytes>) -> Bytes {
    let mut stored = vec![u8::from(value.is_some())];
    if let Some(value) = value {
        stored.extend_from_slice(value);
    }
    Bytes::from(stored)
}

fn decode_spilled(stored: &Bytes) -> Option<Bytes> {
    (stored.first() == Some(&1)).then(|| stored.slice(1..))
}

impl Overlay {
    fn wants(&self, key: &Bytes) -> bool {
        !self.overrun
            && self.acknowledged.as_ref().is_none_or(|until| key > until)
            && !self.before.contains_key(key)
            && !self.taken.contains(key)
    }

    /// Returns the spill if the value has to go there.
    fn save(&mut self, key: &Bytes, value: Option<&Bytes>) -> Option<Arc<dyn Spill>> {
        if !self.wants(key) {
            return None;
        }
        let bytes = self.bytes + entry_bytes(key, value);
        if bytes <= self.limit_bytes {
            self.bytes = bytes;
            self.value_bytes += value_bytes(value);
            self.before.insert(key.clone(), value.cloned());
            return None;
        }
        if self.spill.is_none() {
            self.give_up();
        }
        self.spill.clone()
    }

    fn give_up(&mut self) {
        self.overrun = true;
        self.before.clear();
        self.taken.clear();
        (self.bytes, self.value_bytes) = (0, 0);
    }

    fn acknowledge(&mut self, until: Bytes) {
        if self.acknowledged.as_ref().is_some_and(|before| *before >= until) {
            return;
        }
        for (key, value) in self.before.extract_if(..=until.clone(), |_, _| true) {
            self.bytes -= entry_bytes(&key, value.as_ref());
            self.value_bytes -= value_bytes(value.as_ref());
        }
        for key in self.taken.extract_if(..=until.clone(), |_| true) {
            self.bytes -= entry_bytes(&key, None);
        }
        self.acknowledged = Some(until);
    }

    /// Takes about `max_bytes` of old values of keys after `position`. Takes none if the overlay holds less.
    fn take(&mut self, position: Option<Bytes>, max_bytes: usize) -> Items {
        let (mut items, mut bytes) = (Items::new(), 0);
        if self.value_bytes < max_bytes as u64 {
            return items;
        }
        let ahead = (position.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        for (key, value) in self.before.extract_if(ahead, |_, _| true).take(TAKEN_KEYS_MAX) {
            self.taken.insert(key.clone());
            let Some(value) = value else { continue };
            self.bytes -= value.len() as u64;
            self.value_bytes -= value.len() as u64;
            bytes += key.len() + value.len();
            items.push((key, value));
            if bytes >= max_bytes {
                break;
            }
        }
        items
    }

    fn check(&self) -> Result<(), StoreError> {
        if self.overrun { Err(StoreError::ScanOverrun { limit_bytes: self.limit_bytes }) } else { Ok(()) }
    }
}

fn entry_bytes(key: &Bytes, value: Option<&Bytes>) -> u64 {
    ENTRY_BYTES + key.len() as u64 + value_bytes(value)
}

fn value_bytes(value: Option<&Bytes>) -> u64 {
    value.map_or(0, |value| value.len() as u64)
}

/// A scan of a space as it was when the scan began, in key order. Dropping it ends the scan.
#[derive(Debug)]
pub struct PointInTime {
    shared: Arc<Shared>,
    overlay: Arc<Mutex<Overlay>>,
    /// The last key that was read.
    position: Option<Bytes>,
    ended: bool,
}

impl PointInTime {
    /// The next keys and values, at least one and about `max_bytes` of them; `None` at the end. Blocks.
    ///
    /// # Errors
    /// [`StoreError::ScanOverrun`] when the overlay was too small, otherwise as the space fails.
    pub fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Vec<(Bytes, Bytes)>>, StoreError> {
        while !self.ended {
            let low = self.position.clone().map_or(Bound::Unbounded, Bound::Excluded);
            let (live, high) = self.read_live(&low, max_bytes)?;
            let chunk = self.with_old_values(live, (low, high.clone()), max_bytes)?;
            match (chunk.cut, high) {
                (true, _) => self.position = chunk.items.last().map(|(key, _)| key.clone()),
                (false, Bound::Included(last) | Bound::Excluded(last)) => self.position = Some(last),
                (false, Bound::Unbounded) => self.ended = true,
            }
            if !chunk.items.is_empty() {
                return Ok(Some(chunk.items));
            }
        }
        self.overlay.lock().check()?;
        Ok(None)
    }

    /// Takes about `chunk_bytes` of overwritten values that the scan has not reached, once there are that
    /// many. Only their keys then stay in the overlay. They are never returned again, even after
    /// [`resume_from`](Self::resume_from). For readers that do not need key order.
    ///
    /// # Errors
    /// [`StoreError::ScanOverrun`] when the overlay was too small.
    pub fn take_replaced(&mut self, chunk_bytes: usize) -> Result<Option<Vec<(Bytes, Bytes)>>, StoreError> {
        if self.ended {
            return Ok(None);
        }
        let mut overlay = self.overlay.lock();
        overlay.check()?;
        let items = overlay.take(self.position.clone(), chunk_bytes);
        Ok((!items.is_empty()).then_some(items))
    }

    /// Empties the overlay, so that the rest of the scan and [`get`](Self::get) see the space as it is now. Returns the
    /// unread keys that this may change, with the values that the scan would have seen. Blocks. Do not combine it with
    /// [`take_replaced`](Self::take_replaced) or [`resume_from`](Self::resume_from). Spilled keys keep their old values.
    ///
    /// # Errors
    /// [`StoreError::ScanOverrun`] when the overlay was too small.
    pub fn catch_up(&mut self) -> Result<BTreeMap<Bytes, Option<Bytes>>, StoreError> {
        let mut changed = {
            // A batch in progress has skipped the keys that the overlay holds, and would change them unnoticed.
            let _between_batches = self.shared.applying.lock();
            let mut overlay = self.overlay.lock();
            overlay.check()?;
            (overlay.bytes, overlay.value_bytes) = (0, 0);
            std::mem::take(&mut overlay.before)
        };
        changed.retain(|key, _| !self.ended && Some(key) > self.position.as_ref());
        Ok(changed)
    }

    /// How full the overlay is, from 0 to 1. Beyond 1 the scan spills or fails.
    pub fn filled(&self) -> f64 {
        let overlay = self.overlay.lock();
        overlay.bytes as f64 / overlay.limit_bytes.max(1) as f64
    }

    /// What `key` held when the scan began.
    ///
    /// # Errors
    /// [`StoreError::Engine`] when `key` was acknowledged or taken, [`StoreError::ScanOverrun`], or as the space fails.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let live = self.shared.space.get(key)?;
        let overlay = self.overlay.lock();
        overlay.check()?;
        if overlay.acknowledged.as_ref().is_some_and(|until| key <= until.as_ref())
            || overlay.taken.contains(key)
        {
            return Err(no_longer_available("get"));
        }
        let (old, spilled) = (overlay.before.get(key).cloned(), overlay.spilled.clone());
        drop(overlay);
        match (old, spilled) {
            (Some(old), _) => Ok(old),
            (None, Some(space)) => Ok(space.get(key)?.map_or(live, |stored| decode_spilled(&stored))),
            (None, None) => Ok(live),
        }
    }

    /// Resumes after `after_key`, or from the start if it is `None`. For a reader that lost earlier chunks.
    ///
    /// # Errors
    /// [`StoreError::Engine`] if that is before the acknowledged key.
    pub fn resume_from(&mut self, after_key: Option<Bytes>) -> Result<(), StoreError> {
        let overlay = self.overlay.lock();
        overlay.check()?;
        // `None` sorts before every key.
        if after_key < overlay.acknowledged {
            return Err(no_longer_available("resume"));
        }
        drop(overlay);
        self.position = after_key;
        self.ended = false;
        Ok(())
    }

    /// Promises not to resume before `up_to_key`, so that the overlay can drop those keys. Keys that have not
    /// been read yet are kept.
    pub fn acknowledge(&mut self, up_to_key: Bytes) {
        let until = if self.ended { Some(up_to_key) } else { self.position.clone().min(Some(up_to_key)) };
        if let Some(until) = until {
            self.overlay.lock().acknowledge(until);
        }
    }

    /// Reads live items after `low`, corrected by the spill. Also returns the upper bound of the range that they cover.
    fn read_live(&self, low: &Bound<Bytes>, max_bytes: usize) -> Result<(Items, Bound<Bytes>), StoreError> {
        let (live, high) = read(&*self.shared.space, (low.clone(), Bound::Unbounded), max_bytes)?;
        // In this order, the spill has every key whose live value was too new, unless the memory has it.
        let Some(space) = self.overlay.lock().spilled.clone() else { return Ok((live, high)) };
        let (spilled, high) = read(&*space, (low.clone(), high), max_bytes)?;
        let mut items = BTreeMap::from_iter(live);
        if let Bound::Included(last) = &high {
            items.retain(|key, _| *key <= *last);
        }
        for (key, stored) in spilled {
            match decode_spilled(&stored) {
                Some(old) => items.insert(key, old),
                None => items.remove(&key),
            };
        }
        Ok((items.into_iter().collect(), high))
    }

    /// Replaces the items in `live` with the overlay's old values for `range`.
    fn with_old_values(&self, live: Items, range: KeyRange, max_bytes: usize) -> Result<Chunk, StoreError> {
        let overlay = self.overlay.lock();
        overlay.check()?;
        let mut chunk = Chunk { items: Vec::with_capacity(live.len()), bytes: 0, cut: false };
        let mut before = overlay.before.range(range).peekable();
        for (key, value) in live {
            while let Some((earlier, old)) = before.next_if(|(saved, _)| **saved < key) {
                chunk.push(earlier.clone(), old.clone(), max_bytes);
            }
            match before.next_if(|(saved, _)| **saved == key) {
                Some((_, old)) => chunk.push(key, old.clone(), max_bytes),
                None if overlay.taken.contains(&key) => {}
                None => chunk.push(key, Some(value), max_bytes),
            }
        }
        for (key, old) in before {
            chunk.push(key.clone(), old.clone(), max_bytes);
        }
        Ok(chunk)
    }
}

/// Reads about `max_bytes` from the start of `range`. Also returns the upper bound of the part that they cover.
fn read(space: &dyn Space, range: KeyRange, max_bytes: usize) -> Result<(Items, Bound<Bytes>), StoreError> {
    let (mut items, mut bytes) = (Items::new(), 0);
    for item in space.scan(range.clone(), false) {
        let (key, value) = item?;
        bytes += key.len() + value.len();
        let last = (bytes >= max_bytes).then(|| key.clone());
        items.push((key, value));
        if let Some(last) = last {
            return Ok((items, Bound::Included(last)));
        }
    }
    Ok((items, range.1))
}

struct Chunk {
    items: Items,
    bytes: usize,
    /// Items were left out because it was full.
    cut: bool,
}

impl Chunk {
    fn push(&mut self, key: Bytes, value: Option<Bytes>, max_bytes: usize) {
        let Some(value) = value else { return };
        if self.bytes >= max_bytes && !self.items.is_empty() {
            self.cut = true;
            return;
        }
        self.bytes += key.len() + value.len();
        self.items.push((key, value));
    }
}

fn no_longer_available(operation: &'static str) -> StoreError {
    StoreError::Engine {
        operation,
        space: "point-in-time scan".to_owned(),
        detail: "the key's earlier value is no longer available: the scan has passed it".to_owned(),
    }
}

impl Drop for PointInTime {
    fn drop(&mut self) {
        let mut scans = self.shared.scans.lock();
        scans.retain(|other| !Arc::ptr_eq(other, &self.overlay));
        self.shared.active.store(scans.len(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests;
