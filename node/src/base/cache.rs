//! The node's document cache: bounded in bytes, over stored records and remembered absences.
//!
//! I7: entries change only by apply, or by a fill that reads the engine under a placeholder. Apply removes
//! the placeholder of a key that it changes, so a fill that read before the change cannot be kept. A reader that
//! joined such a fill had a read barrier from before the change, or it would have waited for apply to be done.
//! Entries belong to one opening of a space, never to be had again: what is left of a replica that went away, or whose
//! data a snapshot replaced, is never asked for, and a `Sweep` removes it.
//!
//! Queries keep their shard's apply out while they read, so they fill without a placeholder. They also keep index rows
//! here (`shard/row_cache.rs`).
//!
//! Documents that nobody has read yet wait in `cache/warm.rs`. A fill takes its record from there instead of the engine,
//! and apply changes that copy before it removes the placeholder.
//!
//! The cache is `quick_cache` and not an LRU list, because scans do not empty it and hits do not wait for
//! each other. With room for a tenth of the documents and Zipf(0.9) reads, its hit ratio was 0.69 against
//! 0.61 for LRU. When half of the accesses were a scan, the ratios were 0.70 and 0.48.

mod warm;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::sync::{Cache as Inner, GuardResult, Iter, PlaceholderGuard};
use quick_cache::{DefaultHashBuilder, Equivalent, Lifecycle, Weighter};

pub(crate) use self::warm::CacheRoom;
use borough_node_storage::store::snapshot::Instance;

use self::warm::Warm;
use crate::base::blocking::{Adaptive, LOAD_THREADS, SLOW_LOAD};

/// Bookkeeping of one entry besides its key and value, in bytes: map slot, list links, two `Bytes` headers.
const ENTRY_OVERHEAD_BYTES: u64 = 160;
/// The document size by which the map is sized at the start. The map grows when documents are smaller.
const DOCUMENT_BYTES_ESTIMATE: u64 = 512;
const SWEEP_STEP_ENTRIES: usize = 1024;

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    space: Instance,
    document: Bytes,
}

impl Key {
    fn borrowed(&self) -> Lookup<'_> {
        Lookup { space: self.space, document: &self.document }
    }
}

/// A [`Key`] that is borrowed, and hashes alike.
#[derive(Hash)]
struct Lookup<'a> {
    space: Instance,
    document: &'a [u8],
}

impl Equivalent<Key> for Lookup<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        self.space == key.space && *self.document == *key.document
    }
}

#[derive(Clone)]
struct Weigh;

impl Weighter<Key, Option<Bytes>> for Weigh {
    fn weight(&self, key: &Key, record: &Option<Bytes>) -> u64 {
        weight(&key.document, record.as_ref())
    }
}

fn weight(key: &[u8], record: Option<&Bytes>) -> u64 {
    ENTRY_OVERHEAD_BYTES + (allocated_bytes(key.len()) + allocated_bytes(record.map_or(0, Bytes::len))) as u64
}

/// Gives the room of evicted and replaced entries back.
#[derive(Clone)]
struct Release(Arc<Warm>);

impl Lifecycle<Key, Record> for Release {
    /// An entry that is freed after the lock is released.
    type RequestState = Option<(Key, Record)>;

    fn on_evict(&self, state: &mut Self::RequestState, key: Key, record: Record) {
        self.0.release(Weigh.weight(&key, &record));
        *state = Some((key, record));
    }
}

/// What an allocation takes of the memory: allocators round it up to one of four sizes between two powers of two, so up to a
/// quarter more than was asked for.
fn allocated_bytes(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}

type Record = Option<Bytes>;
/// The right to fill a placeholder.
type Guard<'a> = PlaceholderGuard<'a, Key, Record, Weigh, DefaultHashBuilder, Release>;

