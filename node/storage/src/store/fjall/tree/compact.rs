//! Compacts a tree, one compaction at a time. Flushes continue meanwhile, and no write waits for one to end.

use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, thread};

use arc_swap::ArcSwapOption;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::compaction::{Leveled, PullDown};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{AbstractTree, AnyTree, TableId};

use super::purge::PurgePacer;
use super::{NEWEST, Open, Tree};
use crate::config::FjallSizes;
use crate::store::fjall::tables::{self, Replacement};
use crate::store::fjall::{Fault, manifest, shrink};
use crate::store::{Space as _, StoreError};

/// How many flushed memtables are merged at once. Hashed keys make each overlap nearly all other tables, so smaller
/// merges would write more. The level that they are merged into holds as many tables.
const MERGED: u8 = 8;
const TABLE_BYTES_MIN: u64 = 4 << 20;
/// The most tables that a step rewrites besides the flushed memtables.
const STEP_TABLES: u64 = 12;
/// Writes are slowed once so many flushed memtables wait, because a read checks the filter of each.
const RUNS_MAX: usize = 24;
/// The delay for each byte and each further memtable, and its limit for one batch.
const DELAY_NANOS: u64 = 5;
const DELAY_MAX: Duration = Duration::from_millis(250);
/// A tree is rewritten for its tombstones if they are this many, and one in this many entries.
const TOMBSTONES_MIN: u64 = 1_000;
const TOMBSTONES_ONE_OF: u64 = 4;
/// That must write at most this much for each.
const BYTES_PER_TOMBSTONE: u64 = 1 << 10;
/// A purge hurries once so many flushed memtables wait for it, before that would slow writes.
const RUNS_PACED_MAX: usize = 16;

/// Lets a tree stop or slow down its running compactions.
#[derive(Clone, Default)]
pub(super) struct CompactionControl {
    /// Once this is set, compactions fail at their next entry, so that closing the tree does not wait for them.
    pub is_closing: Arc<AtomicBool>,
    /// Set from before the compaction of a purge until its end.
    pub pacer: Arc<AssertUnwindSafe<ArcSwapOption<PurgePacer>>>,
}

impl Factory for CompactionControl {
    fn name(&self) -> &str {
        "closing"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Running { is_closing: Arc::clone(&self.is_closing), pacer: self.pacer.load_full() })
    }
}

/// Controls one compaction. `lsm-tree` calls it as a filter for every entry.
struct Running {
    is_closing: Arc<AtomicBool>,
    pacer: Option<Arc<PurgePacer>>,
}

impl CompactionFilter for Running {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if let Some(pacer) = &self.pacer {
            pacer.before_write(item.key().len() + item.value()?.len())?;
        }
        if self.is_closing.load(Relaxed) {
            Err(io::Error::other("the tree is closing").into())
        } else {
            Ok(Verdict::Keep)
        }
    }
}

/// Whether a compaction has ended early without harming its tree: the disk was full, or its purge was cancelled.
fn is_abandoned(error: &StoreError) -> bool {
    let StoreError::Io { source, .. } = error else { return false };
    matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::Interrupted)
}

fn table_bytes(tree_bytes: u64, sizes: &FjallSizes) -> u64 {
    (tree_bytes / 32).min(sizes.table_bytes_max).max(TABLE_BYTES_MIN)
}

/// The size of the tables that a rewrite of the whole tree makes.
fn rewritten_table_bytes(tree_bytes: u64, sizes: &FjallSizes) -> u64 {
    table_bytes(tree_bytes, sizes).max(FjallSizes::STANDARD.table_bytes_max)
}

/// The sizes at which compactions aim to keep a tree's levels.
struct Shape {
    table_bytes: u64,
    /// Of each level to the one above. The last one repeats.
    ratios: Vec<f32>,
}

impl Shape {
    /// Sizes the upper levels by the last one, so that the values that they replace stay a small part of the tree.
    fn of(tree: &AnyTree, sizes: &FjallSizes) -> Self {
        let last = tree.current_version().iter_levels().last().map_or(0, |level| level.size());
        let table_bytes = table_bytes(last, sizes);
        let times = last as f32 / (table_bytes * u64::from(MERGED)) as f32;
        Self { table_bytes, ratios: if times > 10.0 { vec![times.sqrt(), 100.0] } else { vec![10.0] } }
    }

    fn leveled(self) -> Leveled {
        Leveled::default()
            .with_l0_threshold(MERGED)
            .with_table_target_size(self.table_bytes)
            .with_level_ratio_policy(self.ratios)
    }

    /// The aim for the level that flushed memtables are merged into.
    fn first_level_bytes(&self) -> u64 {
        self.table_bytes * u64::from(MERGED)
    }

