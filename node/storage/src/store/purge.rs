//! Knows which spaces need a purge.
//!
//! A space needs a purge unless one has ended since it last lost users' data, by a removal or an overwrite. Across
//! restarts that is known from an empty *marker* file, which is durably removed before any more such data is written.
//! Even an insert removes it, because a crash can leave bytes of a batch that the engine has lost.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::files::{failed, sync_dir};
use super::{Batch, Space, SpaceId, StoreError};
use crate::keeper::is_gone;

/// Whether a key and its value may hold users' data. The value is empty if only the key is meant.
pub type HoldsUserData = fn(&[u8], &[u8]) -> bool;

pub(super) fn not_yet(id: SpaceId, detail: &str) -> StoreError {
    StoreError::Engine { operation: "purge", space: id.to_string(), detail: detail.to_owned() }
}

pub(super) fn no_room(id: SpaceId, bytes: u64) -> StoreError {
    not_yet(
        id,
        &format!("the copy needs {} MiB of free disk space above the reserve", bytes.div_ceil(1 << 20)),
    )
}

/// Durably removes a space's marker from the engine's directory, if there is one.
pub(super) fn remove_marker(dir: &Path, id: SpaceId) -> Result<(), StoreError> {
    let marker = marker(dir, id);
    match fs::remove_file(&marker) {
        Ok(()) => sync_dir(dir),
        Err(error) if is_gone(&error) => Ok(()),
        Err(error) => Err(failed("remove", &marker)(error)),
    }
}

fn marker(dir: &Path, id: SpaceId) -> PathBuf {
    dir.join(format!("{id}.purged"))
}

/// Watches one space's batches for the loss of users' data.
#[derive(Debug)]
pub(super) struct Deletions {
    dir: PathBuf,
    id: SpaceId,
    holds_user_data: HoldsUserData,
    /// Whether users' data was lost since the latest purge began, or none has begun.
    any: bool,
    /// Whether users' data was written or lost since then.
    written: bool,
    /// Whether that purge has ended.
    purged: bool,
}

impl Deletions {
    pub fn open(dir: &Path, id: SpaceId, holds_user_data: HoldsUserData) -> Self {
        let purged = marker(dir, id).exists();
        Self { dir: dir.to_owned(), id, holds_user_data, any: !purged, written: !purged, purged }
    }

    /// Call it before `batch` is applied to `space`. It reads old values only until it has found a deletion.
    pub fn watch(&mut self, space: &dyn Space, batch: &Batch) -> Result<(), StoreError> {
        if self.any {
            return Ok(());
        }
        let (holds, mut earlier) = (self.holds_user_data, HashMap::new());
        let (mut writes, mut deletes) = (false, false);
        for (key, value) in &batch.changes {
            let old = earlier.insert(key, value).map_or_else(|| space.get(key), |old| Ok(old.clone()));
            deletes = match old {
                Ok(Some(old)) => holds(key, &old),
                // A tombstone has its key, also if the value never got past the write buffer.
                Ok(None) => value.is_none() && holds(key, &[]),
                Err(_) => true,
            };
            if deletes {
                break;
            }
            writes = writes || value.as_ref().is_some_and(|value| holds(key, value));
        }
        if (writes || deletes) && !self.written {
            remove_marker(&self.dir, self.id)?;
            self.written = true;
        }
        self.any = deletes;
        Ok(())
    }

    /// Returns whether the space must be rewritten, after which [`Self::end_purge`] follows.
    pub fn begin_purge(&mut self) -> bool {
        let is_due = self.any || !self.purged;
        if is_due {
            (self.any, self.written, self.purged) = (false, false, false);
        }
        is_due
    }

    pub fn end_purge(&mut self) {
        self.purged = true;
        // It is not synced: without it, the next purge only rewrites the space once more.
        if !self.written
            && let Err(error) = File::create(marker(&self.dir, self.id))
        {
            log!(WARN, space = %self.id, %error, "failed to record a purge");
        }
    }
}
