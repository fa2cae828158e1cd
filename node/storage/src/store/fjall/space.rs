//! The handle of a fjall space. The pool's threads hold its tree too, so it is the handle's end that closes the tree.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::pool::Workers;
use super::tree::Tree;
use crate::store::{Batch, KeyRange, Scan, Sorted, Space, StoreError, Visited, Visitor};

pub(super) struct FjallSpace {
    pub tree: Arc<Tree>,
    /// The space may outlive its engine.
    _workers: Arc<Workers>,
}

impl fmt::Debug for FjallSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallSpace").field("id", &self.tree.id).finish_non_exhaustive()
    }
}

impl FjallSpace {
    pub fn new(tree: Arc<Tree>, workers: &Arc<Workers>) -> Self {
        Self { tree, _workers: Arc::clone(workers) }
    }
}

impl Drop for FjallSpace {
    fn drop(&mut self) {
        // The log replays what this fails to write.
        let _ = self.tree.write_memtable();
        self.tree.close();
    }
}

impl Space for FjallSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tree.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.tree.scan(range, reverse)
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        self.tree.visit(range, reverse, visitor)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.tree.apply(batch)
    }

    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        self.tree.write_table(&records)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.tree.flush()
    }

    fn compaction_debt(&self) -> f64 {
        self.tree.compaction_debt()
    }
}
