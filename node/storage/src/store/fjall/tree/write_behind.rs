//! Syncs new tables in small pieces while they are written. `lsm-tree` syncs only whole tables, and every sync of the log
//! would wait for that.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

use lsm_tree::AbstractTree as _;
use lsm_tree::TableId;
use lsm_tree::file::TABLES_FOLDER;

use super::Open;
use crate::store::fjall::Fault;

const POLL: Duration = Duration::from_millis(4);
const PIECE_BYTES: u64 = 512 << 10;
/// A flush and a compaction may each be writing one of so many newest tables.
const NEWEST_TABLES: u64 = 4;

impl Open {
    /// Runs `work`, which writes tables, beside a thread that syncs them.
    pub(super) fn writing_behind<T>(&self, work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
        let (first, (working, ended)) = (self.tree.next_table_id(), mpsc::sync_channel::<()>(0));
        let sync = move || -> io::Result<()> {
            let mut synced = BTreeMap::new();
            while ended.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                self.sync_pieces(first, &mut synced)?;
            }
            Ok(())
        };
        thread::scope(|scope| {
            // Without the thread, the tables are still synced at their ends.
            let syncing = thread::Builder::new().name("fjall-sync".to_owned()).spawn_scoped(scope, sync);
            let result = work();
            drop(working);
            let synced = syncing.ok().and_then(|thread| thread.join().ok()).transpose();
            result.and_then(|done| Ok(synced.map(|_| done)?))
        })
    }

    /// `synced` has the length of each table at its last sync.
    fn sync_pieces(&self, first: TableId, synced: &mut BTreeMap<TableId, u64>) -> io::Result<()> {
        let next = self.tree.next_table_id();
        for id in first.max(next.saturating_sub(NEWEST_TABLES))..next {
            let Ok(table) = File::open(self.dir().join(TABLES_FOLDER).join(id.to_string())) else { continue };
            let (bytes, before) =
                (table.metadata().map_or(0, |file| file.len()), synced.entry(id).or_default());
            if bytes >= *before + PIECE_BYTES {
                *before = bytes;
                table.sync_data()?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lsm_tree::AnyTree;

    use super::*;
    use crate::config::FjallSizes;
    use crate::store::Engine as _;
    use crate::store::fjall::FjallEngine;
    use crate::store::tests::id;

    #[test]
    fn a_growing_table_is_synced_once_for_each_piece() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), 0, FjallSizes::STANDARD).unwrap();
        let _space = engine.open_space(id(1, 0)).unwrap();
        let open = engine.trees()[0].open.load_full().unwrap();
        let AnyTree::Standard(tree) = &open.tree else { panic!("values stay in the tables") };
        let (id, mut synced) = (tree.table_id_counter.next(), BTreeMap::new());
        let table = File::create(open.dir().join(TABLES_FOLDER).join(id.to_string())).unwrap();
        for (bytes, expected) in
            [(PIECE_BYTES - 1, 0), (PIECE_BYTES, PIECE_BYTES), (PIECE_BYTES + 1, PIECE_BYTES)]
        {
            table.set_len(bytes).unwrap();
            open.sync_pieces(id, &mut synced).unwrap();
            assert_eq!(synced[&id], expected);
        }
    }
}
