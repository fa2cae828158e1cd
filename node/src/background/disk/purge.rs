//! This node's part in a purge, which removes deleted data from the files of all nodes (I20).
//!
//! - A purge has two **stages** ([`PurgeStage`]). The cluster map announces the stage, and each node reports its progress
//!   to the meta leader, which decides when the stage ends (`node/placement/src/operations/purge.rs`).
//! - A replica's **barrier** is a log index that covers every deletion that the stage must remove. It starts as a read
//!   index, which the node asks for after it has seen the stage in the map, so it depends on no clock.
//! - A **pass** does all the work that is possible at the moment. Passes repeat, and each may be dropped at any await.
//! - An `Err(String)` here is never final. It tells the operator what the node **waits** for, and the next pass tries
//!   again. The text ends up in the cluster's events, so it must not quote users' keys or values.
//!
//! Progress is kept only in memory. After a restart the node takes new barriers, and the engine knows which replicas
//! need no second rewrite. "Purge" in `docs/internals/protocols.md` describes the whole protocol.

mod deletions;
mod files;
mod progress;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_proto::{ClusterMap, ReplicaId, wire};
use borough_state::maintenance::leftovers;
use tokio::time::{Instant, sleep, timeout_at};

use self::progress::ReplicaProgress;
use crate::base::pause::Pause;
use crate::node::Node;
use crate::raft::Group;
use crate::shard::Shard;

const POLL: Duration = Duration::from_millis(200);
/// The pause after a pass that has to wait, so that a rewrite that keeps failing near its end does not occupy the disk.
const PAUSE: Pause = Pause { times: 4, min: POLL, max: Duration::from_secs(60) };
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
const REWRITES: &str = "borough_purge_rewrites_total";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PurgeStage {
    /// The leaders wait for the deletions that their shards carry out in the background. See [`deletions`].
    FinishDeletions,
    /// Every node purges the logs and the engine's files of its replicas. See [`files`].
    CleanFiles,
}

/// One stage of one purge. Barriers are valid only within the stage in which they were taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StageId {
    operation: u64,
    stage: PurgeStage,
}

impl StageId {
    fn of(purging: &wire::Purging) -> Self {
        let stage = if purging.settled { PurgeStage::CleanFiles } else { PurgeStage::FinishDeletions };
        Self { operation: purging.operation, stage }
    }

    fn is_running(self, map: &ClusterMap) -> bool {
        map.wire().purging.as_ref().map(Self::of) == Some(self)
    }
}

/// When the next pass starts, after a pass that had nothing to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextPass {
    /// The pass has ended early, so that the remaining work sees the newest map.
    AtOnce,
    /// There is nothing more to do at the moment.
    AfterPoll,
}

/// What this node has done in one stage. It is kept while the purge is paused.
#[derive(Default)]
struct StageWork {
    /// `None` until this process has seen a purge.
    id: Option<StageId>,
    replicas: BTreeMap<ReplicaId, ReplicaProgress>,
    report: wire::PurgeReport,
}

/// Takes part in every purge that the map announces, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    metrics::counter!(REWRITES).increment(0);
    let passes = async {
        let mut maps = node.map.watch();
        let mut work = StageWork::default();
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            let Some(purging) = &map.wire().purging else {
                *node.reports.purge.lock() = None;
                let _ = maps.changed().await;
                continue;
            };
            let id = StageId::of(purging);
            if work.id != Some(id) {
                work = StageWork::new(id);
            }
            // The pass is dropped when the stage ends, so that pausing or cancelling the purge interrupts a long rewrite.
            tokio::select! {
                () = Box::pin(work.pass(&node, &map, purging)) => {}
                () = async { drop(maps.wait_for(|map| !id.is_running(map)).await) } => {}
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(passes)).await;
}

impl StageWork {
    fn new(id: StageId) -> Self {
        let report = wire::PurgeReport { operation: id.operation, ..Default::default() };
        Self { id: Some(id), replicas: BTreeMap::new(), report }
    }

