//! What a space's buffer holds: a layer that batches are merged into, and sealed ones that wait to be written.
//!
//! A sealed layer never changes. Layers are numbered in their order, and only the oldest is ever taken away. It knows
//! no engine.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::key::{Key, Ranked, Sought};
use crate::store::{Batch, KeyRange, StoreError};

/// Bytes of a layer, above which the next batch begins another. Below what sled takes as one batch (128 KiB, with what it adds to
/// values that it cuts into chunks): longer ones it writes twice.
const LAYER_BYTES_MAX: u64 = 96 << 10;
/// The same for a layer that merges well, as what is replaced there is never written, and for engines that take long batches.
const LONG_LAYER_BYTES_MAX: u64 = 512 << 10;
/// A layer merges well if at least one byte of so many is of keys that were written again. By bytes, as a few short ones are in
/// every batch: header, position, sessions.
const MERGING_ONE_OF: u64 = 12;
/// Batches of a layer: what a start has to apply again of it at most, beside what power loss takes.
const LAYER_BATCHES_MAX: u64 = 4096;
/// Layers of a space, the one that grows among them, before whoever applies must write some.
const LAYERS_MAX: usize = 4;
/// What an entry costs beside its key and value, about: here in memory, where a map's nodes have free places on top, and no less in
/// sled's batches.
pub(super) const ENTRY_BYTES: u64 = 96;

/// Each key's last change, for scans: in key order.
pub(super) type Changes = Vec<(Bytes, Option<Bytes>)>;

/// What `batch` takes in a layer at most.
pub(super) fn weight(batch: &Batch) -> u64 {
    batch.changes.iter().map(|(key, value)| entry_bytes(key, value.as_ref())).sum()
}

fn entry_bytes(key: &Bytes, value: Option<&Bytes>) -> u64 {
    ENTRY_BYTES + key.len() as u64 + value.map_or(0, |value| value.len() as u64)
}

/// What became of a key.
#[derive(Debug)]
struct Change {
    /// `None` removes the key, whatever the engine holds.
    value: Option<Bytes>,
    /// It replaced another of the same layer.
    again: bool,
}

/// Merged batches.
#[derive(Debug, Default)]
pub(super) struct Layer {
    changes: BTreeMap<Key, Change>,
    batches: u64,
    bytes: u64,
    /// Those of changes that replaced another.
    bytes_again: u64,
}

impl Layer {
    fn add(&mut self, batch: Batch) {
        for (key, value) in batch.changes {
            let bytes = entry_bytes(&key, value.as_ref());
            self.bytes += bytes;
            match self.changes.entry(key.into()) {
                Entry::Vacant(entry) => drop(entry.insert(Change { value, again: false })),
                Entry::Occupied(mut entry) => {
                    let replaced = entry.insert(Change { value, again: true });
                    let replaced_bytes = entry_bytes(entry.key().bytes(), replaced.value.as_ref());
                    self.bytes -= replaced_bytes;
                    self.bytes_again += bytes;
                    if replaced.again {
                        self.bytes_again -= replaced_bytes;
                    }
                }
            }
        }
        self.batches += 1;
    }

    /// Whether `bytes` more are too many, where the space may hold `space_bytes_max`.
    fn is_full(&self, bytes: u64, space_bytes_max: u64, long: bool) -> bool {
        let merging = self.bytes_again * MERGING_ONE_OF >= self.bytes;
        let bytes_max = if long || merging { LONG_LAYER_BYTES_MAX } else { LAYER_BYTES_MAX };
        self.bytes + bytes > bytes_max.min(space_bytes_max / LAYERS_MAX as u64)
            || self.batches >= LAYER_BATCHES_MAX
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Shares keys and values.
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
    /// Of all layers.
    bytes: u64,
    /// The engine takes long batches.
    long: bool,
    ended: Option<Ended>,
}

/// Why nothing goes on.
#[derive(Debug)]
enum Ended {
    Dropped,
    Failed(String),
}

impl Layers {
    /// Of a space whose engine takes `long` batches or doesn't.
    pub(super) fn new(long: bool) -> Self {
        Self { long, ..Self::default() }
    }

    /// # Errors
    /// Why nothing may be added any more.
    pub(super) fn usable(&self) -> Result<(), String> {
        match &self.ended {
            Some(Ended::Dropped) => Err("the space was dropped".to_owned()),
            Some(Ended::Failed(_)) | None => self.whole(),
        }
    }

    /// # Errors
    /// Which failure of the engine may have lost something.
    pub(super) fn whole(&self) -> Result<(), String> {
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

    /// Whether a batch of the weight `bytes` can be added without more layers or bytes than a space may have.
    pub(super) fn have_room(&self, bytes: u64, space_bytes_max: u64) -> bool {
        let another =
            !self.active.changes.is_empty() && self.active.is_full(bytes, space_bytes_max, self.long);
        self.bytes + bytes <= space_bytes_max && self.sealed.len() + 1 + usize::from(another) <= LAYERS_MAX
    }

    /// Merges `batch`, of the weight `bytes`, into the newest layer, or begins one where that is full.
    pub(super) fn add(&mut self, batch: Batch, bytes: u64, space_bytes_max: u64) {
        if self.active.is_full(bytes, space_bytes_max, self.long) {
            self.seal();
        }
        let before = self.active.bytes;
        self.active.add(batch);
        self.bytes = self.bytes - before + self.active.bytes;
        if self.active.is_full(0, space_bytes_max, self.long) {
            self.seal();
        }
    }

    /// Ends the layer that grows, if it holds anything; the number of the newest sealed one.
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

    /// The engine has it.
    pub(super) fn forget_oldest(&mut self) -> Option<Arc<Layer>> {
        let oldest = self.sealed.pop_front()?;
        self.bytes -= oldest.bytes;
        Some(oldest)
    }

    /// The engine may have what it was given last, or not: nothing may follow it.
    pub(super) fn fail(&mut self, error: &StoreError) {
        self.ended = Some(Ended::Failed(error.to_string()));
    }

    /// Forgets everything, which is handed back.
    pub(super) fn close(&mut self) -> Self {
        std::mem::replace(self, Self { ended: Some(Ended::Dropped), ..Self::default() })
    }

    /// What the layers know of `key`: `Some(None)` is removed.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let mut newest_first = std::iter::once(&self.active).chain(self.sealed.iter().rev().map(Arc::as_ref));
        let sought = Sought::new(key);
        newest_first
            .find_map(|layer| layer.changes.get(&sought as &dyn Ranked))
            .map(|change| change.value.clone())
    }

    /// What the layers know of `range`, which must not be empty.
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

/// How a node's bound is shared among its spaces.
#[derive(Debug)]
pub(super) struct Share {
    bytes_max: u64,
    /// Of all spaces.
    held: AtomicU64,
    spaces: AtomicU64,
}

impl Share {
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

    /// Whether `bytes` more would be too many for the node, however they are shared: spaces that were filled when there were
    /// fewer hold more than their part.
    pub(super) fn is_full(&self, bytes: u64) -> bool {
        self.held() + bytes > self.bytes_max
    }

    /// What a space may hold.
    pub(super) fn space_bytes_max(&self) -> u64 {
        self.bytes_max / self.spaces.load(Ordering::Relaxed).max(1)
    }

    /// A space that held `before` holds `after`.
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
