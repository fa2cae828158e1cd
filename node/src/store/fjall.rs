//! The fjall engine: one database for all spaces, with keys prefixed by replica and generation.
//!
//! All spaces share one keyspace, because idle keyspaces pin journals. A registry keyspace lists the spaces.
//! A removal is recorded there first, so one that a crash interrupts is finished when the engine opens.
//! Tables that hold only the removed space are dropped at once. Its keys in shared tables get tombstones.
//! Reclaiming those rewrites the whole database, so it waits until they are a large part of it.
//!
//! fjall truncates a corrupt journal and may reopen with older data, which a space's applied position reveals
//! (I2). If it refuses a journal that a power loss has torn, `journal` truncates it. The journal never
//! shrinks, so the database is deleted with its last space.
//!
//! A damaged table that several spaces share cannot be removed from a running database, and stops it once a
//! compaction reads it. `salvage` then copies the intact spaces at the next start.

mod journal;
mod manifest;
mod salvage;
mod verify;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, fs, io};

use borough_proto::ReplicaId;
use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};

pub(crate) use self::salvage::salvage;
use super::damage::{catch_panic, is_damage};
use super::files::{allocated_bytes, create_dir, empty_trash, failed, remove_dir, sync_dir};
use super::slots::Slots;
use super::value::{self, WHOLE};
use super::{Batch, Engine, KeyRange, Scan, Space, SpaceId, StoreError, is_empty_range, unsynced};

/// The total journal size above which memtables are flushed.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;
/// Flushed memtables are merged with most of the level below, so larger memtables, and merging more at once,
/// cost less. Writers block while four memtables are waiting to be flushed.
const MEMTABLE_BYTES: u64 = 32 << 20;
/// How many flushed memtables are merged at once. A read that misses the cache checks the filter of each.
const MEMTABLES_MERGED: u8 = 8;
/// The first worker only flushes, and requeues compactions for the others. With only one other worker, it
/// would spin on requeueing while that worker compacts.
const WORKERS: usize = 3;
/// Keys removed in one batch when a space is dropped.
const REMOVALS_PER_BATCH: usize = 1_000;
const PREFIX_BYTES: usize = 16;
/// Removed spaces are reclaimed once at least one in this many entries is a tombstone. Each tombstone hides
/// at least one more entry.
const TOMBSTONES_ONE_OF: u64 = 4;
/// On a full disk, a compaction must be expected to free one in this many bytes or entries.
const URGENT_GAIN_ONE_OF: u64 = 10;
/// A database up to this size is compacted if it has any tombstones.
const SMALL_DATABASE_BYTES: u64 = 64 << 20;
/// How often to check whether the memtables have been flushed.
const FLUSH_POLL: Duration = Duration::from_millis(5);

/// Directory of the database.
pub(crate) const DATABASE: &str = "db";
/// The subdirectory that holds one directory per fjall keyspace.
const KEYSPACES: &str = "keyspaces";

/// An id that no space has, because replicas are numbered from 1.
const NO_SPACE: SpaceId = SpaceId { replica: ReplicaId(0), generation: 0 };
const LIVE: u8 = 1;
const DROPPING: u8 = 2;

/// One fjall database, in a directory of its own.
pub struct FjallEngine {
    /// The directory that contains the database's directory.
    parent: PathBuf,
    cache_bytes: u64,
    /// `None` while there is no space.
    store: RwLock<Option<Arc<Store>>>,
    slots: Slots<FjallSpace>,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").field("parent", &self.parent).finish_non_exhaustive()
    }
}

impl FjallEngine {
    /// Opens the database in `parent`, with a block cache of `cache_bytes` for all spaces together.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if its files are corrupt, in which case all spaces are lost.
    pub fn open(parent: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        create_dir(parent)?;
        empty_trash(parent)?;
        let dir = parent.join(DATABASE);
        let store = if dir.exists() { Some(Arc::new(Store::open(&dir, cache_bytes)?)) } else { None };
        store.as_deref().map_or(Ok(()), Store::finish_removals)?;
        let slots = Slots::default();
        let engine = Self { parent: parent.to_owned(), cache_bytes, store: RwLock::new(store), slots };
        engine.remove_if_empty()?;
        Ok(engine)
    }

