//! The documents that were written or loaded in the background, and that nobody has read since.
//!
//! They have only the room that the other entries leave, so they go first and never evict one of those. `quick_cache`
//! cannot rank entries like that: what enters it while it has room outlasts what is read later.
//!
//! Followers keep these documents too, because they serve reads and take over after a crash.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{Lookup, weight};
use crate::store::snapshot::Instance;

/// Each part has its own lock, and is small enough to be resized or swept without delaying readers.
const PART_BYTES: u64 = 512 << 10;
/// Parts are allocated at the start, so a huge `cache-bytes` must not create millions of them.
const PARTS_MAX: u64 = 1 << 14;
/// The inverse share of the cache that stays free, so that writes and misses do not take turns to fill its last bytes.
const SPARE_PARTS: u64 = 64;
/// The inverse share of the cache that one document may take.
const DOCUMENT_PARTS: u64 = 32;
/// The inverse share of a full cache that must become free before it is warmed again.
const REGAINED_PARTS: u64 = 8;

/// Whether more documents can be warmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Left,
    /// Documents were left out or evicted, and there is still no room for them.
    Full,
    /// Now there is. This is reported once.
    Regained,
}

struct Entry {
    space: Instance,
    /// A copy, because apply's key may be a slice of a log entry.
    document: Box<[u8]>,
    record: Bytes,
}

impl Entry {
    fn is(&self, key: &Lookup<'_>) -> bool {
        self.space == key.space && *self.document == *key.document
    }

    fn weight(&self) -> u64 {
        weight(&self.document, Some(&self.record))
    }
}

/// Not random, so that a simulation evicts the same entries when it is replayed.
type FixedHasher = BuildHasherDefault<DefaultHasher>;
/// By the hash of the key. Entries are boxed so that empty slots take little memory.
type Part = HashMap<u64, Box<Entry>, FixedHasher>;

/// Frees empty slots, because the cache counts only a fixed overhead for each entry. The spare quarter keeps a table
/// from shrinking right after it has grown.
fn shrink(part: &mut Part) {
    part.shrink_to(part.len() + part.len() / 4);
}

pub(super) struct Warm {
    parts: Vec<Mutex<Part>>,
    entries: AtomicU64,
    bytes: AtomicU64,
    bytes_max: u64,
    /// Of the whole cache. Other entries count from just before they are inserted.
    used_bytes: AtomicU64,
    evictions: AtomicU64,
    has_overflowed: AtomicBool,
}

fn hash(key: &Lookup<'_>) -> u64 {
    FixedHasher::new().hash_one(key)
}

