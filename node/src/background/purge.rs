//! This node's part in a purge (I20). "Purge" in `docs/internals/protocols.md` explains the two stages.
//!
//! While the purge settles, it finds out which of the shards that it leads have finished their deletions. Then it takes
//! each replica past a barrier, purges its log and rewrites its files. Progress is kept only in memory: a restart takes
//! new barriers, and the engine knows which replicas need no second rewrite.

mod progress;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::{self, DiskLevel};
use borough_proto::{ClusterMap, ReplicaId};
use tokio::time::{Instant, sleep, timeout_at};

use self::progress::ReplicaProgress;
use crate::node::Node;
use crate::raft::Group;
use crate::shard::Shard;
use crate::state::{collections_held, leftovers};
use crate::store::StoreError;

const POLL: Duration = Duration::from_millis(200);
/// A failed rewrite may have taken long, so the next pass waits this many times as long, up to a limit.
const PAUSE_TIMES: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(60);
const BARRIER_MAX: Duration = Duration::from_secs(1);
const REWRITES: &str = "borough_purge_rewrites_total";

/// The work for one stage of one purge.
#[derive(Default)]
struct Work {
    stage: (u64, bool),
    replicas: BTreeMap<ReplicaId, ReplicaProgress>,
    report: wire::PurgeReport,
}

fn stage(map: &ClusterMap) -> Option<(u64, bool)> {
    map.wire().purging.as_ref().map(|purging| (purging.operation, purging.settled))
}

