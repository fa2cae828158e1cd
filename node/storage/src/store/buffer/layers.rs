//! The contents of a space's buffer: an active layer that batches are merged into, and sealed layers waiting
//! to be written.
//!
//! A sealed layer never changes. Layers are numbered in order, and only the oldest is ever removed. This
//! module does not use the engine.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::key::{Comparable, Key, KeyRef};
use crate::store::{Batch, KeyRange, StoreError};

/// The size limit of a layer. It is below the largest batch that sled takes whole (128 KiB, including the
/// overhead of chunked values), because larger batches are written twice.
/// Always using large layers on sled saves up to 12% of the CPU of a PUT, but makes the 99th percentile and
/// the files 25 to 50% larger, and slows imports.
const LAYER_BYTES_MAX: u64 = 96 << 10;
/// The size limit of a layer that merges well, since overwritten values are never written, and of layers for
/// engines that handle large batches.
const LARGE_LAYER_BYTES_MAX: u64 = 512 << 10;
/// A layer merges well if at least one in this many of its bytes belongs to overwritten keys. Bytes are
/// counted instead of keys because every batch overwrites a few short keys: header, position and sessions.
const MERGING_ONE_OF: u64 = 12;
/// The most batches in a layer. This bounds how much a restart must reapply per layer, apart from what a
/// power loss takes from the engine.
const LAYER_BATCHES_MAX: u64 = 4096;
/// The most layers in a space, including the active one. Beyond that, the caller of apply must write some.
const LAYERS_MAX: usize = 4;
/// The approximate overhead of an entry beyond its key and value. It covers half-empty map nodes in memory,
/// and sled's batches need at least as much.
pub(super) const ENTRY_BYTES: u64 = 96;

/// The last change of each key, in key order. Used by scans.
pub(super) type Changes = Vec<(Bytes, Option<Bytes>)>;

/// The most bytes that `batch` can add to a layer.
pub(super) fn weight(batch: &Batch) -> u64 {
    batch.changes.iter().map(|(key, value)| entry_bytes(key, value.as_ref())).sum()
}

fn entry_bytes(key: &Bytes, value: Option<&Bytes>) -> u64 {
    ENTRY_BYTES + key.len() as u64 + value.map_or(0, |value| value.len() as u64)
}

/// The latest change to a key.
#[derive(Debug)]
struct Change {
    /// `None` removes the key, whatever the engine holds.
    value: Option<Bytes>,
    /// Whether it overwrote an earlier change in the same layer.
    overwrote: bool,
}

/// Merged batches.
#[derive(Debug, Default)]
pub(super) struct Layer {
    changes: BTreeMap<Key, Change>,
    batches: u64,
    bytes: u64,
    /// The bytes of the changes that overwrote another.
    overwritten_bytes: u64,
}

impl Layer {
    fn add(&mut self, batch: Batch) {
        for (key, value) in batch.changes {
            let bytes = entry_bytes(&key, value.as_ref());
            self.bytes += bytes;
            match self.changes.entry(key.into()) {
                Entry::Vacant(entry) => drop(entry.insert(Change { value, overwrote: false })),
                Entry::Occupied(mut entry) => {
                    let replaced = entry.insert(Change { value, overwrote: true });
                    let replaced_bytes = entry_bytes(entry.key().bytes(), replaced.value.as_ref());
                    self.bytes -= replaced_bytes;
                    self.overwritten_bytes += bytes;
                    if replaced.overwrote {
                        self.overwritten_bytes -= replaced_bytes;
                    }
                }
            }
        }
        self.batches += 1;
    }

    /// Whether adding `bytes` would exceed the layer's limits, given that the space may hold
    /// `space_bytes_max`.
    fn is_full(&self, bytes: u64, space_bytes_max: u64, large_batches: bool) -> bool {
        let merging = self.overwritten_bytes * MERGING_ONE_OF >= self.bytes;
        let bytes_max = if large_batches || merging { LARGE_LAYER_BYTES_MAX } else { LAYER_BYTES_MAX };
        self.bytes + bytes > bytes_max.min(space_bytes_max / LAYERS_MAX as u64)
            || self.batches >= LAYER_BATCHES_MAX
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Converts the layer to a batch without copying keys or values.
    pub(super) fn to_batch(&self) -> Batch {
        Batch {
            changes: self
                .changes
                .iter()
                .map(|(key, change)| (key.bytes().clone(), change.value.clone()))
                .collect(),
        }
    }
}

/// A space's buffer.
#[derive(Debug, Default)]
pub(super) struct Layers {
    active: Layer,
    /// Oldest first.
    sealed: VecDeque<Arc<Layer>>,
    /// How many layers were ever sealed: the number of the newest of them.
    sealed_ever: u64,
    /// The total size of all layers.
    bytes: u64,
    /// Whether the engine handles large batches well.
    pub(super) large_batches: bool,
    ended: Option<Ended>,
}

/// Why the buffer accepts no more batches.
#[derive(Debug)]
enum Ended {
    Dropped,
    Failed(String),
}

impl Layers {
    /// Creates an empty buffer. `large_batches` says whether the engine handles large batches well.
    pub(super) fn new(large_batches: bool) -> Self {
        Self { large_batches, ..Self::default() }
    }

    /// # Errors
    /// The reason why no more batches can be added.
    pub(super) fn check_writable(&self) -> Result<(), String> {
        match &self.ended {
            Some(Ended::Dropped) => Err("the space was dropped".to_owned()),
            Some(Ended::Failed(_)) | None => self.check_not_failed(),
        }
    }

