//! A fjall space in either layout, and its move from the shared database to a tree of its own while it stays in use.
//!
//! 1. A new tree, the *copy*, is filled page by page. Every batch is *mirrored* meanwhile: it is applied to both.
//! 2. The copy is made durable and renamed to the space's tree. This is the commit.
//! 3. The space is discarded from the shared database.
//!
//! Writes wait only while a page is inserted, and for the last flush and the commit. A move that a crash interrupts
//! before the commit starts again. `store::convert` moves spaces between engines in a similar way.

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
use crate::pause::Pause;
use crate::store::{Batch, KeyRange, Scan, Sorted, Space, SpaceId, StoreError};

/// The pause before a failed move is tried again.
const PAUSE: Pause = Pause { times: 10, min: Duration::from_secs(60), max: Duration::MAX };

pub(super) struct FjallSpace {
    id: SpaceId,
    /// Where the space was when it was opened: the shared database, or its own tree.
    opened: Arc<dyn Space>,
    /// The space's own tree. Once this is set, all calls go to the tree.
    tree: OnceLock<Arc<Tree>>,
    /// Set during a move, unless a batch has failed. The lock is held while a batch is applied to the shared database.
    mirror: Mutex<Option<TreeMirror>>,
    /// No move of this space begins before this time.
    paused_until: Mutex<Option<Instant>>,
    /// The space may outlive its engine.
    _workers: Arc<Workers>,
}

struct TreeMirror {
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
    pub fn shared(id: SpaceId, opened: Arc<dyn Space>, workers: &Arc<Workers>) -> Self {
        Self {
            id,
            opened,
            tree: OnceLock::new(),
            mirror: Mutex::default(),
            paused_until: Mutex::default(),
            _workers: Arc::clone(workers),
        }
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
        match (call(&*self.opened), self.tree()) {
            (Err(error), Some(tree)) if error.is_dropped() => call(&**tree),
            (result, _) => result,
        }
    }

    /// Runs `work` while no batch is applied. Fails instead if the copy has missed a batch.
    fn between_batches(
        &self,
        work: impl FnOnce(&mut TreeMirror) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        match self.mirror.lock().as_mut() {
            Some(mirror) => work(mirror),
            None => Err(self.not_moved("the copy missed a write")),
        }
    }

    fn not_moved(&self, detail: &str) -> StoreError {
        StoreError::Engine { operation: "move", space: self.id.to_string(), detail: detail.to_owned() }
    }

    fn fill(&self, room: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let mut after = Bound::Unbounded;
        while room() > 0 {
            let started = Instant::now();
            let mut page = page(&*self.opened, &mut after)?;
            if page.changes.is_empty() {
                return Ok(());
            }
            self.between_batches(|mirror| {
                // The page may have outdated values for these keys, which must not overwrite the mirrored ones.
                let written = std::mem::take(&mut mirror.written);
                page.changes.retain(|(key, _)| !written.contains(key));
                mirror.copy.insert(&page)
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
        let mut scan = self.opened.scan(rest.clone(), reverse);
        let mut is_in_tree = false;
        Box::new(std::iter::from_fn(move || {
            let mut item = scan.next()?;
            // A move drops the space from the shared database. The scan then resumes in the tree.
            if !is_in_tree
                && item.as_ref().is_err_and(StoreError::is_dropped)
                && let Some(tree) = self.tree()
            {
                scan = tree.scan(rest.clone(), reverse);
                is_in_tree = true;
                item = scan.next()?;
            }
            if let Ok((key, _)) = &item {
                let (low, high) = &mut rest;
                let start = if reverse { high } else { low };
                *start = Bound::Excluded(key.clone());
            }
            Some(item)
        }))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        // The tree is looked up under the lock. Otherwise a move could commit in between, and lose this batch.
        let mut mirror = self.mirror.lock();
        if let Some(tree) = self.tree() {
            drop(mirror);
            return tree.apply(batch);
        }
        if let Some(TreeMirror { copy, written }) = mirror.as_mut() {
            written.extend(batch.changes.iter().map(|(key, _)| key.clone()));
            if let Err(error) = copy.insert(&batch) {
                tracing::warn!(space = %self.id, %error, "failed to write the copy of a replica");
                *mirror = None;
            }
        }
        let applied = self.opened.apply(batch);
        if applied.is_err() {
            // The copy has a batch that the shared database may lack, so the move must not commit.
            *mirror = None;
        }
        applied
    }

    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        match self.tree() {
            Some(tree) => tree.write_table(&records),
            None => records.apply_to(self),
        }
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.call(|space| space.flush())
    }

    fn compaction_debt(&self) -> f64 {
        self.tree().map_or(0.0, |tree| tree.compaction_debt())
    }
}

impl FjallEngine {
    /// Moves an open space out of the shared database, if the disk has `room` for its copy. Spaces move in the order
    /// of their keys, so that the tables which neighbouring spaces share are dropped too.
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
            let detail = format!("the copy needs {} MiB of free disk space", bytes.div_ceil(1 << 20));
            Err(space.not_moved(&detail))
        };
        *space.paused_until.lock() = Some(Instant::now() + PAUSE.after(started.elapsed()));
        moved
    }

    fn move_out(&self, space: &Arc<FjallSpace>, room: &dyn Fn() -> u64) -> Result<(), StoreError> {
        let copy = Tree::new_copy(space.id, &self.workers.pool)?;
        *space.mirror.lock() = Some(TreeMirror { copy: Arc::clone(&copy), written: HashSet::new() });
        let moved = space.fill(room).and_then(|()| self.commit_move(space, &copy));
        *space.mirror.lock() = None;
        // Even after an error, the copy must stay if it has become the space's tree.
        if space.tree().is_some() {
            return moved;
        }
        let removed = copy.remove_copy();
        moved.and(removed)
    }

    fn commit_move(&self, space: &Arc<FjallSpace>, copy: &Arc<Tree>) -> Result<(), StoreError> {
        // The wait for a compaction and the long flush come before batches are held up, or writes would stall on them.
        let compacting = copy.compacting.lock();
        copy.finish_copy()?;
        // The slot keeps the space from being dropped during the commit, which would bring its files back.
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
        tracing::info!(space = %space.id, "moved a replica into files of its own");
        self.shared.discard(space.id)
    }
}
