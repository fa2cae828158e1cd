//! Helpers for engine directories: space names, directory syncs and crash-safe removal.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_proto::ReplicaId;

use super::{SpaceId, StoreError};
use crate::keeper::entries;

pub(super) const TRASH_PREFIX: &str = "trash-";
const ASIDE_PREFIX: &str = "damaged-";

pub(crate) fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, path: path.to_owned(), source }
}

/// Makes names that were created, renamed or removed in `path` durable (I3).
pub(crate) fn sync_dir(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(failed("sync directory", path))
}

/// Syncs a file if it exists. Returns whether it did.
pub(super) fn sync_file_if_any(path: &Path) -> Result<bool, StoreError> {
    match File::open(path).and_then(|file| file.sync_all()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(failed("sync", path)(e)),
    }
}

/// Creates `path` durably. Returns whether it was absent.
pub(super) fn create_dir(path: &Path) -> Result<bool, StoreError> {
    let absent = !path.is_dir();
    if absent {
        fs::create_dir_all(path).map_err(failed("create directory", path))?;
    }
    // Sync even if the directory existed, because its creator may have failed to.
    if let Some(parent) = path.parent() {
        sync_dir(parent)?;
    }
    Ok(absent)
}

/// Parses `r5-g2` as replica 5, generation 2. Returns `None` for any other kind of name.
pub(super) fn parse_space(name: &str) -> Option<SpaceId> {
    let (replica, generation) = name.strip_prefix('r')?.split_once("-g")?;
    let id = SpaceId { replica: ReplicaId(replica.parse().ok()?), generation: generation.parse().ok()? };
    (id.to_string() == name).then_some(id)
}

/// Spaces with a directory in `dir` whose name ends in `suffix`, in order.
pub(super) fn list_spaces(dir: &Path, suffix: &str) -> Result<Vec<SpaceId>, StoreError> {
    let mut spaces = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let entry = entry.map_err(failed("list", dir))?;
        spaces.extend(entry.file_name().to_str().and_then(|name| parse_space(name.strip_suffix(suffix)?)));
    }
    spaces.sort_unstable();
    Ok(spaces)
}

/// Removes a directory, if it exists, so that a crash leaves it either intact or gone. It is renamed first,
/// and [`empty_trash`] removes anything left under the new name.
pub(crate) fn remove_dir(parent: &Path, name: &str) -> Result<(), StoreError> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let path = parent.join(name);
    let trash = loop {
        let unique = NEXT.fetch_add(1, Ordering::Relaxed);
        let candidate = parent.join(format!("{TRASH_PREFIX}{name}-{unique}"));
        if !candidate.exists() {
            break candidate;
        }
    };
    match fs::rename(&path, &trash) {
        Ok(()) => {}
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(failed("rename to trash", &path)(e)),
    }
    sync_dir(parent)?;
    remove_trash(&trash)
}

/// [`finish_removals`] may be removing it too.
fn remove_trash(trash: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(trash) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(failed("remove", trash)(e)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// [`empty_trash`] for an engine that is open. It keeps the directories that a rewrite may be using.
pub(super) fn finish_removals(dir: &Path) -> Result<(), StoreError> {
    for path in entries(dir) {
        let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix(TRASH_PREFIX));
        if name.is_some_and(|name| !name.starts_with("copy") && !name.starts_with("old-")) {
            // Or a crash could leave a part of it under its old name.
            sync_dir(dir)?;
            remove_trash(&path)?;
        }
    }
    Ok(())
}

/// Removes what earlier removals left behind.
pub(super) fn empty_trash(dir: &Path) -> Result<(), StoreError> {
    remove_prefixed(dir, TRASH_PREFIX)
}

/// Durably renames the directory `name` to `damaged-NAME-NUMBER`.
pub fn move_aside(parent: &Path, name: &str) -> Result<(), StoreError> {
    let mut names = (1..u32::MAX).map(|number| parent.join(format!("{ASIDE_PREFIX}{name}-{number}")));
    let (from, to) = (parent.join(name), names.find(|path| !path.exists()).unwrap_or_default());
    fs::rename(&from, to).map_err(failed("move aside", &from))?;
    sync_dir(parent)
}

/// Removes what [`move_aside`] has left in `dir`.
pub fn remove_moved_aside(dir: &Path) -> Result<(), StoreError> {
    if dir.exists() { remove_prefixed(dir, ASIDE_PREFIX) } else { Ok(()) }
}

fn remove_prefixed(dir: &Path, prefix: &str) -> Result<(), StoreError> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let entry = entry.map_err(failed("list", dir))?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)) {
            let path = entry.path();
            fs::remove_dir_all(&path).map_err(failed("remove", &path))?;
        }
    }
    Ok(())
}

/// The disk space allocated to everything under `path`, in bytes. Files deleted during the walk are skipped.
pub(crate) fn allocated_bytes(path: &Path) -> Result<u64, StoreError> {
    const STAT_BLOCK_BYTES: u64 = 512;
    let gone = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(e) if gone(&e) => return Ok(0),
        Err(e) => return Err(failed("measure", path)(e)),
    };
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * STAT_BLOCK_BYTES);
    }
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(e) if gone(&e) => return Ok(0),
        Err(e) => return Err(failed("measure", path)(e)),
    };
    let mut bytes = 0;
    for entry in entries {
        bytes += allocated_bytes(&entry.map_err(failed("measure", path))?.path())?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_spaces() {
        let id = SpaceId { replica: ReplicaId(5), generation: 2 };
        assert_eq!(parse_space(&id.to_string()), Some(id));
        for name in ["r5", "5-g2", "r5-g", "r05-g2", "r5-g2x", "trash-r5-g2-0", "ENGINE", "r+5-g2"] {
            assert_eq!(parse_space(name), None, "{name}");
        }
    }

    #[test]
    fn interrupted_removal_is_finished_later() {
        let dir = tempfile::tempdir().unwrap();
        let left = dir.path().join("trash-r1-g0-0");
        fs::create_dir(&left).unwrap();
        fs::write(left.join("db"), "x").unwrap();
        fs::create_dir(dir.path().join("r1-g0")).unwrap();
        remove_dir(dir.path(), "r1-g0").unwrap();
        remove_dir(dir.path(), "r1-g0").unwrap();
        assert!(left.exists(), "another removal's trash is not ours");
        empty_trash(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
