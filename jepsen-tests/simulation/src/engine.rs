//! An engine that can become slow, as when the data has outgrown the memory.
//!
//! It remembers the keys that were used last, as a page cache would, and any other key costs a read from the disk. Work on
//! a blocking thread then ends that much later. A read on the runtime's own thread stops the whole process.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use borough_node::base::blocking::SIMULATED_WAIT;
use borough_node_storage::store::{Batch, Engine, KeyRange, MemoryEngine, Scan, Space, SpaceId, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::system;

/// A scan gets this many records from one read.
const RECORDS_PER_READ: u32 = 16;

/// A slow disk, and the small cache in front of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowReads {
    pub latency: Duration,
    /// How many reads the disk serves at once.
    pub depth: u32,
    pub cached_keys: usize,
}

type Key = (SpaceId, Bytes);

/// The default is a disk whose reads take no time.
#[derive(Debug, Default)]
pub struct Disk {
    slow: Option<SlowReads>,
    /// When each cached key is, or was, loaded.
    cached: BTreeMap<Key, Duration>,
    oldest_first: VecDeque<Key>,
    /// When the disk has served the reads that it has got so far.
    idle_at: Duration,
}

impl Disk {
    /// With an empty cache.
    pub fn new(slow: Option<SlowReads>) -> Self {
        Self { slow, ..Self::default() }
    }

    /// Lets the caller wait for `key`, which shares its read with `records` others at most.
    fn read(&mut self, space: SpaceId, key: &[u8], records: u32) {
        let Some(slow) = self.slow else { return };
        let (key, latency) = ((space, Bytes::copy_from_slice(key)), slow.latency / records);
        let now = Duration::from_nanos(system::now_ns());
        let asked_at = now + SIMULATED_WAIT.get();
        let loaded_at = self.cached.get(&key).copied().unwrap_or_else(|| {
            self.idle_at = self.idle_at.max(now) + latency / slow.depth;
            self.idle_at.max(asked_at + latency)
        });
        self.keep(key, loaded_at);
        SIMULATED_WAIT.set(loaded_at.max(asked_at) - now);
    }

    fn keep(&mut self, key: Key, loaded_at: Duration) {
        let Some(slow) = self.slow else { return };
        if self.cached.insert(key.clone(), loaded_at).is_none() {
            self.oldest_first.push_back(key);
        }
        if self.oldest_first.len() > slow.cached_keys
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.cached.remove(&oldest);
        }
    }
}

#[derive(Debug, Default)]
pub struct DiskEngine {
    pub data: MemoryEngine,
    pub disk: Arc<Mutex<Disk>>,
    /// How long it takes to store a snapshot. This stands in for shards that are too large to simulate.
    pub copy_time: Mutex<Duration>,
}

impl Engine for DiskEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let is_staged = id.generation > 0 && !self.data.spaces()?.contains(&id);
        let first_write = Mutex::new(if is_staged { *self.copy_time.lock() } else { Duration::ZERO });
        Ok(Arc::new(DiskSpace {
            id,
            data: self.data.open_space(id)?,
            disk: Arc::clone(&self.disk),
            first_write,
        }))
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        self.data.spaces()
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        self.data.drop_space(id)
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.data.disk_bytes()
    }
}

#[derive(Debug)]
struct DiskSpace {
    id: SpaceId,
    data: Arc<dyn Space>,
    disk: Arc<Mutex<Disk>>,
    /// How long that takes.
    first_write: Mutex<Duration>,
}

impl Space for DiskSpace {
    /// A missing key costs nothing, as with a Bloom filter.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.data.get(key)?.inspect(|_| self.disk.lock().read(self.id, key, 1)))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.data.scan(range, reverse).inspect(|record| {
            if let Ok((key, _)) = record {
                self.disk.lock().read(self.id, key, RECORDS_PER_READ);
            }
        }))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        SIMULATED_WAIT.set(SIMULATED_WAIT.get() + std::mem::take(&mut *self.first_write.lock()));
        let mut disk = self.disk.lock();
        batch.changes.iter().for_each(|(key, _)| disk.keep((self.id, key.clone()), Duration::ZERO));
        self.data.apply(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.data.flush()
    }
}
