//! One space's own tree: its reads, writes and flushes.
//!
//! A batch enters the memtable as a whole, and a memtable becomes a table atomically, so the files always hold a prefix
//! of the batches (I4). Readers take none of the locks here, and may finish on a tree that was reopened meanwhile.
//!
//! After a failed write or sync the files may be ahead of the memory, so the tree accepts no more writes. A damaged
//! table stays in place and fails the reads that need it (I10). The tree is then no longer compacted.

mod compact;
mod copy;
mod ingest;
mod purge;
mod write_behind;

use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use lsm_tree::compaction::Factory;
use lsm_tree::config::PinningPolicy;
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{AbstractTree, AnyTree, Config, Guard as _, SeqNo, SequenceNumberCounter, Slice};
use parking_lot::{Mutex, ReentrantMutex, ReentrantMutexGuard};

use self::compact::{CompactionControl, Debt};
use self::copy::Files;
use super::gaps::{self, Gap};
use super::pool::Pool;
use super::{Fault, manifest, run, tables, tree_name};
use crate::keeper::entries;
use crate::store::files::{create_dir, sync_dir};
use crate::store::value::{self, WHOLE};
use crate::store::{
    Batch, KeyRange, Scan, Space, SpaceId, StoreError, Visited, Visitor, is_empty_range, unsynced,
};

/// Reads see the newest value of a key, and compactions keep no other.
const NEWEST: SeqNo = SeqNo::MAX;

pub(crate) struct Tree {
    pub id: SpaceId,
    pool: Arc<Pool>,
    /// `None` once it is closed.
    open: ArcSwapOption<Open>,
    /// The four locks are taken in this order.
    pub compacting: ReentrantMutex<()>,
    pub flushing: ReentrantMutex<()>,
    writing: ReentrantMutex<()>,
    files: Mutex<Files>,
    /// The size of the memtable that takes writes.
    pub active_bytes: AtomicU64,
    /// Its place in the queue for compactions, or 0.
    pub due_since: AtomicU64,
    debt: Mutex<Debt>,
    damage: OnceLock<String>,
    gaps: Vec<Gap>,
    control: CompactionControl,
}

/// One opening of the tree.
struct Open {
    tree: AnyTree,
    seqno: SequenceNumberCounter,
    failure: OnceLock<String>,
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree").field("id", &self.id).finish_non_exhaustive()
    }
}

fn config(dir: &Path, seqno: SequenceNumberCounter) -> Config {
    // Below the first level, indexes and filters are read through the cache, so memory does not grow with the data.
    let (first, others) = (PinningPolicy::new([true, false]), PinningPolicy::new([false, true]));
    Config::new(dir, seqno, SequenceNumberCounter::default())
        // Every table then stays open, so that a deleted one can be restored.
        .use_descriptor_table(None)
        .index_block_pinning_policy(first.clone())
        .filter_block_pinning_policy(first)
        .index_block_partitioning_policy(others.clone())
        .filter_block_partitioning_policy(others)
}

impl Open {
    fn new(id: SpaceId, dir: &Path, pool: &Pool, control: &CompactionControl) -> Result<Self, StoreError> {
        // Opening deletes what the newest table list has replaced, so that list must be durable.
        if !create_dir(dir)? {
            sync_dir(dir)?;
        }
        run("open", &id, dir, || {
            if let Some(damage) = manifest::damage(dir)? {
                return Err(Fault::Damaged(damage));
            }
            if !dir.join(manifest::CURRENT).try_exists()?
                && entries(&dir.join(TABLES_FOLDER)).next().is_some()
            {
                return Err(Fault::Damaged(format!("{} has no table list", dir.display())));
            }
            tables::prefetch_ends(&dir.join(TABLES_FOLDER));
            let seqno = SequenceNumberCounter::default();
            let filter: Arc<dyn Factory> = Arc::new(control.clone());
            let config = config(dir, seqno.clone()).use_cache(pool.cache.get());
            let tree = config.with_compaction_filter_factory(Some(filter)).open()?;
            seqno.fetch_max(tree.get_highest_seqno().map_or(1, |highest| highest + 1));
            if let AnyTree::Standard(tree) = &tree {
                tree.table_id_counter.fetch_max(pool.next_table_id.load(Relaxed));
            }
            Ok(Self { tree, seqno, failure: OnceLock::new() })
        })
    }

    fn dir(&self) -> &Path {
        &self.tree.tree_config().path
    }
}

impl Tree {
    /// Opens the tree of a space, creating it if it is new.
    pub fn open(id: SpaceId, pool: &Arc<Pool>) -> Result<Arc<Self>, StoreError> {
        Self::open_in(&pool.dir.join(tree_name(id)), id, pool)
    }

