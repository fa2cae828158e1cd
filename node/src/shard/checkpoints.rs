//! The latest checkpoint of a local split's source, from its log entry until the node has no more use for it.
//!
//! All of it is in memory. A replica that restarts has missed the checkpoint, unless it applies the entry again.

use borough_node_storage::store::PointInTime;
use borough_proto::wire;
use borough_state::reshard::seed::Checkpoint;
use bytes::Bytes;
use parking_lot::Mutex;

/// A checkpoint with the scan of the replica's data at that entry.
pub(crate) struct Scanned {
    pub checkpoint: Checkpoint,
    pub scan: PointInTime,
}

#[derive(Default)]
pub(crate) struct Checkpoints {
    /// Set from the end of the checkpoint's batch until its scan begins.
    due: Mutex<Option<Checkpoint>>,
    latest: Mutex<Option<Latest>>,
}

struct Latest {
    reshard: u64,
    seeds: wire::Seeds,
    other_bytes: u64,
    /// `None` once a pass has taken it.
    scanned: Option<Scanned>,
}

impl Checkpoints {
    /// The batch that was just applied ends with `checkpoint`.
    pub(super) fn reach(&self, checkpoint: Checkpoint) {
        *self.due.lock() = Some(checkpoint);
    }

    /// Replaces the latest checkpoint if the last batch has reached a new one.
    pub(super) fn scan_if_due(&self, begin_scan: &dyn Fn() -> PointInTime) {
        let Some(checkpoint) = self.due.lock().take() else { return };
        let latest = Latest {
            reshard: checkpoint.reshard,
            seeds: wire::Seeds { checkpoint: checkpoint.index, hashes: Vec::new() },
            other_bytes: 0,
            scanned: Some(Scanned { checkpoint, scan: begin_scan() }),
        };
        let _replaced = self.latest.lock().replace(latest);
    }

    /// What the meta leader is told.
    pub(crate) fn report(&self) -> Option<wire::SplitPass> {
        self.latest.lock().as_ref().map(|latest| wire::SplitPass {
            reshard: latest.reshard,
            seeds: Some(latest.seeds.clone()),
            other_bytes: latest.other_bytes,
        })
    }

    /// The scan of the split `reshard`, unless a pass has taken it.
    pub(crate) fn take(&self, reshard: u64) -> Option<Scanned> {
        self.latest.lock().as_mut().filter(|latest| latest.reshard == reshard)?.scanned.take()
    }

    /// Whether the checkpoint at `index` is neither replaced nor given up.
    pub(crate) fn is_latest(&self, index: u64) -> bool {
        self.latest.lock().as_ref().is_some_and(|latest| latest.seeds.checkpoint == index)
    }

    /// Records how far the pass over the checkpoint at `index` has come. It has no `hashes` until it ends.
    pub(crate) fn note(&self, index: u64, other_bytes: u64, hashes: Vec<Bytes>) {
        if let Some(latest) = self.latest.lock().as_mut().filter(|latest| latest.seeds.checkpoint == index) {
            (latest.other_bytes, latest.seeds.hashes) = (other_bytes, hashes);
        }
    }

    /// Gives up the latest checkpoint if `is_useless` holds for the id of its split and its seeds.
    pub(crate) fn give_up_if(&self, is_useless: impl FnOnce(u64, &wire::Seeds) -> bool) {
        // Its scan ends after the lock is released.
        let _given_up = self.latest.lock().take_if(|latest| is_useless(latest.reshard, &latest.seeds));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_proto::wire::reshard_task::Task;
    use borough_state::document_key;
    use borough_state::tests::{command, put, unit};

    use super::*;
    use crate::raft::proposal;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_has_exactly_the_entries_before_it() {
        let alone = Alone::start(Duration::from_secs(1)).await;
        let (group, checkpoints) = (&alone.shard.group, &alone.shard.machine.checkpoints);
        let task = |task| {
            let reshard_task = Some(Box::new(wire::ReshardTask { id: 1, task: Some(task) }));
            wire::Command { reshard_task, ..Default::default() }
        };
        let write = |id| command(1, vec![unit(vec![put(id, "{}")])]);
        let checkpoint = task(Task::Checkpoint(wire::CreateTarget::default()));
        group.propose(proposal(&checkpoint)).await.unwrap();
        assert_eq!(checkpoints.report(), None, "there is no journal");

        // They are committed together.
        let entries = [task(Task::Begin(u64::MAX)), write("before"), checkpoint, write("after")];
        let proposed =
            futures::future::join_all(entries.iter().map(|entry| group.propose(proposal(entry)))).await;
        let Scanned { checkpoint, scan } = checkpoints.take(1).unwrap();
        assert_eq!(checkpoint.index, proposed[2].as_ref().unwrap().0);
        let has = |id| scan.get(&document_key(1, id, None)).unwrap().is_some();
        assert_eq!(["before", "after"].map(has), [true, false]);
        assert!(checkpoints.take(1).is_none() && checkpoints.is_latest(checkpoint.index));
        drop(scan);
        alone.end().await;
    }
}