    /// Returns the database, creating it if needed. It cannot be removed while the guard is held.
    fn store(&self) -> Result<MappedRwLockReadGuard<'_, Arc<Store>>, StoreError> {
        loop {
            if let Ok(store) = RwLockReadGuard::try_map(self.store.read(), Option::as_ref) {
                return Ok(store);
            }
            let mut store = self.store.write();
            if store.is_none() {
                unsynced::rewrite_if_marked(&self.parent)?;
                *store = Some(Arc::new(Store::open(&self.parent.join(DATABASE), self.cache_bytes)?));
            }
        }
    }

    fn open_new(&self, id: SpaceId) -> Result<FjallSpace, StoreError> {
        let store = self.store()?;
        if store.registered()?.contains(&(id, DROPPING)) {
            store.remove(id)?;
        }
        if !store.is_registered(id)? {
            // A precaution: there is nothing to clear unless fjall lost an earlier removal.
            store.clear(id)?;
            store.register(id, LIVE)?;
        }
        let (dir, store) = (store.dir.clone(), RwLock::new(Some(Arc::clone(&store))));
        Ok(FjallSpace { id, prefix: prefix(id), dir, store })
    }

    fn remove(&self, id: SpaceId) -> Result<(), StoreError> {
        match &*self.store.read() {
            Some(store) if store.is_registered(id)? => store.remove(id)?,
            _ => return Ok(()),
        }
        self.remove_if_empty()
    }

    fn remove_if_empty(&self) -> Result<(), StoreError> {
        let mut store = self.store.write();
        let Some(open) = &*store else { return Ok(()) };
        if !open.registered()?.is_empty() {
            return Ok(());
        }
        // Dropped spaces have released the database, so only a running reclaim can still hold it. That calls
        // this function again when it ends.
        if Arc::strong_count(open) > 1 {
            return Ok(());
        }
        *store = None;
        remove_dir(&self.parent, DATABASE)
    }
}

impl Engine for FjallEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.open() {
            return Ok(space);
        }
        let space = Arc::new(unsynced::mark_on_failure(&self.parent, self.open_new(id))?);
        slot.set(Arc::clone(&space));
        Ok(space)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        let store = self.store.read();
        let registered = store.as_ref().map_or(Ok(Vec::new()), |store| store.registered())?;
        Ok(registered.into_iter().filter(|(_, state)| *state == LIVE).map(|(id, _)| id).collect())
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.take() {
            space.close();
        }
        unsynced::mark_on_failure(&self.parent, self.remove(id))
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        allocated_bytes(&self.parent)
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        let Some(store) = self.store.read().clone() else { return Ok(()) };
        let reclaimed = if store.has_garbage.load(Ordering::Relaxed) {
            store.reclaim()
        } else if store.has_old_tables.load(Ordering::Relaxed) {
            store.run("reclaim", || Ok(store.delete_old_tables()?))
        } else {
            return Ok(());
        };
        drop(store);
        unsynced::mark_on_failure(&self.parent, reclaimed.and_then(|()| self.remove_if_empty()))
    }

    fn shrink(&self, _spaces: &[SpaceId], keep_free: u64, urgent: bool) -> Result<bool, StoreError> {
        let Some(store) = self.store.read().clone() else { return Ok(true) };
        let shrunk = if urgent {
            store.shrink(keep_free)
        } else {
            store.has_garbage.store(true, Ordering::Relaxed);
            Ok(true)
        };
        drop(store);
        unsynced::mark_on_failure(
            &self.parent,
            shrunk.and_then(|fitted| self.remove_if_empty().map(|()| fitted)),
        )
    }

    fn check(&self) -> Result<(), StoreError> {
        // If another thread is creating or removing the database, that thread sees any failure.
        let Some(store) = self.store.try_read() else { return Ok(()) };
        let Some(store) = &*store else { return Ok(()) };
        unsynced::mark_on_failure(&self.parent, store.run("check", || Ok(store.check()?)))
    }

    fn verify(&self) -> super::Verification {
        Box::new(self.store.read().as_ref().map(verify::tables).into_iter().flatten())
    }

    fn takes_long_batches(&self) -> bool {
        true
    }
}

