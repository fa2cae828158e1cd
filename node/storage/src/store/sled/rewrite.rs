//! Frees disk space, and purges deleted data, by replacing a database with a copy of its live keys, while it stays in use.
//!
//! The copy is filled page by page, and every batch is applied to both databases meanwhile. Once it is complete and
//! durable, three renames put it in place:
//! 1. The copy becomes `SPACE.new`. Until then its name marks it as trash.
//! 2. The original becomes trash. This is the commit: [`recover`] uses `SPACE.new` only if `SPACE` is missing.
//! 3. The copy becomes `SPACE`.

use std::fs;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use parking_lot::Mutex;

use super::parts::{self, Op};
use super::{CHECKPOINT, Open, SledEngine, SledSpace, data_bytes};
use crate::store::files::{TRASH_PREFIX, create_dir, failed, parse_space, remove_dir, sync_dir};
use crate::store::purge::{no_room, not_yet};
use crate::store::{OldFiles, Pace, Space as _, SpaceId, StoreError};

const NEW_SUFFIX: &str = ".new";
/// The bytes that are copied at once, while batches wait.
const PAGE_BYTES: usize = 64 << 10;
/// The size of a new database: this much, and at least [`COPY_PERCENT_MIN`] of its live bytes.
const EMPTY_BYTES: u64 = 2 << 20;
const COPY_PERCENT_MIN: u64 = 200;
/// The most operations, of a chunk at most, that are kept while the copy is reopened. Beyond that, batches wait (I8).
const BACKLOG_MAX: usize = 8192;
const BACKLOG_POLL: Duration = Duration::from_millis(50);
/// How long to wait for a moment without scans.
const SCANS_TIMEOUT: Duration = Duration::from_secs(30);
const SCANS_POLL: Duration = Duration::from_millis(2);

/// A space's part in its rewrites.
#[derive(Default)]
pub(super) struct Rewrite {
    /// The copy that is being filled. It is removed from here if it misses a write.
    copy: Mutex<Option<Arc<SledSpace>>>,
    /// Takes the operations instead while the copy is reopened.
    backlog: Mutex<Option<Sender<Op>>>,
    /// The size of the last copy in percent of its live bytes, so that a useless rewrite is not repeated.
    percent: AtomicU64,
    running: Mutex<()>,
}

impl Rewrite {
    /// The expected size of a copy with this many live bytes.
    pub(super) fn bytes_needed(&self, live: u64) -> u64 {
        EMPTY_BYTES + live * self.percent.load(Ordering::Relaxed).max(COPY_PERCENT_MIN) / 100
    }

    /// Applies `ops` to the copy, if there is one. The caller holds the original's `applying` lock.
    pub(super) fn repeat(&self, ops: &[Op]) {
        if let Some(backlog) = &*self.backlog.lock() {
            // This fails only if the rewrite has.
            let _ = ops.iter().try_for_each(|op| backlog.send(op.clone()));
            return;
        }
        let mut copy = self.copy.lock();
        if let Some(Err(error)) = copy.as_ref().map(|copy| copy.write(ops.to_vec())) {
            tracing::warn!(%error, "failed to write the copy of a database");
            *copy = None;
        }
    }
}

impl SledEngine {
    /// Returns false if a copy did not fit.
    pub(super) fn rewrite_where_due(
        &self,
        spaces: &[SpaceId],
        keep_free: u64,
        urgent: bool,
    ) -> Result<bool, StoreError> {
        let mut due = Vec::new();
        for &id in spaces {
            let Some(space) = self.slots.enter(id).open() else { continue };
            let (live, stored) = (space.live_bytes()?, data_bytes(&space.dir));
            let needed = space.rewrite.bytes_needed(live);
            if stored > needed + needed / if urgent { 10 } else { 2 } {
                due.push((needed, live, stored, space));
            }
        }
        // Each rewrite makes room for a larger one.
        due.sort_by_key(|(needed, ..)| *needed);
        for (needed, live, before, space) in due {
            let room = || crate::disk::free_bytes(&self.dir).unwrap_or(0).saturating_sub(keep_free);
            if room() < needed || !self.rewrite(&space, urgent, || room() > 0)? {
                tracing::warn!(space = %space.id, needed, room = room(), "too little disk space to rewrite the remaining data");
                return Ok(false);
            }
            let after = data_bytes(&space.dir);
            space
                .rewrite
                .percent
                .store(after.saturating_sub(EMPTY_BYTES) * 100 / live.max(1), Ordering::Relaxed);
            tracing::info!(space = %space.id, before, after, "rewrote a database to free disk space");
        }
        Ok(true)
    }