/// The document cache, which all replicas of a node share.
pub struct Cache {
    /// The records that have been read. Each entry reserves its room in `warm` first.
    inner: Inner<Key, Record, Weigh, DefaultHashBuilder, Release>,
    warm: Arc<Warm>,
    /// The threads on which misses read the engine.
    pub loads: Arc<Adaptive>,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Cache {
    /// A cache of at most `bytes_max` bytes, bookkeeping included.
    pub fn new(bytes_max: u64) -> Self {
        let estimate = bytes_max / (DOCUMENT_BYTES_ESTIMATE + ENTRY_OVERHEAD_BYTES);
        let items = usize::try_from(estimate).unwrap_or(usize::MAX);
        let warm = Arc::new(Warm::new(bytes_max));
        Self {
            inner: Inner::with(
                items,
                bytes_max,
                Weigh,
                DefaultHashBuilder::default(),
                Release(Arc::clone(&warm)),
            ),
            warm,
            loads: Adaptive::new(SLOW_LOAD, LOAD_THREADS),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    /// The record under `document`, from memory or from `load`, and whether it was a hit. Readers of
    /// one key share one load.
    ///
    /// # Errors
    /// What `load` answers; nothing is kept then.
    pub async fn get_or_load<E>(
        &self,
        space: Instance,
        document: Bytes,
        load: impl Future<Output = Result<Option<Bytes>, E>>,
    ) -> Result<(Option<Bytes>, bool), E> {
        let key = Key { space, document };
        match self.inner.get_value_or_guard_async(&key).await {
            Ok(record) => Ok(self.hit(record)),
            Err(guard) => match self.warm.take(&key.borrowed()) {
                Some(record) => Ok(self.promote(&key, guard, record)),
                None => self.fill(&key, guard, load.await),
            },
        }
    }

    /// [`get_or_load`](Self::get_or_load) without waiting: `None` while another reader loads the record, and for a
    /// miss while loads are slow.
    ///
    /// # Errors
    /// What `load` answers; nothing is kept then.
    pub fn get_or_load_now<E>(
        &self,
        space: Instance,
        document: Bytes,
        load: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<(Option<Bytes>, bool)>, E> {
        let key = Key { space, document };
        if self.loads.is_slow() {
            let found = self.inner.get(&key);
            if found.is_some() || self.warm.get(&key.borrowed()).is_none() {
                return Ok(found.map(|record| self.hit(record)));
            }
        }
        match self.inner.get_value_or_guard(&key, Some(Duration::ZERO)) {
            GuardResult::Value(record) => Ok(Some(self.hit(record))),
            GuardResult::Guard(guard) => match self.warm.take(&key.borrowed()) {
                Some(record) => Ok(Some(self.promote(&key, guard, record))),
                None => self.fill(&key, guard, self.loads.inline(load)).map(Some),
            },
            GuardResult::Timeout => Ok(None),
        }
    }

    /// Keeps a record as if it had been read, counting neither a hit nor a miss. Returns its bytes, or `None`
    /// if it has been read or is being loaded.
    ///
    /// # Errors
    /// That of `load`.
    pub fn preload<E>(
        &self,
        space: Instance,
        document: Bytes,
        load: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<u64>, E> {
        let key = Key { space, document };
        let GuardResult::Guard(guard) = self.inner.get_value_or_guard(&key, Some(Duration::ZERO)) else {
            return Ok(None);
        };
        let record = self.warm.take(&key.borrowed()).map_or_else(load, |record| Ok(Some(record)))?;
        Ok(self.insert(&key, guard, record))
    }

    /// Like [`get_or_load_now`](Self::get_or_load_now), for a reader that keeps the space's apply out.
    pub(crate) fn get_or_load_between_batches<E>(
        &self,
        space: Instance,
        document: &[u8],
        load: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if let Some(record) = self.get_between_batches(space, document) {
            return Ok(record);
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        let record = self.loads.inline(load)?;
        self.insert_between_batches(space, document, record.clone());
        Ok(record)
    }

    /// Like [`Self::get_or_load_between_batches`], but returns `None` in place of loading.
    pub(crate) fn get_between_batches(&self, space: Instance, document: &[u8]) -> Option<Record> {
        let key = Lookup { space, document };
        if let Some(record) = self.inner.get(&key) {
            return Some(self.hit(record).0);
        }
        let record = self.warm.take(&key)?;
        self.insert_between_batches(space, document, Some(record.clone()));
        Some(self.hit(Some(record)).0)
    }

    /// The entry under `key`, counting neither a hit nor a miss.
    pub(crate) fn look_up(&self, space: Instance, key: &[u8]) -> Option<Option<Bytes>> {
        let key = Lookup { space, document: key };
        self.inner.get(&key).or_else(|| self.warm.get(&key).map(Some))
    }

    /// Like [`Self::look_up`], but it does not count as a use, so that writes keep no entry from being evicted.
    pub(crate) fn peek(&self, space: Instance, key: &[u8]) -> Option<Record> {
        let key = Lookup { space, document: key };
        self.inner.peek(&key).or_else(|| self.warm.get(&key).map(Some))
    }

    /// The caller must have kept the space's apply out since it read `value` (I7).
    pub(crate) fn insert_between_batches(&self, space: Instance, key: &[u8], value: Option<Bytes>) {
        self.warm.reserve(weight(key, value.as_ref()));
        self.inner.insert(Key { space, document: Bytes::copy_from_slice(key) }, value);
    }

    /// Like [`Self::insert_between_batches`], for a document that nobody has asked for. It is kept only if there is room.
    pub(crate) fn warm_between_batches(&self, space: Instance, document: &[u8], record: Bytes) {
        let key = Lookup { space, document };
        if !self.inner.contains_key(&key) {
            self.warm.put(&key, record);
        }
    }

    /// Removes what has been read under `key`, and its placeholder.
    pub(crate) fn remove(&self, space: Instance, key: &[u8]) {
        if let Some((key, record)) = self.inner.remove(&Lookup { space, document: key }) {
            self.warm.release(Weigh.weight(&key, &record));
        }
    }

    fn hit(&self, record: Option<Bytes>) -> (Option<Bytes>, bool) {
        self.hits.fetch_add(1, Ordering::Relaxed);
        (record, true)
    }

    fn promote(&self, key: &Key, guard: Guard<'_>, record: Bytes) -> (Record, bool) {
        self.insert(key, guard, Some(record.clone()));
        self.hit(Some(record))
    }

    fn fill<E>(&self, key: &Key, guard: Guard<'_>, loaded: Result<Record, E>) -> Result<(Record, bool), E> {
        self.misses.fetch_add(1, Ordering::Relaxed);
        let record = loaded?;
        self.insert(key, guard, record.clone());
        Ok((record, false))
    }

    /// Returns the bytes added, or `None` if apply has changed the key meanwhile. The record is still right for its reader.
    fn insert(&self, key: &Key, guard: Guard<'_>, record: Record) -> Option<u64> {
        let bytes = Weigh.weight(key, &record);
        self.warm.reserve(bytes);
        guard.insert(record).inspect_err(|_| self.warm.release(bytes)).ok().map(|()| bytes)
    }

    /// Apply changed `document`: a cached entry takes the new record, and a fill under way is made void. Any other record
    /// is kept if there is room. It must not be a slice of a larger buffer.
    pub fn update(&self, space: Instance, document: Bytes, record: Option<Bytes>) {
        let key = Key { space, document };
        if self.inner.contains_key(&key) {
            self.warm.take(&key.borrowed());
            let bytes = Weigh.weight(&key, &record);
            self.warm.reserve(bytes);
            // A copy, because apply's key may be a slice of a log entry.
            let copy = Key { space, document: Bytes::copy_from_slice(&key.document) };
            if self.inner.replace(copy, record, true).is_ok() {
                return;
            }
            self.warm.release(bytes);
        } else if let Some(record) = record {
            self.warm.put(&key.borrowed(), record);
        } else {
            self.warm.take(&key.borrowed());
        }
        // Last, so that a fill that has taken the earlier warm record cannot keep it.
        self.remove(space, &key.document);
    }

    pub(crate) fn room(&self) -> CacheRoom {
        self.warm.room()
    }

    pub(crate) fn sweep(&self) -> Sweep<'_> {
        Sweep { cache: self, read: self.inner.iter(), warm_from: Some(0) }
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.warm.bytes_max()
    }

    /// Bytes held now, bookkeeping included.
    pub fn bytes(&self) -> u64 {
        self.inner.weight() + self.warm.bytes()
    }

    /// Entries held now.
    pub fn entries(&self) -> u64 {
        self.inner.len() as u64 + self.warm.entries()
    }

    pub fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    /// Hits per lookup since the start, 0 when there was none.
    pub fn hit_ratio(&self) -> f64 {
        let hits = self.hits() as f64;
        let all = hits + self.misses() as f64;
        if all > 0.0 { hits / all } else { 0.0 }
    }
}

/// Removes the entries of spaces that are no longer used, in steps that are short enough not to delay readers.
pub(crate) struct Sweep<'a> {
    cache: &'a Cache,
    read: Iter<'a, Key, Record, Weigh, DefaultHashBuilder, Release>,
    warm_from: Option<usize>,
}

impl Sweep<'_> {
    /// Takes one step, and returns whether more are needed.
    pub(crate) fn keep_only(&mut self, spaces: &[Instance]) -> bool {
        if let Some(first) = self.warm_from {
            self.warm_from = self.cache.warm.retain(spaces, first, SWEEP_STEP_ENTRIES);
            return true;
        }
        for _ in 0..SWEEP_STEP_ENTRIES {
            let Some((key, _)) = self.read.next() else { return false };
            if !spaces.contains(&key.space) {
                self.cache.remove(key.space, &key.document);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::LazyLock;

    use futures::FutureExt as _;

    use super::*;

    /// The one space of most tests.
    fn space() -> Instance {
        static SPACE: LazyLock<Instance> = LazyLock::new(Instance::next);
        *SPACE
    }

    async fn get(cache: &Cache, key: &'static str, stored: Option<&'static str>) -> (Option<Bytes>, bool) {
        let load = async { Ok::<_, Infallible>(stored.map(|text| Bytes::from_static(text.as_bytes()))) };
        cache.get_or_load(space(), Bytes::from_static(key.as_bytes()), load).await.unwrap()
    }

    #[tokio::test]
    async fn absences_are_remembered_and_ended_by_apply() {
        let cache = Cache::new(1 << 20);
        assert_eq!(get(&cache, "a", None).await, (None, false));
        assert_eq!(get(&cache, "a", Some("wrong")).await, (None, true));
        cache.update(space(), Bytes::from_static(b"a"), Some(Bytes::from_static(b"new")));
        assert_eq!(get(&cache, "a", None).await, (Some(Bytes::from_static(b"new")), true));
    }

    #[tokio::test]
    async fn a_fill_that_read_before_a_change_is_not_kept() {
        let cache = Cache::new(1 << 20);
        let key = Bytes::from_static(b"a");
        let load = async {
            // The engine was read, then apply changes the key before the fill is put in.
            cache.update(space(), key.clone(), Some(Bytes::from_static(b"new")));
            Ok::<_, Infallible>(Some(Bytes::from_static(b"old")))
        };
        let (record, hit) = cache.get_or_load(space(), key.clone(), load).await.unwrap();
        assert_eq!((record, hit), (Some(Bytes::from_static(b"old")), false));
        assert_eq!(get(&cache, "a", None).await, (Some(Bytes::from_static(b"new")), true));
    }

    #[tokio::test]
    async fn who_does_not_wait_loads_unless_another_reader_does() {
        let cache = Cache::new(1 << 20);
        let key = Bytes::from_static(b"a");
        let now = |stored: &'static str| {
            let load = || Ok::<_, Infallible>(Some(Bytes::from_static(stored.as_bytes())));
            cache.get_or_load_now(space(), key.clone(), load).unwrap()
        };
        let load = async {
            assert_eq!(now("another"), None);
            Ok::<_, Infallible>(None)
        };
        assert_eq!(cache.get_or_load(space(), key.clone(), load).await.unwrap(), (None, false));
        assert_eq!(now("another"), Some((None, true)));
        cache.update(space(), key.clone(), None);
        cache.remove(space(), &key);
        assert_eq!(now("x"), Some((Some(Bytes::from_static(b"x")), false)));
        assert_eq!(get(&cache, "a", None).await, (Some(Bytes::from_static(b"x")), true));
        assert_eq!((cache.hits(), cache.misses()), (2, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn while_loads_are_slow_only_hits_are_served_without_waiting() {
        let cache = Cache::new(1 << 20);
        let now = |key: u8| {
            let load = || {
                let _ = tokio::time::advance(Duration::from_millis(1)).now_or_never();
                Ok::<_, Infallible>(None)
            };
            cache.get_or_load_now(space(), vec![key].into(), load).unwrap()
        };
        assert_eq!(now(0), Some((None, false)));
        assert!((1..100).any(|key| now(key).is_none()));
        assert_eq!(now(0), Some((None, true)));
    }

    #[tokio::test]
    async fn another_opening_of_a_space_shares_nothing() {
        let cache = Cache::new(1 << 20);
        assert_eq!(get(&cache, "a", Some("old")).await, (Some(Bytes::from_static(b"old")), false));
        let load = async { Ok::<_, Infallible>(None) };
        let other = cache.get_or_load(Instance::next(), Bytes::from_static(b"a"), load).await.unwrap();
        assert_eq!(other, (None, false));
        assert_eq!(get(&cache, "a", None).await, (Some(Bytes::from_static(b"old")), true));
    }

    #[test]
    fn allocations_count_as_what_they_take() {
        let sizes = [0, 1, 16, 17, 130, 320, 321, 2048, 2049, 5000, 1 << 20, (1 << 20) + 1];
        let taken = [0, 16, 16, 32, 160, 320, 384, 2048, 2560, 5120, 1 << 20, 5 << 18];
        assert_eq!(sizes.map(allocated_bytes), taken);
    }

    #[tokio::test]
    async fn reads_displace_what_was_only_written_and_the_bound_holds() {
        let cache = Cache::new(1 << 20);
        // Larger than the few bytes that the other entries leave over.
        cache.update(space(), Bytes::from_static(b"a"), Some(Bytes::from(vec![0; 28_000])));
        assert_eq!(cache.entries(), 1);
        for index in 0..20_000_u32 {
            let key = Bytes::from(index.to_be_bytes().to_vec());
            let load = async { Ok::<_, Infallible>(Some(Bytes::from(vec![0; 300]))) };
            cache.get_or_load(space(), key, load).await.unwrap();
        }
        assert!(cache.bytes() <= 1 << 20, "{} bytes", cache.bytes());
        assert!(cache.entries() > 1000);
        assert_eq!(
            (cache.warm.entries(), cache.warm.used_bytes.load(std::sync::atomic::Ordering::Relaxed)),
            (0, cache.bytes())
        );
    }

    #[tokio::test]
    async fn writes_evict_nothing_and_a_sweep_regains_room() {
        let (cache, other) = (Cache::new(1 << 20), Instance::next());
        get(&cache, "read", Some("once")).await;
        cache.insert_between_batches(other, b"read", None);
        assert_eq!(cache.room(), CacheRoom::Left);
        for index in 0..5000_u32 {
            cache.update(other, index.to_be_bytes().to_vec().into(), Some(vec![0; 300].into()));
        }
        assert!(cache.bytes() <= 1 << 20, "{} bytes", cache.bytes());
        assert_eq!(cache.room(), CacheRoom::Full);
        let mut sweep = cache.sweep();
        while sweep.keep_only(&[space()]) {}
        assert_eq!((cache.entries(), cache.room(), cache.room()), (1, CacheRoom::Regained, CacheRoom::Left));
        assert!(get(&cache, "read", None).await.1);
    }

    #[test]
    fn readers_that_race_with_apply_leave_nothing_stale() {
        const KEYS: u64 = 64;
        // Room for about half of the keys.
        let cache = Cache::new(8 << 10);
        let engine: Vec<_> = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
        let bytes = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let record = |version: u64| (!version.is_multiple_of(5)).then(|| bytes(version));
        let stored = |key: u64| &engine[usize::try_from(key).unwrap()];
        let read = |key: u64| {
            let load = || Ok::<_, Infallible>(record(stored(key).load(Ordering::SeqCst)));
            cache.get_or_load_now(space(), bytes(key), load).unwrap();
        };
        std::thread::scope(|scope| {
            scope.spawn(|| (0..50_000).for_each(|turn| read(turn * 7 % KEYS)));
            for version in 1..50_000 {
                let key = version % KEYS;
                stored(key).store(version, Ordering::SeqCst);
                cache.update(space(), bytes(key), record(version));
                let earlier = (key + KEYS - 1) % KEYS;
                let found = cache.look_up(space(), &bytes(earlier));
                assert!(found.is_none_or(|found| found == record(version - 1)), "version {version}");
            }
        });
        assert_eq!(cache.warm.used_bytes.load(std::sync::atomic::Ordering::Relaxed), cache.bytes());
        assert!(cache.bytes() <= 8 << 10, "{} bytes", cache.bytes());
    }
}
