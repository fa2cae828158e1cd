//! The fjall engine: an LSM tree for each space, in a directory that is deleted with the space.
//!
//! The trees come from `lsm-tree`, fjall's core. They have no journal, because the Raft log replays whatever was not
//! flushed (I2). So a flush, a compaction, damage or a removal concerns one replica alone. `pool` runs their background
//! work and limits their memory.
//!
//! With 256 spaces, a fjall keyspace for each took seven times the memory of a tree for each, and eight times
//! as long to open. One keyspace for all wrote half as much again.
//!
//! Large values stay in the tables. Keeping 10 kB values in separate files wrote less than a third as much,
//! but took 30% more space. The scrub and `shrink` would also have to learn about those files.

pub(crate) mod gaps;
pub(crate) mod manifest;
pub(crate) mod pool;
mod shrink;
mod space;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
pub(crate) mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fmt, fs, io};

use borough_proto::ReplicaId;

use self::pool::Workers;
use self::space::FjallSpace;
use self::tree::Tree;
use super::damage::{catch_panic, is_damage, of_panic};
use super::files::{
    allocated_bytes, create_dir, empty_trash, failed, list_spaces, parse_space, remove_dir, sync_dir,
};
use super::slots::Slots;
use super::{Engine, Pace, Space, SpaceId, StoreError, Verification, unsynced};
use crate::config::FjallSizes;
use crate::keeper::{Keeper, Part, entries};

/// Tells a tree's directory from a sled database, which may lie beside it.
const TREE_SUFFIX: &str = ".tree";
/// Marks a complete and durable copy of a directory, which takes the original's place.
const COMPLETE_SUFFIX: &str = ".new";
/// The directory of the database that all spaces shared below data format 4. `migrate` replaces it with trees.
pub(crate) const DATABASE: &str = "db";

/// fjall's trees, in a directory of their own.
pub struct FjallEngine {
    dir: PathBuf,
    slots: Slots<FjallSpace>,
    workers: Arc<Workers>,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl FjallEngine {
    /// Opens the engine in `parent`, with a block cache of `cache_bytes` for all spaces together.
    ///
    /// # Errors
    /// [`StoreError`] if the directory cannot be used, or still has a shared database.
    pub fn open(parent: &Path, cache_bytes: u64, sizes: FjallSizes) -> Result<Self, StoreError> {
        if parent.join(DATABASE).exists() || complete_copy(parent, DATABASE).exists() {
            let detail = format!("{} has a shared database, which must be migrated first", parent.display());
            return Err(StoreError::Engine { operation: "open engine", space: "any".to_owned(), detail });
        }
        create_dir(parent)?;
        finish_interrupted(parent)?;
        let workers = Arc::new(Workers::new(parent, cache_bytes, sizes));
        Ok(Self { dir: parent.to_owned(), slots: Slots::default(), workers })
    }

    /// The trees of the open spaces.
    fn trees(&self) -> Vec<Arc<Tree>> {
        self.slots.all().iter().map(|space| Arc::clone(&space.tree)).collect()
    }

    fn room(&self, keep_free: u64) -> u64 {
        self.workers.pool.free_bytes().saturating_sub(keep_free)
    }
}

impl Engine for FjallEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.open() {
            return Ok(space);
        }
        let tree = unsynced::rewrite_subdirectory_if_marked(&self.dir.join(tree_name(id)))
            .and_then(|()| Tree::open(id, &self.workers.pool));
        let space = Arc::new(FjallSpace::new(unsynced::mark_on_failure(&self.dir, tree)?, &self.workers));
        slot.set(Arc::clone(&space));
        Ok(space)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        let mut spaces = list_trees(&self.dir)?;
        spaces.extend(self.trees().iter().map(|tree| tree.id));
        spaces.sort_unstable();
        spaces.dedup();
        Ok(spaces)
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.take() {
            space.tree.close();
        }
        remove_dir(&self.dir, &(tree_name(id) + COMPLETE_SUFFIX))?;
        remove_dir(&self.dir, &tree_name(id))
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        allocated_bytes(&self.dir)
    }

    fn shrink(&self, spaces: &[SpaceId], keep_free: u64, urgent: bool) -> Result<bool, StoreError> {
        let mut trees = self.trees();
        trees.retain(|tree| spaces.contains(&tree.id));
        // Each makes room for a larger one.
        trees.sort_by_cached_key(|tree| tree.table_bytes());
        let mut fitted = true;
        for tree in &trees {
            fitted &= match tree.shrink(&|| self.room(keep_free), urgent) {
                // `damaged` reports it.
                Err(error) if error.is_dropped() || error.is_damage() => true,
                shrunk => shrunk?,
            };
        }
        Ok(fitted)
    }

    fn purge(&self, id: SpaceId, keep_free: u64, pace: &Arc<Pace>) -> Result<bool, StoreError> {
        let tree = self.trees().into_iter().find(|tree| tree.id == id);
        let tree = tree.ok_or_else(|| StoreError::Dropped { operation: "purge", space: id.to_string() })?;
        tree.purge(self.room(keep_free), pace).map(|()| true)
    }

    fn tidy(&self, keep_free: u64) -> Result<(), StoreError> {
        let room =
            || self.room(keep_free).saturating_sub(self.workers.pool.held_bytes.load(Ordering::Relaxed));
        let due =
            self.trees().into_iter().find(|tree| tree.is_full_of_tombstones() && tree.table_bytes() < room());
        due.map_or(Ok(()), |tree| tree.rewrite())
    }

    fn check(&self) -> Result<(), StoreError> {
        self.trees().iter().try_for_each(|tree| tree.check())
    }

    fn verify(&self, replica: ReplicaId) -> Verification {
        let trees: Vec<_> =
            self.trees().iter().filter(|tree| tree.id.replica == replica).map(Arc::downgrade).collect();
        Box::new(trees.into_iter().flat_map(tree::verify))
    }

    fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        self.trees().iter().filter_map(|tree| Some((tree.id, tree.damage()?))).collect()
    }

    fn restore_files(&self, keeper: &Arc<Keeper>) -> bool {
        self.workers.pool.keeper.get_or_init(|| Arc::clone(keeper));
        let (mut trees, mut lost) = (self.trees(), Vec::new());
        trees.retain(|tree| {
            let before = lost.len();
            lost.extend(tree.lost_files());
            lost.len() > before
        });
        keeper.restore(Part::Engine, &lost, || {
            // One that does not fit must not hold up the others, which free their old files.
            let results: Vec<_> = trees.iter().map(|tree| tree.restore()).collect();
            results.into_iter().collect()
        })
    }

    fn takes_long_batches(&self) -> bool {
        true
    }
}

