//! What all trees share: the block cache, a limit on their memtables (I8), and the threads that flush and compact them.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use lsm_tree::Cache;
use parking_lot::{Condvar, Mutex};

use super::tree::Tree;
use crate::config::FjallSizes;
use crate::keeper::Keeper;
use crate::store::StoreError;
use crate::store::files::failed;

/// Memtables exceed the standard sizes only while the free disk space would hold them all this many times.
const LARGE_MEMTABLES_FIT: u64 = 8;
/// Writes count as ended once nothing was flushed for this long.
const WRITES_END_AFTER: Duration = Duration::from_secs(1);
/// What compactions leave free besides the room for all memtables. A node needs that much to keep running.
const KEEP_FREE_BYTES: u64 = 64 << 20;
const FLUSH_POLL: Duration = Duration::from_millis(2);
/// How soon a thread looks again at work whose tree was busy.
const RETRY: Duration = Duration::from_secs(1);

/// The one cache of all trees. What is open keeps it, so it is freed with the last space.
pub(crate) struct BlockCache {
    bytes: u64,
    kept: Mutex<Weak<Cache>>,
}

impl BlockCache {
    pub fn get(&self) -> Arc<Cache> {
        let mut kept = self.kept.lock();
        let cache = kept.upgrade().unwrap_or_else(|| Arc::new(Cache::with_capacity_bytes(self.bytes)));
        *kept = Arc::downgrade(&cache);
        cache
    }
}

pub(crate) struct Pool {
    /// The engine's directory.
    pub dir: PathBuf,
    pub cache: BlockCache,
    pub sizes: FjallSizes,
    /// Whether the memtables have the standard sizes instead. The disk's reserve must hold their last flush.
    lacks_disk: AtomicBool,
    /// The disk space that running compactions may still take.
    claimed_bytes: AtomicU64,
    /// Known from the first look for lost files on.
    pub keeper: OnceLock<Arc<Keeper>>,
    /// Above the table ids of all trees that were closed. A scan of a closed tree deletes its replaced tables when it
    /// ends, so the next tree in that directory must not use their names.
    pub next_table_id: AtomicU64,
    /// The bytes in memtables that can still be flushed.
    pub held_bytes: AtomicU64,
    trees: Mutex<Vec<Weak<Tree>>>,
    flushed_at: Mutex<Option<Instant>>,
    /// Whether a CPU is left for requests while all threads for compactions run.
    has_spare_cpu: bool,
    /// How many threads run. They start with the first tree.
    threads: Mutex<usize>,
    /// Counts the reasons to look for work.
    events: Mutex<u64>,
    woken: Condvar,
    stopped: AtomicBool,
}

/// Disk space that is set aside until this is dropped.
pub(crate) struct Claim<'a>(&'a Pool, u64);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.claimed_bytes.fetch_sub(self.1, Relaxed);
    }
}

/// The pool's threads, which end once this is dropped.
pub(crate) struct Workers {
    pub pool: Arc<Pool>,
}

impl Workers {
    pub fn new(dir: &Path, cache_bytes: u64, sizes: FjallSizes) -> Self {
        let pool = Pool {
            dir: dir.to_owned(),
            cache: BlockCache { bytes: cache_bytes, kept: Mutex::default() },
            sizes,
            lacks_disk: AtomicBool::new(false),
            claimed_bytes: AtomicU64::new(0),
            keeper: OnceLock::new(),
            next_table_id: AtomicU64::new(0),
            held_bytes: AtomicU64::new(0),
            trees: Mutex::default(),
            flushed_at: Mutex::default(),
            has_spare_cpu: thread::available_parallelism()
                .is_ok_and(|cpus| cpus.get() > sizes.compaction_threads),
            threads: Mutex::default(),
            events: Mutex::default(),
            woken: Condvar::new(),
            stopped: AtomicBool::new(false),
        };
        Self { pool: Arc::new(pool) }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.pool.stopped.store(true, Relaxed);
        self.pool.wake();
    }
}

impl Pool {
    pub fn add(self: &Arc<Self>, tree: &Arc<Tree>) -> Result<(), StoreError> {
        let (mut threads, half) = (self.threads.lock(), self.sizes.compaction_threads);
        while *threads < 2 * half {
            if *threads < half {
                self.spawn("fjall-flush", Self::flush_one)?;
            } else if *threads == half || self.has_spare_cpu {
                self.spawn("fjall-compact", Self::compact_one)?;
            } else {
                self.spawn("fjall-compact", Self::compact_for_writes)?;
            }
            *threads += 1;
        }
        let mut trees = self.trees.lock();
        trees.retain(|tree| tree.strong_count() > 0);
        trees.push(Arc::downgrade(tree));
        Ok(())
    }

