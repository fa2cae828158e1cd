//! Replaces a database that has a damaged table with a copy of its intact spaces.
//!
//! A space that cannot be read whole is left out, so it opens empty. Its replica then replays its log or, if that
//! was purged, counts as damaged (I2). The old database is moved aside.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use fjall::PersistMode;

use super::{DATABASE, LIVE, Store, prefix, verify};
use crate::store::files::{failed, move_aside, remove_dir, sync_dir};
use crate::store::{SpaceId, StoreError, unsynced};

/// Beside the database if the next start has to verify it.
const MARKER: &str = "SUSPECT";
const COPY: &str = "db.new";
const BATCH_BYTES: usize = 1 << 20;
const CACHE_BYTES: u64 = 8 << 20;

/// Has the database in `dir` verified at the next start.
pub(super) fn request(dir: &Path) {
    if let Err(error) = File::create(dir.with_file_name(MARKER)) {
        tracing::warn!(%error, "failed to record that the storage engine may be damaged");
    }
}

/// Salvages the database in the engine directory `parent`, if that was requested and is needed. Blocks. A crash at
/// any point leaves one whole database.
///
/// # Errors
/// [`StoreError`] if the database cannot be opened or the copy cannot be written.
pub(crate) fn salvage(parent: &Path) -> Result<(), StoreError> {
    let (marker, dir, copy) = (parent.join(MARKER), parent.join(DATABASE), parent.join(COPY));
    if !marker.exists() {
        return Ok(());
    }
    unsynced::rewrite_if_marked(parent)?;
    if dir.exists() {
        remove_dir(parent, COPY)?;
        let old = Arc::new(Store::open(&dir, CACHE_BYTES)?);
        if let Some((_, error)) = verify::tables(&old).filter_map(Result::err).find(|(_, e)| e.is_damage()) {
            tracing::error!(%error, "the storage engine is damaged; copying its intact replicas");
            copy_spaces(&old, &Store::open(&copy, CACHE_BYTES)?)?;
            drop(old);
            move_aside(parent, DATABASE)?;
        }
    }
    if copy.exists() {
        fs::rename(&copy, &dir).map_err(failed("rename", &copy))?;
        sync_dir(parent)?;
    }
    fs::remove_file(&marker).map_err(failed("remove", &marker))
}

fn copy_spaces(old: &Store, new: &Store) -> Result<(), StoreError> {
    for (id, _) in old.registered()?.into_iter().filter(|(_, state)| *state == LIVE) {
        match copy_space(old, new, id) {
            Ok(()) => new.register(id, LIVE)?,
            Err(error) if error.is_damage() => {
                tracing::error!(space = %id, %error, "leaving out a damaged replica");
                new.clear(id)?;
            }
            Err(error) => return Err(error),
        }
    }
    new.run("salvage", || Ok(new.database.persist(PersistMode::SyncAll)?))
}

fn copy_space(old: &Store, new: &Store, id: SpaceId) -> Result<(), StoreError> {
    new.run("salvage", || {
        let (mut batch, mut bytes) = (new.database.batch(), 0);
        for entry in old.data.prefix(prefix(id)) {
            let (key, value) = entry.into_inner()?;
            bytes += key.len() + value.len();
            batch.insert(&new.data, key, value);
            if bytes >= BATCH_BYTES {
                std::mem::replace(&mut batch, new.database.batch()).commit()?;
                bytes = 0;
            }
        }
        Ok(batch.commit()?)
    })
}