    /// Does what can be done now, reports the progress, and sleeps until the next pass is due.
    async fn pass(&mut self, node: &Node, map: &Arc<ClusterMap>, purging: &wire::Purging) {
        let started = Instant::now();
        let result = match StageId::of(purging).stage {
            PurgeStage::FinishDeletions => {
                self.settle_led_shards(node, map, purging.through_ms).await.map(|()| NextPass::AfterPoll)
            }
            PurgeStage::CleanFiles => match self.unfinished_task(node, purging) {
                Some(task) => self.clean_files(node, map, task).await,
                None => Ok(NextPass::AfterPoll),
            },
        };
        self.report.waits = result.clone().err().unwrap_or_default();
        self.send_report_if_changed(node);
        match result {
            Ok(NextPass::AtOnce) => {}
            Ok(NextPass::AfterPoll) => sleep(POLL).await,
            Err(_) => sleep(PAUSE.after(started.elapsed())).await,
        }
    }

    /// The task that the catalog has given this node, unless the node has already reported it as finished.
    fn unfinished_task(&self, node: &Node, purging: &wire::Purging) -> Option<u64> {
        let task = *purging.left.get(&node.node_id().get())?;
        (task != self.report.finished_task).then_some(task)
    }

    fn finish_task(&mut self, task: u64) {
        tracing::info!(operation = self.report.operation, "removed deleted data from this node's files");
        self.report.finished_task = task;
    }

    fn send_report_if_changed(&self, node: &Node) {
        let previous = node.reports.purge.lock().replace(self.report.clone());
        if previous.as_ref() != Some(&self.report) {
            node.reports.send_now.notify_one();
        }
    }

    /// Takes a provisional barrier for the replica if it has none. Succeeds once the replica has applied its barrier, and
    /// the transactions that were prepared by then are resolved. Such a transaction may have committed before the purge,
    /// although its deletions have not reached this shard yet.
    async fn reach_barrier(&mut self, node: &Node, group: &Group) -> Result<&mut ReplicaProgress, String> {
        let progress = match self.replicas.entry(group.replica) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let deadline = Instant::now() + group.extend_wait(READ_INDEX_TIMEOUT, 2);
                let Ok(Ok(read_index)) = timeout_at(deadline, group.current_index(deadline)).await else {
                    return Err("no leader responds".to_owned());
                };
                entry.insert(ReplicaProgress::new(read_index))
            }
        };
        let barrier = progress.barrier();
        if group.state.applied() < barrier {
            return Err("the replica is catching up".to_owned());
        }
        if progress.is_barrier_provisional()
            && shard_of(node, group).is_some_and(|shard| has_prepared_transaction(&shard, barrier))
        {
            return Err("a transaction is not resolved".to_owned());
        }
        Ok(progress)
    }
}

/// The shard that `group` replicates. `None` for the meta group, and for a shard that is not open on this node.
fn shard_of(node: &Node, group: &Group) -> Option<Shard> {
    node.shard(group.group.shard()?)
}

/// Whether a transaction that was prepared at or before the entry `barrier` is still unresolved.
fn has_prepared_transaction(shard: &Shard, barrier: u64) -> bool {
    let table = shard.machine.locks.table();
    table.prepared.values().any(|prepared| prepared.entry <= barrier)
}

/// Fails while a claim that the shard released at or before the entry `barrier` may still exist. A claim is the hidden
/// document, possibly in another shard, that holds a unique value or a row of a global index.
async fn check_released_claims(shard: &Shard, barrier: u64) -> Result<(), String> {
    let storage = shard.group.state.space();
    if read_storage(move || leftovers::has_released_claims(&storage.space, barrier)).await? {
        return Err("released unique values and global rows are being removed".to_owned());
    }
    Ok(())
}

/// Runs `read` on a thread that may block. The engine's error is dropped, because it could quote a deleted key.
async fn read_storage<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, String> {
    match crate::base::blocking::run(read).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(_)) | Err(_) => Err("it cannot be read".to_owned()),
    }
}

/// Says which group the node waits for, and why.
fn describe_wait(group: &Group, why: &str) -> String {
    format!("{}: {why}", group.group.title())
}

#[cfg(test)]
mod tests;
