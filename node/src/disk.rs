//! Measures free disk space.

use std::path::Path;

/// The bytes that an unprivileged process can still write to the file system of `path`.
///
/// # Errors
/// When `path` is missing or not accessible.
pub fn free_bytes(path: &Path) -> nix::Result<u64> {
    nix::sys::statvfs::statvfs(path).map(|stat| bytes(stat.blocks_available(), stat.fragment_size()))
}

/// Block counts have 32 bits on macOS and 64 on Linux.
fn bytes(blocks: impl Into<u64>, block_bytes: impl Into<u64>) -> u64 {
    blocks.into().saturating_mul(block_bytes.into())
}