pub(crate) async fn run(node: Arc<Node>) {
    metrics::counter!(REWRITES).increment(0);
    let passes = async {
        let (mut maps, mut work) = (node.map.watch(), Work::default());
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            let Some(purging) = &map.wire().purging else {
                *node.map.reports.purge.lock() = None;
                let _ = maps.changed().await;
                continue;
            };
            let current = (purging.operation, purging.settled);
            if work.stage != current {
                work = Work { stage: current, ..Work::default() };
                work.report.operation = purging.operation;
            }
            // A pause or a cancellation interrupts even a rewrite.
            tokio::select! {
                () = Box::pin(work.pass(&node, &map, purging)) => {}
                () = async { drop(maps.wait_for(|map| stage(map) != Some(current)).await) } => {}
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(passes)).await;
}

impl Work {
    /// Does what can be done now, reports it, and pauses unless there is more to do at once.
    async fn pass(&mut self, node: &Arc<Node>, map: &Arc<ClusterMap>, purging: &wire::Purging) {
        let started = Instant::now();
        let result = match purging.left.get(&node.node_id().get()) {
            _ if !purging.settled => self.settle(node, map, purging.through_ms).await.map(|()| false),
            Some(&task) if task != self.report.finished_task => self.clean(node, map, task).await,
            Some(_) | None => Ok(false),
        };
        self.report.waits = result.clone().err().unwrap_or_default();
        let before = node.map.reports.purge.lock().replace(self.report.clone());
        if before.as_ref() != Some(&self.report) {
            node.map.reports.send_now.notify_one();
        }
        match result {
            Ok(true) => {}
            Ok(false) => sleep(POLL).await,
            Err(_) => sleep((started.elapsed() * PAUSE_TIMES).clamp(POLL, PAUSE_MAX)).await,
        }
    }

    /// Takes the replica's barrier if it has none, and waits for the transactions that were prepared by then. One that
    /// has committed may still have to delete something here.
    async fn barrier(&mut self, node: &Node, group: &Group) -> Result<&mut ReplicaProgress, String> {
        if let Entry::Vacant(entry) = self.replicas.entry(group.replica) {
            let deadline = Instant::now() + group.extend_wait(BARRIER_MAX, 2);
            let Ok(Ok(barrier)) = timeout_at(deadline, group.current_index(deadline)).await else {
                return Err("no leader responds".to_owned());
            };
            entry.insert(ReplicaProgress::new(barrier));
        }
        let progress = self.replicas.get_mut(&group.replica).ok_or("it has no barrier")?;
        if group.state.applied() < progress.barrier() {
            return Err("the replica is catching up".to_owned());
        }
        let shard = group.group.shard().and_then(|shard| node.shard(shard));
        let is_prepared = |shard: Shard| {
            let table = shard.machine.locks.table();
            table.prepared.values().any(|prepared| prepared.entry <= progress.barrier())
        };
        if progress.is_barrier_provisional() && shard.is_some_and(is_prepared) {
            return Err("a transaction is not resolved".to_owned());
        }
        Ok(progress)
    }

    /// The first stage. Only a leader's finding counts, because every later barrier includes what a leader has applied.
    async fn settle(&mut self, node: &Node, map: &Arc<ClusterMap>, through_ms: u64) -> Result<(), String> {
        let mut result = Ok(());
        let mut led = node.led_shards();
        led.sort_by_key(|shard| shard.group.group);
        for shard in led {
            let Some(id) = shard.group.group.shard().filter(|id| !self.report.settled.contains(&id.get()))
            else {
                continue;
            };
            match self.settle_shard(node, &shard, map, through_ms).await {
                Ok(()) if shard.group.is_leader() => self.report.settled.push(id.get()),
                Ok(()) => {}
                Err(why) => result = result.and(Err(about(&shard.group, &why))),
            }
        }
        result
    }

    async fn settle_shard(
        &mut self,
        node: &Node,
        shard: &Shard,
        map: &Arc<ClusterMap>,
        through_ms: u64,
    ) -> Result<(), String> {
        let progress = self.barrier(node, &shard.group).await?;
        if progress.is_barrier_provisional() {
            // A step that began before a deletion could log the document's key after every barrier.
            let _no_steps = shard.machine.index_steps.write().await;
            let (looking, map) = (shard.clone(), Arc::clone(map));
            if let Some(why) = read(move || unswept(&looking, &map, through_ms)).await? {
                return Err(why.to_owned());
            }
            // Those deletions may have released claims.
            progress.finalize_barrier(shard.group.state.settle().await);
        }
        check_claims(shard, progress.barrier()).await
    }

    /// The second stage. Returns true after each rewrite, so that the next one sees the newest map.
    /// An error says what the node waits for.
    async fn clean(&mut self, node: &Arc<Node>, map: &ClusterMap, task: u64) -> Result<bool, String> {
        // A flush needs space, and one into a deleted file must not allow a purge (I2).
        if node.disk_level() >= DiskLevel::Low || node.dir.keeper().lacks_files() {
            return Err("its disk is full, or has lost files".to_owned());
        }
        let (groups, mut result) = replicas(node, map).await;
        for group in &groups {
            if let Err(why) = self.purge_log(node, map, group).await {
                result = result.and(Err(about(group, &why)));
            }
        }
        for group in &groups {
            let progress = self.replicas.get_mut(&group.replica);
            let Some(progress) = progress.filter(|progress| progress.is_file_purge_due()) else {
                continue;
            };
            // A rewrite takes long, and the report must not show an earlier wait meanwhile.
            self.report.waits = result.clone().err().unwrap_or_default();
            *node.map.reports.purge.lock() = Some(self.report.clone());
            match node.purge_replica_files(group).await {
                Ok(rewritten) => {
                    progress.record_files_purged();
                    let shard = group.group.shard().and_then(|shard| node.shard(shard));
                    self.report.bytes += shard.as_ref().map_or(0, |it| it.machine.header().document_bytes);
                    if rewritten {
                        // Every purge changes the catalog, so the meta group does not count.
                        metrics::counter!(REWRITES).increment(u64::from(shard.is_some()));
                        return Ok(true);
                    }
                }
                Err(why) => result = result.and(Err(why)),
            }
        }
        result?;
        for group in &groups {
            let progress = self.replicas.get(&group.replica);
            assert!(
                progress.is_some_and(ReplicaProgress::is_clean),
                "{} is not clean: {progress:?}",
                group.replica
            );
        }
        node.purge_other_files().await?;
        tracing::info!(operation = self.report.operation, "removed deleted data from this node's files");
        self.report.finished_task = task;
        Ok(false)
    }

    async fn purge_log(&mut self, node: &Node, map: &ClusterMap, group: &Group) -> Result<(), String> {
        if self.replicas.get(&group.replica).is_some_and(ReplicaProgress::is_log_purged) {
            return Ok(());
        }
        // A target may not have got a deletion yet, and a source that was replaced never gets it.
        match group.group.shard() {
            Some(shard) if map.is_target(shard) => return Err("a split or merge is filling it".to_owned()),
            Some(shard) if map.is_gone(shard) => {
                return Err("it was replaced, and is kept for placement.keep-replaced".to_owned());
            }
            Some(_) | None => {}
        }
        let progress = self.barrier(node, group).await?;
        if progress.is_barrier_provisional() {
            if let Some(shard) = group.group.shard().and_then(|shard| node.shard(shard)) {
                // A journal has the keys of deleted documents, and an abandoned one goes only in the background.
                if shard.machine.header().journal_bytes > 0 {
                    return Err("a split or merge is copying it".to_owned());
                }
                // A new shard has its own list of released values, also if its source has settled.
                check_claims(&shard, progress.barrier()).await?;
            }
            progress.finalize_barrier(group.state.settle().await);
        }
        // A follower that lacks purged entries needs a snapshot. One that may not return must not keep them here.
        let is_patient = progress.age() < node.config.raft.down_after;
        let mut lacking = group.nodes_lacking(progress.barrier()).into_iter();
        if let Some(peer) = lacking.find(|peer| is_patient || !node.unreachable.lock().contains_key(peer)) {
            return Err(format!("the replica on node {} needs the log", peer.get()));
        }
        group.purge_through(progress.barrier()).await?;
        progress.record_log_purged();
        Ok(())
    }
}

fn about(group: &Group, why: &str) -> String {
    format!("{}: {why}", group.group.title())
}

async fn read<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, String> {
    // The error could quote a key, and what a purge waits for ends up in events.
    crate::blocking::run(work).await.ok().and_then(Result::ok).ok_or_else(|| "it cannot be read".to_owned())
}

/// Fails while the shard lists a value that was released by the entry `barrier` or an earlier one.
async fn check_claims(shard: &Shard, barrier: u64) -> Result<(), String> {
    let storage = shard.group.state.space();
    if read(move || leftovers::has_released_claims(&storage.space, barrier)).await? {
        return Err("released unique values and global rows are being removed".to_owned());
    }
    Ok(())
}

/// What the shard still has to remove of things that were deleted, or had expired by `through_ms`. Blocks.
fn unswept(shard: &Shard, map: &ClusterMap, through_ms: u64) -> Result<Option<&'static str>, StoreError> {
    let storage = shard.group.state.space();
    let is_gone = |id: u64| id <= map.epoch() && map.subscription_by_id(id).is_none();
    // Its cursor can have the key of a deleted document.
    if shard.machine.header().repairing {
        return Ok(Some("its time is being repaired"));
    }
    if shard.machine.queues.borrow().all().any(|queue| is_gone(queue.info.id)) {
        return Ok(Some("the events of a deleted subscription are being removed"));
    }
    if shard.machine.indexes.load().all().any(|index| map.is_deleted(index.info.id))
        || collections_held(&storage.space)?.into_iter().any(|id| map.is_deleted(id))
    {
        return Ok(Some("a deleted collection or index is being removed"));
    }
    if leftovers::has_deleted_key(&storage.space)? {
        return Ok(Some("an index build or a count has yet to pass a deleted document; resume it if paused"));
    }
    // A standby keeps expired documents until its primary removes them.
    let has_expired = map.standby().is_none() && leftovers::has_expired(&storage.space, through_ms)?;
    Ok(has_expired.then_some("expired documents are being removed"))
}