impl Warm {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            parts: (0..(bytes_max / PART_BYTES).clamp(1, PARTS_MAX)).map(|_| Mutex::default()).collect(),
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            bytes_max,
            used_bytes: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            has_overflowed: AtomicBool::new(false),
        }
    }

    fn part(&self, hash: u64) -> MutexGuard<'_, Part> {
        let part =
            usize::try_from(hash % self.parts.len() as u64).ok().and_then(|index| self.parts.get(index));
        part.unwrap_or_else(|| unreachable!("no part has the hash {hash}")).lock()
    }

    /// The locked part that may have `key`, and its hash.
    fn find(&self, key: &Lookup<'_>) -> Option<(MutexGuard<'_, Part>, u64)> {
        (self.entries() > 0).then(|| hash(key)).map(|hash| (self.part(hash), hash))
    }

    pub(super) fn get(&self, key: &Lookup<'_>) -> Option<Bytes> {
        let (part, hash) = self.find(key)?;
        part.get(&hash).filter(|entry| entry.is(key)).map(|entry| entry.record.clone())
    }

    pub(super) fn take(&self, key: &Lookup<'_>) -> Option<Bytes> {
        let (mut part, hash) = self.find(key)?;
        part.get(&hash).filter(|entry| entry.is(key))?;
        self.remove(&mut part, hash)
    }

    fn remove(&self, part: &mut Part, hash: u64) -> Option<Bytes> {
        let entry = part.remove(&hash)?;
        shrink(part);
        self.note_removed(&entry);
        Some(entry.record)
    }

    fn note_removed(&self, entry: &Entry) {
        self.bytes.fetch_sub(entry.weight(), Relaxed);
        self.entries.fetch_sub(1, Relaxed);
        self.release(entry.weight());
    }

    /// Keeps `record` if there is room. Either way, the earlier record of `key` is gone.
    pub(super) fn put(&self, key: &Lookup<'_>, record: Bytes) {
        let (bytes, bytes_max) = (weight(key.document, Some(&record)), self.bytes_max);
        let add = |used: u64| Some(used + bytes).filter(|&used| used <= bytes_max - bytes_max / SPARE_PARTS);
        let is_small = bytes <= bytes_max / DOCUMENT_PARTS;
        let reserve = || is_small && self.used_bytes.fetch_update(Relaxed, Relaxed, add).is_ok();
        // In a full cache, the earlier record may make room.
        let has_room = reserve() || (self.take(key).is_some() && reserve());
        if !has_room {
            self.has_overflowed.fetch_or(is_small, Relaxed);
            return;
        }
        let (hash, entry) = (hash(key), Entry { space: key.space, document: key.document.into(), record });
        let mut part = self.part(hash);
        self.bytes.fetch_add(bytes, Relaxed);
        self.entries.fetch_add(1, Relaxed);
        if let Some(earlier) = part.insert(hash, Box::new(entry)) {
            self.note_removed(&earlier);
        }
    }

    /// Makes room for another entry of the cache, as far as these can.
    pub(super) fn reserve(&self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Relaxed);
        while self.used_bytes.load(Relaxed) > self.bytes_max && self.entries() > 0 {
            self.has_overflowed.store(true, Relaxed);
            let mut part = self.part(self.evictions.fetch_add(1, Relaxed));
            if let Some(&hash) = part.keys().next() {
                self.remove(&mut part, hash);
            }
        }
    }

    /// An entry has left the cache, or was not inserted after all.
    pub(super) fn release(&self, bytes: u64) {
        self.used_bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn room(&self) -> Room {
        if !self.has_overflowed.load(Relaxed) {
            return Room::Left;
        }
        if self.used_bytes.load(Relaxed) > self.bytes_max - self.bytes_max / REGAINED_PARTS {
            return Room::Full;
        }
        self.has_overflowed.store(false, Relaxed);
        Room::Regained
    }

    /// Removes the entries of other `spaces`, from the part `first` on, until it has seen `count` entries. Returns where
    /// to go on.
    pub(super) fn retain(&self, spaces: &[Instance], first: usize, count: usize) -> Option<usize> {
        let mut seen = 0;
        for (index, part) in self.parts.iter().enumerate().skip(first) {
            if seen >= count {
                return Some(index);
            }
            let mut part = part.lock();
            seen += part.len();
            for (_, entry) in part.extract_if(|_, entry| !spaces.contains(&entry.space)) {
                self.note_removed(&entry);
            }
            shrink(&mut part);
        }
        None
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    #[cfg(test)]
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_freed_however_entries_leave() {
        const BYTES: u64 = 8 * PART_BYTES;
        let (warm, kept, swept) = (Warm::new(BYTES), Instance::next(), Instance::next());
        let check = |entries: u64| {
            let slots: usize = warm.parts.iter().map(|part| part.lock().capacity()).sum();
            assert_eq!((warm.entries(), warm.bytes()), (entries, entries * weight(&[0; 4], None)));
            assert!(slots as u64 <= 3 * entries, "{slots} slots for {entries} entries");
        };
        for number in 0..20_000_u32 {
            let space = if number < 4000 { kept } else { swept };
            warm.put(&Lookup { space, document: &number.to_be_bytes() }, Bytes::new());
        }
        check(20_000);
        let steps = std::iter::successors(Some(0), |&first| warm.retain(&[kept], first, 1000));
        assert_eq!(steps.count(), 8);
        check(4000);
        for number in 500..4000_u32 {
            warm.take(&Lookup { space: kept, document: &number.to_be_bytes() }).unwrap();
        }
        check(500);
        warm.reserve(BYTES);
        check(0);
    }

    #[test]
    fn the_smallest_and_largest_limits_work() {
        let key = Lookup { space: Instance::next(), document: b"a" };
        for (bytes_max, expected) in [(0, None), (u64::MAX, Some(Bytes::new()))] {
            let warm = Warm::new(bytes_max);
            warm.put(&key, Bytes::new());
            assert_eq!(warm.get(&key), expected);
        }
    }
}
