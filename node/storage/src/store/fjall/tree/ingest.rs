//! Writes sorted records straight into a table, compressed like those of a compaction.

use super::{Tree, stored};
use crate::store::value::{self, WHOLE};
use crate::store::{Sorted, StoreError};

impl Tree {
    /// Adds a durable table, whose records are newer than all others. A full disk fails the call, but not the tree.
    pub fn write_table(&self, records: &Sorted) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        let excluded = self.exclude_writes();
        // `lsm-tree` would flush it too, but the pool would keep counting its memory.
        self.write_memtable()?;
        self.with_tree(|tree| {
            let mut ingestion = tree.ingestion()?;
            for (key, value) in &records.batch().changes {
                ingestion
                    .write(stored(key), value::encode(WHOLE, key, value.as_deref().unwrap_or_default()))?;
            }
            Ok(ingestion.finish()?)
        })?;
        drop(excluded);
        // A table that overlaps no other moves to the last level unchanged. After the next flush it might be rewritten.
        // The tree keeps a failure for its next call.
        let _ = self.compact_step();
        Ok(())
    }
}
