//! Makes sled use `fsync`.
//!
//! On Linux, sled takes a successful `sync_file_range` as proof that data is durable, and then reuses the segments
//! that held the older copies. That call flushes neither the disk's cache nor file metadata, so a power loss can keep
//! the overwrite and lose the newer copy. sled has no setting for this, but falls back to `fsync` on `ENOSYS`.

use std::ffi::{c_int, c_uint};

use nix::errno::Errno;

/// Replaces the C library's function in this program. Only sled calls it.
#[expect(unsafe_code, reason = "the signature is the C library's, and the function touches no memory")]
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(_fd: c_int, _offset: i64, _bytes: i64, _flags: c_uint) -> c_int {
    Errno::ENOSYS.set();
    -1
}