    fn open_in(dir: &Path, id: SpaceId, pool: &Arc<Pool>) -> Result<Arc<Self>, StoreError> {
        let control = CompactionControl::default();
        let open = Open::new(id, dir, pool, &control)?;
        let gaps = run("open", &id, dir, || gaps::load(&open.tree))?;
        let tree = Arc::new(Self {
            id,
            pool: Arc::clone(pool),
            files: Mutex::new(Files::of(&open)),
            open: ArcSwapOption::from_pointee(open),
            compacting: ReentrantMutex::new(()),
            flushing: ReentrantMutex::new(()),
            writing: ReentrantMutex::new(()),
            active_bytes: AtomicU64::new(0),
            due_since: AtomicU64::new(0),
            debt: Mutex::default(),
            damage: if gaps.is_empty() { OnceLock::new() } else { OnceLock::from(gaps::LOST.to_owned()) },
            gaps,
            control,
        });
        pool.add(&tree)?;
        tree.request_compaction();
        Ok(tree)
    }

    fn dir(&self) -> PathBuf {
        self.pool.dir.join(tree_name(self.id))
    }

    /// Waits for the work that changes the tree, and keeps out more.
    fn exclude_writes(&self) -> [ReentrantMutexGuard<'_, ()>; 3] {
        [self.compacting.lock(), self.flushing.lock(), self.writing.lock()]
    }

    /// Discards what is not flushed. Later calls fail.
    pub fn close(&self) {
        self.control.is_closing.store(true, Relaxed);
        let _excluded = self.exclude_writes();
        let _files = self.files.lock();
        self.retire();
        self.open.store(None);
    }

    /// Prepares the end of this opening. The caller excludes writes.
    fn retire(&self) {
        self.release_memory();
        if let Some(open) = self.open.load_full() {
            self.pool.next_table_id.fetch_max(open.tree.next_table_id(), Relaxed);
        }
    }

    /// Stops counting a memtable that will not be flushed, or all writers would wait for it.
    fn release_memory(&self) {
        self.pool.held_bytes.fetch_sub(self.active_bytes.swap(0, Relaxed), Relaxed);
    }