    /// By how much the levels between the flushed memtables and the last one exceed their aims. As in `lsm-tree`, the
    /// first that is not empty counts as the first.
    fn excess_bytes(&self, level_bytes: &[u64]) -> u64 {
        let (mut aim, mut excess) = (self.first_level_bytes(), 0);
        for (depth, bytes) in level_bytes.iter().skip_while(|bytes| **bytes == 0).enumerate() {
            excess += bytes.saturating_sub(aim);
            let ratio = self.ratios.get(depth).or(self.ratios.last()).copied().unwrap_or(1.0);
            aim = (aim as f32 * ratio) as u64;
        }
        excess
    }
}

/// How far a tree's compactions are behind.
#[derive(Default)]
pub(super) struct Debt {
    /// See [`crate::store::Space::compaction_debt`].
    pub merges: f64,
    /// The size of [`MERGED`] flushed memtables, when that many last waited.
    merged_bytes: u64,
}

impl Tree {
    /// Counts the flushed memtables, and what the lower levels hold too much. `lsm-tree` serves the level that is fullest
    /// for its size, so under a long load they all grow to several times their aims before any write is delayed here.
    pub(super) fn measure_debt(&self) {
        // A closed tree has none.
        let _ = self.read("measure", |Open { tree, .. }| {
            let (version, shape) = (tree.current_version(), Shape::of(tree, &self.pool.sizes));
            let mut level_bytes: Vec<u64> = version.iter_levels().skip(1).map(|level| level.size()).collect();
            level_bytes.pop();
            let (flushed_bytes, flushed) = (version.l0().size(), version.l0().table_count() as u64);
            let mut debt = self.debt.lock();
            if flushed >= u64::from(MERGED) {
                debt.merged_bytes = flushed_bytes / flushed * u64::from(MERGED);
            }
            let waiting_bytes = flushed_bytes + shape.excess_bytes(&level_bytes);
            debt.merges = waiting_bytes as f64 / debt.merged_bytes.max(shape.first_level_bytes()) as f64;
            Ok(())
        });
    }

    pub(super) fn request_compaction(&self) {
        let _ = self.due_since.compare_exchange(0, self.pool.wake(), Relaxed, Relaxed);
        self.pool.wake();
    }

    /// Delays a writer in proportion to what it wrote, while compactions are behind.
    pub(super) fn slow_down(&self, bytes: u64, runs: usize) {
        if runs > RUNS_PACED_MAX
            && let Some(pacer) = self.control.pacer.load().as_deref()
        {
            pacer.hurry();
        }
        if runs > RUNS_MAX && self.damage.get().is_none() {
            thread::sleep(
                Duration::from_nanos(bytes * (runs - RUNS_MAX) as u64 * DELAY_NANOS).min(DELAY_MAX),
            );
        }
    }

    /// Does the most urgent compaction, if any is due and the disk has room for it.
    pub fn compact_step(&self) -> Result<(), StoreError> {
        let changed = self.compact_once();
        if matches!(changed, Ok(true)) {
            self.measure_debt();
            self.request_compaction();
        } else {
            // Waiting would gain a writer nothing.
            self.debt.lock().merges = 0.0;
        }
        changed.map(drop)
    }

    /// Returns whether the tree has changed.
    fn compact_once(&self) -> Result<bool, StoreError> {
        if self.damage.get().is_some() || self.failure("compact").is_some() {
            return Ok(false);
        }
        let sizes = &self.pool.sizes;
        self.with_tree(|tree| {
            let (before, bytes) = (tree.current_version().id(), tree.disk_space());
            let flushed_bytes = tree.current_version().l0().size();
            let step_bytes = flushed_bytes + STEP_TABLES * rewritten_table_bytes(bytes, sizes);
            let Some(_claim) = self.pool.try_claim(bytes.min(step_bytes)) else {
                return Ok(false);
            };
            let are_tiny = flushed_bytes < table_bytes(bytes, sizes).min(bytes / u64::from(MERGED));
            if are_tiny && tree.level_table_count(0) >= Some(MERGED.into()) {
                // They are merged only with each other. The result would hide a table that is flushed meanwhile.
                let _flushing = self.flushing.lock();
                tree.compact(Arc::new(PullDown(0, 0)), NEWEST)?;
            } else {
                tree.compact(Arc::new(Shape::of(tree, sizes).leveled()), NEWEST)?;
            }
            Ok(tree.current_version().id() != before)
        })
    }

    /// Whether tombstones slow down its scans enough to pay for a rewrite.
    pub fn is_full_of_tombstones(&self) -> bool {
        let is_full = self.read("measure", |open| {
            let (tombstones, tree) = (open.tree.tombstone_count(), &open.tree);
            Ok(tombstones >= TOMBSTONES_MIN
                && tombstones * TOMBSTONES_ONE_OF >= tree.approximate_len() as u64
                && tombstones * BYTES_PER_TOMBSTONE >= tree.disk_space())
        });
        is_full.unwrap_or(false) && self.damage.get().is_none() && self.failure("compact").is_none()
    }

