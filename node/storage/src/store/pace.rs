//! Spreads a purge's work over time, so that requests wait for neither the processors nor the disk.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::disk::PIECE_BYTES;
use crate::keeper::entries;

/// Slows a purge down.
pub struct Pace {
    rest: Box<dyn Fn(Duration) -> Option<Duration> + Send + Sync>,
    burst: Mutex<Burst>,
}

/// The work between two rests.
struct Burst {
    started: Instant,
    /// How long the purge may work before it must rest again.
    length: Duration,
}

impl Pace {
    /// `rest` is told how long the purge has worked, and blocks until the purge may go on. `rest` returns how long the
    /// purge may work next, or `None` to cancel the purge.
    pub fn new(rest: impl Fn(Duration) -> Option<Duration> + Send + Sync + 'static) -> Self {
        let burst = Burst { started: Instant::now(), length: Duration::ZERO };
        Self { rest: Box::new(rest), burst: Mutex::new(burst) }
    }

    /// Rests if that is due. Returns false if the purge was cancelled.
    pub(super) fn step(&self) -> bool {
        let mut burst = self.burst.lock();
        let worked = burst.started.elapsed();
        if worked < burst.length {
            return true;
        }
        let next = (self.rest)(worked);
        *burst = Burst { started: Instant::now(), length: next.unwrap_or_default() };
        next.is_some()
    }

    /// Like [`Self::step`], but takes only the shortest rest, however long the purge has worked.
    pub(super) fn step_hurriedly(&self) -> bool {
        (self.rest)(Duration::ZERO).is_some()
    }
}

/// Keeps files open that are about to be deleted. Otherwise whoever deletes or closes one last frees all its blocks at
/// once, which can hold up the disk for tens of milliseconds, and the log's writer or a tree's readers with it.
pub struct OldFiles(Vec<File>);

impl OldFiles {
    /// Holds the files in `dir`, except those that are small or do not open.
    pub fn hold(dir: &Path) -> Self {
        let files = entries(dir).filter_map(|path| File::options().write(true).open(path).ok());
        Self(files.filter(|file| file.metadata().is_ok_and(|it| it.len() > PIECE_BYTES)).collect())
    }

    /// Truncates, piece by piece, the files that are deleted and that nothing else has open. The other files are only closed,
    /// and so are all files on a system that does not list open files.
    pub fn free(self, pace: &Pace) {
        // Deleted files are picked before handles are counted. A file that still had a name could be opened after the
        // count, and would then be truncated under its reader.
        let deleted = |file: File| Some((file.metadata().ok().filter(|it| it.nlink() == 0)?, file));
        let files: Vec<_> = self.0.into_iter().filter_map(deleted).collect();
        if files.is_empty() {
            return;
        }
        let mut handles = HashMap::<_, usize>::new();
        for open in entries(Path::new("/proc/self/fd")).filter_map(|link| link.metadata().ok()) {
            *handles.entry((open.dev(), open.ino())).or_default() += 1;
            pace.step();
        }
        for (metadata, file) in files {
            if handles.get(&(metadata.dev(), metadata.ino())) == Some(&1) {
                truncate_in_pieces(&file, metadata.len(), pace);
            }
        }
    }
}

/// Stops at a failure or a cancellation. Closing the file then frees the rest.
fn truncate_in_pieces(file: &File, bytes: u64, pace: &Pace) {
    for piece in (0..bytes.div_ceil(PIECE_BYTES)).rev() {
        if !pace.step() || file.set_len(piece * PIECE_BYTES).is_err() {
            return;
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::os::fd::AsRawFd;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_files_without_a_name_or_a_reader_are_shrunk() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["unused", "named", "linked", "read"].map(|name| dir.path().join(name));
        paths.iter().for_each(|path| File::create(path).unwrap().set_len(3 * PIECE_BYTES).unwrap());
        let (old, [unused, named, linked, read]) = (OldFiles::hold(dir.path()), &paths);
        let (link, reader) = (dir.path().join("link"), File::open(read).unwrap());
        fs::hard_link(linked, &link).unwrap();
        [unused, linked, read].into_iter().try_for_each(fs::remove_file).unwrap();

        let mut held = old.0.iter().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
        let held = held.find(|link| fs::read_link(link).unwrap().ends_with("unused (deleted)")).unwrap();
        let sizes = Arc::new(Mutex::new(BTreeSet::new()));
        let (seen, inode) = (Arc::clone(&sizes), fs::metadata(&held).unwrap().ino());
        old.free(&Pace::new(move |_| {
            seen.lock().extend(
                fs::metadata(&held).ok().filter(|it| it.ino() == inode).map(|it| it.len() / PIECE_BYTES),
            );
            Some(Duration::ZERO)
        }));
        assert_eq!(*sizes.lock(), BTreeSet::from([1, 2, 3]));
        for kept in [named.metadata(), link.metadata(), reader.metadata()] {
            assert_eq!(kept.unwrap().len(), 3 * PIECE_BYTES);
        }
    }
}
