//! Replaces single tables with copies that lack some entries, which fjall has no call for.
//!
//! A copy is written beside the tables, under a new id. The database is then closed, its table list is changed
//! atomically, and it is reopened. fjall deletes the tables that are not listed, so a crash leaves the old or the new.
//! Calls wait meanwhile, and scans continue where they were.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fjall::AbstractTree;
use parking_lot::RwLockWriteGuard;

use super::tables::{self, Replacement};
use super::{Open, Store};
use crate::store::damage::catch_panic;
use crate::store::files::failed;
use crate::store::{StoreError, unsynced};

/// How long new calls are held up to let the running ones end, and the pause before that is tried again.
const HOLD_UP: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(300);
/// Closing waits for compactions, so a moment without one is preferred for this long.
const COMPACTIONS_TIMEOUT: Duration = Duration::from_secs(10);
const CALLS_TIMEOUT: Duration = Duration::from_secs(60);

impl Store {
    /// The caller has held `replacing` since before it wrote the copies. A failure can leave the database closed,
    /// which stops the node.
    pub fn replace(&self, copies: Vec<Replacement>) -> Result<(), StoreError> {
        let refused = |detail: &str| StoreError::Engine {
            operation: "replace tables",
            space: "any".to_owned(),
            detail: detail.to_owned(),
        };
        let mut slot = self.wait_for_calls().ok_or_else(|| refused("a call did not end"))?;
        let replaced: Vec<_> = copies.iter().map(|copy| copy.old.id).collect();
        if slot.as_ref().is_some_and(|open| open.lacks_more_than(&replaced)) {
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
        tables::list(&keyspace, copies)?;
        let open = Open::new(&self.dir, &self.cache)?;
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
