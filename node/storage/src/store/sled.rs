//! The default engine: one sled database per space, each in a directory that is deleted with the space.
//!
//! Only this module may use sled 0.34. It works around these problems:
//! - sled would reuse segments before their replacements are durable. `fsync` prevents that.
//! - Its flush misses some files, so [`Space::flush`] syncs them itself (I2). It also records a checkpoint
//!   number, because sled treats corruption in the middle of its log as the end and would reopen with older
//!   data. Further back it skips corruption, so `verify` looks for that before a database is opened.
//! - It panics on corruption, so every call converts panics to [`StoreError::Damaged`] (I10).
//! - If it cannot finish writing the index of its log, its next opening takes the remains for corruption. They are
//!   removed first.
//! - It stores pages above 128 KiB as separate files that it never syncs, and a page holds up to 17 values.
//!   Large values are therefore split into chunks, under keys that scans do not return.
//! - Its threads can deadlock when writes outrun the disk. `parts` applies backpressure to writers. sled's
//!   background flusher cannot be throttled and is disabled, so writers also do its segment cleaning.
//! - A database reuses space but never frees it. In measurements the file stays at five to eight times the
//!   live bytes under any number of overwrites, and at its peak size after removals. `rewrite` therefore
//!   replaces a database with a copy after large removals.
//!
//! sled slows down once the data outgrows its cache, because it reads each missing page in several pieces and
//! copies tree nodes. Its writers wait for an fsync after every 64 KiB, which is costly on slow disks.
//!
//! These ideas did not help:
//! - Other segment sizes save at most 7% of the disk, and only until keys are overwritten.
//! - Rewriting a database after overwrites gains little, because a fresh copy takes 2.2 times the data.
//! - A newer snapshot would shorten a restart, but sled writes one only when it opens. Reopening would pause
//!   the replica and empty its cache, and writing the file from outside would race with the reuse of
//!   segments.

mod checkpoint;
mod eviction;
#[cfg(target_os = "linux")]
mod fsync;
mod parts;
mod restore;
mod rewrite;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use borough_proto::ReplicaId;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use sled::{Db, IVec, Mode, Tree};

use self::checkpoint::Checkpoint;
use self::eviction::Eviction;
use self::parts::{BATCH_WEIGHT_MAX, Op, Throttle};
use super::damage::{catch_panic, is_damage, of_panic};
use super::files::{
    allocated_bytes, create_dir, empty_trash, failed, list_spaces, remove_dir, sync_dir, sync_file_if_any,
};
use super::slots::Slots;
use super::value::{self, CHUNKED, Manifest, WHOLE};
use super::{Batch, Engine, KeyRange, Pace, Scan, Space, SpaceId, StoreError, is_empty_range, unsynced};
use crate::keeper::{FixedFiles, Keeper, entries};

/// The largest value that is stored in one piece, and the size of a chunk. 17 of them stay below 128 KiB.
const CHUNK_BYTES: usize = 6 << 10;
const CACHE_BYTES_PER_SPACE_MIN: u64 = 1 << 20;
/// A spill's cache comes on top of its replica's, and is one part in this many of that.
const SPILL_CACHE_PARTS: u64 = 16;
/// How long to wait for a closed database's lock, which sled's background threads release.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const PARTIAL_BATCH: &str =
    "a large batch was only partly written; it will be completed when the space is reopened";

/// The first byte of each key in the tree gives the record's type.
const VALUE: u8 = 0;
const CHUNK: u8 = 1;
const CHECKPOINT: u8 = 2;
const STAGED: u8 = 3;
const STAGED_COMMIT: u8 = 4;

/// sled databases side by side in a directory.
#[derive(Debug)]
pub struct SledEngine {
    dir: PathBuf,
    cache_bytes: u64,
    spaces_expected: usize,
    shares: Mutex<HashMap<ReplicaId, f64>>,
    spills: Mutex<HashSet<SpaceId>>,
    slots: Slots<SledSpace>,
    /// Spaces that have lost files and cannot be copied, with the reason.
    unreadable: Mutex<HashMap<SpaceId, String>>,
}