    /// Replaces all tables with ones that lack the keys and values which were removed or overwritten before.
    pub fn rewrite(&self) -> Result<(), StoreError> {
        self.flush()?;
        self.merge_all()
    }

    pub(super) fn merge_all(&self) -> Result<(), StoreError> {
        self.with_tree(|tree| {
            let _claim = self.pool.claim(tree.disk_space());
            Ok(tree.major_compact(rewritten_table_bytes(tree.disk_space(), &self.pool.sizes), NEWEST)?)
        })?;
        self.request_compaction();
        Ok(())
    }

    /// Frees the space of removed values, using at most the bytes that `room` reports. Returns false if that is too
    /// little. Unless it is `urgent`, the caller knows that much was removed.
    pub fn shrink(&self, room: &dyn Fn() -> u64, urgent: bool) -> Result<bool, StoreError> {
        self.flush()?;
        // Without a lock, so that closing need not wait for it.
        let gains = self.read("measure", |Open { tree, .. }| {
            let runs: usize = tree.current_version().iter_levels().map(|level| level.run_count()).sum();
            if runs <= 1 && tree.tombstone_count() == 0 {
                Ok(Some(false))
            } else if !urgent && tree.disk_space() <= room() {
                Ok(Some(true))
            } else {
                Ok(shrink::compaction_gains(tree, room())?.map(|gains| gains || !urgent))
            }
        });
        match gains.inspect_err(|error| _ = self.note_damage(error))? {
            Some(true) => self.rewrite().map(|()| true),
            Some(false) => Ok(true),
            None => {
                let _compacting = self.compacting.lock();
                shrink::table_by_table(self, room)
            }
        }
    }

    /// Returns whether the error proves damage, and not just lost files.
    fn note_damage(&self, error: &StoreError) -> bool {
        let is_damage = error.is_damage() && self.lost_files().is_empty();
        if is_damage {
            self.damage.get_or_init(|| error.to_string());
        }
        is_damage
    }

    /// Deletes the tables that an abandoned compaction wrote, whose ids begin at `first_new`. An older unlisted table is
    /// in use by a scan, and a purge must still find it. Returns false if the table list may name a new table.
    fn remove_unlisted(&self, first_new: TableId) -> bool {
        let _flushing = self.flushing.lock();
        let removed = self.read("compact", |open| {
            if !manifest::is_at(open.dir(), open.tree.current_version().id()) {
                return Ok(false);
            }
            let listed = tables::listed(&open.tree);
            for id in first_new..open.tree.next_table_id() {
                let path = open.dir().join(TABLES_FOLDER).join(id.to_string());
                if listed.iter().all(|(listed, _)| *listed != path) {
                    // Otherwise it is deleted at the next opening.
                    let _ = fs::remove_file(path);
                }
            }
            Ok(true)
        });
        self.failure("compact").is_none() && removed.unwrap_or(false)
    }

    /// Runs `work` as the tree's one compaction.
    pub fn with_tree<T>(&self, work: impl FnOnce(&AnyTree) -> Result<T, Fault>) -> Result<T, StoreError> {
        let _compacting = self.compacting.lock();
        let dropped = || {
            let error = || StoreError::Dropped { operation: "compact", space: self.id.to_string() };
            self.control.is_closing.load(Relaxed).then(error)
        };
        if let Some(error) = dropped().or_else(|| self.damage()).or_else(|| self.failure("compact")) {
            return Err(error);
        }
        let first_new = self.read("compact", |open| Ok(open.tree.next_table_id()))?;
        self.read("compact", |open| open.writing_behind(|| work(&open.tree))).map_err(|error| {
            if let Some(dropped) = dropped() {
                dropped
            } else if self.note_damage(&error) || (is_abandoned(&error) && self.remove_unlisted(first_new)) {
                error
            } else {
                self.fail(error)
            }
        })
    }

    /// Makes the tombstones of the values that were left out durable, and then replaces the tables.
    pub fn install(&self, copies: Vec<Replacement>) -> Result<(), StoreError> {
        // This leaves little to flush while writes wait.
        self.write_memtable()?;
        let _excluded = self.exclude_writes();
        self.write_memtable()?;
        if !self.lost_files().is_empty() {
            return Err(self.refused("the tree has lost files, and would not open again"));
        }
        self.reopen(|| tables::list(&self.dir(), copies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_owes_what_it_has_above_its_aim() {
        let shape = Shape { table_bytes: 10, ratios: vec![5.0, 100.0] };
        assert_eq!(shape.excess_bytes(&[0, 0, 80, 400, 40_000]), 0);
        assert_eq!(shape.excess_bytes(&[0, 0, 0, 90, 700]), 310);
        assert_eq!(shape.excess_bytes(&[0, 0, 10, 0, 40_001]), 1);
    }
}
