//! Rewrites a tree for a purge. One compaction merges all tables, which drops deleted and overwritten entries. The purge
//! ends only once the replaced tables are deleted, and a running scan can delay that.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, thread};

use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{AbstractTree, AnyTree, SequenceNumberCounter};

use super::{Open, Tree};
use crate::disk::PIECE_BYTES;
use crate::keeper::entries;
use crate::store::fjall::shrink;
use crate::store::purge::{no_room, not_yet};
use crate::store::{OldFiles, Pace, Space as _, StoreError};

/// How long a purge waits for the scans that keep replaced tables.
const SCANS_TIMEOUT: Duration = Duration::from_secs(30);
const SCANS_POLL: Duration = Duration::from_millis(2);
/// A hurried purge rests once for so many bytes, because only a rest tells it of a cancellation.
const HURRIED_PIECE_BYTES: u64 = 64 << 20;

/// Spreads the writes and syncs of a purge's compaction over time.
pub(super) struct PurgePacer {
    pace: Arc<Pace>,
    tables_dir: PathBuf,
    /// The tree's counter of table ids. A table's file is named after its id.
    next_table: SequenceNumberCounter,
    unsynced_bytes: AtomicU64,
    is_hurried: AtomicBool,
}

impl PurgePacer {
    /// Call it for each entry, with the entry's size. It syncs the new table in small pieces. `lsm-tree` would sync only
    /// whole tables, which delays the log's syncs, and it syncs the last table while it keeps readers out.
    ///
    /// A cancelled purge fails with `Interrupted` at the end of its piece, which abandons the compaction.
    pub fn before_write(&self, bytes: usize) -> io::Result<()> {
        let is_hurried = self.is_hurried.load(Relaxed);
        let piece_bytes = if is_hurried { HURRIED_PIECE_BYTES } else { PIECE_BYTES };
        if self.unsynced_bytes.fetch_add(bytes as u64, Relaxed) >= piece_bytes {
            self.unsynced_bytes.store(0, Relaxed);
            self.sync_newest_table()?;
            let may_go_on = if is_hurried { self.pace.step_hurriedly() } else { self.pace.step() };
            if !may_go_on {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "the purge was paused or cancelled"));
            }
        } else if !is_hurried {
            self.pace.step();
        }
        Ok(())
    }

    /// Makes the rest of the compaction run at nearly full speed.
    pub fn hurry(&self) {
        self.is_hurried.store(true, Relaxed);
    }

    /// After a flush, the newest table is the flush's until the compaction begins its next table. Syncing the wrong table
    /// is harmless, because these syncs serve only latency and not durability.
    fn sync_newest_table(&self) -> io::Result<()> {
        let newest = self.next_table.get().saturating_sub(1);
        let Ok(table) = File::open(self.tables_dir.join(newest.to_string())) else { return Ok(()) };
        table.sync_data()
    }
}

impl Tree {
    /// [`Self::rewrite`] at a pace and within `room` bytes. It also waits until the replaced files are gone.
    pub fn purge(&self, room: u64, pace: &Arc<Pace>) -> Result<(), StoreError> {
        self.flush()?;
        let fits = self.read("measure", |Open { tree, .. }| {
            Ok(tree.disk_space() <= room || shrink::compaction_gains(tree, room)?.is_some())
        })?;
        if !fits {
            return Err(no_room(self.id, self.table_bytes()));
        }
        let compacting = self.compacting.lock();
        // A table that a flush is still writing would be listed but not merged, and would never go away.
        let flushing = self.flushing.lock();
        let tables_dir = self.dir().join(TABLES_FOLDER);
        // The directory also has the tables that an earlier compaction has replaced and that a scan still keeps.
        let old_tables: Vec<PathBuf> = entries(&tables_dir).collect();
        drop(flushing);
        let held = OldFiles::hold(&tables_dir);
        let merged = self.merge_all_paced(&tables_dir, pace);
        drop(compacting);
        merged?;
        self.wait_until_deleted(&old_tables, pace)?;
        held.free(pace);
        Ok(())
    }

    /// The caller holds the `compacting` lock, so that no other compaction is paced by mistake.
    fn merge_all_paced(&self, tables_dir: &Path, pace: &Arc<Pace>) -> Result<(), StoreError> {
        let next_table = self.read("compact", |open| match &open.tree {
            AnyTree::Standard(tree) => Ok(tree.table_id_counter.clone()),
            AnyTree::Blob(tree) => Ok(tree.index.table_id_counter.clone()),
        })?;
        let pacer = PurgePacer {
            pace: Arc::clone(pace),
            tables_dir: tables_dir.to_owned(),
            next_table,
            unsynced_bytes: AtomicU64::new(0),
            is_hurried: AtomicBool::new(false),
        };
        self.control.pacer.store(Some(Arc::new(pacer)));
        let merged = self.merge_all();
        self.control.pacer.store(None);
        merged
    }

    /// `lsm-tree` deletes a replaced table only when the last scan that uses it has ended.
    fn wait_until_deleted(&self, tables: &[PathBuf], pace: &Pace) -> Result<(), StoreError> {
        let deadline = Instant::now() + SCANS_TIMEOUT;
        while tables.iter().any(|table| table.exists()) {
            if Instant::now() > deadline || !pace.step() {
                return Err(not_yet(self.id, "a scan still uses its old files"));
            }
            thread::sleep(SCANS_POLL);
        }
        Ok(())
    }
}