impl SledEngine {
    /// Opens the engine in `dir`. Spaces are opened separately. `cache_bytes` is the total for their page
    /// caches, and a replica without an assigned share gets an equal share among `spaces_expected`.
    ///
    /// # Errors
    /// [`StoreError::Io`] when the directory cannot be used.
    pub fn open(dir: &Path, cache_bytes: u64, spaces_expected: usize) -> Result<Self, StoreError> {
        create_dir(dir)?;
        empty_trash(dir)?;
        rewrite::recover(dir)?;
        let (shares, slots) = (Mutex::default(), Slots::default());
        Ok(Self {
            dir: dir.to_owned(),
            cache_bytes,
            spaces_expected,
            shares,
            spills: Mutex::default(),
            slots,
            unreadable: Mutex::default(),
        })
    }

    fn cache_bytes_of(&self, id: SpaceId) -> u64 {
        let parts = if self.spills.lock().contains(&id) { SPILL_CACHE_PARTS } else { 1 };
        let share = self.shares.lock().get(&id.replica).copied();
        let share = share.unwrap_or(1.0 / self.spaces_expected.max(1) as f64);
        ((self.cache_bytes as f64 * share) as u64 / parts).max(CACHE_BYTES_PER_SPACE_MIN)
    }
}

impl Engine for SledEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.open() {
            return Ok(space);
        }
        let dir = self.dir.join(id.to_string());
        let opened = unsynced::rewrite_subdirectory_if_marked(&dir)
            .and_then(|()| SledSpace::open(id, dir, self.cache_bytes_of(id)));
        let space = Arc::new(unsynced::mark_on_failure(&self.dir, opened)?);
        slot.set(Arc::clone(&space));
        Ok(space)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        list_spaces(&self.dir, "")
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.take() {
            space.close();
            *space.checkpoint.lock() = None;
        }
        self.unreadable.lock().remove(&id);
        self.spills.lock().remove(&id);
        remove_dir(&self.dir, &id.to_string())
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        allocated_bytes(&self.dir)
    }

    fn leftover(&self) -> Result<Option<String>, StoreError> {
        self.clear_rewrites().map(|()| None)
    }

    fn verify(&self, replica: ReplicaId) -> super::Verification {
        // A directory that cannot be listed fails every other use of the engine too.
        let spaces = self.spaces().unwrap_or_default().into_iter().filter(|id| id.replica == replica);
        let open: Vec<_> = spaces.filter_map(|id| self.slots.enter(id).open()).collect();
        let open: Vec<_> = open.iter().map(Arc::downgrade).collect();
        Box::new(open.into_iter().flat_map(verify::segments))
    }

    fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        let error = |id: SpaceId, detail: &str| StoreError::Damaged {
            space: id.to_string(),
            detail: detail.to_owned(),
        };
        self.unreadable.lock().iter().map(|(&id, detail)| (id, error(id, detail))).collect()
    }

    fn restore_files(&self, keeper: &Arc<Keeper>) -> bool {
        self.restore(keeper)
    }

    fn shrink(&self, spaces: &[SpaceId], keep_free: u64, urgent: bool) -> Result<bool, StoreError> {
        self.rewrite_where_due(spaces, keep_free, urgent)
    }

    fn purge(&self, id: SpaceId, keep_free: u64, pace: &Arc<Pace>) -> Result<bool, StoreError> {
        self.rewrite_paced(id, keep_free, pace).map(|()| true)
    }

    fn share_cache(&self, shares: HashMap<ReplicaId, f64>) {
        *self.shares.lock() = shares;
    }

    fn expect_spill(&self, id: SpaceId) {
        self.spills.lock().insert(id);
    }
}

/// Opens a space that `engine` refuses as damaged, by deleting from the engine's directory `dir` first the checkpoint
/// file and then sled's index of its log. The space may lack any writes, so this is only for copies.
pub fn open_damaged(engine: &dyn Engine, dir: &Path, id: SpaceId) -> Option<Arc<dyn Space>> {
    ["checkpoint", "snap."].into_iter().find_map(|prefix| {
        for entry in std::fs::read_dir(dir.join(id.to_string())).ok()?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                std::fs::remove_file(entry.path()).ok()?;
            }
        }
        engine.open_space(id).ok()
    })
}

/// An open database. It closes when its last handle is dropped.
#[derive(Clone)]
struct Open {
    db: Db,
    eviction: Arc<Eviction>,
}

