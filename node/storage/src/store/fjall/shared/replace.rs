//! Replaces single tables with copies that lack some entries, which fjall has no call for.
//!
//! A copy is written beside the tables, under a new id. The database is then closed, its table list is changed
//! atomically, and it is reopened. fjall deletes the tables that are not listed, so a crash leaves the old or the new.
//! Calls wait meanwhile, and scans continue where they were.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fjall::AbstractTree;
use lsm_tree::table::Writer;
use lsm_tree::{InternalValue, Table, TableId};
use parking_lot::RwLockWriteGuard;

use super::manifest::{self, Listed};
use super::{Fault, Open, Store};
use crate::store::damage::catch_panic;
use crate::store::files::failed;
use crate::store::{StoreError, unsynced};

/// How long new calls are held up to let the running ones end, and the pause before that is tried again.
const HOLD_UP: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(300);
/// Closing waits for compactions, so a moment without one is preferred for this long.
const COMPACTIONS_TIMEOUT: Duration = Duration::from_secs(10);
const CALLS_TIMEOUT: Duration = Duration::from_secs(60);

/// A durable copy of a table.
pub(super) struct Replacement {
    old: Listed,
    new: Listed,
    file: Unlisted,
}

/// A file that is deleted unless it gets into the table list.
struct Unlisted(Option<PathBuf>);

impl Drop for Unlisted {
    fn drop(&mut self) {
        // Otherwise fjall deletes it at the next opening.
        let _ = self.0.as_ref().map(fs::remove_file);
    }
}

impl Open {
    /// Newest level first.
    pub fn table_ids(&self) -> Vec<TableId> {
        self.data.tree.current_version().iter_tables().map(Table::id).collect()
    }

    /// `None` once a compaction has replaced it.
    pub fn table(&self, id: TableId) -> Option<Table> {
        self.data.tree.current_version().iter_tables().find(|table| table.id() == id).cloned()
    }

    /// Writes a replacement for `table` with these of its entries.
    pub fn write_table(
        &self,
        table: &Table,
        entries: impl Iterator<Item = Result<InternalValue, Fault>>,
    ) -> Result<Replacement, Fault> {
        let id = self.data.tree.get_next_table_id();
        let path = table.path.with_file_name(id.to_string());
        let mut writer = Writer::new(path.clone(), id, 0)?
            .use_data_block_compression(table.metadata.data_block_compression);
        let (file, mut entries) = (Unlisted(Some(path)), entries.peekable());
        if entries.peek().is_none() {
            // A table cannot be empty. This key is removed or in a gap, like all its others.
            writer.write(InternalValue::new_tombstone(table.metadata.key_range.min().clone(), 0))?;
        }
        for entry in entries {
            writer.write(entry?)?;
        }
        let (id, checksum) = writer.finish()?.ok_or_else(|| "the copy of a table is empty".to_owned())?;
        let old = Listed { id: table.id(), checksum: table.checksum().into_u128() };
        Ok(Replacement { old, new: Listed { id, checksum: checksum.into_u128() }, file })
    }
}

impl Store {
    /// The caller has held `replacing` since before it wrote the copies. A failure can leave the database closed,
    /// which stops the node.
    pub fn replace(&self, mut copies: Vec<Replacement>) -> Result<(), StoreError> {
        let refused = |detail: &str| StoreError::Engine {
            operation: "replace tables",
            space: "any".to_owned(),
            detail: detail.to_owned(),
        };
        let mut slot = self.wait_for_calls().ok_or_else(|| refused("a call did not end"))?;
        let tables: Vec<_> = copies.iter().map(|copy| copy.old.id).collect();
        if slot.as_ref().is_some_and(|open| open.lacks_more_than(&tables)) {
            return Err(refused("the database has lost files, and would not open again"));
        }
        let old = slot.take().ok_or_else(|| refused("the database is closed"))?;
        let (keyspace, had_failed) = (old.data.path().to_owned(), old.check().is_err());
        let newest = old.data.tree.get_highest_memtable_seqno();
        catch_panic(|| drop(old)).map_err(|panicked| refused(&panicked))?;
        if had_failed {
            // An fsync may have failed too.
            rewrite_journals(&self.dir)?;
        }
        copies.iter_mut().for_each(|copy| copy.file.0 = None);
        manifest::replace(&keyspace, copies.iter().map(|copy| (copy.old, copy.new)))?;
        let open = Open::new(&self.dir, self.cache_bytes)?;
        // Only a start can replay what a damaged journal has lost.
        if open.data.tree.get_highest_seqno() < newest {
            return Err(refused("the journal has lost writes"));
        }
        *slot = Some(open);
        Ok(())
    }

    pub fn wait_for_calls(&self) -> Option<RwLockWriteGuard<'_, Option<Open>>> {
        let started = Instant::now();
        while started.elapsed() < CALLS_TIMEOUT {
            let compacts =
                self.open.read().as_ref().is_some_and(|open| open.database.active_compactions() > 0);
            if (!compacts || started.elapsed() > COMPACTIONS_TIMEOUT)
                && let Some(slot) = self.open.try_write_for(HOLD_UP)
            {
                return Some(slot);
            }
            std::thread::sleep(PAUSE);
        }
        None
    }
}

fn rewrite_journals(dir: &Path) -> Result<(), StoreError> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let path = entry.map_err(failed("list", dir))?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            unsynced::rewrite(&path).map_err(failed("rewrite", &path))?;
        }
    }
    Ok(())
}
