//! Measures free disk space, and steers the page cache.

use std::fs::File;
use std::path::Path;

/// How much paced work writes or frees at once. An fsync of the log may wait for that long.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;

/// The bytes that an unprivileged process can still write to the file system of `path`.
///
/// # Errors
/// When `path` is missing or not accessible.
pub fn free_bytes(path: &Path) -> nix::Result<u64> {
    nix::sys::statvfs::statvfs(path).map(|stat| bytes(stat.blocks_available(), stat.fragment_size()))
}

/// The size of the file system of `path`.
pub fn volume_bytes(path: &Path) -> nix::Result<u64> {
    nix::sys::statvfs::statvfs(path).map(|stat| bytes(stat.blocks(), stat.fragment_size()))
}

/// Drops a range of `file` from the page cache, so that the next read comes from the disk. Pages that are not
/// written yet stay.
#[cfg(target_os = "linux")]
pub(crate) fn uncache(file: &File, offset: u64, bytes: usize) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    if let (Ok(offset), Ok(bytes)) = (offset.try_into(), bytes.try_into()) {
        // If the advice is refused, the read still verifies the cached bytes.
        let _ = posix_fadvise(file, offset, bytes, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn uncache(_file: &File, _offset: u64, _bytes: usize) {}

/// Starts reading a range of `file` into the page cache, and does not wait for it.
#[cfg(target_os = "linux")]
pub(crate) fn prefetch(file: &File, offset: u64, bytes: usize) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    if let (Ok(offset), Ok(bytes)) = (offset.try_into(), bytes.try_into()) {
        let _ = posix_fadvise(file, offset, bytes, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn prefetch(_file: &File, _offset: u64, _bytes: usize) {}

/// Block counts have 32 bits on macOS and 64 on Linux.
fn bytes(blocks: impl Into<u64>, block_bytes: impl Into<u64>) -> u64 {
    blocks.into().saturating_mul(block_bytes.into())
}