struct SledSpace {
    id: SpaceId,
    dir: PathBuf,
    /// `None` once the space was dropped.
    open: RwLock<Option<Open>>,
    /// The message of a panic inside sled, whose state is then unknown.
    panic: OnceLock<String>,
    /// Whether any value may be chunked. Until one is, writes need not read the values that they replace.
    chunked: AtomicBool,
    writes: AtomicU64,
    applying: Mutex<Throttle>,
    /// Write-locked while a large batch is applied in parts. The value is true if that failed partway.
    in_parts: RwLock<bool>,
    /// `None` once the space was dropped. Its open files would keep their disk space for as long as a handle exists.
    checkpoint: Mutex<Option<Checkpoint>>,
    files: Mutex<FixedFiles>,
    rewrite: rewrite::Rewrite,
}

impl fmt::Debug for SledSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SledSpace").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Why work on a tree failed.
#[derive(Debug)]
enum Fault {
    Sled(sled::Error),
    Damaged(String),
    /// A large batch failed partway.
    PartialBatch,
}

impl From<sled::Error> for Fault {
    fn from(error: sled::Error) -> Self {
        Self::Sled(error)
    }
}

impl From<String> for Fault {
    fn from(detail: String) -> Self {
        Self::Damaged(detail)
    }
}

impl SledSpace {
    fn open(id: SpaceId, dir: PathBuf, cache_bytes: u64) -> Result<Self, StoreError> {
        create_dir(&dir)?;
        let data = dir.join("db");
        // When it opens, sled syncs an index of its log, so the log must be durable first.
        // Without a checkpoint file, the database is new or is opened for a recovery.
        if sync_file_if_any(&data)?
            && dir.join("checkpoint").exists()
            && let Some(offset) = verify::skipped_damage(&dir).map_err(failed("verify", &data))?
        {
            let detail =
                format!("the segment at offset {offset} of {} does not match its checksums", data.display());
            return Err(StoreError::Damaged { space: id.to_string(), detail });
        }
        let eviction = Arc::new(Eviction::new(cache_bytes));
        let (db, chunked, number) = open_db(id, &dir, &eviction)?;
        let data = OpenOptions::new().read(true).open(&data).map_err(failed("open", &data))?;
        let checkpoint = Checkpoint::open(id, &dir, data, number)?;
        // Sync the files and directory entries that sled created (I3).
        sync_file_if_any(&dir.join("conf"))?;
        sync_dir(&dir.join("blobs"))?;
        sync_dir(&dir)?;
        Ok(Self {
            id,
            files: Mutex::new(restore::files_in(&dir)),
            dir,
            open: RwLock::new(Some(Open { db, eviction })),
            panic: OnceLock::new(),
            chunked: AtomicBool::new(chunked),
            writes: AtomicU64::new(0),
            applying: Mutex::default(),
            in_parts: RwLock::new(false),
            checkpoint: Mutex::new(Some(checkpoint)),
            rewrite: rewrite::Rewrite::default(),
        })
    }

    /// Waits for running calls, then closes the database. Later calls fail.
    fn close(&self) {
        let open = self.open.write().take();
        if self.panic.get().is_some() {
            // Closing would wait for threads that the panic may have killed, so leak the memory instead.
            std::mem::forget(open);
        }
    }

