//! The low-priority tier of the cache: documents that were written or loaded in the background, and not read since.
//!
//! Keeping such **warm** documents saves their first read a visit to the engine, also on a follower that serves reads or
//! takes over after a crash. But they must never evict a document that has been read. `quick_cache`, the **main tier**,
//! cannot rank entries like that: what enters it while it has room outlasts what is read later.
//!
//! So the two tiers share one limit, and this file counts the bytes of both:
//!
//! - A warm document is kept only if there is free room ([`Warm::put`]).
//! - The main tier always gets its room, for which arbitrary warm documents are evicted ([`Warm::reserve`]).
//! - The first read moves a document to the main tier ([`Warm::take`]).
//!
//! The tier is a hash table with lock striping: the hash of a key selects a **stripe**, which has its own lock.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use borough_node_storage::store::snapshot::Instance;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{Lookup, weight};

/// A stripe is small enough to be resized or swept without delaying readers.
const STRIPE_BYTES: u64 = 512 << 10;
/// Stripes are allocated at the start, so a huge `cache-bytes` must not create millions of them.
const STRIPES_MAX: u64 = 1 << 14;
/// Warm documents leave 1/64 of the cache free, so that writes and misses do not take turns to fill its last bytes.
const HEADROOM_DIVISOR: u64 = 64;
/// One warm document may take 1/32 of the cache.
const DOCUMENT_DIVISOR: u64 = 32;
/// A full cache is warmed again once 1/8 of it is free.
const REGAINED_DIVISOR: u64 = 8;

/// Whether more documents can be warmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheRoom {
    /// No document has been left out or evicted for lack of room.
    Left,
    /// Documents were left out or evicted, and there is still no room for them.
    Full,
    /// There is room for them again. This is reported once.
    Regained,
}

struct Entry {
    space: Instance,
    /// A copy, because apply's key may be a slice of a log entry.
    document: Box<[u8]>,
    record: Bytes,
}

impl Entry {
    fn has_key(&self, key: &Lookup<'_>) -> bool {
        self.space == key.space && *self.document == *key.document
    }

    fn weight(&self) -> u64 {
        weight(&self.document, Some(&self.record))
    }
}

/// Not random, so that a simulation evicts the same entries when it is replayed.
type FixedHasher = BuildHasherDefault<DefaultHasher>;
/// Entries by the hash of their keys, so keys that collide replace each other. They are boxed to keep empty slots small.
type Stripe = HashMap<u64, Box<Entry>, FixedHasher>;

fn hash(key: &Lookup<'_>) -> u64 {
    FixedHasher::new().hash_one(key)
}

/// Frees empty slots, because the cache counts only a fixed overhead for each entry. The spare quarter keeps a table
/// from shrinking right after it has grown.
fn shrink(stripe: &mut Stripe) {
    stripe.shrink_to(stripe.len() + stripe.len() / 4);
}

fn subtract(counter: &AtomicU64, amount: u64) {
    let before = counter.fetch_sub(amount, Relaxed);
    debug_assert!(before >= amount, "the cache releases {amount}, but has counted only {before}");
}

pub(super) struct Warm {
    stripes: Vec<Mutex<Stripe>>,
    /// The number of warm documents.
    entries: AtomicU64,
    /// The weight of the warm documents.
    bytes: AtomicU64,
    /// The limit for both tiers together.
    bytes_max: u64,
    /// The weight of both tiers together. An entry counts from just before it is inserted.
    pub(super) used_bytes: AtomicU64,
    /// Selects the stripe for the next eviction, round robin.
    eviction_cursor: AtomicU64,
    /// A document has been left out or evicted since [`CacheRoom::Regained`] was last reported.
    has_overflowed: AtomicBool,
}

impl Warm {
    pub(super) fn new(bytes_max: u64) -> Self {
        let stripes = (bytes_max / STRIPE_BYTES).clamp(1, STRIPES_MAX);
        Self {
            stripes: (0..stripes).map(|_| Mutex::default()).collect(),
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            bytes_max,
            used_bytes: AtomicU64::new(0),
            eviction_cursor: AtomicU64::new(0),
            has_overflowed: AtomicBool::new(false),
        }
    }

