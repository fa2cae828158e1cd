//! Notices files of a running node that were deleted or replaced, and restores them from its open descriptors (I17).
//!
//! A deleted file keeps its content for as long as it is open, so nothing is lost unless the process ends. The log and
//! the engines know which files they need and how to write them again. They do that through `Keeper::restore`, which
//! first makes sure that the directory is still this process's, and records the loss for the node's report.
//! The directory's small files are kept open and restored here.
//!
//! Setting the replicas aside would not do. A clean-up job can delete the files of all nodes at once, which
//! would leave no replica to rebuild from.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use borough_proto::health::diagnostics::LostFiles;
use parking_lot::Mutex;

/// Counts the damaged replicas and the losses of files that this process has found.
pub const FOUND: &str = "borough_damage_found_total";
pub const LOCK: &str = "LOCK";
/// A copy's name until it is durable.
pub(crate) const UNFINISHED: &str = "restoring.tmp";
const COPY_BYTES: usize = 256 << 10;
/// What an engine's copy leaves free, so that the node keeps running.
pub(crate) const KEEP_FREE_BYTES: u64 = 64 << 20;
const RETRY: Duration = Duration::from_secs(1);
/// How long a loss is reported after its files were restored.
const REPORTED_FOR: Duration = Duration::from_secs(3600);

/// The parts of a data directory, which are restored separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Log,
    Engine,
    SmallFiles,
}

/// Holds a data directory's lock and its small files, and knows what the directory has lost.
#[derive(Debug)]
pub struct Keeper {
    root: PathBuf,
    device: u64,
    /// `None` once the directory is released.
    lock: Mutex<Option<File>>,
    small: Mutex<BTreeMap<PathBuf, File>>,
    losses: Mutex<BTreeMap<Part, Loss>>,
    stopping: AtomicBool,
}

/// The latest loss in one part.
#[derive(Debug)]
struct Loss {
    first: PathBuf,
    /// Why the last attempt failed.
    error: Option<String>,
    restored_at: Option<Instant>,
}

impl Keeper {
    /// Locks the directory `root`.
    pub(crate) fn lock(root: &Path) -> Result<Self, String> {
        Ok(Self {
            root: root.to_owned(),
            lock: Mutex::new(Some(lock(root)?)),
            device: fs::metadata(root).map_err(|error| format!("examine it: {error}"))?.dev(),
            small: Mutex::default(),
            losses: Mutex::default(),
            stopping: AtomicBool::new(false),
        })
    }

    /// Ends the retries of [`Self::insist`], which would keep the node from stopping.
    pub fn stop_retrying(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Unlocks the directory. Nothing is restored afterwards.
    pub(crate) fn release(&self) {
        self.stop_retrying();
        *self.lock.lock() = None;
    }

    /// Keeps a small file open, if it exists.
    pub fn keep(&self, path: &Path) {
        let mut small = self.small.lock();
        if !small.contains_key(path)
            && let Ok(file) = File::open(path)
        {
            small.insert(path.to_owned(), file);
        }
    }

    /// Renames the small file `new` to `path`, and keeps it open.
    pub(crate) fn replace(&self, new: &Path, path: &Path) -> io::Result<()> {
        let (file, mut small) = (File::open(new)?, self.small.lock());
        fs::rename(new, path)?;
        small.insert(path.to_owned(), file);
        Ok(())
    }

    /// Deletes a small file for good.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        self.small.lock().remove(path);
        fs::remove_file(path)
    }

    /// Returns whether all small files are in place. Blocks.
    pub fn restore_small_files(&self) -> bool {
        let mut small = self.small.lock();
        let lost = small.iter().filter(|(path, file)| is_unlinked(path, file));
        let lost: Vec<_> = lost.map(|(path, _)| path.clone()).collect();
        self.restore(Part::SmallFiles, &lost, || {
            for (path, file) in small.iter_mut().filter(|(path, _)| lost.contains(path)) {
                *file = self.copy(file, path)?;
            }
            Ok(())
        })
    }