    fn read<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        match self.open.load().as_deref() {
            Some(open) => run(operation, &self.id, open.dir(), || work(open)),
            None => Err(StoreError::Dropped { operation, space: self.id.to_string() }),
        }
    }

    /// Runs `work` unless the tree has failed, and fails the tree if `work` does. The caller holds one of the locks.
    fn write<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        let result = self.failure(operation).map_or_else(|| self.read(operation, work), Err);
        result.map_err(|error| self.fail(error))
    }

    fn fail(&self, error: StoreError) -> StoreError {
        // First, because whoever sees the failure may end the process.
        unsynced::mark_for(&self.pool.dir, &error);
        if let Some(open) = self.open.load_full() {
            open.failure.get_or_init(|| error.to_string());
        }
        self.release_memory();
        error
    }

    fn failure(&self, operation: &'static str) -> Option<StoreError> {
        let detail = self.open.load().as_deref()?.failure.get()?.clone();
        self.damage().or(Some(StoreError::Engine { operation, space: self.id.to_string(), detail }))
    }

    /// What a compaction or a copy has found.
    pub fn damage(&self) -> Option<StoreError> {
        let detail = self.damage.get()?.clone();
        Some(StoreError::Damaged { space: self.id.to_string(), detail })
    }

    fn gap_error(&self) -> StoreError {
        StoreError::Damaged { space: self.id.to_string(), detail: gaps::LOST.to_owned() }
    }

    /// Fails if the tree has, unless restoring its files or setting its replica aside will end that.
    pub fn check(&self) -> Result<(), StoreError> {
        let is_final = self.failure("check").is_some() && self.lost_files().is_empty();
        // The files may have been restored just now.
        self.failure("check").filter(|error| is_final && !error.is_damage()).map_or(Ok(()), Err)
    }

    pub fn table_bytes(&self) -> u64 {
        self.read("measure", |open| Ok(open.tree.disk_space())).unwrap_or(0)
    }

    /// [`Space::apply`], without restoring lost files.
    pub fn insert(&self, batch: &Batch) -> Result<(), StoreError> {
        let sizes = batch.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        let batch_bytes = sizes.sum::<usize>() as u64;
        if batch_bytes >= self.pool.memtable_sizes().memtable_bytes {
            return self.insert_as_table(batch, batch_bytes);
        }
        self.pool.wait_for_memory();
        let writing = self.writing.lock();
        let (bytes, runs) = self.write("apply", |Open { tree, seqno, .. }| {
            let mut bytes = 0;
            for (key, value) in &batch.changes {
                let (added, _) = match value {
                    Some(value) => tree.insert(stored(key), value::encode(WHOLE, key, value), seqno.next()),
                    None => tree.remove(stored(key), seqno.next()),
                };
                bytes += added;
            }
            Ok((bytes, tree.l0_run_count()))
        })?;
        self.pool.hold(self, bytes);
        drop(writing);
        self.slow_down(bytes, runs);
        Ok(())
    }

    /// [`Space::flush`], without restoring lost files.
    pub fn write_memtable(&self) -> Result<(), StoreError> {
        let (_flushing, mut bytes) = (self.flushing.lock(), 0);
        let written = self.write("flush", |open @ Open { tree, .. }| {
            let writing = self.writing.lock();
            bytes = self.active_bytes.swap(0, Relaxed);
            tree.rotate_memtable();
            drop(writing);
            open.writing_behind(|| Ok(tree.flush(&tree.get_flush_lock(), NEWEST)?))
        });
        self.pool.held_bytes.fetch_sub(bytes, Relaxed);
        if written?.is_some() {
            self.note_table();
        }
        Ok(())
    }

    /// The stored keys and values of `range`, whose checksums are verified. An error ends them.
    fn records(
        &self,
        mut range: KeyRange,
        reverse: bool,
    ) -> impl Iterator<Item = Result<(Slice, Slice), StoreError>> + Send {
        let meets_gap = !is_empty_range(&range) && gaps::cut(&self.gaps, &mut range, reverse);
        let (mut cursor, mut last_error) = (None, meets_gap.then(|| self.gap_error()));
        if !is_empty_range(&range) {
            let high = match range.1 {
                Bound::Unbounded => Bound::Excluded(gaps::KEY.to_vec()),
                high => high.map(|key| stored(&key)),
            };
            let bounds = (range.0.map(|key| stored(&key)), high);
            match self.read("scan", |open| Ok(open.tree.range::<Vec<u8>, _>(bounds, NEWEST, None))) {
                Ok(opened) => cursor = Some(opened),
                Err(error) => last_error = Some(error),
            }
        }
        std::iter::from_fn(move || {
            let Some(found) = cursor.as_mut() else { return last_error.take().map(Err) };
            let record = self.read("scan", |_| {
                let next = if reverse { found.next_back() } else { found.next() };
                let Some(next) = next else { return Ok(None) };
                let (key, stored) = next.into_inner()?;
                value::decode_whole(unstored(&key), &stored)?;
                Ok(Some((key, stored)))
            });
            match record {
                Ok(Some(record)) => Some(Ok(record)),
                end => {
                    cursor = None;
                    end.err().or(last_error.take()).map(Err)
                }
            }
        })
    }

    /// Call it after writes have added a table.
    fn note_table(&self) {
        self.pool.note_flush();
        self.measure_debt();
        self.request_compaction();
    }
}

/// `lsm-tree` refuses an empty key.
fn stored(key: &[u8]) -> Vec<u8> {
    [&[0_u8][..], key].concat()
}

fn unstored(key: &[u8]) -> &[u8] {
    key.get(1..).unwrap_or_default()
}

impl Space for Tree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.gaps.iter().any(|gap| gap.contains(key)) {
            return Err(self.gap_error());
        }
        self.read("get", |open| {
            let Some(found) = open.tree.get(stored(key), NEWEST)? else { return Ok(None) };
            Ok(Some(Bytes::copy_from_slice(value::decode_whole(key, &found)?)))
        })
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let copy = |(key, stored): (Slice, Slice)| {
            (Bytes::copy_from_slice(unstored(&key)), Bytes::copy_from_slice(value::payload(&stored)))
        };
        Box::new(self.records(range, reverse).map(move |record| record.map(copy)))
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        for record in self.records(range, reverse) {
            let (key, stored) = record?;
            if visitor(unstored(&key), value::payload(&stored)).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.restoring(|| self.insert(&batch))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.restoring(|| self.write_memtable())
    }

    fn compaction_debt(&self) -> f64 {
        self.debt.lock().merges
    }
}

/// Verifies the tables that the tree has now.
pub(super) fn verify(tree: Weak<Tree>) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> {
    let listed = |tree: &Tree| tree.read("verify", |open| Ok(tables::listed(&open.tree))).unwrap_or_default();
    let all = tree.upgrade().map(|tree| (listed(&tree), tree.id));
    let is_needed = move |table: manifest::Listed| {
        let Some(tree) = tree.upgrade() else { return false };
        // A lost table is restored whole.
        let is_restored = !tree.lost_files().is_empty() && tree.pool.keeper.get().is_some();
        !is_restored && listed(&tree).iter().any(|(_, listed)| *listed == table)
    };
    all.map(|(all, id)| tables::verify(all, id, is_needed)).into_iter().flatten()
}
