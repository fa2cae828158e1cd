//! Removes spaces, and returns the disk space of removed data.
//!
//! A removal is recorded in the registry first, so one that a crash interrupts is finished when the engine opens.
//! Tables that hold only the removed space are dropped at once. Its keys in shared tables get tombstones.
//! A compaction of those rewrites the whole database, so it waits until they are a large part of it. On a disk that is
//! too full for that, tables are replaced one by one with copies that lack the removed values.

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fjall::{AbstractTree, PersistMode};
use lsm_tree::{InternalValue, TableId};

use super::replace::Replacement;
use super::{DROPPING, Fault, NO_SPACE, Open, Store, next_prefix, prefix};
use crate::store::{SpaceId, StoreError};

/// Keys removed in one batch when a space is dropped.
const REMOVALS_PER_BATCH: usize = 1_000;
/// Removed spaces are reclaimed once at least one in this many entries is a tombstone. Each tombstone hides
/// at least one more entry.
const TOMBSTONES_ONE_OF: u64 = 4;
/// On a full disk, a compaction must be expected to free one in this many bytes or entries.
const URGENT_GAIN_ONE_OF: u64 = 10;
/// A database up to this size is compacted if it has any tombstones.
const SMALL_DATABASE_BYTES: u64 = 64 << 20;
/// How often to check whether the memtables have been flushed.
const FLUSH_POLL: Duration = Duration::from_millis(5);
/// Room for a table's index and filter, and for the new table list.
const TABLE_EXTRA_BYTES: u64 = 1 << 20;