/// The running replicas that the map gives this node, and an error unless they are all that it has or should have.
async fn replicas(node: &Node, map: &ClusterMap) -> (Vec<Arc<Group>>, Result<(), String>) {
    // A replica is removed under this lock, from its last moment of running until its log is gone.
    let _reconciling = node.reconciling.lock().await;
    let all = map.wire().groups().flat_map(|(_, info)| &info.replicas);
    let own: BTreeSet<u64> = all.filter(|it| it.node == node.node_id().get()).map(|it| it.id).collect();
    let mut groups = node.groups.all();
    let running: BTreeSet<u64> = groups.iter().map(|group| group.replica.get()).collect();
    let result = match (node.registry.damaged().first(), own.symmetric_difference(&running).next()) {
        (Some((replica, _)), _) => Err(format!("replica {replica} is damaged, and must be replaced first")),
        (None, Some(&id)) => Err(format!("replica {} is being opened or removed", ReplicaId(id))),
        (None, None) => Ok(()),
    };
    groups.retain(|group| own.contains(&group.replica.get()) && !node.registry.is_damaged(group.replica));
    // Each node begins elsewhere, so that the replicas of a shard are rarely rewritten at the same time.
    let rank = map.nodes().iter().position(|info| info.id == node.node_id().get()).unwrap_or(0);
    let first = rank * groups.len() / map.nodes().len().max(1);
    groups.rotate_left(first);
    (groups, result)
}

#[cfg(test)]
mod tests;
