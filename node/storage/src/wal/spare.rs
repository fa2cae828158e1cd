//! Spare files for the next segments. Recycled files are used first. Otherwise a background thread creates
//! one, so that rotation need not wait for zeros to be written.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::WalError;
use super::log::Shared;
use super::segment::{Blocks, Segment, create_zeroed};

/// The most spare files to keep.
const SPARES_MAX: usize = 3;
/// If a segment's batches average at least this many bytes, new files are allocated without writing zeros.
/// Overwriting zeros syncs faster than extending a file, but during bulk writes the zeros waste disk
/// bandwidth.
const LARGE_BATCH_BYTES: u64 = 64 << 10;
/// The delay before retrying after a file could not be created.
const RETRY: Duration = Duration::from_secs(1);
/// The pause between the pieces of a paced file.
const REST: Duration = Duration::from_millis(3);

/// A preallocated file of the configured size that is not part of the log.
#[derive(Debug)]
pub(super) struct Spare {
    pub path: PathBuf,
    pub file: File,
}

pub(super) fn is_spare(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "spare")
}

pub(super) fn is_recycled(path: &Path) -> bool {
    is_spare(path) && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("old-"))
}

/// Recycled and new files have different prefixes. A segment is freed only once, so no name is used twice.
fn recycled_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("old-{sequence:016x}.spare"))
}

fn new_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("new-{number:016x}.spare"))
}

/// The writer's pool of spare files.
pub(super) struct Spares {
    dir: PathBuf,
    bytes: u64,
    recycled: Vec<Spare>,
    /// If `None`, files are created on demand by the caller's thread.
    allocator: Option<Allocator>,
    requested: bool,
    blocks: Blocks,
}

/// The channels to and from the allocator thread.
struct Allocator {
    request: Sender<(u64, Blocks)>,
    ready: Receiver<Spare>,
    /// Whether files are written piece by piece, so that they delay no flush for long.
    is_paced: Arc<AtomicBool>,
}

impl Allocator {
    /// The caller has time, so files are paced from now on, until the writer has to wait for one.
    fn is_ready(&self) -> bool {
        self.is_paced.store(true, Relaxed);
        !self.ready.is_empty()
    }

    fn wait(&self, timeout: Duration) -> Result<Spare, RecvTimeoutError> {
        if self.ready.is_empty() {
            self.is_paced.store(false, Relaxed);
        }
        self.ready.recv_timeout(timeout)
    }
}

impl Spares {
    /// Starts the allocator thread. It ends when `stop` is disconnected or the pool is dropped.
    pub fn start(
        shared: &Arc<Shared>,
        recycled: Vec<Spare>,
        stop: Receiver<()>,
    ) -> Result<(Self, JoinHandle<()>), WalError> {
        let dir = shared.dir.clone();
        let bytes = shared.options.segment_bytes;
        let (request, requests) = bounded(1);
        let (ready_sender, ready) = bounded(1);
        let is_paced = Arc::new(AtomicBool::new(false));
        let thread = {
            let (own_dir, is_paced) = (dir.clone(), Arc::clone(&is_paced));
            std::thread::Builder::new()
                .name("wal-spare".to_owned())
                .spawn(move || make_spares(&own_dir, bytes, &requests, &ready_sender, &stop, &is_paced))
                .map_err(WalError::io("start the segment allocator thread for", &dir))?
        };
        let allocator = Some(Allocator { request, ready, is_paced });
        Ok((Self { dir, bytes, recycled, allocator, requested: false, blocks: Blocks::default() }, thread))
    }

    /// Creates a pool without an allocator thread.
    pub fn inline(shared: &Shared, recycled: Vec<Spare>) -> Self {
        let (dir, bytes) = (shared.dir.clone(), shared.options.segment_bytes);
        Self { dir, bytes, recycled, allocator: None, requested: false, blocks: Blocks::default() }
    }

