//! The in-memory engine, with a hook that can count, delay or fail the calls of its spaces.

use std::fmt;
use std::sync::Arc;

use borough_node_storage::store::{Batch, Engine, KeyRange, MemoryEngine, Scan, Space, SpaceId, StoreError};
use bytes::Bytes;

/// A call of a space.
#[derive(Clone, Copy)]
pub enum Call<'a> {
    Get(&'a [u8]),
    Scan,
    Apply,
    Flush(SpaceId),
}

type Hook = Arc<dyn Fn(Call<'_>) -> Result<(), StoreError> + Send + Sync>;

/// An engine that runs `hook` before each call of a space. The hook's error fails the call.
pub fn engine(hook: impl Fn(Call<'_>) -> Result<(), StoreError> + Send + Sync + 'static) -> Arc<dyn Engine> {
    Arc::new(HookedEngine { memory: MemoryEngine::new(), hook: Arc::new(hook) })
}

struct HookedEngine {
    memory: MemoryEngine,
    hook: Hook,
}

struct HookedSpace {
    space: Arc<dyn Space>,
    id: SpaceId,
    hook: Hook,
}

impl fmt::Debug for HookedEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.memory.fmt(f)
    }
}

impl fmt::Debug for HookedSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.space.fmt(f)
    }
}

impl Engine for HookedEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        Ok(Arc::new(HookedSpace { space: self.memory.open_space(id)?, id, hook: Arc::clone(&self.hook) }))
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        self.memory.spaces()
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        self.memory.drop_space(id)
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.memory.disk_bytes()
    }
}

impl Space for HookedSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        (self.hook)(Call::Get(key))?;
        self.space.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if let Err(error) = (self.hook)(Call::Scan) {
            return Box::new(std::iter::once(Err(error)));
        }
        self.space.scan(range, reverse)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        (self.hook)(Call::Apply)?;
        self.space.apply(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        (self.hook)(Call::Flush(self.id))?;
        self.space.flush()
    }
}
