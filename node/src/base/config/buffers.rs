//! The sizes of the node's buffers, which follow the planned memory.
//!
//! From 2 to 4 GiB they have their standard sizes. With 1 GiB they take about a fifth of the memory together, and below
//! that they shrink in proportion. Above 4 GiB only those grow that save compactions.

use borough_node_storage::config::FjallSizes;

use super::{Config, LimitsConfig, LogConfig, memory};

const MIB: u64 = 1 << 20;
/// With less, the buffers would be too small for their settings, and for ordinary requests.
const MEMORY_MIB_MIN: u64 = 256;
const SMALL_MIB: u64 = 1024;
const STANDARD_MIB_MIN: u64 = 2048;
const STANDARD_MIB_MAX: u64 = 4096;
/// Larger buffers would save little more, and a restart would replay more of the log.
const MEMORY_MIB_MAX: u64 = 4 * STANDARD_MIB_MAX;
/// Beyond the standard number, each thread for compactions needs this many CPUs.
const CPUS_PER_COMPACTION: usize = 4;
/// The program, its connections, Raft's copies of entries, chunks in flight and the queues' windows.
const PROCESS_BYTES: u64 = 150 * MIB;
/// The one entry that may exceed apply's pool: the most documents that a request patches, and their change records.
const LARGE_ENTRY_BYTES: u64 = 120 * MIB;

/// A planned memory, in MiB.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Buffers(u64);

impl Buffers {
    pub(crate) const STANDARD: Self = Self(STANDARD_MIB_MAX);

    fn for_memory(bytes: u64) -> Self {
        Self((bytes / MIB).clamp(MEMORY_MIB_MIN, MEMORY_MIB_MAX))
    }

    /// The size of something that is `small` with 1 GiB, and never above `standard`.
    fn shrunk(self, small: u64, standard: u64) -> u64 {
        if self.0 <= SMALL_MIB {
            return small * self.0 / SMALL_MIB;
        }
        let above = self.0.min(STANDARD_MIB_MIN) - SMALL_MIB;
        small + (standard - small) * above / (STANDARD_MIB_MIN - SMALL_MIB)
    }

    /// The size of something that is never below `standard`.
    fn grown(self, standard: u64) -> u64 {
        standard * self.0.max(STANDARD_MIB_MAX) / STANDARD_MIB_MAX
    }

    pub(crate) fn fjall(self, cpus: usize) -> FjallSizes {
        let standard = FjallSizes::STANDARD;
        let threads = self.grown(standard.compaction_threads as u64) as usize;
        FjallSizes {
            memtable_bytes: self.grown(self.shrunk(24 * MIB, standard.memtable_bytes)),
            memtables_bytes: self.grown(self.shrunk(40 * MIB, standard.memtables_bytes)),
            held_bytes_max: self.grown(self.shrunk(56 * MIB, standard.held_bytes_max)),
            table_bytes_max: self.grown(standard.table_bytes_max),
            compaction_threads: threads.min(cpus / CPUS_PER_COMPACTION).max(standard.compaction_threads),
        }
    }

    /// How many overwritten bytes a scan keeps in memory. The rest goes to disk.
    pub(crate) fn overlay_bytes_max(self) -> u64 {
        self.shrunk(8 * MIB, 64 * MIB)
    }

    /// The memory in which all incoming snapshots sort their records. Writing their tables takes half as much again.
    pub(crate) fn incoming_snapshots_bytes(self) -> u64 {
        self.shrunk(16 * MIB, 64 * MIB)
    }

    /// The pool from which all shards take the memory to apply entries.
    pub(crate) fn apply_bytes(self) -> u64 {
        self.grown(self.shrunk(8 * MIB, 64 * MIB))
    }

    /// How many full windows of queues a shard keeps besides the one in use.
    pub(crate) fn other_windows(self) -> usize {
        self.shrunk(3, 15) as usize
    }
}

impl Config {
    pub(crate) fn buffers(&self) -> Buffers {
        Buffers::for_memory(self.planned_memory_bytes())
    }

