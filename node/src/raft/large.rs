//! The limit that grows with a shard, because the transfer of its snapshot takes longer.

/// The log that a follower lacks is kept up to one part in this many of the shard, and of the spare disk space.
const LAG_SHARD_PARTS: u64 = 16;
const LAG_DISK_PARTS: u64 = 4;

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
    fn only_a_fast_growing_log_is_kept_longer_and_never_fills_the_disk() {
        assert_eq!([100 * GIB, GIB, 0].map(|spare| lag_bytes_max(16 * GIB, true, spare)), [GIB, GIB / 4, 0]);
        assert_eq!(lag_bytes_max(16 * GIB, false, 100 * GIB), 0);
    }
}
