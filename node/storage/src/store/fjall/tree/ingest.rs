//! Writes sorted records straight into a table, compressed like those of a compaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use lsm_tree::{AbstractTree as _, AnyTree};

use super::{Tree, stored};
use crate::store::value::{self, WHOLE};
use crate::store::{Batch, Sorted, StoreError};

/// The keys must ascend. The tables become visible and durable together.
fn ingest<'a>(
    tree: &AnyTree,
    changes: impl IntoIterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
) -> lsm_tree::Result<()> {
    let mut ingestion = tree.ingestion()?;
    for (key, value) in changes {
        match value {
            Some(value) => ingestion.write(stored(key), value::encode(WHOLE, key, value))?,
            None => ingestion.write_tombstone(stored(key))?,
        }
    }
    ingestion.finish()
}

fn changes_of(batch: &Batch) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
    batch.changes.iter().map(|(key, value)| (key, value))
}

impl Tree {
    /// Writes a batch of `bytes` that is too large for a memtable, which would need a copy of all of it (I8).
    pub(super) fn insert_as_table(&self, batch: &Batch, bytes: u64) -> Result<(), StoreError> {
        // The last change of a key replaces the earlier ones.
        let mut changes = BTreeMap::new();
        changes.extend(changes_of(batch));
        let excluded = (self.flushing.lock(), self.writing.lock());
        self.write_memtable()?;
        let runs = self.write("apply", |open| {
            ingest(&open.tree, changes)?;
            Ok(open.tree.l0_run_count())
        })?;
        self.note_table();
        drop(excluded);
        self.slow_down(bytes, runs);
        Ok(())
    }

    /// Adds a durable table, whose records are newer than all others. A full disk fails the call, but not the tree.
    pub fn write_table(&self, records: &Sorted) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        let excluded = self.exclude_writes();
        // `lsm-tree` would flush it too, but the pool would keep counting its memory.
        self.write_memtable()?;
        self.with_tree(|tree| Ok(ingest(tree, changes_of(records.batch()))?))?;
        drop(excluded);
        // A table that overlaps no other moves to the last level unchanged. After the next flush it might be rewritten.
        // The tree keeps a failure for its next call.
        let _ = self.compact_step();
        Ok(())
    }
}
