//! After an fsync that failed: what is in the page cache counts as clean and may be on no disk.
//!
//! The node ends then, or tries again to open what could not be opened. Whoever opens the files next would read those pages
//! and find the data whole, and the next fsync would not write them: a loss of power would take what the log had been let go
//! for (I2). So a marker is left that need not outlive a loss of power, as the page cache does not, and every file's bytes are
//! written once more and synced before it is opened again. The bytes are the same, so a crash in that leaves what was there.
//!
//! What Linux does, and what stores make of it: Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC
//! 2020.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::StoreError;
use super::files::{failed, sync_dir};

/// In the engine's directory while some of its files may not be what the disk holds.
pub(super) const MARKER: &str = "UNSYNCED";
const CHUNK_BYTES: usize = 1 << 20;

/// [`noted`] by a part of the engine, a directory in its own.
pub(super) fn noted_in<T>(part: &Path, result: Result<T, StoreError>) -> Result<T, StoreError> {
    match part.parent() {
        Some(engine) => noted(engine, result),
        None => result,
    }
}

/// Leaves the marker in `engine` if `result` is that writing or syncing failed.
pub(super) fn noted<T>(engine: &Path, result: Result<T, StoreError>) -> Result<T, StoreError> {
    if let Err(StoreError::Io { .. } | StoreError::Engine { .. }) = &result
        && let Err(error) = File::create(engine.join(MARKER))
    {
        let engine = engine.display();
        tracing::error!(%engine, %error, "could not record the failed fsync; data may be missing after a restart");
    }
    result
}

/// Writes the engine's files once more and syncs them, if they may not be on the disk.
///
/// # Errors
/// [`StoreError::Io`] when a file cannot be read, written or synced; the marker stays.
pub(super) fn write_again(engine: &Path) -> Result<(), StoreError> {
    let marker = engine.join(MARKER);
    if !marker.exists() {
        return Ok(());
    }
    tracing::warn!(engine = %engine.display(), "an earlier fsync failed; rewriting all engine files");
    rewrite_below(engine)?;
    fs::remove_file(&marker).map_err(failed("remove", &marker))?;
    sync_dir(engine)
}

/// [`write_again`] for a part of the engine that is not open, a directory in its own; the marker stays for the others.
pub(super) fn write_part_again(part: &Path) -> Result<(), StoreError> {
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
        if kind.is_dir() {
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
    while let Some(data) = data_behind(&file, end)? {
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

/// The next bytes at or behind `offset` that are no hole: written, a hole would take space, and the disk may be full.
#[cfg(target_os = "linux")]
fn data_behind(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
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
fn data_behind(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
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
    fn files_are_written_again_once_and_hold_the_same() {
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
        // As fjall makes its journal.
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
        assert!(noted(dir.path(), Ok(())).is_ok());
        let damage = StoreError::Damaged { space: "any".to_owned(), detail: String::new() };
        assert!(noted::<()>(dir.path(), Err(damage)).is_err());
        write_again(dir.path()).unwrap();
        assert!(files.iter().all(|(name, _)| changed(name) == old), "nothing has failed");
        assert!(noted(dir.path(), failure()).is_err());
        write_again(dir.path()).unwrap();
        for (name, bytes) in files {
            assert_eq!(fs::read(dir.path().join(name)).unwrap(), content(name, bytes), "{name}");
            assert_eq!(changed(name) == old, bytes == 0, "{name}");
        }
        let sparse = fs::metadata(&sparse).unwrap();
        assert_eq!(sparse.len(), SPARSE_BYTES);
        assert!(sparse.blocks() * 512 < SPARSE_BYTES / 2, "its holes take no space");
        make_old();
        write_again(dir.path()).unwrap();
        assert!(files.iter().all(|(name, _)| changed(name) == old), "once");
    }
}