    /// `threads`, with 0 resolved.
    pub(crate) fn cpus(&self) -> usize {
        match self.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        }
    }

    /// The memory that the process may take under load, by the estimate in the manual's page on sizing.
    fn peak_memory_bytes(&self) -> u64 {
        let (buffers, limits) = (self.buffers(), &self.limits);
        let caches = self.effective_cache_bytes().saturating_add(self.effective_engine_cache_bytes() / 4 * 5);
        let engine = buffers.fjall(self.cpus()).held_bytes_max / 4 * 5 + 3 * buffers.overlay_bytes_max();
        let writes = [self.log.cache_bytes, limits.proposed_bytes_max, limits.engine_buffer_bytes_max];
        let snapshots = buffers.incoming_snapshots_bytes() / 2 * 3;
        let apply = buffers.apply_bytes() + LARGE_ENTRY_BYTES;
        let others =
            [caches, engine, snapshots, apply, self.effective_memory_budget_bytes() as u64, PROCESS_BYTES];
        writes.into_iter().chain(others).fold(0, u64::saturating_add)
    }

    /// Says what to do if the machine is too small for these settings.
    pub fn memory_warning(&self) -> Option<String> {
        self.warning_for(memory::available()?)
    }

    fn warning_for(&self, available: u64) -> Option<String> {
        let peak = self.peak_memory_bytes();
        let remedy = if available <= SMALL_MIB * MIB / 2 {
            "give it at least 1 GiB"
        } else {
            "add memory, or lower cache-bytes, engine-cache-bytes and memory-budget-bytes"
        };
        (peak > available).then(|| {
            format!(
                "this machine or container has {} MiB of memory, but Borough may need {} MiB under load; {remedy}",
                available / MIB,
                peak / MIB
            )
        })
    }

    /// Fits the settings for buffers to the planned memory, except those whose dotted key `is_given`.
    pub fn fit_buffers(&mut self, is_given: impl Fn(&str) -> bool) {
        self.fit_to(self.buffers(), is_given);
    }

    fn fit_to(&mut self, buffers: Buffers, is_given: impl Fn(&str) -> bool) {
        let (log, limits) = (LogConfig::default(), LimitsConfig::default());
        let fit = |key: &str, setting: &mut u64, bytes: u64| {
            if !is_given(key) {
                *setting = bytes;
            }
        };
        fit("log.purge-after-bytes", &mut self.log.purge_after_bytes, buffers.grown(log.purge_after_bytes));
        fit("log.cache-bytes", &mut self.log.cache_bytes, buffers.shrunk(16 * MIB, log.cache_bytes));
        let proposed = buffers.shrunk(32 * MIB, limits.proposed_bytes_max);
        fit("limits.proposed-bytes-max", &mut self.limits.proposed_bytes_max, proposed);
        let buffered = buffers.shrunk(16 * MIB, limits.engine_buffer_bytes_max);
        fit("limits.engine-buffer-bytes-max", &mut self.limits.engine_buffer_bytes_max, buffered);
    }
}

#[cfg(test)]
mod tests {
    use garde::Validate as _;

    use super::*;

    #[test]
    fn the_settings_follow_the_memory_and_stay_valid() {
        for (memory, expected) in [
            (0, [8, 4, 8, 4]),
            (512, [8, 8, 16, 8]),
            (1024, [8, 16, 32, 16]),
            (1536, [8, 40, 48, 40]),
            (2048, [8, 64, 64, 64]),
            (4096, [8, 64, 64, 64]),
            (8192, [16, 64, 64, 64]),
            (1 << 20, [32, 64, 64, 64]),
        ] {
            let mut config = Config { data_dir: "d".into(), ..Config::default() };
            config.fit_to(Buffers::for_memory(memory * MIB), |_| false);
            config.validate().unwrap();
            let Config { log, limits, .. } = config;
            let found = [
                log.purge_after_bytes,
                log.cache_bytes,
                limits.proposed_bytes_max,
                limits.engine_buffer_bytes_max,
            ];
            assert_eq!(found.map(|bytes| bytes / MIB), expected, "{memory} MiB");
        }
    }

    #[test]
    fn only_a_machine_that_is_too_small_for_its_settings_gets_a_warning() {
        let warning = |memory: u64, cache: u64| {
            let cache = Some(cache * MIB);
            let mut config = Config { cache_bytes: cache, engine_cache_bytes: cache, ..Config::default() };
            config.fit_buffers(|_| false);
            config.warning_for(memory * MIB)
        };
        assert_eq!(warning(960, 120), None);
        assert!(warning(512, 64).unwrap().ends_with("at least 1 GiB"));
        assert!(warning(256, 32).unwrap().ends_with("at least 1 GiB"));
        assert!(warning(1024, 512).unwrap().contains("lower cache-bytes"));
    }

    #[test]
    fn incoming_snapshots_follow_the_memory() {
        let held = |memory: u64| Buffers::for_memory(memory * MIB).incoming_snapshots_bytes() / MIB;
        assert_eq!([0, 1024, 2048, 65_536].map(held), [4, 16, 64, 64]);
    }

    #[test]
    fn the_engine_follows_the_memory_and_the_cpus() {
        let fjall = |memory: u64, cpus: usize| Buffers::for_memory(memory * MIB).fjall(cpus);
        assert_eq!([fjall(2048, 1), fjall(4096, 64)], [FjallSizes::STANDARD; 2]);
        assert_eq!([512, 1024, 65_536].map(|memory| fjall(memory, 2).held_bytes_max / MIB), [28, 56, 640]);
        let large = fjall(65_536, 2);
        assert_eq!([large.memtable_bytes, large.table_bytes_max], [128 * MIB, 64 * MIB]);
        assert_eq!([2, 16, 64].map(|cpus| fjall(65_536, cpus).compaction_threads), [2, 4, 8]);
    }
}
