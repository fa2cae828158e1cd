//! Recovers from a failed fsync, after which cached pages count as clean but may not be on the disk.
//!
//! After such a failure the node exits, or retries the open that failed. The next open would read those pages
//! and find the data intact, but the next fsync would not write them. A power loss could then lose data whose
//! log entries were purged (I2). So the failure leaves a marker, and every file is rewritten and synced
//! before it is opened again. The marker need not survive a power loss, because the page cache does not
//! either. The rewrite changes no bytes, so a crash during it is harmless.
//!
//! For the behaviour of Linux and of other stores, see Rebello et al., "Can Applications Recover from fsync
//! Failures?", USENIX ATC 2020.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::StoreError;
use super::files::{failed, sync_dir};
use crate::config::EngineKind;

/// Present in the engine's directory while the cached contents of its files may differ from the disk.
pub(super) const MARKER: &str = "UNSYNCED";
const CHUNK_BYTES: usize = 1 << 20;

/// [`mark_on_failure`] for `part`, a subdirectory of the engine's directory.
pub(super) fn mark_parent_on_failure<T>(part: &Path, result: Result<T, StoreError>) -> Result<T, StoreError> {
    match part.parent() {
        Some(engine) => mark_on_failure(engine, result),
        None => result,
    }
}

/// Creates the marker in `engine` if `result` is a failed write or sync.
pub(crate) fn mark_on_failure<T>(engine: &Path, result: Result<T, StoreError>) -> Result<T, StoreError> {
    result.inspect_err(|error| mark_for(engine, error))
}

/// Creates the marker in `engine` if `failure` is a failed write or sync.
pub(super) fn mark_for(engine: &Path, failure: &StoreError) {
    if matches!(failure, StoreError::Io { .. } | StoreError::Engine { .. })
        && let Err(error) = File::create(engine.join(MARKER))
    {
        let engine = engine.display();
        tracing::error!(%engine, %error, "could not record the failed fsync; data may be missing after a restart");
    }
}

/// Rewrites and syncs the engine's files if the marker is present.
///
/// # Errors
/// [`StoreError::Io`] when a file cannot be read, written or synced; the marker stays.
pub(crate) fn rewrite_if_marked(engine: &Path) -> Result<(), StoreError> {
    let marker = engine.join(MARKER);
    if !marker.exists() {
        return Ok(());
    }
    tracing::warn!(engine = %engine.display(), "an earlier fsync failed; rewriting all engine files");
    rewrite_below(engine)?;
    fs::remove_file(&marker).map_err(failed("remove", &marker))?;
    sync_dir(engine)
}

/// [`rewrite_if_marked`] for one subdirectory that is not open. The marker stays for the others.
pub(super) fn rewrite_subdirectory_if_marked(part: &Path) -> Result<(), StoreError> {
    match part.parent() {
        Some(engine) if engine.join(MARKER).exists() && part.exists() => rewrite_below(part),
        _ => Ok(()),
    }
}

fn rewrite_below(dir: &Path) -> Result<(), StoreError> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let entry = entry.map_err(failed("list", dir))?;
        let path = entry.path();
        let kind = entry.file_type().map_err(failed("examine", &path))?;
        // The other engine may be writing in its subdirectory, which has a marker of its own.
        if kind.is_dir() && !EngineKind::ALL.iter().any(|nested| entry.file_name() == nested.name()) {
            rewrite_below(&path)?;
        } else if kind.is_file() {
            rewrite(&path).map_err(failed("rewrite", &path))?;
        }
    }
    sync_dir(dir)
}

fn rewrite(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut end = 0;
    while let Some(data) = next_data_range(&file, end)? {
        let mut offset = data.start;
        while offset < data.end {
            let left = usize::try_from(data.end - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
            let Some(part) = buffer.get_mut(..left) else { break };
            file.read_exact_at(part, offset)?;
            file.write_all_at(part, offset)?;
            offset += left as u64;
        }
        end = data.end;
    }
    file.sync_all()
}

/// The next range of data at or after `offset`. Holes are skipped, because writing them would take space on a
/// disk that may be full.
#[cfg(target_os = "linux")]
fn next_data_range(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    use nix::errno::Errno;
    use nix::unistd::{Whence, lseek};
    let seek = |offset: u64, whence| {
        let found = lseek(file, i64::try_from(offset).unwrap_or(i64::MAX), whence)?;
        Ok(u64::try_from(found).unwrap_or(0))
    };
    match seek(offset, Whence::SeekData) {
        Ok(start) => Ok(Some(start..seek(start, Whence::SeekHole)?)),
        Err(Errno::ENXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn next_data_range(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    Ok(Some(offset..file.metadata()?.len()).filter(|data| !data.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const SPARSE_BYTES: u64 = 8 << 20;

    fn failure() -> Result<(), StoreError> {
        Err(failed("sync", Path::new("x"))(io::Error::from_raw_os_error(5)))
    }

    #[test]
    fn files_are_rewritten_once_and_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("ENGINE", 5),
            ("r1-g0/db", 3 * CHUNK_BYTES + 7),
            ("r1-g0/blobs/1", CHUNK_BYTES),
            ("r1-g0/empty", 0),
        ];
        let content = |name: &str, bytes: usize| -> Vec<u8> { name.bytes().cycle().take(bytes).collect() };
        for (name, bytes) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content(name, bytes)).unwrap();
        }
        // A sparse file, like fjall's journal.
        let sparse = dir.path().join("sparse");
        fs::write(&sparse, "x").unwrap();
        File::options().write(true).open(&sparse).unwrap().set_len(SPARSE_BYTES).unwrap();
        let changed = |name: &str| fs::metadata(dir.path().join(name)).unwrap().modified().unwrap();
        let old = std::time::SystemTime::UNIX_EPOCH;
        let make_old = || {
            for (name, _) in files {
                File::options().write(true).open(dir.path().join(name)).unwrap().set_modified(old).unwrap();
            }
        };
        make_old();
        assert!(mark_on_failure(dir.path(), Ok(())).is_ok());
        let damage = StoreError::Damaged { space: "any".to_owned(), detail: String::new() };
        assert!(mark_on_failure::<()>(dir.path(), Err(damage)).is_err());
        rewrite_if_marked(dir.path()).unwrap();
        assert!(files.iter().all(|(name, _)| changed(name) == old), "nothing has failed");
        assert!(mark_on_failure(dir.path(), failure()).is_err());
        rewrite_if_marked(dir.path()).unwrap();
        for (name, bytes) in files {
            assert_eq!(fs::read(dir.path().join(name)).unwrap(), content(name, bytes), "{name}");
            assert_eq!(changed(name) == old, bytes == 0, "{name}");
        }
        let sparse = fs::metadata(&sparse).unwrap();
        assert_eq!(sparse.len(), SPARSE_BYTES);
        assert!(sparse.blocks() * 512 < SPARSE_BYTES / 2, "its holes take no space");
        make_old();
        rewrite_if_marked(dir.path()).unwrap();
        assert!(files.iter().all(|(name, _)| changed(name) == old), "once");
    }
}