    /// Chooses how to allocate the next files from the average batch size of the segment that was just
    /// filled.
    pub fn segment_filled(&mut self, bytes: u64, batches: u64) {
        self.blocks =
            if bytes / batches.max(1) >= LARGE_BATCH_BYTES { Blocks::Allocated } else { Blocks::Written };
    }

    /// Requests a paced file for the next rotation unless one is available. No other file may use `number`.
    pub fn preallocate(&mut self, number: u64) {
        if let Some(allocator) =
            self.allocator.as_ref().filter(|_| self.recycled.is_empty() && !self.requested)
        {
            allocator.is_paced.store(true, Relaxed);
            self.requested = allocator.request.try_send((number, self.blocks)).is_ok();
        }
    }

    /// Requests a file for segment `number`, and returns whether [`Self::take`] would not have to wait for it.
    pub fn is_ready(&mut self, number: u64) -> bool {
        self.preallocate(number);
        !self.recycled.is_empty() || self.allocator.as_ref().is_none_or(Allocator::is_ready)
    }

    /// Returns a file for segment `number`. While the disk is full, blocks until there is space or the log
    /// closes.
    pub fn take(&mut self, number: u64, shared: &Shared) -> Result<Spare, WalError> {
        if let Some(spare) = self.recycled.pop() {
            return Ok(spare);
        }
        self.preallocate(number);
        let Some(allocator) = &self.allocator else {
            return make_spare(&self.dir, self.bytes, number, self.blocks, &|| false);
        };
        loop {
            match allocator.wait(RETRY) {
                Ok(spare) => {
                    self.requested = false;
                    return Ok(spare);
                }
                Err(RecvTimeoutError::Timeout) if !shared.queue.is_closed() => {}
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    return Err(WalError::Closed);
                }
            }
        }
    }

    /// Keeps a freed segment's file if it may be needed soon, and otherwise deletes it. The log is expected
    /// to write another `live_bytes` before its live records are purged. The change need not be durable,
    /// because recovery recognizes freed segments by their numbers.
    pub fn recycle(&mut self, segment: Arc<Segment>, live_bytes: u64) {
        let path = segment.path.clone();
        let needed = usize::try_from(live_bytes / self.bytes).unwrap_or(SPARES_MAX).clamp(1, SPARES_MAX);
        let reusable = self.len() < needed && segment.file_bytes().is_ok_and(|bytes| bytes == self.bytes);
        // A file that a reader still holds must keep its contents, so it is not reused.
        let result = match Arc::try_unwrap(segment) {
            Ok(segment) if reusable => {
                let spare = recycled_path(&self.dir, segment.sequence);
                std::fs::rename(&path, &spare)
                    .map(|()| self.recycled.push(Spare { path: spare, file: segment.file }))
            }
            Ok(_) | Err(_) => std::fs::remove_file(&path),
        };
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), %error, "failed to free a log segment; will retry at the next start");
        }
    }

    /// Deletes the recycled files. Returns whether there were any.
    pub fn discard_recycled(&mut self) -> bool {
        let discarded = !self.recycled.is_empty();
        for spare in self.recycled.drain(..) {
            if let Err(error) = std::fs::remove_file(&spare.path) {
                tracing::warn!(path = %spare.path.display(), %error, "removing an unused log file failed");
            }
        }
        discarded
    }

    /// The number of spare files, including a requested one.
    pub fn len(&self) -> usize {
        self.recycled.len() + usize::from(self.requested)
    }
}

/// Keeps the usable files among `found` as spares, and deletes the others.
pub(super) fn adopt(found: Vec<PathBuf>, bytes: u64) -> Vec<Spare> {
    let mut spares = Vec::new();
    for path in found {
        let file = File::options().read(true).write(true).open(&path);
        let usable = |file: &File| file.metadata().is_ok_and(|meta| meta.len() == bytes);
        match file {
            Ok(file) if spares.len() < SPARES_MAX && usable(&file) => spares.push(Spare { path, file }),
            Ok(_) | Err(_) => {
                if let Err(error) = std::fs::remove_file(&path) {
                    tracing::warn!(path = %path.display(), %error, "removing an unused log file failed");
                }
            }
        }
    }
    spares
}