    /// # Errors
    /// The earlier engine failure that may have lost data.
    pub(super) fn check_not_failed(&self) -> Result<(), String> {
        match &self.ended {
            Some(Ended::Failed(why)) => Err(format!("an earlier flush of buffered writes failed: {why}")),
            Some(Ended::Dropped) | None => Ok(()),
        }
    }

    pub(super) fn is_dropped(&self) -> bool {
        matches!(self.ended, Some(Ended::Dropped))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn any_sealed(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// Whether a batch of `bytes` fits within the space's limits on layers and bytes.
    pub(super) fn has_room(&self, bytes: u64, space_bytes_max: u64) -> bool {
        let another = !self.active.changes.is_empty()
            && self.active.is_full(bytes, space_bytes_max, self.large_batches);
        self.bytes + bytes <= space_bytes_max && self.sealed.len() + 1 + usize::from(another) <= LAYERS_MAX
    }

    /// Merges `batch`, whose weight is `bytes`, into the active layer. Starts a new layer if that one is
    /// full.
    pub(super) fn add(&mut self, batch: Batch, bytes: u64, space_bytes_max: u64) {
        if self.active.is_full(bytes, space_bytes_max, self.large_batches) {
            self.seal();
        }
        self.merge(batch);
        if self.active.is_full(0, space_bytes_max, self.large_batches) {
            self.seal();
        }
    }

    /// Merges `batch` into the active layer, however large that is.
    pub(super) fn merge(&mut self, batch: Batch) {
        let before = self.active.bytes;
        self.active.add(batch);
        self.bytes = self.bytes - before + self.active.bytes;
    }

    /// Seals the active layer unless it is empty. Returns the number of the newest sealed layer.
    pub(super) fn seal(&mut self) -> u64 {
        if !self.active.changes.is_empty() {
            self.sealed.push_back(Arc::new(std::mem::take(&mut self.active)));
            self.sealed_ever += 1;
        }
        self.sealed_ever
    }

    pub(super) fn newest_sealed(&self) -> u64 {
        self.sealed_ever
    }

    /// The layer to be written next, if its number is not above `through`.
    pub(super) fn oldest_sealed(&self, through: u64) -> Option<Arc<Layer>> {
        let oldest = self.sealed_ever + 1 - self.sealed.len() as u64;
        self.sealed.front().filter(|_| oldest <= through).cloned()
    }

    /// Removes the oldest layer once the engine has it.
    pub(super) fn pop_oldest(&mut self) -> Option<Arc<Layer>> {
        let oldest = self.sealed.pop_front()?;
        self.bytes -= oldest.bytes;
        Some(oldest)
    }

    /// Records a failed write. The engine may or may not have applied it, so no other write may follow.
    pub(super) fn fail(&mut self, error: &StoreError) {
        self.ended = Some(Ended::Failed(error.to_string()));
    }

    /// Marks the buffer as dropped and returns its former contents.
    pub(super) fn close(&mut self) -> Self {
        std::mem::replace(self, Self { ended: Some(Ended::Dropped), ..Self::default() })
    }

    /// Looks up `key` in the layers. `Some(None)` means that it was removed.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let mut newest_first = std::iter::once(&self.active).chain(self.sealed.iter().rev().map(Arc::as_ref));
        let borrowed = KeyRef::new(key);
        newest_first
            .find_map(|layer| layer.changes.get(&borrowed as &dyn Comparable))
            .map(|change| change.value.clone())
    }

    /// Copies the buffered changes in `range`, which must not be an empty range.
    pub(super) fn copy(&self, range: &KeyRange) -> Changes {
        let within = |layer: &'_ Layer| -> Changes {
            let found = layer.changes.range((range.0.clone().map(Key::from), range.1.clone().map(Key::from)));
            found.map(|(key, change)| (key.bytes().clone(), change.value.clone())).collect()
        };
        if self.sealed.is_empty() {
            return within(&self.active);
        }
        let oldest_first = self.sealed.iter().map(Arc::as_ref).chain([&self.active]);
        let newest: BTreeMap<_, _> = oldest_first.flat_map(within).collect();
        newest.into_iter().collect()
    }
}

/// Divides the node's buffer limit among its spaces.
#[derive(Debug)]
pub(super) struct BufferBudget {
    bytes_max: u64,
    /// The bytes held by all spaces.
    held: AtomicU64,
    spaces: AtomicU64,
}

impl BufferBudget {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, held: AtomicU64::new(0), spaces: AtomicU64::new(0) }
    }

    pub(super) fn opened(&self) {
        self.spaces.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn closed(&self) {
        self.spaces.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Whether `bytes` more would exceed the node's limit. The per-space limits do not ensure this, because
    /// spaces that filled up when there were fewer of them hold more than their share.
    pub(super) fn is_full(&self, bytes: u64) -> bool {
        self.held() + bytes > self.bytes_max
    }

    /// The limit for one space.
    pub(super) fn space_bytes_max(&self) -> u64 {
        self.bytes_max / self.spaces.load(Ordering::Relaxed).max(1)
    }

    /// Records that a space's size changed from `before` to `after`.
    pub(super) fn changed(&self, before: u64, after: u64) {
        if after >= before {
            self.held.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.release(before - after);
        }
    }

    pub(super) fn release(&self, bytes: u64) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }
}