    fn lock_stripe(&self, hash: u64) -> MutexGuard<'_, Stripe> {
        let index = usize::try_from(hash % self.stripes.len() as u64).ok();
        let stripe = index.and_then(|index| self.stripes.get(index));
        stripe.unwrap_or_else(|| unreachable!("no stripe has the hash {hash}")).lock()
    }

    /// The record of `key`, which stays in this tier.
    pub(super) fn get(&self, key: &Lookup<'_>) -> Option<Bytes> {
        if self.entries() == 0 {
            return None;
        }
        let hash = hash(key);
        let stripe = self.lock_stripe(hash);
        let entry = stripe.get(&hash)?;
        entry.has_key(key).then(|| entry.record.clone())
    }

    /// Removes the record of `key`, and returns it.
    pub(super) fn take(&self, key: &Lookup<'_>) -> Option<Bytes> {
        if self.entries() == 0 {
            return None;
        }
        let hash = hash(key);
        let mut stripe = self.lock_stripe(hash);
        if !stripe.get(&hash)?.has_key(key) {
            return None;
        }
        self.remove(&mut stripe, hash)
    }

    fn remove(&self, stripe: &mut Stripe, hash: u64) -> Option<Bytes> {
        let entry = stripe.remove(&hash)?;
        shrink(stripe);
        self.note_removed(&entry);
        Some(entry.record)
    }

    fn note_removed(&self, entry: &Entry) {
        subtract(&self.bytes, entry.weight());
        subtract(&self.entries, 1);
        self.release(entry.weight());
    }

    /// Keeps `record` if there is room. Either way, the earlier record of `key` is gone.
    pub(super) fn put(&self, key: &Lookup<'_>, record: Bytes) {
        let bytes = weight(key.document, Some(&record));
        if bytes > self.bytes_max / DOCUMENT_DIVISOR {
            self.take(key);
            return;
        }
        if !self.try_reserve(bytes) {
            // In a full cache, the earlier record may make room.
            let has_freed_room = self.take(key).is_some();
            if !(has_freed_room && self.try_reserve(bytes)) {
                self.has_overflowed.store(true, Relaxed);
                return;
            }
        }
        let hash = hash(key);
        let entry = Entry { space: key.space, document: key.document.into(), record };
        let mut stripe = self.lock_stripe(hash);
        self.bytes.fetch_add(bytes, Relaxed);
        self.entries.fetch_add(1, Relaxed);
        if let Some(earlier) = stripe.insert(hash, Box::new(entry)) {
            self.note_removed(&earlier);
        }
    }

    /// Counts `bytes` for a warm document if they fit into the free room, and returns whether they do.
    fn try_reserve(&self, bytes: u64) -> bool {
        let used_max = self.bytes_max - self.bytes_max / HEADROOM_DIVISOR;
        let add = |used: u64| Some(used + bytes).filter(|&sum| sum <= used_max);
        self.used_bytes.try_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Counts `bytes` for an entry of the main tier, and evicts warm documents until it fits or none is left.
    pub(super) fn reserve(&self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Relaxed);
        while self.used_bytes.load(Relaxed) > self.bytes_max && self.entries() > 0 {
            self.has_overflowed.store(true, Relaxed);
            let mut stripe = self.lock_stripe(self.eviction_cursor.fetch_add(1, Relaxed));
            if let Some(&hash) = stripe.keys().next() {
                self.remove(&mut stripe, hash);
            }
        }
    }

    /// Stops counting an entry that has left either tier, or was not inserted after all.
    pub(super) fn release(&self, bytes: u64) {
        subtract(&self.used_bytes, bytes);
    }

    pub(super) fn room(&self) -> CacheRoom {
        if !self.has_overflowed.load(Relaxed) {
            return CacheRoom::Left;
        }
        if self.used_bytes.load(Relaxed) > self.bytes_max - self.bytes_max / REGAINED_DIVISOR {
            return CacheRoom::Full;
        }
        self.has_overflowed.store(false, Relaxed);
        CacheRoom::Regained
    }

    /// One step of a sweep that keeps only the entries of `spaces`. It visits whole stripes from `first_stripe` on, until
    /// it has seen `count` entries. Returns the first stripe of the next step, or `None` at the end.
    pub(super) fn retain(&self, spaces: &[Instance], first_stripe: usize, count: usize) -> Option<usize> {
        let mut seen = 0;
        for (index, stripe) in self.stripes.iter().enumerate().skip(first_stripe) {
            if seen >= count {
                return Some(index);
            }
            let mut stripe = stripe.lock();
            seen += stripe.len();
            for (_, entry) in stripe.extract_if(|_, entry| !spaces.contains(&entry.space)) {
                self.note_removed(&entry);
            }
            shrink(&mut stripe);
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_freed_however_entries_leave() {
        const BYTES: u64 = 8 * STRIPE_BYTES;
        let (warm, kept, swept) = (Warm::new(BYTES), Instance::next(), Instance::next());
        let check = |entries: u64| {
            let slots: usize = warm.stripes.iter().map(|stripe| stripe.lock().capacity()).sum();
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
