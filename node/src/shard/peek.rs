//! Finds what a pull would get, with the entries that apply keeps in memory, and notices queues that deliver nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_node_storage::store::snapshot::VersionedSpace;
use borough_proto::wire;
use borough_state::Memory;
use borough_state::subscriptions::{LockedJobs, Queue, Selection, peek};
use tokio::time::Instant;

use super::ShardMachine;

/// After waiting this long for a batch to end, a peek reads the entries itself.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(50);
/// Shorter stalls are normal while workers take many jobs at a time.
const STALL_MIN: Duration = Duration::from_secs(10);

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
        let found = peek(memory, space, &queue, pull, now_ms, locked)?;
        if let Some(memory) = &shared {
            let mut stalls = self.stalls.lock();
            if memory.is_stalled(subscription) {
                stalls.entry(subscription).or_insert_with(Instant::now);
            } else {
                stalls.remove(&subscription);
            }
        }
        Ok((queue, found))
    }

    /// By subscription: the jobs that have been waiting for a while behind older ones that do not finish.
    pub(crate) fn held_back_jobs(&self) -> BTreeMap<u64, u64> {
        let (queues, stalls) = (Arc::clone(&self.queues.borrow()), self.stalls.lock().clone());
        let lasting = stalls.into_iter().filter(|(_, since)| since.elapsed() >= STALL_MIN);
        let counts = lasting.filter_map(|(id, _)| Some((id, queues.get(id)?.held_back())));
        counts.filter(|&(_, count)| count > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::data::subscription::TYPES;
    use borough_proto::wire::subscription_task::Task;
    use borough_state::tests::put;

    use super::*;
    use crate::raft::proposal;
    use crate::shard::tests::Alone;

    async fn run(alone: &Alone, task: Task) {
        let recording = wire::ChangeTask {
            settings: Some(wire::ChangeSettings { version: 1, collections: [(1, 1)].into() }),
            limits: Some(wire::ChangeLimits { bytes_max: u64::MAX, held_bytes_max: u64::MAX, factor: 0 }),
            ..Default::default()
        };
        let command = wire::Command {
            stamp_ms: 1000,
            change_task: Some(Box::new(recording)),
            subscription_task: Some(Box::new(wire::SubscriptionTask { subscription: 1, task: Some(task) })),
            ..Default::default()
        };
        alone.shard.group.propose(proposal(&command)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_reported_once_it_has_lasted_and_until_it_ends() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let kinds = TYPES.map(|(_, kind)| kind.into()).into();
        let info = wire::SubscriptionInfo { id: 1, revision: 1, collection: 1, kinds, ..Default::default() };
        run(&alone, Task::Define(info)).await;
        for batch in 0..11 {
            alone.write(1000, (0..100).map(|n| put(&format!("{batch}-{n}"), "{}")).collect()).await;
        }
        let pull = wire::Pull { max: 1000, bytes_max: u64::MAX, lease_ms: 600_000 };
        run(&alone, Task::Pull(pull)).await;

        let (machine, storage) = (&alone.shard.machine, alone.shard.group.state.space());
        let replaced = VersionedSpace::new(Arc::clone(storage.space.space()));
        for (space, expected) in [(&replaced, BTreeMap::new()), (&storage.space, BTreeMap::from([(1, 100)]))]
        {
            let (_, found) = machine.peek(space, 1, &pull, 1000, &LockedJobs::default()).unwrap();
            assert_eq!((found.ready.len(), found.leased), (0, 1000));
            assert!(machine.held_back_jobs().is_empty());
            tokio::time::sleep(STALL_MIN).await;
            assert_eq!(machine.held_back_jobs(), expected);
        }
        run(&alone, Task::Drop(wire::DropEvents { bytes_max: 0, before_ms: 0 })).await;
        assert!(machine.stalls.lock().is_empty());
        alone.end().await;
    }
}