    fn with_open<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        match &*self.open.read() {
            Some(open) => self.guard(operation, || work(open)).map_err(|error| {
                // After a failed write, sled may miss pages that never reached its file. The log still has their data.
                match error.is_damage().then(|| open.db.context.global_error()) {
                    Some(Err(sled::Error::Io(source))) if !is_damage(&source) => {
                        failed(operation, &self.dir)(source)
                    }
                    _ => error,
                }
            }),
            None => Err(StoreError::Dropped { operation, space: self.id.to_string() }),
        }
    }

    fn guard<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce() -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        if let Some(message) = self.panic.get() {
            return Err(of_panic(operation, self.id.to_string(), message));
        }
        match catch_panic(work) {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(Fault::Damaged(detail))) => Err(self.damaged_error(detail)),
            Ok(Err(Fault::Sled(error))) => unsynced::mark_parent_on_failure(
                &self.dir,
                Err(convert(operation, self.id, &self.dir, error)),
            ),
            Ok(Err(Fault::PartialBatch)) => Err(self.engine_error(operation, PARTIAL_BATCH.to_owned())),
            Err(message) => Err(of_panic(operation, self.id.to_string(), self.panic.get_or_init(|| message))),
        }
    }

    fn engine_error(&self, operation: &'static str, detail: String) -> StoreError {
        StoreError::Engine { operation, space: self.id.to_string(), detail }
    }

    fn damaged_error(&self, detail: String) -> StoreError {
        StoreError::Damaged { space: self.id.to_string(), detail }
    }

    /// Returns a guard that excludes large batches, which are applied in parts.
    fn between_batches(&self) -> Result<RwLockReadGuard<'_, bool>, Fault> {
        let partial = self.in_parts.read();
        if *partial { Err(Fault::PartialBatch) } else { Ok(partial) }
    }

    /// Translates `batch` into operations on the tree.
    fn operations(&self, open: &Open, batch: &Batch, chunked: bool) -> Result<Vec<Op>, Fault> {
        let mut ops = Vec::with_capacity(batch.changes.len());
        if chunked {
            // Keep only the last change of each key, or chunks of an earlier one would be left behind.
            let mut seen = std::collections::HashSet::with_capacity(batch.changes.len());
            for (key, value) in batch.changes.iter().rev() {
                if seen.insert(key) {
                    self.change(open, &mut ops, key, value.as_ref())?;
                }
            }
        } else {
            for (key, value) in &batch.changes {
                let value = value.as_ref().map(|value| value::encode(WHOLE, key, value));
                ops.push((tagged(VALUE, key), value));
            }
        }
        Ok(ops)
    }

    /// Puts `value` under `key`, in chunks when it is large, and removes chunks of the value that it replaces.
    fn change(&self, open: &Open, ops: &mut Vec<Op>, key: &[u8], value: Option<&Bytes>) -> Result<(), Fault> {
        let stored_key = tagged(VALUE, key);
        let stale = match open.db.get(&stored_key)? {
            Some(old) => match value::decode(key, &old)? {
                (CHUNKED, manifest) => Manifest::from_payload(manifest)?.chunks(CHUNK_BYTES),
                _ => 0,
            },
            None => 0,
        };
        let mut kept = 0;
        match value {
            None => ops.push((stored_key, None)),
            Some(value) if value.len() <= CHUNK_BYTES => {
                ops.push((stored_key, Some(value::encode(WHOLE, key, value))));
            }
            Some(value) => {
                let manifest = Manifest {
                    value_bytes: value.len() as u64,
                    value_crc: crc32fast::hash(value),
                    write: self.writes.fetch_add(1, Ordering::Relaxed),
                };
                ops.push((stored_key, Some(value::encode(CHUNKED, key, &manifest.to_payload()))));
                for chunk in value.chunks(CHUNK_BYTES) {
                    let chunk_key = chunk_key(key, kept);
                    // A counter changes few chunks. Without the others, its batch need not be staged.
                    if kept < stale && open.db.get(&chunk_key)?.is_some_and(|old| old == chunk) {
                        open.eviction.scanned(chunk.len())?;
                    } else {
                        ops.push((chunk_key, Some(chunk.to_vec())));
                    }
                    kept += 1;
                }
            }
        }
        ops.extend((kept..stale).map(|chunk| (chunk_key(key, chunk), None)));
        Ok(())
    }
}