    /// Runs `work` to restore the files that `part` has `lost`, if there are any. Returns whether the part is whole.
    pub(crate) fn restore(
        &self,
        part: Part,
        lost: &[PathBuf],
        work: impl FnOnce() -> Result<(), String>,
    ) -> bool {
        let result = lost.first().map_or(Ok(()), |first| {
            self.record(part, first, lost.len());
            self.claim()?;
            // Without its marker, the engine's directory would be refused at the next start.
            if part == Part::Engine && !self.restore_small_files() {
                return Err("the directory's small files must be restored first".to_owned());
            }
            work()
        });
        let mut losses = self.losses.lock();
        let Some(loss) = losses.get_mut(&part).filter(|loss| loss.restored_at.is_none()) else {
            return result.is_ok();
        };
        let (file, error) = (loss.first.display(), result.err());
        match &error {
            None => {
                tracing::warn!(%file, "the lost files are restored; find out what deleted or replaced them");
                loss.restored_at = Some(Instant::now());
            }
            Some(error) if loss.error.as_ref() != Some(error) => tracing::error!(
                %file, %error,
                "failed to restore lost files; retrying. Do not stop this node: it holds their content open. \
                 `borough doctor` says how to save the data"
            ),
            Some(_) => {}
        }
        loss.error = error;
        loss.error.is_none()
    }

    fn record(&self, part: Part, first: &Path, files: usize) {
        let mut losses = self.losses.lock();
        if losses.get(&part).is_none_or(|loss| loss.restored_at.is_some()) {
            tracing::error!(
                files, first = %first.display(),
                "the data directory is damaged: files were deleted or replaced; restoring them"
            );
            metrics::counter!(FOUND).increment(1);
            losses.insert(part, Loss { first: first.to_owned(), error: None, restored_at: None });
        }
    }

    /// Repeats `attempt` until it succeeds, for callers whose failure would end the process and so lose the files.
    /// Returns false if the node stops first.
    pub(crate) fn insist(&self, mut attempt: impl FnMut() -> bool) -> bool {
        while !attempt() {
            if self.stopping.load(Ordering::Relaxed) {
                return false;
            }
            std::thread::sleep(RETRY);
        }
        true
    }

    /// Takes the lock again if its file is gone, because another process may have the directory by now.
    fn claim(&self) -> Result<(), String> {
        let mut held = self.lock.lock();
        let held = held.as_mut().ok_or("the node has stopped")?;
        if is_unlinked(&self.root.join(LOCK), held) {
            let nearest = self.root.ancestors().find_map(|dir| fs::metadata(dir).ok());
            if nearest.is_some_and(|dir| dir.dev() != self.device) {
                return Err(format!("{}: {}", self.root.display(), other_volume()));
            }
            *held = self
                .create_dirs(&self.root)
                .map_err(|error| error.to_string())
                .and_then(|()| lock(&self.root))
                .map_err(|error| format!("{}: {error}", self.root.display()))?;
        }
        Ok(())
    }

    /// Durably creates `dir`, which is the data directory or inside it.
    fn create_dirs(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let created = dir.ancestors().take_while(|dir| dir.starts_with(&self.root));
        let mut parents = created.filter_map(Path::parent).filter(|parent| !parent.as_os_str().is_empty());
        parents.try_for_each(|parent| File::open(parent)?.sync_all())
    }

    /// Durably puts a copy of the open `file` at `path`, and returns the copy.
    pub(crate) fn copy(&self, file: &File, path: &Path) -> Result<File, String> {
        let (dir, unfinished) = (path.parent().unwrap_or(&self.root), path.with_file_name(UNFINISHED));
        let write = || -> io::Result<File> {
            self.create_dirs(dir)?;
            let copy =
                File::options().read(true).write(true).create(true).truncate(true).open(&unfinished)?;
            if copy.metadata()?.dev() != file.metadata()?.dev() {
                return Err(other_volume());
            }
            let (mut buffer, mut at) = (vec![0; COPY_BYTES], 0);
            while let read @ 1.. = file.read_at(&mut buffer, at)? {
                copy.write_all_at(buffer.get(..read).unwrap_or_default(), at)?;
                at += read as u64;
            }
            copy.sync_all()?;
            fs::rename(&unfinished, path)?;
            File::open(dir)?.sync_all()?;
            Ok(copy)
        };
        write().map_err(|error| {
            let _ = fs::remove_file(&unfinished);
            format!("write {}: {error}", path.display())
        })
    }

    /// Whether any files are lost and not restored yet.
    pub fn lacks_files(&self) -> bool {
        self.losses.lock().values().any(|loss| loss.restored_at.is_none())
    }

