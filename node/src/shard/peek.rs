//! Finds what a pull would get, with the entries that apply keeps in memory.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire;

use super::ShardMachine;
use crate::state::Memory;
use crate::state::subscriptions::{LockedJobs, Queue, Selection, peek_unlocked};
use crate::store::StoreError;
use crate::store::snapshot::VersionedSpace;

/// After waiting this long for a batch to end, a peek reads the entries itself.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(50);

impl ShardMachine {
    /// The subscription's queue, and what `pull` would find in it. It blocks.
    pub(crate) fn peek(
        &self,
        space: &VersionedSpace,
        subscription: u64,
        pull: &wire::Pull,
        now_ms: u64,
        locked: &LockedJobs,
    ) -> Result<(Arc<Queue>, Selection), StoreError> {
        // Apply relies on what this reads into its memory, so nothing may come from a space that a snapshot replaced (I5).
        let is_current = || *self.loaded_space.lock() == Some(space.instance());
        let mut shared = self.memory.try_lock_for(BATCH_WAIT_MAX).filter(|_| is_current());
        let queue = self.queues.borrow().get(subscription).cloned().unwrap_or_default();
        let mut own = Memory::default();
        let memory = shared.as_deref_mut().unwrap_or(&mut own);
        let found = peek_unlocked(memory, space, &queue, pull, now_ms, locked)?;
        Ok((queue, found))
    }
}