impl Space for SledSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.with_open("get", |Open { db, eviction }| {
            let _guard = self.between_batches()?;
            let Some(stored) = db.get(tagged(VALUE, key))? else { return Ok(None) };
            let value = load(db, key, stored)?;
            let bytes = value.as_ref().map_or(0, Bytes::len);
            eviction.accessed(1 + bytes / CHUNK_BYTES, bytes)?;
            Ok(value)
        })
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let bounds = (
            match range.0 {
                Bound::Included(key) => Bound::Included(tagged(VALUE, &key)),
                Bound::Excluded(key) => Bound::Excluded(tagged(VALUE, &key)),
                Bound::Unbounded => Bound::Included(vec![VALUE]),
            },
            match range.1 {
                Bound::Included(key) => Bound::Included(tagged(VALUE, &key)),
                Bound::Excluded(key) => Bound::Excluded(tagged(VALUE, &key)),
                Bound::Unbounded => Bound::Excluded(vec![VALUE + 1]),
            },
        );
        match self.with_open("scan", |open| Ok((open.clone(), open.db.range(bounds)))) {
            Ok((open, found)) => Box::new(SledScan { space: self, open, found, reverse, ended: false }),
            Err(e) => Box::new(std::iter::once(Err(e))),
        }
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let any_large = batch
            .changes
            .iter()
            .any(|(_, value)| value.as_ref().is_some_and(|value| value.len() > CHUNK_BYTES));
        let mut throttle = self.applying.lock();
        if any_large {
            self.chunked.store(true, Ordering::Relaxed);
        }
        let chunked = self.chunked.load(Ordering::Relaxed);
        self.with_open("apply", |open @ Open { db, eviction }| {
            drop(self.between_batches()?);
            eviction.begin(db, || data_bytes(&self.dir))?;
            let ops = self.operations(open, &batch, chunked)?;
            self.rewrite.repeat(&ops);
            let weight = parts::weight(&ops);
            eviction.accessed(ops.len(), weight)?;
            if weight <= BATCH_WEIGHT_MAX {
                return Ok(throttle.write(db, ops)?);
            }
            parts::stage(db, &mut throttle, &ops)?;
            let mut partial = self.in_parts.write();
            *partial = true;
            throttle.write_in_parts(db, ops)?;
            *partial = false;
            drop(partial);
            parts::unstage(db, &mut throttle)
        })
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut checkpoint = self.checkpoint.lock();
        let dropped = || StoreError::Dropped { operation: "flush", space: self.id.to_string() };
        let checkpoint = checkpoint.as_mut().ok_or_else(dropped)?;
        let number = checkpoint.next_number();
        let flushed = self.with_open("flush", |Open { db, .. }| {
            let payload = number.to_le_bytes();
            db.insert([CHECKPOINT], value::encode(WHOLE, &[CHECKPOINT], &payload))?;
            db.flush()?;
            Ok(())
        });
        unsynced::mark_parent_on_failure(&self.dir, flushed.and_then(|()| checkpoint.sync(number)))
    }
}

/// A live scan. It keeps the database open until it is dropped.
struct SledScan<'a> {
    space: &'a SledSpace,
    open: Open,
    found: sled::Iter,
    reverse: bool,
    ended: bool,
}

impl SledScan<'_> {
    fn step(&mut self) -> Result<Option<(Bytes, Bytes)>, Fault> {
        loop {
            let _guard = self.space.between_batches()?;
            let next = if self.reverse { self.found.next_back() } else { self.found.next() };
            let Some(next) = next else { return Ok(None) };
            let (stored_key, stored) = next?;
            let Some((&VALUE, key)) = stored_key.split_first() else {
                return Err(Fault::Damaged("scan found a key outside its range".to_owned()));
            };
            // A large value may have been removed since its manifest was read. A live scan may skip it.
            if let Some(value) = load(&self.open.db, key, stored)? {
                self.open.eviction.scanned(value.len())?;
                return Ok(Some((Bytes::copy_from_slice(key), value)));
            }
        }
    }
}

impl Iterator for SledScan<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let space = self.space;
        let item = space.with_open("scan", |_| self.step()).transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}

/// Decodes `stored`, reading its chunks if it has any. Returns `None` if the value was removed meanwhile.
fn load(tree: &Tree, key: &[u8], mut stored: IVec) -> Result<Option<Bytes>, Fault> {
    loop {
        let manifest = match value::decode(key, &stored)? {
            (WHOLE, payload) => return Ok(Some(Bytes::copy_from_slice(payload))),
            (CHUNKED, payload) => Manifest::from_payload(payload)?,
            (other, _) => return Err(Fault::Damaged(format!("value format {other} is unknown"))),
        };
        if let Some(value) = read_chunks(tree, key, &manifest)? {
            return Ok(Some(value));
        }
        // Chunks and manifest change in one batch, so an unchanged manifest means that the chunks are
        // corrupt.
        match tree.get(tagged(VALUE, key))? {
            Some(now) if now == stored => {
                return Err(Fault::Damaged("chunks do not match their manifest".to_owned()));
            }
            Some(now) => stored = now,
            None => return Ok(None),
        }
    }
}

/// Reads and joins the chunks. Returns `None` unless they match the manifest.
fn read_chunks(tree: &Tree, key: &[u8], manifest: &Manifest) -> Result<Option<Bytes>, Fault> {
    let chunks = manifest.chunks(CHUNK_BYTES);
    let mut value = Vec::new();
    for chunk in 0..chunks {
        let Some(chunk) = tree.get(chunk_key(key, chunk))? else { return Ok(None) };
        value.extend_from_slice(&chunk);
    }
    let whole = value.len() as u64 == manifest.value_bytes && crc32fast::hash(&value) == manifest.value_crc;
    // Without its spare capacity, which the document cache would keep but not count.
    Ok(whole.then(|| Bytes::from(value.into_boxed_slice())))
}

