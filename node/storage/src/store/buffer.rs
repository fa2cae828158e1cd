//! A write buffer in front of an engine. Applied batches are merged in memory before they reach the engine.
//!
//! Every log entry rewrites the same few keys (header, applied position, session). Giving the engine only the
//! last of hundreds of versions saves it most of that work. A crash may lose the buffer, because recovery
//! replays the log from the engine's applied position.
//! - Whole batches are merged, in order, into a *layer*. Each layer reaches the engine as one atomic batch,
//!   oldest first. The engine therefore always holds the result of a prefix of the batches, including its
//!   applied position (I4).
//! - A flush writes every layer before it syncs the engine, so only entries that the engine has are purged
//!   (I2).
//! - Layers are limited in size and number, and all spaces of a node share one memory limit. A caller that
//!   would exceed a limit writes layers itself (I8).
//! - If writing a layer fails, no later layer is written. The layer stays readable, and all further batches,
//!   drains and flushes fail.
//!
//! The buffer uses no async runtime. The caller checks [`Space::drain_due`] and calls [`Space::drain`] where
//! blocking is allowed.
//!
//! A layer is dropped once the engine has it. Keeping written layers for reads made a PUT cost 5% more CPU.

mod key;
mod layers;
mod merged;

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use borough_proto::ReplicaId;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use self::layers::{BufferBudget, Layers, weight};
use self::merged::Merged;
pub use self::merged::visit_merged;
use super::slots::Slots;
use super::{
    Batch, Engine, KeyRange, Pace, Scan, Sorted, Space, SpaceId, StoreError, Visited, Visitor, is_empty_range,
};
use crate::keeper::Keeper;

/// An engine whose spaces are buffered.
#[derive(Debug)]
pub struct BufferedEngine {
    inner: Arc<dyn Engine>,
    budget: Arc<BufferBudget>,
    slots: Slots<BufferedSpace>,
    postpones: Arc<AtomicBool>,
}

impl BufferedEngine {
    /// Wraps `inner` with buffers that hold about `bytes_max` of keys and values across all spaces.
    pub fn new(inner: Arc<dyn Engine>, bytes_max: u64) -> Self {
        Self {
            inner,
            budget: Arc::new(BufferBudget::new(bytes_max)),
            slots: Slots::default(),
            postpones: Arc::default(),
        }
    }

    /// While this is on, only the node's limit or a flush writes new batches. On a full disk, a write may fail the space.
    pub fn postpone_writes(&self, is_on: bool) {
        self.postpones.store(is_on, Relaxed);
    }

    /// What all buffers hold, in bytes.
    pub fn held_bytes(&self) -> u64 {
        self.budget.held()
    }
}

impl Engine for BufferedEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.open() {
            return Ok(space);
        }
        let inner = self.inner.open_space(id)?;
        self.budget.opened();
        let space = Arc::new(BufferedSpace {
            id,
            inner,
            engine: Arc::downgrade(&self.inner),
            budget: Arc::clone(&self.budget),
            postpones: Arc::clone(&self.postpones),
            layers: RwLock::new(Layers::new(self.inner.takes_long_batches())),
            writing: Mutex::new(()),
        });
        slot.set(Arc::clone(&space));
        Ok(space)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        self.inner.spaces()
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.take() {
            space.close();
        }
        self.inner.drop_space(id)
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.inner.disk_bytes()
    }

    fn shrink(&self, spaces: &[SpaceId], keep_free: u64, urgent: bool) -> Result<bool, StoreError> {
        for &id in spaces {
            let space = self.slots.enter(id).open();
            // The last removals may still be buffered.
            space.map_or(Ok(()), |space| space.flush())?;
        }
        self.inner.shrink(spaces, keep_free, urgent)
    }

    fn purge(&self, id: SpaceId, keep_free: u64, pace: &Arc<Pace>) -> Result<bool, StoreError> {
        let space = self.slots.enter(id).open();
        if let Some(space) = space {
            // The last removals may still be buffered.
            let through = space.layers.write().seal();
            space.write_up_to(through)?;
        }
        self.inner.purge(id, keep_free, pace)
    }

    fn leftover(&self) -> Result<Option<String>, StoreError> {
        self.inner.leftover()
    }

    fn tidy(&self, keep_free: u64) -> Result<(), StoreError> {
        self.inner.tidy(keep_free)
    }

    fn check(&self) -> Result<(), StoreError> {
        self.inner.check()
    }

    fn verify(&self, replica: ReplicaId) -> super::Verification {
        self.inner.verify(replica)
    }

    fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        self.inner.damaged()
    }

    fn restore_files(&self, keeper: &Arc<Keeper>) -> bool {
        self.inner.restore_files(keeper)
    }

    fn convertible(self: Arc<Self>) -> Option<Arc<super::ConvertibleEngine>> {
        Arc::clone(&self.inner).convertible()
    }

    fn share_cache(&self, shares: HashMap<ReplicaId, f64>) {
        self.inner.share_cache(shares);
    }

    fn expect_spill(&self, id: SpaceId) {
        self.inner.expect_spill(id);
    }

    fn takes_long_batches(&self) -> bool {
        self.inner.takes_long_batches()
    }
}

#[derive(Debug)]
struct BufferedSpace {
    id: SpaceId,
    inner: Arc<dyn Space>,
    engine: Weak<dyn Engine>,
    budget: Arc<BufferBudget>,
    postpones: Arc<AtomicBool>,
    layers: RwLock<Layers>,
    /// Held while a layer is written, so that layers reach the engine in order. Lock it before `layers`.
    writing: Mutex<()>,
}