fn tree_name(id: SpaceId) -> String {
    format!("{id}{TREE_SUFFIX}")
}

pub(crate) fn list_trees(dir: &Path) -> Result<Vec<SpaceId>, StoreError> {
    list_spaces(dir, TREE_SUFFIX)
}

/// Finishes the removals and the replacements of trees that a crash has interrupted, and deletes incomplete copies.
pub(crate) fn finish_interrupted(dir: &Path) -> Result<(), StoreError> {
    empty_trash(dir)?;
    let copied = |path: PathBuf| {
        parse_space(path.file_name()?.to_str()?.strip_suffix(COMPLETE_SUFFIX)?.strip_suffix(TREE_SUFFIX)?)
    };
    let copies: Vec<_> = entries(dir).filter_map(copied).collect();
    copies.into_iter().try_for_each(|id| use_complete_copy(dir, &tree_name(id)))
}

/// Where a copy of the directory `name` goes once it is complete and durable.
pub(crate) fn complete_copy(parent: &Path, name: &str) -> PathBuf {
    parent.join(format!("{name}{COMPLETE_SUFFIX}"))
}

/// Puts the complete copy of the directory `name` in its place, if there is one.
pub(crate) fn use_complete_copy(parent: &Path, name: &str) -> Result<(), StoreError> {
    let copy = complete_copy(parent, name);
    if !copy.exists() {
        return Ok(());
    }
    sync_dir(parent)?;
    remove_dir(parent, name)?;
    fs::rename(&copy, parent.join(name)).map_err(failed("rename", &copy))?;
    sync_dir(parent)
}

pub(crate) enum Fault {
    Fjall(fjall::Error),
    Damaged(String),
}

impl From<fjall::Error> for Fault {
    fn from(error: fjall::Error) -> Self {
        Self::Fjall(error)
    }
}

impl From<fjall::LsmError> for Fault {
    fn from(error: fjall::LsmError) -> Self {
        Self::Fjall(error.into())
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Fjall(fjall::Error::Io(error))
    }
}

impl From<String> for Fault {
    fn from(detail: String) -> Self {
        Self::Damaged(detail)
    }
}

pub(crate) fn run<T>(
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
        ))) => Err(StoreError::Engine { operation, space: space.to_string(), detail: error.to_string() }),
        Ok(Err(Fault::Fjall(error))) => Err(damaged(format!("{operation}: {error}"))),
        Ok(Err(Fault::Damaged(detail))) => Err(damaged(detail)),
        Err(panicked) => Err(of_panic(operation, space.to_string(), &panicked)),
    }
}