    /// The most urgent loss, if there was one lately.
    pub fn report(&self) -> Option<LostFiles> {
        let losses = self.losses.lock();
        let recent =
            losses.values().filter(|loss| loss.restored_at.is_none_or(|at| at.elapsed() < REPORTED_FOR));
        let loss = recent.min_by_key(|loss| (loss.restored_at.is_some(), loss.error.is_none()))?;
        let file = loss.first.display().to_string();
        Some(LostFiles { file, restored: loss.restored_at.is_some(), error: loss.error.clone() })
    }
}

fn lock(root: &Path) -> Result<File, String> {
    let lock = File::options().create(true).truncate(false).write(true).open(root.join(LOCK));
    let lock = lock.map_err(|error| format!("open its lock file: {error}"))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => {
            Err(format!("{}; stop that process or choose another --data-dir", crate::disk::IN_USE))
        }
        Err(TryLockError::Error(error)) => Err(format!("lock it: {error}")),
    }
}

/// A copy under a mount point would be hidden by the outdated original once its volume returns.
fn other_volume() -> io::Error {
    io::Error::other("the path now leads to another file system; mount its volume again")
}

/// Fails unless the disk of `dir` has room for a copy of `bytes`.
pub(crate) fn ensure_room(dir: &Path, bytes: u64) -> Result<(), String> {
    let needed = bytes + KEEP_FREE_BYTES;
    match crate::disk::free_bytes(dir) {
        Ok(free) if free >= needed => Ok(()),
        Ok(_) => Err(format!("the copy needs {} MiB of free disk space", needed.div_ceil(1 << 20))),
        Err(error) => Err(format!("{}: {error}", dir.display())),
    }
}

/// Tells files apart. The numbers of an open file are not reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileId(u64, u64);

impl FileId {
    fn of(file: &Metadata) -> Self {
        Self(file.dev(), file.ino())
    }

    pub(crate) fn at(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|file| Self::of(&file))
    }

    /// Whether `path` leads to another file or to none. Other errors are no proof of that.
    pub(crate) fn has_left(self, path: &Path) -> bool {
        Self::at(path).map_or_else(|error| is_gone(&error), |found| found != self)
    }
}

/// Whether `path` no longer leads to the open `file`.
pub(crate) fn is_unlinked(path: &Path, file: &File) -> bool {
    file.metadata().is_ok_and(|file| FileId::of(&file).has_left(path))
}

/// Whether the error says that a file, or a directory above it, does not exist.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Files and directories that stay in place for as long as a database is open.
#[derive(Debug, Default)]
pub(crate) struct FixedFiles(Vec<(PathBuf, FileId)>);

impl FixedFiles {
    /// Remembers those of `paths` that exist.
    pub(crate) fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self(paths.into_iter().filter_map(|path| FileId::at(&path).ok().map(|id| (path, id))).collect())
    }

    pub(crate) fn lost(&self) -> Vec<PathBuf> {
        self.0.iter().filter(|(path, id)| id.has_left(path)).map(|(path, _)| path.clone()).collect()
    }
}

/// The entries of `dir`, or none if it cannot be read.
pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::DataDir;

    #[test]
    fn small_files_are_restored_unless_another_process_has_the_directory() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("data");
        let dir = DataDir::open(&root).unwrap();
        dir.write("state", b"old").unwrap();
        dir.write("state", b"new").unwrap();
        assert!(dir.keeper().restore_small_files());
        assert_eq!(dir.keeper().report(), None, "its own writes are no loss");

        fs::remove_dir_all(&root).unwrap();
        let other = DataDir::open(&root).unwrap();
        assert!(!dir.keeper().restore_small_files() && dir.keeper().lacks_files());
        assert!(dir.keeper().report().unwrap().error.unwrap().contains("another process"));
        assert_eq!(other.read("state").unwrap(), None);
        drop(other);

        assert!(dir.keeper().restore_small_files() && dir.keeper().report().unwrap().restored);
        assert_eq!(fs::read(root.join("state")).unwrap(), b"new");
        assert_eq!(fs::read_to_string(root.join("incarnation")).unwrap(), dir.incarnation);
        assert!(DataDir::open(&root).is_err(), "it is locked again");
    }
}