    /// Rewrites a database whatever that gains. Only a new one lacks old keys, which also bound sled's pages.
    pub(super) fn rewrite_paced(&self, id: SpaceId, keep_free: u64, pace: &Pace) -> Result<(), StoreError> {
        let space = self.slots.enter(id).open();
        let space = space.ok_or_else(|| StoreError::Dropped { operation: "purge", space: id.to_string() })?;
        let room = || crate::disk::free_bytes(&self.dir).unwrap_or(0).saturating_sub(keep_free);
        // Measuring reads the whole database, so it is left out where even all its bytes would fit.
        if room() < space.rewrite.bytes_needed(data_bytes(&space.dir)) {
            let needed = space.rewrite.bytes_needed(space.live_bytes()?);
            if room() < needed {
                return Err(no_room(id, needed));
            }
        }
        let held = OldFiles::hold(&space.dir);
        if self.rewrite(&space, true, || pace.step() && room() > 0)? {
            held.free(pace);
            Ok(())
        } else {
            Err(not_yet(id, "the copy has run out of disk space, or was called off"))
        }
    }

    /// Returns false if it ran out of room.
    pub(super) fn rewrite(
        &self,
        space: &SledSpace,
        urgent: bool,
        has_room: impl Fn() -> bool,
    ) -> Result<bool, StoreError> {
        let _one_at_a_time = space.rewrite.running.lock();
        let [copy_name, old_name] = trash_names(space.id);
        let attempt = || -> Result<bool, StoreError> {
            remove_dir(&self.dir, &copy_name)?;
            remove_dir(&self.dir, &old_name)?;
            let cache_bytes = self.cache_bytes_of(space.id);
            let copy = Arc::new(SledSpace::open(space.id, self.dir.join(&copy_name), cache_bytes)?);
            *space.rewrite.copy.lock() = Some(Arc::clone(&copy));
            if !space.fill(&copy, urgent, &has_room)? {
                return Ok(false);
            }
            // This leaves little to sync while the space waits.
            copy.flush()?;
            space.reopen_copy(&copy, cache_bytes)?;
            let deadline = Instant::now() + SCANS_TIMEOUT;
            while !self.switch(space, &copy, &self.dir.join(&old_name))? {
                if Instant::now() > deadline {
                    return Err(space.engine_error("rewrite", "scans never paused".to_owned()));
                }
                thread::sleep(SCANS_POLL);
            }
            Ok(true)
        };
        let result = attempt();
        let unused = space.rewrite.copy.lock().take();
        *space.rewrite.backlog.lock() = None;
        if let Some(copy) = unused {
            copy.close();
        }
        remove_dir(&self.dir, &copy_name)?;
        remove_dir(&self.dir, &old_name)?;
        result
    }

    /// Removes the copies and originals that finished rewrites have failed to remove.
    pub(super) fn clear_rewrites(&self) -> Result<(), StoreError> {
        for space in self.slots.all() {
            let Some(_idle) = space.rewrite.running.try_lock() else { continue };
            trash_names(space.id).iter().try_for_each(|name| remove_dir(&self.dir, name))?;
        }
        Ok(())
    }

    /// Puts the complete copy in place, and the original at `old`. Returns false if a scan is using the original.
    fn switch(&self, space: &SledSpace, copy: &SledSpace, old: &Path) -> Result<bool, StoreError> {
        let _not_dropped = self.slots.enter(space.id);
        let mut checkpoint = space.checkpoint.lock();
        let _applying = space.applying.lock();
        space.with_open("rewrite", |_| space.between_batches().map(drop))?;
        let mut open = space.open.write();
        if open.as_ref().is_some_and(|open| Arc::strong_count(&open.eviction) > 1) {
            return Ok(false);
        }
        if space.rewrite.copy.lock().is_none() {
            return Err(space.engine_error("rewrite", "the copy missed a write".to_owned()));
        }
        // The original's directory may have been deleted.
        create_dir(&space.dir)?;
        // sled finds some of its files by their path.
        copy.finish()?;
        let new = self.dir.join(format!("{}{NEW_SUFFIX}", space.id));
        rename(&copy.dir, &new, &self.dir)?;
        // After a failure from here on the space stays closed, which stops the node. The next start recovers it.
        *open = None;
        rename(&space.dir, old, &self.dir)?;
        rename(&new, &space.dir, &self.dir)?;
        let reopened = SledSpace::open(space.id, space.dir.clone(), self.cache_bytes_of(space.id))?;
        (*open, *checkpoint) = (reopened.open.into_inner(), reopened.checkpoint.into_inner());
        *space.files.lock() = reopened.files.into_inner();
        *space.rewrite.copy.lock() = None;
        Ok(true)
    }
}

impl SledSpace {
    /// The next values and chunks after the stored key `after`. Empty at the end.
    fn page(&self, after: Option<Vec<u8>>) -> Result<Vec<Op>, StoreError> {
        self.with_open("rewrite", |Open { db, eviction }| {
            let _guard = self.between_batches()?;
            let (mut page, mut bytes) = (Vec::new(), 0);
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            for entry in db.range((from, Bound::Excluded(vec![CHECKPOINT]))) {
                let (key, value) = entry?;
                eviction.scanned(value.len())?;
                bytes += key.len() + value.len();
                page.push((key.to_vec(), Some(value.to_vec())));
                if bytes >= PAGE_BYTES {
                    break;
                }
            }
            Ok(page)
        })
    }