struct Store {
    dir: PathBuf,
    database: Database,
    data: Keyspace,
    registry: Keyspace,
    /// Whether removed spaces may have left data to reclaim.
    has_garbage: AtomicBool,
    /// A compaction has replaced tables that are not deleted yet.
    has_old_tables: AtomicBool,
}

impl Store {
    fn open(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        if is_partly_created(dir).map_err(failed("examine", dir))? {
            fs::remove_dir_all(dir).map_err(failed("remove", dir))?;
        }
        create_dir(dir)?;
        let open = || -> Result<Self, Fault> {
            if let Some(damage) = manifest::damage(dir).map_err(fjall::Error::Io)? {
                return Err(Fault::Damaged(damage));
            }
            let database = Database::builder(dir)
                .cache_size(cache_bytes)
                .max_journaling_size(JOURNAL_BYTES_MAX)
                .worker_threads(WORKERS)
                .open()?;
            let options = || {
                let compaction = Leveled::default().with_l0_threshold(MEMTABLES_MERGED);
                KeyspaceCreateOptions::default()
                    .max_memtable_size(MEMTABLE_BYTES)
                    .compaction_strategy(Arc::new(compaction))
            };
            let data = database.keyspace("data", options)?;
            let registry = database.keyspace("spaces", KeyspaceCreateOptions::default)?;
            Ok(Self {
                dir: dir.to_owned(),
                database,
                data,
                registry,
                has_garbage: AtomicBool::new(true),
                has_old_tables: AtomicBool::new(false),
            })
        };
        let store = match run("open", &"any", dir, open) {
            Err(StoreError::Damaged { .. })
                if journal::truncate_torn_tail(dir).map_err(failed("truncate the journal in", dir))? =>
            {
                run("open", &"any", dir, open)?
            }
            opened => opened?,
        };
        sync_dir(dir)?;
        // fjall syncs the contents of a keyspace's directory, but not that directory's own entry (I3).
        sync_dir(&dir.join(KEYSPACES))?;
        Ok(store)
    }