impl BufferedSpace {
    /// Waits for any layer that is being written and discards the others. Later calls fail.
    fn close(&self) {
        // An engine may accept a batch after the space was removed, and it would reappear when the space is
        // recreated.
        let _writing = self.writing.lock();
        let discarded = self.layers.write().close();
        self.budget.release(discarded.bytes());
        self.budget.closed();
    }

    fn error(&self, operation: &'static str, detail: String) -> StoreError {
        StoreError::Engine { operation, space: self.id.to_string(), detail }
    }

    /// Fails once the layers are discarded: the engine is still open then, but has only older values.
    fn readable(&self, operation: &'static str) -> Result<RwLockReadGuard<'_, Layers>, StoreError> {
        let open = Some(self.layers.read()).filter(|layers| !layers.is_dropped());
        open.ok_or_else(|| StoreError::Dropped { operation, space: self.id.to_string() })
    }

    /// Writes layers until `bytes` more fit the space's and the node's limits (I8). Returns whether they fit.
    fn make_room(&self, bytes: u64) -> Result<bool, StoreError> {
        if !self.budget.is_full(bytes) {
            if self.layers.read().has_room(bytes, self.budget.space_bytes_max()) {
                return Ok(true);
            }
            let through = self.layers.read().newest_sealed();
            self.write_up_to(through)?;
            if !self.budget.is_full(bytes) {
                return Ok(true);
            }
        }
        // Other spaces have used up the node's limit, perhaps only just now. Write out this whole buffer,
        // because a batch may bypass it only when it is empty (I4).
        let through = self.layers.write().seal();
        self.write_up_to(through)?;
        Ok(!self.budget.is_full(bytes))
    }

    /// Writes a batch directly to the engine. The buffer must be empty.
    fn write_unbuffered(&self, batch: Batch) -> Result<(), StoreError> {
        let _writing = self.writing.lock();
        self.layers.read().check_writable().map_err(|detail| self.error("apply", detail))?;
        let applied = self.inner.apply(batch);
        if let Err(error) = &applied {
            self.layers.write().fail(error);
        }
        applied
    }

    /// Writes the layers up to number `through`, oldest first. Returns how many it wrote.
    fn write_up_to(&self, through: u64) -> Result<u64, StoreError> {
        let mut written = 0;
        while self.write_oldest(through)? {
            written += 1;
        }
        Ok(written)
    }

    /// Writes the oldest sealed layer if its number is at most `through`. Returns whether there was one.
    fn write_oldest(&self, through: u64) -> Result<bool, StoreError> {
        let _writing = self.writing.lock();
        let oldest = {
            let layers = self.layers.read();
            // A dropped space passes this check, and has no layers.
            layers.check_not_failed().map_err(|detail| self.error("drain", detail))?;
            layers.oldest_sealed(through)
        };
        let Some(oldest) = oldest else { return Ok(false) };
        if let Err(error) = self.inner.apply(oldest.to_batch()) {
            self.layers.write().fail(&error);
            return Err(error);
        }
        // Drop the layer only now: a reader that misses a key here must find it in the engine.
        let large_batches = self.engine.upgrade().is_some_and(|engine| engine.takes_long_batches());
        let written = {
            let mut layers = self.layers.write();
            // A conversion changes it.
            layers.large_batches = large_batches;
            layers.pop_oldest()
        };
        self.budget.release(oldest.bytes());
        drop((written, oldest));
        Ok(true)
    }
}

impl Space for BufferedSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // Data only moves from layers to the engine, so the engine is current for a key in no layer.
        if let Some(change) = self.readable("get")?.get(key) {
            return Ok(change);
        }
        self.inner.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        // Copy the buffer first, or a layer written to the engine between the two reads would be missed.
        match self.readable("scan").map(|layers| layers.copy(&range)) {
            Ok(buffered) => Box::new(Merged::new(buffered, self.inner.scan(range, reverse), reverse)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        if is_empty_range(&range) {
            return Ok(ControlFlow::Continue(()));
        }
        // First, as for a scan.
        let buffered = self.readable("scan")?.copy(&range);
        visit_merged(buffered, reverse, |below| self.inner.visit(range, reverse, below), visitor)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let bytes = weight(&batch);
        let is_postponed = self.postpones.load(Relaxed) && !self.budget.is_full(bytes);
        // Make room first, so that a batch that fails here has had no effect.
        if !is_postponed && !self.make_room(bytes)? {
            return self.write_unbuffered(batch);
        }
        let space_bytes_max = self.budget.space_bytes_max();
        let mut layers = self.layers.write();
        layers.check_writable().map_err(|detail| self.error("apply", detail))?;
        let before = layers.bytes();
        if is_postponed {
            layers.merge(batch);
        } else {
            layers.add(batch, bytes, space_bytes_max);
        }
        self.budget.changed(before, layers.bytes());
        Ok(())
    }

    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        // A buffered value would hide the newer one.
        let through = self.layers.write().seal();
        self.write_up_to(through)?;
        let _writing = self.writing.lock();
        self.layers.read().check_writable().map_err(|detail| self.error("ingest", detail))?;
        self.inner.ingest(records)
    }

    fn flush(&self) -> Result<(), StoreError> {
        let through = self.layers.write().seal();
        self.write_up_to(through)?;
        self.inner.flush()
    }

    fn drain_due(&self) -> bool {
        self.layers.read().any_sealed()
    }

    fn compaction_debt(&self) -> f64 {
        self.inner.compaction_debt()
    }

    fn drain(&self) -> Result<u64, StoreError> {
        let through = self.layers.read().newest_sealed();
        self.write_up_to(through)
    }
}
