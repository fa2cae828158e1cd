//! Keeps sled's page cache near its limit.
//!
//! sled divides its cache into 256 shards by page number, and evicts from a shard only after 64 accesses to
//! it. With one database per replica that is too slow: each could exceed its limit by 16,384 pages of up to
//! 17 values. A database that may outgrow its cache therefore gets empty trees whose pages cover all cache
//! shards. Reads and writes are followed by reads of these trees in rotation, each repeated often enough to
//! trigger eviction.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use sled::{Db, Tree};

use super::CHUNK_BYTES;
use super::parts::wait_for_log;

/// Each tree has two pages, and new pages are numbered consecutively, so the trees cover all cache shards.
const TREES: usize = 128;
/// The number of accesses to a cache shard that triggers eviction.
const ACCESSES: usize = 64;
/// The approximate number of values in a page.
const VALUES_PER_PAGE: usize = 12;
/// The fewest pages loaded between reads of two trees. If the limit is only a page or two per cache shard,
/// evicting more often gains little.
const PAGES_PER_TREE_MIN: usize = 4;
/// The approximate ratio of a database's size on disk to its live bytes.
const DISK_RATIO: u64 = 3;
/// Limits what [`Eviction::capacity`] adds. Pages of tiny values, such as index rows, take several times the memory
/// that sled counts, so this much can already cost a database about 40 MiB.
const EXTRA_CAPACITY_MAX: usize = 8 << 20;

#[derive(Debug)]
pub(super) struct Eviction {
    /// The cache's limit, in bytes of serialized pages.
    bound: usize,
    /// How many page bytes may enter the cache before the next tree is read.
    step: usize,
    /// The estimated page bytes that have entered the cache so far.
    used: AtomicUsize,
    /// Created once the database may have outgrown its cache.
    trees: OnceLock<Vec<Tree>>,
}

impl Eviction {
    /// Sets up eviction for a database whose cache may use `cache_bytes` of memory.
    pub(super) fn new(cache_bytes: u64) -> Self {
        // Pages of typical documents take a third more in memory than in sled's log.
        let bound = usize::try_from(cache_bytes).unwrap_or(usize::MAX / 2) / 4 * 3;
        // sled evicts down to about half of the limit. A whole limit's worth of pages enters during one rotation
        // through the trees. On average half of those are cached, which makes up the other half.
        let step = (bound / TREES).max(1);
        Self { bound, step, used: AtomicUsize::new(0), trees: OnceLock::new() }
    }

    /// The cache capacity to configure in sled, which is what it keeps when it evicts, by its own count.
    ///
    /// sled rounds each page up to a power of two and also counts its overwritten values, so it needs extra
    /// capacity to fill its half of the limit.
    pub(super) fn capacity(&self) -> u64 {
        (self.bound / 2 + (self.bound / 3).min(EXTRA_CAPACITY_MAX)) as u64
    }

    /// Creates the trees if the live bytes of a database of `disk_bytes` may exceed its cache.
    pub(super) fn begin(&self, db: &Db, disk_bytes: impl FnOnce() -> u64) -> sled::Result<()> {
        if self.trees.get().is_some() || disk_bytes() <= DISK_RATIO * self.bound as u64 {
            return Ok(());
        }
        let open = |n| db.open_tree(format!("eviction {n}"));
        let trees = (0..TREES).map(open).collect::<sled::Result<Vec<_>>>()?;
        // Creating the trees wrote to sled's log, so wait for it as every writer must.
        wait_for_log(db)?;
        let _ = self.trees.set(trees);
        Ok(())
    }

    /// Accounts for random reads or writes of `values` values, each in its own page, with a total size of
    /// `bytes`.
    pub(super) fn accessed(&self, values: usize, bytes: usize) -> sled::Result<()> {
        self.account(bytes * VALUES_PER_PAGE, values)
    }

    /// Accounts for a value of `bytes` that a scan read.
    pub(super) fn scanned(&self, bytes: usize) -> sled::Result<()> {
        self.account(bytes, 1 + bytes / CHUNK_BYTES)
    }

    /// Accounts for `bytes` that may have entered the cache in at most `pages` pages, and triggers eviction
    /// when due.
    fn account(&self, bytes: usize, pages: usize) -> sled::Result<()> {
        let Some(trees) = self.trees.get() else { return Ok(()) };
        let bytes = bytes.min(pages * self.step / PAGES_PER_TREE_MIN);
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let (first, next) = (before / self.step, (before + bytes) / self.step);
        for tree in trees.iter().cycle().skip(first % TREES).take(next - first) {
            for _ in 0..ACCESSES {
                tree.get([])?;
            }
        }
        Ok(())
    }
}
