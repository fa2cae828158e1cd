//! Tracks which spaces a purge must rewrite, so that it can skip the others.
//!
//! A **deletion** is any removal or overwrite of users' data, because both leave the old bytes in the engine's files. A
//! space must be rewritten unless a purge of it has ended and there was no deletion since that purge began.
//!
//! Across restarts, an empty **marker** file records that a space needs no rewrite. The marker is durably removed before
//! any more users' data is written. Even an insert removes it, because a crash can leave the bytes of a batch in a file
//! although the engine has lost that batch.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::files::{failed, sync_dir};
use super::{Batch, Space, SpaceId, StoreError};
use crate::keeper::is_gone;

/// Whether a key and its value may hold users' data. The value is empty if only the key is meant.
pub type HoldsUserData = fn(&[u8], &[u8]) -> bool;

/// The error of a purge that cannot be done at the moment, and may be tried again.
pub(super) fn not_yet(id: SpaceId, detail: &str) -> StoreError {
    StoreError::Engine { operation: "purge", space: id.to_string(), detail: detail.to_owned() }
}

/// The error of a purge whose copy of `bytes` does not fit on the disk.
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

/// What has happened to users' data. Each variant demands more than the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DataChange {
    /// Nothing was written but bookkeeping.
    Untouched,
    /// Data was only added. The space needs no rewrite, but it must not have a marker.
    Inserted,
    /// Data was removed or overwritten, or may have been. The space needs a rewrite.
    Deleted,
}

/// The state of a space's latest purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastPurge {
    /// No purge is known, because the space had no marker when it was opened.
    Unknown,
    /// The rewrite is running or has failed, so the files may still hold what was deleted before it.
    Begun,
    /// The files hold nothing that was deleted before the purge began.
    Ended,
}

/// Watches one space's batches for deletions, and keeps its marker.
#[derive(Debug)]
pub(super) struct Deletions {
    dir: PathBuf,
    id: SpaceId,
    holds_user_data: HoldsUserData,
    last_purge: LastPurge,
    /// The most demanding change since the latest purge began. The marker can exist only while this is `Untouched`.
    since_purge: DataChange,
}

impl Deletions {
    pub fn open(dir: &Path, id: SpaceId, holds_user_data: HoldsUserData) -> Self {
        let has_marker = marker(dir, id).exists();
        let last_purge = if has_marker { LastPurge::Ended } else { LastPurge::Unknown };
        let since_purge = if has_marker { DataChange::Untouched } else { DataChange::Deleted };
        Self { dir: dir.to_owned(), id, holds_user_data, last_purge, since_purge }
    }

    /// Call it before `batch` is applied to `space`, and do not apply the batch after an error. Once there was a deletion,
    /// it reads no more old values, so a space that is never purged pays nothing.
    pub fn watch(&mut self, space: &dyn Space, batch: &Batch) -> Result<(), StoreError> {
        if self.since_purge == DataChange::Deleted {
            return Ok(());
        }
        let change = classify(space, batch, self.holds_user_data);
        if self.since_purge == DataChange::Untouched && change != DataChange::Untouched {
            remove_marker(&self.dir, self.id)?;
        }
        self.since_purge = self.since_purge.max(change);
        Ok(())
    }

    /// Returns whether the space must be rewritten. If so, call [`Self::end_purge`] once the rewrite has succeeded.
    /// Deletions during the rewrite count towards the next purge, because the rewrite may already have copied their data.
    pub fn begin_purge(&mut self) -> bool {
        if self.last_purge == LastPurge::Ended && self.since_purge != DataChange::Deleted {
            return false;
        }
        self.last_purge = LastPurge::Begun;
        self.since_purge = DataChange::Untouched;
        true
    }

    /// Records that the rewrite has succeeded. The caller runs only one purge of a space at a time.
    pub fn end_purge(&mut self) {
        assert_eq!(self.last_purge, LastPurge::Begun, "a purge of {} ended that had not begun", self.id);
        self.last_purge = LastPurge::Ended;
        if self.since_purge != DataChange::Untouched {
            return;
        }
        // The marker is not synced. If it is lost, the next purge only rewrites the space once more.
        if let Err(error) = File::create(marker(&self.dir, self.id)) {
            tracing::warn!(space = %self.id, %error, "failed to record a purge");
        }
    }
}

/// What `batch` would do to the users' data in `space`.
fn classify(space: &dyn Space, batch: &Batch, holds_user_data: HoldsUserData) -> DataChange {
    let mut change = DataChange::Untouched;
    // A batch may overwrite a value that it has written itself.
    let mut earlier_in_batch = HashMap::new();
    for (key, value) in &batch.changes {
        let old = earlier_in_batch.insert(key, value).map_or_else(|| space.get(key), |old| Ok(old.clone()));
        let is_deletion = match old {
            Ok(Some(old)) => holds_user_data(key, &old),
            // A tombstone holds its key, even if the value never got past the write buffer.
            Ok(None) => value.is_none() && holds_user_data(key, &[]),
            // A needless rewrite is harmless, but a missed one would leave deleted data in a file.
            Err(_) => true,
        };
        if is_deletion {
            return DataChange::Deleted;
        }
        if change == DataChange::Untouched && value.as_ref().is_some_and(|value| holds_user_data(key, value))
        {
            change = DataChange::Inserted;
        }
    }
    change
}
