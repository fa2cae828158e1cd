//! Tracks the open spaces. Opening and removal are serialized per space, without blocking other spaces.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use super::SpaceId;

#[derive(Debug)]
pub(super) struct Slots<S> {
    inner: Mutex<Inner<S>>,
    released: Condvar,
}

#[derive(Debug)]
struct Inner<S> {
    open: HashMap<SpaceId, Arc<S>>,
    busy: HashSet<SpaceId>,
}

impl<S> Default for Slots<S> {
    fn default() -> Self {
        let inner = Inner { open: HashMap::new(), busy: HashSet::new() };
        Self { inner: Mutex::new(inner), released: Condvar::new() }
    }
}

impl<S> Slots<S> {
    /// The open spaces, without waiting for any slot.
    pub(super) fn all(&self) -> Vec<Arc<S>> {
        self.inner.lock().open.values().cloned().collect()
    }

    /// Takes exclusive access to the slot of `id`, waiting if another thread has it.
    pub(super) fn enter(&self, id: SpaceId) -> Slot<'_, S> {
        let mut inner = self.inner.lock();
        while !inner.busy.insert(id) {
            self.released.wait(&mut inner);
        }
        Slot { slots: self, id }
    }
}

/// Exclusive access to one space's slot, until this is dropped.
pub(super) struct Slot<'a, S> {
    slots: &'a Slots<S>,
    id: SpaceId,
}

impl<S> Slot<'_, S> {
    pub(super) fn open(&self) -> Option<Arc<S>> {
        self.slots.inner.lock().open.get(&self.id).cloned()
    }

    pub(super) fn set(&mut self, space: Arc<S>) {
        self.slots.inner.lock().open.insert(self.id, space);
    }

    pub(super) fn take(&mut self) -> Option<Arc<S>> {
        self.slots.inner.lock().open.remove(&self.id)
    }
}

impl<S> Drop for Slot<'_, S> {
    fn drop(&mut self) {
        self.slots.inner.lock().busy.remove(&self.id);
        self.slots.released.notify_all();
    }
}
