//! Rewrites a tree for a purge, at its pace.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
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

/// Paces the compaction of a purge.
pub(super) struct Paced {
    pace: Arc<Pace>,
    tables: PathBuf,
    next_table: SequenceNumberCounter,
    unsynced_bytes: AtomicU64,
}

impl Paced {
    /// Call it for each entry. `lsm-tree` syncs only whole tables, and the last one while it keeps readers out.
    pub fn write(&self, bytes: usize) -> io::Result<()> {
        if self.unsynced_bytes.fetch_add(bytes as u64, Relaxed) >= PIECE_BYTES {
            self.unsynced_bytes.store(0, Relaxed);
            // After a flush this is another table, until the compaction begins its next one.
            let newest = self.next_table.get().saturating_sub(1);
            File::open(self.tables.join(newest.to_string())).map_or(Ok(()), |table| table.sync_data())?;
        }
        // A purge that is called off ends without more rests, because an error would fail the tree.
        self.pace.step();
        Ok(())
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
        let (compacting, flushing) = (self.compacting.lock(), self.flushing.lock());
        // These include tables that an earlier compaction has replaced and a scan still keeps.
        let tables = self.dir().join(TABLES_FOLDER);
        let old: Vec<_> = entries(&tables).collect();
        drop(flushing);
        let held = OldFiles::hold(&tables);
        let next_table = self.read("compact", |open| match &open.tree {
            AnyTree::Standard(tree) => Ok(tree.table_id_counter.clone()),
            AnyTree::Blob(tree) => Ok(tree.index.table_id_counter.clone()),
        })?;
        let paced = Paced { pace: Arc::clone(pace), tables, next_table, unsynced_bytes: AtomicU64::new(0) };
        self.closing.1.store(Some(Arc::new(paced)));
        let merged = self.merge_all();
        self.closing.1.store(None);
        drop(compacting);
        merged?;
        let deadline = Instant::now() + SCANS_TIMEOUT;
        while old.iter().any(|table| table.exists()) {
            if Instant::now() > deadline || !pace.step() {
                return Err(not_yet(self.id, "a scan still uses its old files"));
            }
            thread::sleep(SCANS_POLL);
        }
        held.free(pace);
        Ok(())
    }
}
