//! Removes spaces, and returns the disk space of removed data.
//!
//! A removal is recorded in the registry first, so one that a crash interrupts is finished when the engine opens.
//! Tables that hold only the removed space are dropped at once. Its keys in shared tables get tombstones.
//! A compaction of those rewrites the whole database, so it waits until they are a large part of it. On a disk that is
//! too full for that, tables are replaced one by one with copies that lack the removed values.

use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fjall::{AbstractTree, AnyTree, PersistMode};

use super::tables::Replacement;
use super::{DROPPING, Fault, NO_SPACE, Open, PREFIX_BYTES, Store, next_prefix, prefix};
use crate::store::fjall::shrink::{self, Shrinkable};
use crate::store::{SpaceId, StoreError};

/// Keys removed in one batch when a space is dropped.
const REMOVALS_PER_BATCH: usize = 1_000;
/// Removed spaces are reclaimed once at least one in this many entries is a tombstone. Each tombstone hides
/// at least one more entry.
const TOMBSTONES_ONE_OF: u64 = 4;
/// A database up to this size is compacted if it has any tombstones.
const SMALL_DATABASE_BYTES: u64 = 64 << 20;
/// How often to check whether the memtables have been flushed.
const FLUSH_POLL: Duration = Duration::from_millis(5);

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
        self.unregister(id)?;
        self.has_garbage.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Removes a space, and the tables between the nearest spaces that remain. Its other keys go with the database.
    pub fn discard(&self, id: SpaceId) -> Result<(), StoreError> {
        self.unregister(id)?;
        self.run("drop", |open| {
            let others = || open.registered().map(|all| all.into_iter().map(|(other, _)| other));
            let (before, after) = (others()?.rfind(|other| *other < id), others()?.find(|other| *other > id));
            let low = before.and_then(next_prefix).map_or(Bound::Unbounded, Bound::Included);
            let high = after.map(prefix).map_or(Bound::Unbounded, Bound::Excluded);
            open.data.tree.drop_range::<[u8; PREFIX_BYTES], _>((low, high))?;
            self.delete_old_tables(open)
        })
    }

    fn unregister(&self, id: SpaceId) -> Result<(), StoreError> {
        self.run("drop", |open| {
            let mut batch = open.database.batch();
            for entry in open.registry.prefix(prefix(id)) {
                batch.remove(&open.registry, entry.key()?);
            }
            batch.commit()?;
            open.database.persist(PersistMode::SyncAll)?;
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
            if compacted {
                return Ok(true);
            }
            let _replacing = self.replacing.lock();
            shrink::table_by_table(self, room)
        })
    }

    /// Returns false if the live data does not fit.
    fn compact_within(&self, open: &Open, room: &dyn Fn() -> u64) -> Result<bool, Fault> {
        let tree = &open.data.tree;
        open.flush_memtable()?;
        if tree.tombstone_count() == 0 {
            return Ok(true);
        }
        let Some(gains) = shrink::compaction_gains(tree, room())? else { return Ok(false) };
        if gains {
            self.compact(open)?;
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

/// The caller holds `replacing`.
impl Shrinkable for Store {
    fn with_tree<T>(&self, work: impl FnOnce(&AnyTree) -> Result<T, Fault>) -> Result<T, StoreError> {
        self.run_once("shrink", &"any", |open| work(&open.data.tree))
    }

    fn install(&self, copies: Vec<Replacement>) -> Result<(), StoreError> {
        self.run_once("shrink", &"any", Open::flush_memtable)?;
        self.replace(copies)
    }
}

fn range_of(id: SpaceId) -> (Bound<[u8; PREFIX_BYTES]>, Bound<[u8; PREFIX_BYTES]>) {
    (Bound::Included(prefix(id)), next_prefix(id).map_or(Bound::Unbounded, Bound::Excluded))
}

impl Open {
    /// The size of the tables that may hold keys of a space.
    pub fn bytes_of(&self, id: SpaceId) -> u64 {
        let (range, version) = (range_of(id), self.data.tree.current_version());
        let range = (range.0.as_ref().map(|key| key.as_slice()), range.1.as_ref().map(|key| key.as_slice()));
        let tables =
            version.iter_tables().filter(|table| table.metadata.key_range.overlaps_with_bounds(&range));
        tables.map(|table| table.metadata.file_size).sum()
    }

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
            self.data.tree.drop_range::<[u8; PREFIX_BYTES], _>(range_of(id))?;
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
}