impl Store {
    /// Finishes interrupted removals, except those that damage prevents.
    pub fn finish_removals(&self) -> Result<(), StoreError> {
        for (id, _) in self.registered()?.into_iter().filter(|(_, state)| *state == DROPPING) {
            self.remove(id).or_else(|error| if error.is_damage() { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    }

    pub fn remove(&self, id: SpaceId) -> Result<(), StoreError> {
        self.register(id, DROPPING)?;
        self.clear(id)?;
        self.run("drop", |open| {
            let mut batch = open.database.batch();
            for entry in open.registry.prefix(prefix(id)) {
                batch.remove(&open.registry, entry.key()?);
            }
            batch.commit()?;
            open.database.persist(PersistMode::SyncAll)?;
            self.has_garbage.store(true, Ordering::Relaxed);
            open.load_gaps()
        })
    }

    /// Removes all keys of a space, and the tables that hold no other keys.
    pub fn clear(&self, id: SpaceId) -> Result<(), StoreError> {
        self.mending(|| self.run("clear", |open| open.clear(id)))
    }

    /// Compacts the whole database if enough of it was removed and the disk has room for a second copy.
    pub fn reclaim(&self) -> Result<(), StoreError> {
        if !self.has_garbage.load(Ordering::Relaxed) {
            return self.run("reclaim", |open| self.delete_old_tables(open));
        }
        let reclaim = |open: &Open| -> Result<(), Fault> {
            let tree = &open.data.tree;
            if crate::disk::free_bytes(&self.dir).map_err(std::io::Error::from)? / 2 < tree.disk_space() {
                // Try again when there is room.
                return Ok(());
            }
            self.has_garbage.store(false, Ordering::Relaxed);
            open.flush_memtable()?;
            let (bytes, removals) = (tree.disk_space(), tree.tombstone_count());
            let entries = u64::try_from(tree.approximate_len()).unwrap_or(u64::MAX);
            if removals == 0
                || (bytes > SMALL_DATABASE_BYTES && removals.saturating_mul(TOMBSTONES_ONE_OF) < entries)
            {
                return Ok(());
            }
            self.compact(open)
        };
        self.mending(|| self.run("reclaim", reclaim))
    }

    /// Frees any noticeable space, using at most the bytes that `room` reports. Returns false if that is too little.
    pub fn shrink(&self, room: &dyn Fn() -> u64) -> Result<bool, StoreError> {
        self.mending(|| {
            let compacted = self.run("shrink", |open| self.compact_within(open, room))?;
            Ok(compacted || self.shrink_tables(room)?)
        })
    }

    /// Returns false if the live data does not fit.
    fn compact_within(&self, open: &Open, room: &dyn Fn() -> u64) -> Result<bool, Fault> {
        let tree = &open.data.tree;
        open.flush_memtable()?;
        if tree.tombstone_count() == 0 {
            return Ok(true);
        }
        let (stored_bytes, stored_entries) = (tree.disk_space(), tree.approximate_len() as u64);
        let (room, mut bytes, mut entries) = (room(), 0, 0);
        for entry in open.data.iter() {
            let (key, value) = entry.into_inner()?;
            (bytes, entries) = (bytes + (key.len() + value.len()) as u64, entries + 1);
            if bytes.min(stored_bytes) > room {
                return Ok(false);
            }
        }
        // Tables are compressed, so the bytes alone may hide a gain.
        if gains(bytes, stored_bytes) || gains(entries, stored_entries) {
            self.compact(open)?;
        }
        Ok(true)
    }

    /// Replaces as many tables at once as there is room for, the smallest copies first. Returns false if some did not fit.
    fn shrink_tables(&self, room: &dyn Fn() -> u64) -> Result<bool, StoreError> {
        let _replacing = self.replacing.lock();
        let mut due = Vec::new();
        for id in self.run_once("shrink", &"any", |open| Ok(open.table_ids()))? {
            let needed = self.run_once("shrink", &"any", |open| open.shrunk_bytes(id))?;
            due.extend(needed.map(|needed| (needed, id)));
        }
        due.sort_unstable_by_key(|&table| Reverse(table));
        while let Some(&(needed, _)) = due.last() {
            if needed > room() {
                log!(WARN, needed, room = room(), "too little disk space to rewrite the remaining data");
                return Ok(false);
            }
            let mut copies = Vec::new();
            while let Some((_, id)) = due.pop_if(|(needed, _)| *needed <= room()) {
                copies.extend(self.run_once("shrink", &"any", |open| open.shrunk_copy(id))?);
            }
            // The tombstones of the values that were left out must be durable first.
            self.run_once("shrink", &"any", Open::flush_memtable)?;
            log!(INFO, tables = copies.len(), "replacing tables to free disk space");
            self.replace(copies)?;
        }
        Ok(true)
    }

    fn compact(&self, open: &Open) -> Result<(), Fault> {
        open.data.major_compact()?;
        self.delete_old_tables(open)
    }

    /// fjall deletes replaced tables only at a memtable rotation after a later write, and only if no older scan is
    /// open. A full disk has no writes, so this is repeated until they are gone.
    fn delete_old_tables(&self, open: &Open) -> Result<(), Fault> {
        open.registry.remove(prefix(NO_SPACE))?;
        open.registry.rotate_memtable()?;
        self.has_old_tables.store(open.data.tree.version_free_list_len() > 0, Ordering::Relaxed);
        Ok(())
    }
}

fn gains(live: u64, stored: u64) -> bool {
    live < stored - stored / URGENT_GAIN_ONE_OF
}

impl Open {
    fn clear(&self, id: SpaceId) -> Result<(), Fault> {
        loop {
            let mut batch = self.database.batch();
            let mut any = false;
            for entry in self.data.prefix(prefix(id)) {
                any = true;
                batch.remove(&self.data, entry.key()?);
                if batch.len() >= REMOVALS_PER_BATCH {
                    std::mem::replace(&mut batch, self.database.batch()).commit()?;
                }
            }
            batch.commit()?;
            if !any {
                return Ok(());
            }
            // Drop tables only after the tombstones are in the journal, or replaying it would bring their
            // keys back. The dropped tables may hold tombstones that hid keys in other tables, so scan
            // again afterwards.
            let high = next_prefix(id).map_or(Bound::Unbounded, Bound::Excluded);
            self.data.tree.drop_range((Bound::Included(prefix(id)), high))?;
        }
    }

    /// Tombstones free nothing by themselves. They must be in a table for a compaction to see them.
    pub fn flush_memtable(&self) -> Result<(), Fault> {
        self.data.rotate_memtable()?;
        while self.data.sealed_memtable_count() > 0 {
            // fjall does not signal the end of a flush, and a failed flush never ends.
            self.check()?;
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    /// Whether an entry of a table must stay. A tombstone may hide values in other tables.
    fn needs(&self, entry: &InternalValue) -> Result<bool, Fault> {
        Ok(entry.is_tombstone() || self.data.contains_key(&entry.key.user_key)?)
    }

    /// The room for a copy of a table without its removed values. `None` if that would gain little.
    fn shrunk_bytes(&self, id: TableId) -> Result<Option<u64>, Fault> {
        let Some(table) = self.table(id) else { return Ok(None) };
        let (mut kept, mut all) = (0, 0);
        for entry in table.scan()? {
            let entry = entry?;
            let bytes = (entry.key.user_key.len() + entry.value.len()) as u64;
            all += bytes;
            kept += if self.needs(&entry)? { bytes } else { 0 };
        }
        Ok(gains(kept, all).then(|| kept.min(table.metadata.file_size) + TABLE_EXTRA_BYTES))
    }

    fn shrunk_copy(&self, id: TableId) -> Result<Option<Replacement>, Fault> {
        let Some(table) = self.table(id) else { return Ok(None) };
        let kept = table.scan()?.map(|entry| -> Result<_, Fault> {
            let entry = entry?;
            Ok(self.needs(&entry)?.then_some(entry))
        });
        self.write_table(&table, kept.filter_map(Result::transpose)).map(Some)
    }
}