/// Creates one spare file on the calling thread. See [`create_zeroed`] for `rest`.
pub(super) fn make_spare(
    dir: &Path,
    bytes: u64,
    number: u64,
    blocks: Blocks,
    rest: &dyn Fn() -> bool,
) -> Result<Spare, WalError> {
    let path = new_path(dir, number);
    let file = create_zeroed(&path, bytes, blocks, rest)?;
    Ok(Spare { path, file })
}

fn make_spares(
    dir: &Path,
    bytes: u64,
    requests: &Receiver<(u64, Blocks)>,
    ready_sender: &Sender<Spare>,
    stop: &Receiver<()>,
    is_paced: &AtomicBool,
) {
    let rest = || is_paced.load(Relaxed) && stop.recv_timeout(REST) == Err(RecvTimeoutError::Timeout);
    while let Ok((number, blocks)) = requests.recv() {
        let spare = loop {
            match make_spare(dir, bytes, number, blocks, &rest) {
                Ok(spare) => break spare,
                Err(error) => {
                    tracing::warn!(%error, source = ?std::error::Error::source(&error), "failed to allocate a log segment");
                    // If the directory was deleted, the writer needs this file before it can restore the others.
                    let _ = std::fs::create_dir(dir);
                    loop {
                        if stop.recv_timeout(RETRY) == Err(RecvTimeoutError::Disconnected) {
                            return;
                        }
                        // An attempt that cannot succeed would take the last free bytes for a moment.
                        if !crate::disk::free_bytes(dir).is_ok_and(|free| free < bytes) {
                            break;
                        }
                    }
                }
            }
        };
        if ready_sender.send(spare).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_paced_only_until_the_writer_waits_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let ((request, _requests), (made, ready)) = (bounded(1), bounded(1));
        let allocator = Allocator { request, ready, is_paced: Arc::default() };
        let is_paced = || allocator.is_paced.load(Relaxed);
        assert!(!allocator.is_ready() && is_paced());
        made.send(make_spare(dir.path(), 1 << 20, 1, Blocks::Written, &|| true).unwrap()).unwrap();
        assert!(allocator.is_ready());
        assert_eq!(std::fs::read(allocator.wait(Duration::ZERO).unwrap().path).unwrap(), vec![0; 1 << 20]);
        assert!(is_paced());
        assert!(allocator.wait(Duration::ZERO).is_err() && !is_paced());
    }

    #[test]
    fn a_file_that_is_requested_ahead_is_paced() {
        let ((request, _requests), (_made, ready)) = (bounded(1), bounded(1));
        let is_paced = Arc::new(AtomicBool::new(false));
        let mut spares = Spares {
            dir: PathBuf::new(),
            bytes: 1 << 20,
            recycled: Vec::new(),
            allocator: Some(Allocator { request, ready, is_paced: Arc::clone(&is_paced) }),
            requested: false,
            blocks: Blocks::default(),
        };
        spares.preallocate(2);
        assert!(spares.requested && is_paced.load(Relaxed));
    }

    #[test]
    fn files_are_written_with_zeros_unless_batches_are_long() {
        let dir = tempfile::tempdir().unwrap();
        let mut spares = Spares {
            dir: dir.path().to_owned(),
            bytes: 32 << 20,
            recycled: Vec::new(),
            allocator: None,
            requested: false,
            blocks: Blocks::default(),
        };
        for (batches, blocks) in [
            (0, Blocks::Allocated),
            (200, Blocks::Allocated),
            (512, Blocks::Allocated),
            (513, Blocks::Written),
            (30_000, Blocks::Written),
        ] {
            spares.segment_filled(32 << 20, batches);
            assert_eq!(spares.blocks, blocks, "{batches} batches");
        }
    }
}
