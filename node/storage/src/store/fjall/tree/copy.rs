//! Fills a new tree and puts it in a space's place, and so restores a tree whose files were deleted or replaced (I17).
//!
//! A copy's name marks it as trash until it is complete and durable, so a crash leaves the original or the whole copy.
//! A tree keeps its tables open, so all its keys can still be read after it has lost them.

use std::collections::HashMap;
use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lsm_tree::AbstractTree;
use lsm_tree::file::TABLES_FOLDER;

use super::{Open, Tree};
use crate::keeper::{FileId, FixedFiles, Part, ensure_room, is_gone};
use crate::store::damage::catch_panic;
use crate::store::files::{TRASH_PREFIX, create_dir, failed, remove_dir};
use crate::store::fjall::gaps::{self, Gap};
use crate::store::fjall::pool::Pool;
use crate::store::fjall::{complete_copy, manifest, tree_name, use_complete_copy};
use crate::store::{Batch, Space, SpaceId, StoreError};

const PAGE_BYTES: usize = 256 << 10;
/// A directory's time of change is coarse, so it proves nothing until it is this old.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// How often one call is repeated, because whatever deleted the files may still be at work.
const REPEATS_MAX: usize = 16;

/// The files of one opening of a tree.
pub(super) struct Files {
    fixed: FixedFiles,
    /// The tables at the last look. Their names are not reused.
    seen: HashMap<PathBuf, FileId>,
    /// The time of change of the tables' directory at which none was lost.
    whole_at: Option<SystemTime>,
}

impl Files {
    pub fn of(open: &Open) -> Self {
        let fixed = FixedFiles::new([open.dir().join(TABLES_FOLDER)]);
        let mut files = Self { fixed, seen: HashMap::new(), whole_at: None };
        // The first look learns which files these are.
        files.lost(open);
        files
    }

    fn lost(&mut self, open: &Open) -> Vec<PathBuf> {
        let changed = fs::metadata(open.dir().join(TABLES_FOLDER)).and_then(|dir| dir.modified()).ok();
        // No compaction deletes these tables while their version is held.
        let Ok(version) = catch_panic(|| open.tree.current_version()) else { return Vec::new() };
        let mut lost = self.fixed.lost();
        if changed.is_none() || changed != self.whole_at {
            let before = std::mem::take(&mut self.seen);
            for path in version.iter_tables().map(|table| table.path.to_path_buf()) {
                let id = before.get(&path).map_or_else(|| FileId::at(&path), |&id| Ok(id));
                if id.as_ref().map_or_else(is_gone, |id| id.has_left(&path)) {
                    lost.push(path.clone());
                }
                self.seen.extend(id.ok().map(|id| (path, id)));
            }
            let is_settled = |at: &SystemTime| at.elapsed().is_ok_and(|age| age > SETTLED_AFTER);
            self.whole_at = changed.filter(|at| lost.is_empty() && is_settled(at));
        }
        lost.extend(manifest::lost(open.dir(), version.id()));
        lost
    }
}

