//! The disk space below `limits.disk-free-bytes-min` that a follower may use to make its shard readable again.

use std::path::Path;

/// Enough for new log segments and a flush of the engine's write buffer, however high the limit is.
const FLOOR_BYTES_MAX: u64 = 128 << 20;

/// Whether more than half of `limit`, or more than [`FLOOR_BYTES_MAX`], is free in `dir`. Asks the file system each time,
/// because catching up can use the reserve between two periodic checks.
pub fn has_reserve(dir: &Path, limit: u64) -> bool {
    let floor = (limit / 2).min(FLOOR_BYTES_MAX);
    crate::disk::free_bytes(dir).is_ok_and(|free| free > floor)
}
