//! Copies a shared fjall database into a tree for each space, before the engine is opened.
//!
//! Below data format 4, all spaces shared one database. Releases 0.4 to 0.7 moved them out while they ran, so a directory
//! of any format may have some spaces in the database and others in trees. A space's tree overrides its part of the database.
//!
//! 1. `mend` replaces the damaged tables, so that damage costs only the records that it has hit.
//! 2. Each space without a tree is copied. The copy is made durable and renamed to the space's tree, which is the commit.
//! 3. The database is deleted.
//!
//! After a crash, the next start repeats the steps, and skips the spaces that have trees.

mod database;
mod journal;
mod mend;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::database::Shared;
use crate::config::{EngineKind, FjallSizes};
use crate::fault::crash;
use crate::keeper::KEEP_FREE_BYTES;
use crate::store::files::{allocated_bytes, failed, remove_dir, sync_dir};
use crate::store::fjall::pool::{Pool, Workers};
use crate::store::fjall::tree::Tree;
use crate::store::fjall::{DATABASE, complete_copy, finish_interrupted, list_trees, use_complete_copy};
use crate::store::{SpaceId, StoreError, unsynced};

/// In the database's directory once its copying has begun.
const COPYING: &str = "COPYING";
/// Compactions of the copies hardly read.
const CACHE_BYTES: u64 = 1 << 20;

/// Checks that the disk has room for [`run`]. Changes nothing.
///
/// # Errors
/// [`StoreError::Io`] if it has not, with the amount that is needed.
pub fn check_room(engine_dir: &Path) -> Result<(), StoreError> {
    databases(engine_dir).try_for_each(|(dir, database)| {
        let free = crate::disk::free_bytes(&dir).map_err(io::Error::from);
        check_fits(&database, free.map_err(failed("measure", &dir))?)
    })
}

fn check_fits(database: &Path, free_bytes: u64) -> Result<(), StoreError> {
    let needed = allocated_bytes(database)? + KEEP_FREE_BYTES;
    // An interrupted run has already used a part of the room that it found.
    if needed <= free_bytes || database.join(COPYING).exists() {
        return Ok(());
    }
    let (needed, free) = (needed.div_ceil(1 << 20), free_bytes >> 20);
    let message = format!(
        "the copy needs {needed} MiB of free disk space, and the disk has {free} MiB. Free some and start again"
    );
    Err(failed("cannot upgrade", database)(io::Error::new(io::ErrorKind::StorageFull, message)))
}

/// Replaces the shared database in `engine_dir`, if there is one, with trees. Blocks for as long as the copy takes.
///
/// # Errors
/// [`StoreError::Damaged`] if files that all spaces share are corrupt, in which case all are lost. After any other
/// error, the call can be repeated.
pub fn run(engine_dir: &Path) -> Result<(), StoreError> {
    databases(engine_dir).try_for_each(|(dir, _)| unsynced::mark_on_failure(&dir, replace_database(&dir)))
}

/// Each directory of fjall that has a database, and that database. After a conversion from sled, fjall has a subdirectory.
fn databases(engine_dir: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    [engine_dir.to_owned(), engine_dir.join(EngineKind::Fjall.name())].into_iter().filter_map(|dir| {
        // The restoring of lost files may have left a copy that overrides the original.
        let database =
            [complete_copy(&dir, DATABASE), dir.join(DATABASE)].into_iter().find(|path| path.exists())?;
        Some((dir, database))
    })
}

fn replace_database(dir: &Path) -> Result<(), StoreError> {
    tracing::info!(dir = %dir.display(), "copying the shared fjall database into files for each replica");
    unsynced::rewrite_if_marked(dir)?;
    finish_interrupted(dir)?;
    use_complete_copy(dir, DATABASE)?;
    let path = dir.join(DATABASE);
    if !database::is_partly_created(&path).map_err(failed("examine", &path))? {
        File::create(path.join(COPYING)).map_err(failed("write in", &path))?;
        sync_dir(&path)?;
        let (shared, trees) = (mend::open_mended(&path)?, list_trees(dir)?);
        let workers = Workers::new(dir, CACHE_BYTES, FjallSizes::STANDARD);
        for id in shared.spaces()?.into_iter().filter(|id| !trees.contains(id)) {
            copy_space(&shared, id, &workers.pool)?;
        }
    }
    // An earlier process may have ended before a tree's name was durable.
    sync_dir(dir)?;
    crash::reached("migrate-finished");
    remove_dir(dir, DATABASE)?;
    for name in [mend::GAPS, mend::SUSPECT] {
        // Nothing reads them without the database.
        let _ = fs::remove_file(dir.join(name));
    }
    Ok(())
}

fn copy_space(shared: &Shared, id: SpaceId, pool: &Arc<Pool>) -> Result<(), StoreError> {
    let copy = Tree::new_copy(id, pool)?;
    let copied = shared.read(id, |records| copy.write_table(records)).and_then(|gaps| {
        copy.write_gaps(&gaps)?;
        crash::reached("migrate-copied");
        copy.commit_copy()
    });
    // A failed copy must not keep a full disk full.
    copied.and(copy.remove_copy())?;
    crash::reached("migrate-renamed");
    tracing::info!(space = %id, "copied a replica into files of its own");
    Ok(())
}
