//! Notices damage in a space, whichever caller meets it.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::{Batch, KeyRange, Scan, Sorted, Space, StoreError, Visited, Visitor};

/// Keeps the first damage that was found in one replica.
#[derive(Debug, Clone, Default)]
pub struct DamageLatch(Arc<OnceLock<String>>);

impl DamageLatch {
    pub fn set(&self, damage: &impl Display) {
        self.0.get_or_init(|| damage.to_string());
    }

    pub fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    fn watch<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(error @ StoreError::Damaged { .. }) = &result {
            self.set(error);
        }
        result
    }
}

/// A space that sets a latch before it returns [`StoreError::Damaged`].
#[derive(Debug)]
pub struct Watched {
    space: Arc<dyn Space>,
    latch: DamageLatch,
}

impl Watched {
    pub fn wrap(space: Arc<dyn Space>, latch: &DamageLatch) -> Arc<dyn Space> {
        Arc::new(Self { space, latch: latch.clone() })
    }
}

impl Space for Watched {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.latch.watch(self.space.get(key))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.space.scan(range, reverse).map(|item| self.latch.watch(item)))
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        self.latch.watch(self.space.visit(range, reverse, visitor))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.latch.watch(self.space.apply(batch))
    }

    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        self.latch.watch(self.space.ingest(records))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.latch.watch(self.space.flush())
    }

    fn drain_due(&self) -> bool {
        self.space.drain_due()
    }

    fn drain(&self) -> Result<u64, StoreError> {
        self.latch.watch(self.space.drain())
    }

    fn compaction_debt(&self) -> f64 {
        self.space.compaction_debt()
    }
}
