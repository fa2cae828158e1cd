//! A space in either layout, and its move from the shared database to a tree of its own while it stays in use.
//!
//! The tree is filled page by page, and every batch is applied to both meanwhile. Writes wait only while a page is
//! inserted, and for the last flush and the switch. A move that a crash interrupts starts again.

use std::collections::HashSet;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use bytes::Bytes;
use parking_lot::Mutex;

use super::FjallEngine;
use super::pool::Workers;
use super::tree::{Tree, page};
use crate::store::{Batch, KeyRange, Scan, Space, SpaceId, StoreError};

/// The least time before a failed move is tried again, and that in times of the attempt.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_TIMES: u32 = 10;

pub(super) struct FjallSpace {
    id: SpaceId,
    /// Where the space was when it was opened.
    first: Arc<dyn Space>,
    tree: OnceLock<Arc<Tree>>,
    /// Held while a batch is applied to the shared database.
    moving: Mutex<Option<Move>>,
    paused_until: Mutex<Option<Instant>>,
    /// The space may outlive its engine.
    _workers: Arc<Workers>,
}

struct Move {
    copy: Arc<Tree>,
    /// The keys that were written since the reading of the current page began. The copy has their newest values.
    written: HashSet<Bytes>,
}

impl fmt::Debug for FjallSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallSpace").field("id", &self.id).finish_non_exhaustive()
    }
}

impl FjallSpace {
    pub fn shared(id: SpaceId, first: Arc<dyn Space>, workers: &Arc<Workers>) -> Self {
        let (moving, paused_until) = (Mutex::default(), Mutex::default());
        Self { id, first, tree: OnceLock::new(), moving, paused_until, _workers: Arc::clone(workers) }
    }

    pub fn own(tree: Arc<Tree>, workers: &Arc<Workers>) -> Self {
        let space = Self::shared(tree.id, Arc::clone(&tree) as Arc<dyn Space>, workers);
        space.tree.get_or_init(|| tree);
        space
    }

    pub fn tree(&self) -> Option<&Arc<Tree>> {
        self.tree.get()
    }

    /// Runs `call` where the space is, and again if it has moved meanwhile.
    fn call<T>(&self, call: impl Fn(&dyn Space) -> Result<T, StoreError>) -> Result<T, StoreError> {
        if let Some(tree) = self.tree() {
            return call(&**tree);
        }
        match (call(&*self.first), self.tree()) {
            (Err(error), Some(tree)) if error.is_dropped() => call(&**tree),
            (result, _) => result,
        }
    }

    /// Runs `work` while no batch is applied.
    fn between_batches(
        &self,
        work: impl FnOnce(&mut Move) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.moving.lock().as_mut().map_or_else(|| Err(self.not_moved("the copy missed a write")), work)
    }

    fn not_moved(&self, detail: &str) -> StoreError {
        StoreError::Engine { operation: "move", space: self.id.to_string(), detail: detail.to_owned() }
    }

    fn fill(&self, room: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let mut after = Bound::Unbounded;
        while room() > 0 {
            let started = Instant::now();
            let mut page = page(&*self.first, &mut after)?;
            if page.changes.is_empty() {
                return Ok(());
            }
            self.between_batches(|moving| {
                let written = std::mem::take(&mut moving.written);
                page.changes.retain(|(key, _)| !written.contains(key));
                moving.copy.insert(&page)
            })?;
            // This leaves half of the time to requests.
            thread::sleep(started.elapsed());
        }
        Err(self.not_moved("the disk has too little free space for the copy"))
    }
}

impl Drop for FjallSpace {
    fn drop(&mut self) {
        if let Some(tree) = self.tree() {
            // The log replays what this fails to write.
            let _ = tree.write_memtable();
            tree.close();
        }
    }
}

impl Space for FjallSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.call(|space| space.get(key))
    }

    fn scan(&self, mut rest: KeyRange, reverse: bool) -> Scan<'_> {
        if let Some(tree) = self.tree() {
            return tree.scan(rest, reverse);
        }
        let (mut found, mut has_moved) = (self.first.scan(rest.clone(), reverse), false);
        Box::new(std::iter::from_fn(move || {
            let mut item = found.next()?;
            if !has_moved
                && item.as_ref().is_err_and(StoreError::is_dropped)
                && let Some(tree) = self.tree()
            {
                (found, has_moved) = (tree.scan(rest.clone(), reverse), true);
                item = found.next()?;
            }
            if let Ok((key, _)) = &item {
                *(if reverse { &mut rest.1 } else { &mut rest.0 }) = Bound::Excluded(key.clone());
            }
            Some(item)
        }))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let mut moving = self.moving.lock();
        if let Some(tree) = self.tree() {
            drop(moving);
            return tree.apply(batch);
        }
        if let Some(Move { copy, written }) = moving.as_mut() {
            written.extend(batch.changes.iter().map(|(key, _)| key.clone()));
            if let Err(error) = copy.insert(&batch) {
                log!(WARN, space = %self.id, %error, "failed to write the copy of a replica");
                *moving = None;
            }
        }
        self.first.apply(batch).inspect_err(|_| *moving = None)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.call(|space| space.flush())
    }
}

impl FjallEngine {
    /// Moves an open space out of the shared database, if the disk has `room` for its copy. They go in the order of
    /// their keys, so that the tables which neighbours share are dropped too.
    pub(super) fn move_one(&self, room: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let is_due = |space: &Arc<FjallSpace>| {
            space.tree().is_none() && space.paused_until.lock().is_none_or(|until| until <= Instant::now())
        };
        let Some(space) = self.slots.all().into_iter().filter(is_due).min_by_key(|space| space.id) else {
            return Ok(());
        };
        let bytes = self.shared.bytes_of(space.id)?;
        let started = Instant::now();
        let moved = if bytes < room() {
            self.move_out(&space, room)
        } else {
            Err(space
                .not_moved(&format!("the copy needs {} MiB of free disk space", bytes.div_ceil(1 << 20))))
        };
        *space.paused_until.lock() = Some(Instant::now() + (started.elapsed() * PAUSE_TIMES).max(PAUSE_MIN));
        moved
    }

    fn move_out(&self, space: &Arc<FjallSpace>, room: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let copy = Tree::new_copy(space.id, &self.workers.pool)?;
        *space.moving.lock() = Some(Move { copy: Arc::clone(&copy), written: HashSet::new() });
        let moved = space.fill(room).and_then(|()| self.switch(space, &copy));
        *space.moving.lock() = None;
        if space.tree().is_none() { moved.and(copy.remove_copy()) } else { moved }
    }

    fn switch(&self, space: &Arc<FjallSpace>, copy: &Arc<Tree>) -> Result<(), StoreError> {
        // Writes must wait neither for a compaction nor for a long flush.
        let compacting = copy.compacting.lock();
        copy.finish_copy()?;
        let slot = self.slots.enter(space.id);
        if !slot.open().is_some_and(|open| Arc::ptr_eq(&open, space)) {
            return Err(StoreError::Dropped { operation: "move", space: space.id.to_string() });
        }
        space.between_batches(|_| {
            copy.finish_copy()?;
            // After a failure the files may be in place all the same, so the database must take no more writes.
            let placed = copy.put_in_place();
            space.tree.get_or_init(|| Arc::clone(copy));
            placed
        })?;
        drop(compacting);
        log!(INFO, space = %space.id, "moved a replica into files of its own");
        self.shared.discard(space.id)
    }
}