/// The next keys and values after the key `after`, which it advances. Empty at the end.
fn page(space: &dyn Space, after: &mut Bound<Bytes>) -> Result<Batch, StoreError> {
    let (mut page, mut bytes) = (Batch::default(), 0);
    for entry in space.scan((after.clone(), Bound::Unbounded), false) {
        let (key, value) = entry?;
        bytes += key.len() + value.len();
        *after = Bound::Excluded(key.clone());
        page.changes.push((key, Some(value)));
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok(page)
}

fn copy_name(id: SpaceId) -> String {
    format!("{TRASH_PREFIX}copy-{}", tree_name(id))
}

/// Makes the complete copy of a space its tree.
fn publish(dir: &Path, id: SpaceId) -> Result<(), StoreError> {
    let (copy, name) = (dir.join(copy_name(id)), tree_name(id));
    // An earlier attempt may have failed halfway.
    use_complete_copy(dir, &name)?;
    fs::rename(&copy, complete_copy(dir, &name)).map_err(failed("rename", &copy))?;
    use_complete_copy(dir, &name)
}

impl Tree {
    /// An empty tree that can later become the space's.
    pub fn new_copy(id: SpaceId, pool: &Arc<Pool>) -> Result<Arc<Self>, StoreError> {
        remove_dir(&pool.dir, &copy_name(id))?;
        Self::open_in(&pool.dir.join(copy_name(id)), id, pool)
    }

    /// Closes a copy and deletes it.
    pub fn remove_copy(&self) -> Result<(), StoreError> {
        self.close();
        remove_dir(&self.pool.dir, &copy_name(self.id))
    }

    /// Makes a copy durable, and fails unless it can replace the original.
    pub fn finish_copy(&self) -> Result<(), StoreError> {
        if let Some(damage) = self.damage() {
            return Err(self.refused(&format!("the copy is unusable: {damage}")));
        }
        self.write_memtable()?;
        if self.lost_files().is_empty() { Ok(()) } else { Err(self.refused("the copy has lost files")) }
    }

    /// Records the gaps of a copy, which take effect when it is next opened.
    pub fn write_gaps(&self, lost: &[Gap]) -> Result<(), StoreError> {
        if lost.is_empty() {
            return Ok(());
        }
        let _writing = self.writing.lock();
        self.write("record damage", |open| gaps::insert(&open.tree, lost, open.seqno.next()))
    }

    /// Finishes and closes a copy, and makes it the tree of its space, which must not be open.
    pub fn commit_copy(&self) -> Result<(), StoreError> {
        let _compacting = self.compacting.lock();
        self.finish_copy()?;
        self.close();
        publish(&self.pool.dir, self.id)
    }

    pub(super) fn refused(&self, detail: &str) -> StoreError {
        StoreError::Engine { operation: "copy", space: self.id.to_string(), detail: detail.to_owned() }
    }

    /// Opens the tree again after `change` has changed its files. Those must hold all that it was given.
    pub(super) fn reopen(&self, change: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let _excluded = self.exclude_writes();
        let mut files = self.files.lock();
        self.read("reopen", |_| Ok(()))?;
        self.retire();
        let open = change().and_then(|()| Open::new(self.id, &self.dir(), &self.pool, &self.control));
        let open = open.map_err(|error| self.fail(error))?;
        *files = Files::of(&open);
        self.open.store(Some(Arc::new(open)));
        self.request_compaction();
        Ok(())
    }

    /// A damaged tree has none, because only its peers can replace it.
    pub fn lost_files(&self) -> Vec<PathBuf> {
        let mut files = self.files.lock();
        let open = self.open.load_full().filter(|_| self.damage.get().is_none());
        open.map(|open| files.lost(&open)).unwrap_or_default()
    }

    /// Repeats `work` if it failed for lost files, once they are restored.
    pub(super) fn restoring(&self, work: impl Fn() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut result = work();
        let Some(keeper) = self.pool.keeper.get() else { return result };
        let restore = || {
            let lost = self.lost_files();
            lost.is_empty() || keeper.restore(Part::Engine, &lost, || self.restore())
        };
        for _ in 0..REPEATS_MAX {
            if result.is_ok() || !keeper.insist(restore) {
                break;
            }
            // Any other failure is permanent, so this cannot hide it.
            result = work();
        }
        result
    }

    /// Replaces the tree with a copy if it has lost files. Writes wait meanwhile.
    pub fn restore(&self) -> Result<(), String> {
        let _excluded = self.exclude_writes();
        if self.lost_files().is_empty() {
            return Ok(());
        }
        create_dir(&self.pool.dir).map_err(|error| error.to_string())?;
        ensure_room(&self.pool.dir, self.table_bytes() + self.active_bytes.load(Relaxed))?;
        self.retire();
        let copy = Self::new_copy(self.id, &self.pool).map_err(|error| error.to_string())?;
        let restored = self.restore_from(&copy);
        restored.and(copy.remove_copy()).map_err(|error| error.to_string())
    }

    fn restore_from(&self, copy: &Self) -> Result<(), StoreError> {
        let mut after = Bound::Unbounded;
        loop {
            match page(self, &mut after) {
                Ok(page) if page.changes.is_empty() => break,
                Ok(page) => copy.insert(&page)?,
                Err(error) if error.is_damage() => {
                    self.damage.get_or_init(|| error.to_string());
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        let _compacting = copy.compacting.lock();
        copy.finish_copy()?;
        copy.close();
        self.reopen(|| publish(&self.pool.dir, self.id))
    }
}
