//! The documents that were written or loaded in the background, and that nobody has read since.
//!
//! They have only the room that the other entries leave, so they go first and never evict one of those. `quick_cache`
//! cannot rank entries like that: what enters it while it has room outlasts what is read later.
//!
//! Followers keep these documents too, because they serve reads and take over after a crash.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{Lookup, weight};
use crate::store::snapshot::Instance;

/// Each part has its own lock, and an equal range of the hashes.
const PARTS: u64 = 16;
const PART_WIDTH: u64 = u64::MAX / PARTS + 1;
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

#[derive(Default)]
struct Part {
    /// By the hash of the key. Unlike a hash table, a tree frees its memory as the entries leave.
    entries: BTreeMap<u64, Entry>,
    bytes: u64,
}

pub(super) struct Warm {
    parts: Vec<Mutex<Part>>,
    entries: AtomicU64,
    bytes_max: u64,
    /// Of the whole cache. Other entries count from just before they are inserted.
    used_bytes: AtomicU64,
    evictions: AtomicU64,
    has_overflowed: AtomicBool,
}

fn hash(key: &Lookup<'_>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key)
}

impl Warm {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            parts: (0..PARTS).map(|_| Mutex::default()).collect(),
            entries: AtomicU64::new(0),
            bytes_max,
            used_bytes: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            has_overflowed: AtomicBool::new(false),
        }
    }

    fn part(&self, hash: u64) -> MutexGuard<'_, Part> {
        let part = usize::try_from(hash / PART_WIDTH).ok().and_then(|index| self.parts.get(index));
        part.unwrap_or_else(|| unreachable!("no part has the hash {hash}")).lock()
    }

    /// The locked part that may have `key`, and its hash.
    fn find(&self, key: &Lookup<'_>) -> Option<(MutexGuard<'_, Part>, u64)> {
        (self.entries() > 0).then(|| hash(key)).map(|hash| (self.part(hash), hash))
    }

    pub(super) fn get(&self, key: &Lookup<'_>) -> Option<Bytes> {
        let (part, hash) = self.find(key)?;
        part.entries.get(&hash).filter(|entry| entry.is(key)).map(|entry| entry.record.clone())
    }

    pub(super) fn take(&self, key: &Lookup<'_>) -> Option<Bytes> {
        let (mut part, hash) = self.find(key)?;
        part.entries.get(&hash).filter(|entry| entry.is(key))?;
        self.remove(&mut part, hash)
    }

    fn remove(&self, part: &mut Part, hash: u64) -> Option<Bytes> {
        let entry = part.entries.remove(&hash)?;
        self.note_removed(part, &entry);
        Some(entry.record)
    }

    fn note_removed(&self, part: &mut Part, entry: &Entry) {
        part.bytes -= entry.weight();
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
        part.bytes += bytes;
        self.entries.fetch_add(1, Relaxed);
        if let Some(earlier) = part.entries.insert(hash, entry) {
            self.note_removed(&mut part, &earlier);
        }
    }

    /// Makes room for another entry of the cache, as far as these can.
    pub(super) fn reserve(&self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Relaxed);
        while self.used_bytes.load(Relaxed) > self.bytes_max && self.entries() > 0 {
            self.has_overflowed.store(true, Relaxed);
            let mut part = self.part(self.evictions.fetch_add(1, Relaxed).wrapping_mul(PART_WIDTH));
            if let Some((_, entry)) = part.entries.pop_first() {
                self.note_removed(&mut part, &entry);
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

    /// Looks at up to `count` entries from the hash `first` on, and removes those of other `spaces`. Returns where to go on.
    pub(super) fn retain(&self, spaces: &[Instance], first: u64, count: usize) -> Option<u64> {
        let mut part = self.part(first);
        let seen = part.entries.range(first..).take(count).map(|(&hash, entry)| (hash, entry.space));
        let seen: Vec<_> = seen.collect();
        for &(hash, space) in &seen {
            if !spaces.contains(&space) {
                self.remove(&mut part, hash);
            }
        }
        let last = seen.last().filter(|_| seen.len() == count);
        last.map_or(first | (PART_WIDTH - 1), |&(hash, _)| hash).checked_add(1)
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(super) fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.lock().bytes).sum()
    }

    pub(super) fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    #[cfg(test)]
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }
}