    /// Finishes interrupted removals, except those that damage prevents.
    fn finish_removals(&self) -> Result<(), StoreError> {
        for (id, _) in self.registered()?.into_iter().filter(|(_, state)| *state == DROPPING) {
            self.remove(id).or_else(|error| if error.is_damage() { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    }

    fn run<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce() -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        run(operation, &"any", &self.dir, work)
    }

    /// Detects background failures, which fjall reports only when it is asked to write.
    fn check(&self) -> fjall::Result<()> {
        self.database.persist(PersistMode::Buffer)
    }

    fn registered(&self) -> Result<Vec<(SpaceId, u8)>, StoreError> {
        self.run("list spaces", || {
            let mut registered = Vec::new();
            for entry in self.registry.iter() {
                let (key, stored) = entry.into_inner()?;
                let id = parse_prefix(&key).ok_or_else(|| "registry key has the wrong size".to_owned())?;
                let &[state] = value::decode_whole(&key, &stored)? else {
                    return Err(Fault::Damaged("registry entry has the wrong size".to_owned()));
                };
                registered.push((id, state));
            }
            Ok(registered)
        })
    }

    fn is_registered(&self, id: SpaceId) -> Result<bool, StoreError> {
        self.run("find space", || Ok(self.registry.contains_key(prefix(id))?))
    }

    /// Durably records the state of a space in the registry.
    fn register(&self, id: SpaceId, state: u8) -> Result<(), StoreError> {
        self.run("register space", || {
            let key = prefix(id);
            self.registry.insert(key, value::encode(WHOLE, &key, &[state]))?;
            Ok(self.database.persist(PersistMode::SyncAll)?)
        })
    }

    fn remove(&self, id: SpaceId) -> Result<(), StoreError> {
        self.register(id, DROPPING)?;
        match self.clear(id) {
            // The damaged table may hold only this space.
            Err(error) if error.is_damage() => {
                self.run("drop tables", || self.drop_tables(id))?;
                self.clear(id).inspect_err(|_| salvage::request(&self.dir))?;
            }
            cleared => cleared?,
        }
        self.run("drop", || {
            self.registry.remove(prefix(id))?;
            self.database.persist(PersistMode::SyncAll)?;
            self.has_garbage.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Removes all keys of a space, and the tables that hold no other keys.
    fn clear(&self, id: SpaceId) -> Result<(), StoreError> {
        self.run("clear", || {
            loop {
                let mut batch = self.database.batch();
                let mut any = false;
                for entry in self.data.prefix(prefix(id)) {
                    any = true;
                    batch.remove(&self.data, entry.key()?);
                    if batch.len() >= REMOVALS_PER_BATCH {
                        std::mem::replace(&mut batch, self.database.batch()).commit()?;
                    }
                }
                batch.commit()?;
                if !any {
                    return Ok(());
                }
                // Drop tables only after the tombstones are in the journal, or replaying it would bring their
                // keys back. The dropped tables may hold tombstones that hid keys in other tables, so scan
                // again afterwards.
                self.drop_tables(id)?;
            }
        })
    }

    /// Drops the tables that hold only this space.
    fn drop_tables(&self, id: SpaceId) -> Result<(), Fault> {
        let high = next_prefix(id).map_or(Bound::Unbounded, Bound::Excluded);
        Ok(self.data.tree.drop_range((Bound::Included(prefix(id)), high)).map_err(fjall::Error::from)?)
    }

    /// Compacts the whole database if enough of it was removed and the disk has room for a second copy.
    fn reclaim(&self) -> Result<(), StoreError> {
        self.run("reclaim", || {
            let tree = &self.data.tree;
            let free = crate::disk::free_bytes(&self.dir).map_err(|error| fjall::Error::Io(error.into()))?;
            if free / 2 < tree.disk_space() {
                // Try again when there is room.
                return Ok(());
            }
            self.has_garbage.store(false, Ordering::Relaxed);
            self.flush_memtable()?;
            let (bytes, removals) = (tree.disk_space(), tree.tombstone_count());
            let entries = u64::try_from(tree.approximate_len()).unwrap_or(u64::MAX);
            if removals == 0
                || (bytes > SMALL_DATABASE_BYTES && removals.saturating_mul(TOMBSTONES_ONE_OF) < entries)
            {
                return Ok(());
            }
            Ok(self.compact()?)
        })
    }

    /// Compacts the whole database if that frees any noticeable space. Returns false if the live data does not fit.
    fn shrink(&self, keep_free: u64) -> Result<bool, StoreError> {
        self.run("shrink", || {
            let tree = &self.data.tree;
            let free = || crate::disk::free_bytes(&self.dir).map_err(|error| fjall::Error::Io(error.into()));
            self.flush_memtable()?;
            if tree.tombstone_count() == 0 {
                return Ok(true);
            }
            let (stored_bytes, stored_entries) = (tree.disk_space(), tree.approximate_len() as u64);
            let (room, mut bytes, mut entries) = (free()?.saturating_sub(keep_free), 0, 0);
            for entry in self.data.iter() {
                let (key, value) = entry.into_inner()?;
                (bytes, entries) = (bytes + (key.len() + value.len()) as u64, entries + 1);
                if bytes.min(stored_bytes) > room {
                    tracing::warn!(room, "too little disk space to rewrite the remaining data");
                    return Ok(false);
                }
            }
            // Tables are compressed, so the bytes alone may hide a gain.
            let gains = |live: u64, stored: u64| live < stored - stored / URGENT_GAIN_ONE_OF;
            if gains(bytes, stored_bytes) || gains(entries, stored_entries) {
                self.compact()?;
            }
            Ok(true)
        })
    }

    /// Tombstones free nothing by themselves. They must be in a table for a compaction to see them.
    fn flush_memtable(&self) -> fjall::Result<()> {
        self.data.rotate_memtable()?;
        while self.data.sealed_memtable_count() > 0 {
            // fjall does not signal the end of a flush, and a failed flush never ends.
            self.check()?;
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    fn compact(&self) -> fjall::Result<()> {
        self.data.major_compact()?;
        self.delete_old_tables()
    }

    /// fjall deletes replaced tables only at a memtable rotation after a later write, and only if no older scan is
    /// open. A full disk has no writes, so this is repeated until they are gone.
    fn delete_old_tables(&self) -> fjall::Result<()> {
        self.registry.remove(prefix(NO_SPACE))?;
        self.registry.rotate_memtable()?;
        self.has_old_tables.store(self.data.tree.version_free_list_len() > 0, Ordering::Relaxed);
        Ok(())
    }
}

/// Whether a crash left a partly created database in `dir`, which fjall would refuse to open. It has a
/// journal but no version file, and therefore no keyspaces.
fn is_partly_created(dir: &Path) -> io::Result<bool> {
    let is_versioned = fs::metadata(dir.join("version")).is_ok_and(|version| version.len() > 0);
    if is_versioned || !dir.join("0.jnl").exists() {
        return Ok(false);
    }
    match fs::read_dir(dir.join(KEYSPACES)) {
        Ok(mut keyspaces) => Ok(keyspaces.next().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(e),
    }
}

struct FjallSpace {
    id: SpaceId,
    prefix: [u8; PREFIX_BYTES],
    dir: PathBuf,
    /// `None` once the space was dropped.
    store: RwLock<Option<Arc<Store>>>,
}

impl fmt::Debug for FjallSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallSpace").field("id", &self.id).finish_non_exhaustive()
    }
}

impl FjallSpace {
    /// Waits for running calls, then releases the database. Later calls fail.
    fn close(&self) {
        *self.store.write() = None;
    }

    fn run<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Store) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        match &*self.store.read() {
            Some(store) => run(operation, &self.id, &self.dir, || work(store)),
            None => Err(StoreError::Dropped { operation, space: self.id.to_string() }),
        }
    }

    fn key(&self, key: &[u8]) -> Vec<u8> {
        let mut stored = Vec::with_capacity(PREFIX_BYTES + key.len());
        stored.extend_from_slice(&self.prefix);
        stored.extend_from_slice(key);
        stored
    }

    fn bounds(&self, range: &KeyRange) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
        let low = match &range.0 {
            Bound::Included(key) => Bound::Included(self.key(key)),
            Bound::Excluded(key) => Bound::Excluded(self.key(key)),
            Bound::Unbounded => Bound::Included(self.prefix.to_vec()),
        };
        let high = match &range.1 {
            Bound::Included(key) => Bound::Included(self.key(key)),
            Bound::Excluded(key) => Bound::Excluded(self.key(key)),
            Bound::Unbounded => {
                next_prefix(self.id).map_or(Bound::Unbounded, |next| Bound::Excluded(next.to_vec()))
            }
        };
        (low, high)
    }
}

impl Space for FjallSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.run("get", |store| match store.data.get(self.key(key))? {
            Some(stored) => Ok(Some(Bytes::copy_from_slice(value::decode_whole(key, &stored)?))),
            None => Ok(None),
        })
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        match self.run("scan", |store| Ok(store.data.range(self.bounds(&range)))) {
            Ok(found) => Box::new(FjallScan { space: self, found, reverse, ended: false }),
            Err(e) => Box::new(std::iter::once(Err(e))),
        }
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let applied = self.run("apply", |store| {
            let mut changes = store.database.batch();
            for (key, value) in &batch.changes {
                match value {
                    Some(value) => {
                        changes.insert(&store.data, self.key(key), value::encode(WHOLE, key, value));
                    }
                    None => changes.remove(&store.data, self.key(key)),
                }
            }
            Ok(changes.commit()?)
        });
        // fjall's background failures also surface here.
        unsynced::mark_parent_on_failure(&self.dir, applied)
    }

    fn flush(&self) -> Result<(), StoreError> {
        let flushed = self.run("flush", |store| Ok(store.database.persist(PersistMode::SyncAll)?));
        unsynced::mark_parent_on_failure(&self.dir, flushed)
    }
}

struct FjallScan<'a> {
    space: &'a FjallSpace,
    found: fjall::Iter,
    reverse: bool,
    ended: bool,
}