fn tagged(tag: u8, key: &[u8]) -> Vec<u8> {
    let mut tagged = Vec::with_capacity(1 + key.len());
    tagged.push(tag);
    tagged.extend_from_slice(key);
    tagged
}

/// Unambiguous because the number's width is fixed.
fn chunk_key(key: &[u8], chunk: u32) -> Vec<u8> {
    let mut chunk_key = Vec::with_capacity(5 + key.len());
    chunk_key.push(CHUNK);
    chunk_key.extend_from_slice(key);
    chunk_key.extend_from_slice(&chunk.to_be_bytes());
    chunk_key
}

/// Returns the database, whether it holds chunks, and the number of its last checkpoint.
fn open_db(id: SpaceId, dir: &Path, eviction: &Eviction) -> Result<(Db, bool, u64), StoreError> {
    let damaged = |detail| StoreError::Damaged { space: id.to_string(), detail };
    let deadline = Instant::now() + LOCK_TIMEOUT;
    // If the lock stays held, sled reports it.
    while is_locked(dir) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
    for path in entries(dir).filter(|path| path.extension().is_some_and(|it| it == "generating")) {
        std::fs::remove_file(&path).map_err(failed("remove", &path))?;
    }
    let opened = catch_panic(|| -> Result<_, Fault> {
        let db = sled::Config::new()
            .path(dir)
            .cache_capacity(eviction.capacity())
            .mode(Mode::HighThroughput)
            .flush_every_ms(None)
            .open()?;
        eviction.begin(&db, || data_bytes(dir))?;
        parts::recover(&db)?;
        // Reading both ends walks the tree's edges, which detects some corruption early.
        db.first()?;
        db.last()?;
        let chunked = db.scan_prefix([CHUNK]).next().transpose()?.is_some();
        let number = match db.get([CHECKPOINT])? {
            Some(stored) => <[u8; 8]>::try_from(value::decode_whole(&[CHECKPOINT], &stored)?)
                .map(u64::from_le_bytes)
                .map_err(|_| "checkpoint number has the wrong size".to_owned())?,
            None => 0,
        };
        Ok((db, chunked, number))
    });
    match opened {
        Ok(Ok(opened)) => Ok(opened),
        // Our settings never change, so a mismatch means that sled's configuration file is corrupt.
        Ok(Err(Fault::Sled(sled::Error::Unsupported(detail)))) => Err(damaged(detail)),
        Ok(Err(Fault::Sled(error))) => Err(convert("open", id, dir, error)),
        Ok(Err(Fault::Damaged(detail))) => Err(damaged(detail)),
        Err(message) => Err(of_panic("open", id.to_string(), &message)),
        Ok(Err(Fault::PartialBatch)) => Err(damaged(PARTIAL_BATCH.to_owned())),
    }
}

/// The size of the database file in `dir`, or 0 if it cannot be read.
fn data_bytes(dir: &Path) -> u64 {
    std::fs::metadata(dir.join("db")).map_or(0, |data| data.len())
}

/// Whether sled holds its lock on the database in `dir`. Other problems with the file are left to sled's open.
fn is_locked(dir: &Path) -> bool {
    let Ok(data) = File::open(dir.join("db")) else { return false };
    let tried = data.try_lock_shared();
    // Closing would not release the lock while a child process that is just starting shares the descriptor.
    let _ = data.unlock();
    matches!(tried, Err(TryLockError::WouldBlock))
}

fn convert(operation: &'static str, id: SpaceId, dir: &Path, error: sled::Error) -> StoreError {
    let space = id.to_string();
    match error {
        sled::Error::Io(e) if is_damage(&e) => {
            StoreError::Damaged { space, detail: format!("{operation}: {e}") }
        }
        sled::Error::Io(source) => StoreError::Io { operation, path: dir.to_owned(), source },
        error @ (sled::Error::Corruption { .. } | sled::Error::ReportableBug(_)) => {
            StoreError::Damaged { space, detail: format!("{operation}: {error}") }
        }
        error @ (sled::Error::Unsupported(_) | sled::Error::CollectionNotFound(_)) => {
            StoreError::Engine { operation, space, detail: error.to_string() }
        }
    }
}
