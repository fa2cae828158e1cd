//! The limits that grow with a shard, because the transfer of its snapshot takes longer.

/// A scan of this much data has the usual overlay.
const OVERLAY_PER_BYTES: u64 = 1 << 30;
/// An overlay grows to at most one part in this many of the memory.
const MEMORY_PARTS: u64 = 4;
/// The log that a follower lacks is kept up to one part in this many of the shard, and of the spare disk space.
const LAG_SHARD_PARTS: u64 = 16;
const LAG_DISK_PARTS: u64 = 4;

/// The multiple of `overlay_bytes` for a scan of `data_bytes`. The overlay gets every key that is written ahead of the
/// scan. With a fixed limit, a large shard could never be repaired under writes that a small one copes with.
pub(super) fn overlay_factor(
    data_bytes: u64,
    overlay_bytes: u64,
    memory: impl FnOnce() -> Option<u64>,
) -> u64 {
    let wanted = data_bytes.div_ceil(OVERLAY_PER_BYTES);
    if wanted <= 1 {
        return 1;
    }
    let affordable = memory().map_or(u64::MAX, |bytes| bytes / MEMORY_PARTS / overlay_bytes.max(1));
    wanted.min(affordable).max(1)
}

/// How much log a leader keeps for a follower that is away. If the log `grows_fast`, a few seconds of a restart would
/// otherwise cost a copy of all data.
pub(super) fn lag_bytes_max(data_bytes: u64, grows_fast: bool, spare_disk_bytes: u64) -> u64 {
    if grows_fast { (data_bytes / LAG_SHARD_PARTS).min(spare_disk_bytes / LAG_DISK_PARTS) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn an_overlay_grows_with_the_shard_as_far_as_the_memory_allows() {
        let factor = |data_bytes, memory| overlay_factor(data_bytes, 64 << 20, || memory);
        assert_eq!([0, GIB, 4 * GIB, 16 * GIB].map(|bytes| factor(bytes, Some(16 * GIB))), [1, 1, 4, 16]);
        assert_eq!([Some(GIB), Some(1), None].map(|memory| factor(16 * GIB, memory)), [4, 1, 16]);
    }

    #[test]
    fn only_a_fast_growing_log_is_kept_longer_and_never_fills_the_disk() {
        assert_eq!([100 * GIB, GIB, 0].map(|spare| lag_bytes_max(16 * GIB, true, spare)), [GIB, GIB / 4, 0]);
        assert_eq!(lag_bytes_max(16 * GIB, false, 100 * GIB), 0);
    }
}