impl FjallScan<'_> {
    fn step(&mut self) -> Result<Option<(Bytes, Bytes)>, Fault> {
        let next = if self.reverse { self.found.next_back() } else { self.found.next() };
        let Some(next) = next else { return Ok(None) };
        let (stored_key, stored) = next.into_inner()?;
        let key = stored_key.get(PREFIX_BYTES..).ok_or_else(|| "key has no prefix".to_owned())?;
        let value = value::decode_whole(key, &stored)?;
        Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))))
    }
}

impl Iterator for FjallScan<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let space = self.space;
        let item = space.run("scan", |_| self.step()).transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}

fn prefix(id: SpaceId) -> [u8; PREFIX_BYTES] {
    (u128::from(id.replica.0) << 64 | u128::from(id.generation)).to_be_bytes()
}

/// The exclusive upper bound of the space's keys. `None` for the highest possible space id.
fn next_prefix(id: SpaceId) -> Option<[u8; PREFIX_BYTES]> {
    u128::from_be_bytes(prefix(id)).checked_add(1).map(u128::to_be_bytes)
}

fn parse_prefix(key: &[u8]) -> Option<SpaceId> {
    let (replica, generation) = key.split_first_chunk::<8>()?;
    let generation = u64::from_be_bytes(<[u8; 8]>::try_from(generation).ok()?);
    Some(SpaceId { replica: ReplicaId(u64::from_be_bytes(*replica)), generation })
}