    /// Repeats `step` whenever it may find work.
    fn spawn(self: &Arc<Self>, name: &str, step: fn(&Self) -> bool) -> Result<(), StoreError> {
        let pool = Arc::clone(self);
        let work = move || {
            while !pool.stopped.load(Relaxed) {
                let seen = *pool.events.lock();
                if !step(&pool) {
                    pool.woken.wait_while_for(&mut pool.events.lock(), |events| *events == seen, RETRY);
                }
            }
        };
        let spawned = thread::Builder::new().name(name.to_owned()).spawn(work);
        spawned.map(drop).map_err(failed("start a thread for", &self.dir))
    }

    /// The free disk space that no compaction has claimed.
    pub fn free_bytes(&self) -> u64 {
        crate::disk::free_bytes(&self.dir).unwrap_or(0).saturating_sub(self.claimed_bytes.load(Relaxed))
    }

    pub fn claim(&self, bytes: u64) -> Claim<'_> {
        self.claimed_bytes.fetch_add(bytes, Relaxed);
        Claim(self, bytes)
    }

    /// Claims `bytes` only if flushes still fit afterwards.
    pub fn try_claim(&self, bytes: u64) -> Option<Claim<'_>> {
        let spare = crate::disk::free_bytes(&self.dir).ok()?;
        let spare = spare.checked_sub(self.held_bytes.load(Relaxed) + KEEP_FREE_BYTES)?;
        let add = |claimed: u64| Some(claimed + bytes).filter(|all| *all <= spare);
        self.claimed_bytes.try_update(Relaxed, Relaxed, add).ok().map(|_| Claim(self, bytes))
    }

    /// Has the threads look for work. Returns a number that rises with each call, from 1.
    pub fn wake(&self) -> u64 {
        let mut events = self.events.lock();
        *events += 1;
        self.woken.notify_all();
        *events
    }

    /// The sizes that apply to memtables now.
    pub fn memtable_sizes(&self) -> &FjallSizes {
        if self.lacks_disk.load(Relaxed) { &FjallSizes::STANDARD } else { &self.sizes }
    }

    /// Counts `bytes` that were added to the memtable of `tree`.
    pub fn hold(&self, tree: &Tree, bytes: u64) {
        let all = self.held_bytes.fetch_add(bytes, Relaxed) + bytes;
        let own = tree.active_bytes.fetch_add(bytes, Relaxed) + bytes;
        let sizes = self.memtable_sizes();
        if own >= sizes.memtable_bytes || all >= sizes.memtables_bytes {
            self.wake();
        }
    }

    pub fn note_flush(&self) {
        *self.flushed_at.lock() = Some(Instant::now());
    }

    pub fn wait_for_memory(&self) {
        while self.held_bytes.load(Relaxed) > self.memtable_sizes().held_bytes_max
            && !self.stopped.load(Relaxed)
        {
            self.wake();
            thread::sleep(FLUSH_POLL);
        }
    }

    fn trees(&self) -> Vec<Arc<Tree>> {
        self.trees.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns whether there was work.
    fn flush_one(&self) -> bool {
        let held_bytes_max = self.sizes.held_bytes_max;
        if held_bytes_max > FjallSizes::STANDARD.held_bytes_max {
            self.lacks_disk.store(self.free_bytes() / LARGE_MEMTABLES_FIT < held_bytes_max, Relaxed);
        }
        let sizes = self.memtable_sizes();
        let (trees, bytes) = (self.trees(), |tree: &&Arc<Tree>| tree.active_bytes.load(Relaxed));
        let all: u64 = trees.iter().map(|tree| bytes(&tree)).sum();
        let largest = trees.iter().max_by_key(bytes);
        let due = largest.filter(|tree| all >= sizes.memtables_bytes || bytes(tree) >= sizes.memtable_bytes);
        let Some((tree, _flushing)) = due.and_then(|tree| Some((tree, tree.flushing.try_lock()?))) else {
            return false;
        };
        // The tree keeps a failure for its next call.
        let _ = tree.write_memtable();
        true
    }

    /// Takes the last CPU only while writes add work. What an import leaves behind would otherwise make every read
    /// wait for a time slice at each of its steps.
    fn compact_for_writes(&self) -> bool {
        let is_written = self.flushed_at.lock().is_some_and(|at| at.elapsed() < WRITES_END_AFTER);
        is_written && self.compact_one()
    }

    /// Does one step for the tree that has waited longest. Returns whether there was work.
    fn compact_one(&self) -> bool {
        let mut due = self.trees();
        due.retain(|tree| tree.due_since.load(Relaxed) > 0);
        due.sort_by_cached_key(|tree| tree.due_since.load(Relaxed));
        let free = due.iter().find_map(|tree| Some((tree, tree.compacting.try_lock()?)));
        let Some((tree, _compacting)) = free else { return false };
        tree.due_since.store(0, Relaxed);
        if let Err(error) = tree.compact_step()
            && !error.is_dropped()
        {
            tracing::warn!(space = %tree.id, %error, "failed to compact");
        }
        true
    }
}
