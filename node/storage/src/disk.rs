//! Measures free disk space, recognises errors that may pass, and steers the page cache.

use std::fs::File;
use std::path::Path;

use nix::errno::Errno;

/// How much paced work writes or frees at once. An fsync of the log may wait for that long.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;

/// Why a data directory cannot be locked.
pub(crate) const IN_USE: &str = "in use by another process";
/// Something is used up, busy or out of reach.
const PASSING: [Errno; 15] = {
    use Errno::{
        EAGAIN, EBUSY, EDQUOT, EFBIG, EHOSTDOWN, EINTR, EIO, EMFILE, ENFILE, ENOLCK, ENOMEM, ENOSPC,
        ENOTCONN, ESTALE, ETIMEDOUT,
    };
    [
        ENOSPC, EDQUOT, EFBIG, EMFILE, ENFILE, ENOMEM, ENOLCK, EAGAIN, EBUSY, EINTR, EIO, ETIMEDOUT, ESTALE,
        ENOTCONN, EHOSTDOWN,
    ]
};

/// Whether an error's `message` names a cause that may pass, and so says nothing about the stored data.
///
/// It goes by the text, because nothing else of an [`std::io::Error`] survives a panic, sled or Raft.
pub fn may_pass(message: &str) -> bool {
    let is_named = |code: i32| {
        message.contains(&format!("(os error {code})")) || message.contains(&format!("Os {{ code: {code},"))
    };
    message.contains(IN_USE) || PASSING.into_iter().any(|errno| is_named(errno as i32))
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passing_cause_is_recognised_in_both_forms_of_an_error() {
        let lasting = [Errno::ENOENT, Errno::ENOTDIR, Errno::EACCES, Errno::EPERM, Errno::EROFS];
        for errno in PASSING.into_iter().chain(lasting) {
            let error = std::io::Error::from(errno);
            for message in [format!("write x: {error}. More"), format!("Io({error:?})")] {
                assert_eq!(may_pass(&message), !lasting.contains(&errno), "{message}");
            }
        }
        assert!(!may_pass("runs.json is damaged"));
    }
}