enum Fault {
    Fjall(fjall::Error),
    Damaged(String),
}

impl From<fjall::Error> for Fault {
    fn from(error: fjall::Error) -> Self {
        Self::Fjall(error)
    }
}

impl From<String> for Fault {
    fn from(detail: String) -> Self {
        Self::Damaged(detail)
    }
}

fn run<T>(
    operation: &'static str,
    space: &dyn fmt::Display,
    dir: &Path,
    work: impl FnOnce() -> Result<T, Fault>,
) -> Result<T, StoreError> {
    let damaged = |detail| StoreError::Damaged { space: space.to_string(), detail };
    match catch_panic(work) {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(Fault::Fjall(
            fjall::Error::Io(source) | fjall::Error::Storage(fjall::LsmError::Io(source)),
        ))) => Err(if is_damage(&source) {
            damaged(format!("{operation}: {source}"))
        } else {
            StoreError::Io { operation, path: dir.to_owned(), source }
        }),
        Ok(Err(Fault::Fjall(
            error @ (fjall::Error::Poisoned | fjall::Error::Locked | fjall::Error::KeyspaceDeleted),
        ))) => {
            // fjall does not say why a background job failed. It may have read a damaged table.
            if matches!(error, fjall::Error::Poisoned) {
                salvage::request(dir);
            }
            Err(StoreError::Engine { operation, space: space.to_string(), detail: error.to_string() })
        }
        Ok(Err(Fault::Fjall(error))) => Err(damaged(format!("{operation}: {error}"))),
        Ok(Err(Fault::Damaged(detail))) => Err(damaged(detail)),
        Err(panicked) => Err(damaged(format!("{operation}: {panicked}"))),
    }
}