    pub(super) fn live_bytes(&self) -> Result<u64, StoreError> {
        let (mut after, mut bytes) = (None, 0);
        loop {
            let mut page = self.page(after)?;
            bytes += parts::weight(&page) as u64;
            let Some((last, _)) = page.pop() else { return Ok(bytes) };
            after = Some(last);
        }
    }

    /// Proves that the copy opens while the original is still in place. sled also reads a whole database at its first
    /// opening, which must not happen in the switch, where reads wait. Batches go on meanwhile.
    fn reopen_copy(&self, copy: &Self, cache_bytes: u64) -> Result<(), StoreError> {
        let (backlog, missed) = bounded(BACKLOG_MAX);
        let applying = self.applying.lock();
        *self.rewrite.backlog.lock() = Some(backlog);
        drop(applying);
        copy.finish()?;
        let reopened = Self::open(self.id, copy.dir.clone(), cache_bytes)?;
        *copy.checkpoint.lock() = reopened.checkpoint.into_inner();
        *copy.files.lock() = reopened.files.into_inner();
        *copy.open.write() = reopened.open.into_inner();
        let catch_up = || copy.write(missed.try_iter().take(BACKLOG_MAX).collect());
        let _applying = loop {
            catch_up()?;
            // A batch that holds the lock may be waiting for room in the backlog.
            if let Some(applying) = self.applying.try_lock_for(BACKLOG_POLL) {
                break applying;
            }
        };
        *self.rewrite.backlog.lock() = None;
        catch_up()
    }

    /// Makes a copy durable and closes it. Without its files it would reopen empty.
    fn finish(&self) -> Result<(), StoreError> {
        self.flush()?;
        if !self.lost_files().is_empty() {
            return Err(self.engine_error("rewrite", "the copy has lost files".to_owned()));
        }
        self.close();
        Ok(())
    }

    /// Copies all keys. Returns false if it ran out of room.
    fn fill(&self, copy: &Self, urgent: bool, has_room: impl Fn() -> bool) -> Result<bool, StoreError> {
        let mut after = None;
        while has_room() {
            let (applying, started) = (self.applying.lock(), Instant::now());
            let page = self.page(after)?;
            let Some((last, _)) = page.last() else { return Ok(true) };
            after = Some(last.clone());
            copy.write(page)?;
            drop(applying);
            if !urgent {
                thread::sleep(started.elapsed());
            }
        }
        Ok(false)
    }

    /// Writes to a copy. Nobody reads it yet, so this need not be atomic.
    fn write(&self, ops: Vec<Op>) -> Result<(), StoreError> {
        let mut throttle = self.applying.lock();
        self.with_open("rewrite", |Open { db, eviction }| {
            eviction.begin(db, || data_bytes(&self.dir))?;
            eviction.accessed(ops.len(), parts::weight(&ops))?;
            // One at a time, because a batch would block the readers of all databases.
            Ok(ops.into_iter().try_for_each(|op| throttle.write(db, vec![op]))?)
        })
    }
}

/// The names of a space's copy while it is filled, and of its original once that is replaced.
fn trash_names(id: SpaceId) -> [String; 2] {
    ["copy", "old"].map(|role| format!("{TRASH_PREFIX}{role}-{id}"))
}

fn rename(from: &Path, to: &Path, parent: &Path) -> Result<(), StoreError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_dir(parent)
}

/// Finishes or discards the switches that a crash has interrupted in the engine's directory.
pub(super) fn recover(dir: &Path) -> Result<(), StoreError> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let name = entry.map_err(failed("list", dir))?.file_name().to_string_lossy().into_owned();
        let Some(id) = name.strip_suffix(NEW_SUFFIX).and_then(parse_space) else { continue };
        let original = dir.join(id.to_string());
        if original.exists() { remove_dir(dir, &name) } else { rename(&dir.join(&name), &original, dir) }?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Engine as _;
    use crate::store::tests::{batch, content, id, put};

    #[test]
    fn a_copy_that_does_not_open_leaves_the_original_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(dir.path(), 1 << 20, 1).unwrap();
        engine.open_space(id(1, 0)).unwrap().apply(batch([put("a", "1")])).unwrap();
        let space = engine.slots.enter(id(1, 0)).open().unwrap();
        let settings = dir.path().join("trash-copy-r1-g0/conf");
        let damage_copy = || fs::write(&settings, "these are not sled's settings").is_ok();
        assert!(engine.rewrite(&space, true, damage_copy).unwrap_err().is_damage());
        space.apply(batch([put("b", "2")])).unwrap();
        assert!(engine.rewrite(&space, true, || true).unwrap());
        assert_eq!(content(&*space).unwrap().len(), 2);
    }
}
