//! The default sizes that follow from the memory available to this process.

/// The size of each cache with 2 to 4 GiB of memory, and where the memory is unknown.
pub const STANDARD_CACHE_BYTES: u64 = 256 << 20;
/// The smallest size that both cache settings accept.
const CACHE_BYTES_MIN: u64 = 8 << 20;

/// The smaller of the machine's memory and the cgroup limits, in bytes. `None` without Linux's `/proc`.
pub fn available() -> Option<u64> {
    borough_net::load::memory::available()
}

/// The default size of each of the two caches.
///
/// A sixteenth leaves room for three nodes on one machine, for sled exceeding its cache size, and for the operating
/// system's page cache. Below 4 GiB that would be needlessly small, so it is an eighth, up to the standard size.
pub(super) fn cache_bytes(available: Option<u64>) -> u64 {
    available.map_or(STANDARD_CACHE_BYTES, |bytes| {
        (bytes / 8).clamp(CACHE_BYTES_MIN, STANDARD_CACHE_BYTES).max(bytes / 16)
    })
}

/// The available memory, or that of the machine whose default `cache_bytes` is, if that is less. An operator who lowers
/// both caches shares the machine with other services, so the other defaults must shrink too.
pub(super) fn planned(available: Option<u64>, cache_bytes: u64) -> u64 {
    let parts = if cache_bytes < STANDARD_CACHE_BYTES { 8 } else { 16 };
    cache_bytes.saturating_mul(parts).min(available.unwrap_or(u64::MAX))
}

/// As much as both caches have by default. Below 128 MiB, the largest requests would keep the smallest ones out.
pub(super) fn budget_bytes(planned: u64) -> u64 {
    (2 * cache_bytes(Some(planned))).max(128 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn small_caches_plan_for_a_small_machine() {
        for machine in [512 * MIB, 1024 * MIB, 3072 * MIB, 65_536 * MIB] {
            assert_eq!(planned(Some(machine), cache_bytes(Some(machine))), machine);
            assert_eq!(planned(Some(machine), machine / 2), machine);
        }
        assert_eq!(planned(Some(65_536 * MIB), 128 * MIB), 1024 * MIB);
        assert_eq!(planned(None, cache_bytes(None)), 4096 * MIB);
    }

    #[test]
    fn caches_grow_with_the_memory() {
        for (memory, cache) in [(0, 8), (512, 64), (1024, 128), (2048, 256), (4096, 256), (16_384, 1024)] {
            assert_eq!(cache_bytes(Some(memory * MIB)), cache * MIB, "{memory} MiB");
        }
        assert_eq!(cache_bytes(None), 256 * MIB);
    }
}
