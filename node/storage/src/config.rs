//! The node's settings for its log and its engine.

use std::time::Duration;

use borough_proto::wire::StorageEngine;
use garde::Validate;
use serde::{Deserialize, Serialize};

/// Which storage engine keeps the documents. A cluster may mix them, so it can change over node by node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EngineKind {
    #[default]
    Sled,
    Fjall,
}

impl EngineKind {
    pub const ALL: [Self; 2] = [Self::Sled, Self::Fjall];

    pub fn name(self) -> &'static str {
        self.to_wire().name()
    }

    pub fn to_wire(self) -> StorageEngine {
        match self {
            Self::Sled => StorageEngine::Sled,
            Self::Fjall => StorageEngine::Fjall,
        }
    }

    pub fn from_wire(engine: StorageEngine) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.to_wire() == engine)
    }
}

/// The write-ahead log.
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct LogConfig {
    /// Size of a segment file, in bytes.
    #[garde(range(min = 1 << 20, max = 1 << 30))]
    pub segment_bytes: u64,
    /// Log bytes of one shard after which its engine is flushed and its log purged. One that rests is purged sooner.
    #[garde(range(min = 1 << 16))]
    pub purge_after_bytes: u64,
    /// Recent entries kept in memory, over all shards, in bytes.
    #[garde(range(min = 1 << 20))]
    pub cache_bytes: u64,
    /// A flush that takes longer ends the process: a disk that hangs must not hold leases (I1).
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<1000>))]
    pub flush_deadline: Duration,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 32 << 20,
            purge_after_bytes: 8 << 20,
            cache_bytes: 64 << 20,
            flush_deadline: Duration::from_secs(20),
        }
    }
}

/// The sizes of fjall's write path, which follow the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FjallSizes {
    /// A memtable of this size is flushed. Most are flushed sooner, so that the log can be purged.
    pub memtable_bytes: u64,
    /// Above this total, the largest memtable is flushed.
    pub memtables_bytes: u64,
    /// Above this total, which includes those that are being flushed, writers wait.
    pub held_bytes_max: u64,
    /// Tables grow with their tree up to this size. Each takes a file descriptor.
    pub table_bytes_max: u64,
    /// As many others flush.
    pub compaction_threads: usize,
}

impl FjallSizes {
    /// For 2 to 4 GiB of memory.
    pub const STANDARD: Self = Self {
        memtable_bytes: 32 << 20,
        memtables_bytes: 96 << 20,
        held_bytes_max: 160 << 20,
        table_bytes_max: 16 << 20,
        compaction_threads: 2,
    };
}

/// Validates a setting that is a duration.
pub fn at_least<const MILLIS: u64>(duration: &Duration, (): &()) -> garde::Result {
    let min = Duration::from_millis(MILLIS);
    if *duration < min { Err(garde::Error::new(format!("must be at least {min:?}"))) } else { Ok(()) }
}
