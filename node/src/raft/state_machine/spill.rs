//! The space in which a scan keeps the overwritten data that does not fit in its memory.
//!
//! It is a generation of the replica that is never installed. As with a staged snapshot, a start removes what a crash
//! has left, and a purge does not finish while it exists (I20).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use borough_node_storage::store::snapshot::Spill;
use borough_node_storage::store::{Engine, Space, SpaceId, StoreError};
use borough_proto::ReplicaId;
use parking_lot::Mutex;

use super::ReplicaState;

#[derive(Debug)]
pub(super) struct SpillSpace {
    replica: ReplicaId,
    engine: Arc<dyn Engine>,
    next_generation: Arc<AtomicU64>,
    unstaged: Arc<Mutex<Vec<u64>>>,
    /// Most scans never need one.
    generation: OnceLock<u64>,
}

impl SpillSpace {
    pub(super) fn of(state: &ReplicaState) -> Self {
        Self {
            replica: state.id,
            engine: Arc::clone(&state.engine),
            next_generation: Arc::clone(&state.next_generation),
            unstaged: Arc::clone(&state.unstaged),
            generation: OnceLock::new(),
        }
    }
}

impl Spill for SpillSpace {
    fn open(&self) -> Result<Arc<dyn Space>, StoreError> {
        let generation =
            *self.generation.get_or_init(|| self.next_generation.fetch_add(1, Ordering::Relaxed));
        let id = SpaceId { replica: self.replica, generation };
        tracing::info!(space = %id, "a scan now keeps overwritten data on disk");
        self.engine.drop_space(id)?;
        self.engine.expect_spill(id);
        self.engine.open_space(id)
    }
}

impl Drop for SpillSpace {
    fn drop(&mut self) {
        let Some(&generation) = self.generation.get() else { return };
        self.unstaged.lock().push(generation);
        let (engine, id) = (Arc::clone(&self.engine), SpaceId { replica: self.replica, generation });
        let remove = move || {
            if let Err(error) = engine.drop_space(id) {
                tracing::warn!(space = %id, %error, "failed to remove a scan's data; will retry at the next start or purge");
            }
        };
        // A scan may end in an async task, which must not block.
        if tokio::runtime::Handle::try_current().is_ok() {
            drop(crate::base::blocking::run(remove));
        } else {
            remove();
        }
    }
}
