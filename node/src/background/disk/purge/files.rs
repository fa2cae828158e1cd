//! The second stage of a purge: this node cleans its files.
//!
//! The catalog gives each node a **task**, which is a number. The node purges every replica's log through a new barrier,
//! rewrites the replicas that had deletions or overwrites, removes all other old files, and then reports the number as
//! finished. A node that gets a new replica also gets a new number, so its earlier report does not count.

use std::collections::BTreeSet;
use std::sync::Arc;

use borough_proto::wire::DiskLevel;
use borough_proto::{ClusterMap, NodeId, ReplicaId};

use super::progress::ReplicaProgress;
use super::{NextPass, REWRITES, StageWork, check_released_claims, describe_wait, shard_of};
use crate::node::Node;
use crate::raft::Group;

impl StageWork {
    /// Works on `task`, and rewrites at most one replica. A replica that has to wait does not hold up the others, and an
    /// error is about the first one that waits.
    pub(super) async fn clean_files(
        &mut self,
        node: &Node,
        map: &ClusterMap,
        task: u64,
    ) -> Result<NextPass, String> {
        // A flush needs space. A flush into a deleted file saves nothing, so the log must not be purged after it (I2).
        if node.disk.level() >= DiskLevel::Low || node.disk.dir.keeper().lacks_files() {
            return Err("its disk is full, or has lost files".to_owned());
        }
        let OwnReplicas { groups, incomplete } = own_replicas(node, map).await;
        let mut first_wait = incomplete;
        for group in &groups {
            if let Err(why) = self.purge_log(node, map, group).await {
                first_wait.get_or_insert(describe_wait(group, &why));
            }
        }
        for group in &groups {
            if !self.replicas.get(&group.replica).is_some_and(ReplicaProgress::is_file_purge_due) {
                continue;
            }
            // A rewrite takes long. Meanwhile the report must not show what an earlier pass waited for.
            self.report.waits = first_wait.clone().unwrap_or_default();
            *node.reports.purge.lock() = Some(self.report.clone());
            match node.purge_replica_files(group).await {
                Ok(was_rewritten) => {
                    self.record_files_purged(node, group, was_rewritten);
                    if was_rewritten {
                        return Ok(NextPass::AtOnce);
                    }
                }
                Err(why) => {
                    first_wait.get_or_insert(why);
                }
            }
        }
        if let Some(why) = first_wait {
            return Err(why);
        }
        self.assert_clean(&groups);
        node.purge_other_files().await?;
        self.finish_task(task);
        Ok(NextPass::AfterPoll)
    }

    /// Makes the replica's barrier final, and purges its log through the barrier.
    pub(super) async fn purge_log(
        &mut self,
        node: &Node,
        map: &ClusterMap,
        group: &Group,
    ) -> Result<(), String> {
        if self.replicas.get(&group.replica).is_some_and(ReplicaProgress::is_log_purged) {
            return Ok(());
        }
        check_in_service(map, group)?;
        let progress = self.reach_barrier(node, group).await?;
        if progress.is_barrier_provisional() {
            if let Some(shard) = shard_of(node, group) {
                // The journal of a split or merge holds the keys of deleted documents. After an abandoned split or
                // merge, the journal is removed only in the background.
                if shard.machine.header().journal_bytes > 0 {
                    return Err("a split or merge is copying it".to_owned());
                }
                // A new shard inherits a list of released claims, and keeps it even if its source has since settled.
                check_released_claims(&shard, progress.barrier()).await?;
            }
            let applied = group.state.settle().await;
            progress.finalize_barrier(applied);
        }
        if let Some(peer) = follower_to_wait_for(node, group, progress) {
            return Err(format!("the replica on node {} needs the log", peer.get()));
        }
        group.purge_through(progress.barrier()).await?;
        progress.record_log_purged();
        Ok(())
    }

    fn record_files_purged(&mut self, node: &Node, group: &Group, was_rewritten: bool) {
        if let Some(progress) = self.replicas.get_mut(&group.replica) {
            progress.record_files_purged();
        }
        // The meta group is not counted. Every purge changes the catalog, and so rewrites the meta group.
        if let Some(shard) = shard_of(node, group) {
            self.report.bytes += shard.machine.header().document_bytes;
            if was_rewritten {
                metrics::counter!(REWRITES).increment(1);
            }
        }
    }

    /// A task that finished with a replica left out would let `erasedThrough` pass data that is still in a file (I20).
    fn assert_clean(&self, groups: &[Arc<Group>]) {
        for group in groups {
            let progress = self.replicas.get(&group.replica);
            let is_clean = progress.is_some_and(ReplicaProgress::is_clean);
            assert!(is_clean, "replica {} is not clean: {progress:?}", group.replica);
        }
    }
}

/// Fails for a shard whose barrier would not cover all deletions. The target of a split or merge may not have received
/// a deletion yet, and a source that was replaced never receives it.
fn check_in_service(map: &ClusterMap, group: &Group) -> Result<(), String> {
    let Some(shard) = group.group.shard() else { return Ok(()) };
    if map.is_target(shard) {
        return Err("a split or merge is filling it".to_owned());
    }
    if map.is_gone(shard) {
        return Err("it was replaced, and is kept for placement.keep-replaced".to_owned());
    }
    Ok(())
}

/// A follower that lacks the barrier, and would need a whole snapshot if the log were purged now. An unreachable
/// follower counts only for `raft.down-after`, or it could keep deleted data in this node's log for ever.
fn follower_to_wait_for(node: &Node, group: &Group, progress: &ReplicaProgress) -> Option<NodeId> {
    let waits_for_unreachable = progress.age() < node.config.raft.down_after;
    let lacking = group.nodes_lacking(progress.barrier());
    lacking
        .into_iter()
        .find(|peer| waits_for_unreachable || !node.membership.unreachable.lock().contains_key(peer))
}

/// The replicas that this node must clean.
struct OwnReplicas {
    /// The undamaged replicas that the map gives this node and that are running, in the order in which to clean them.
    groups: Vec<Arc<Group>>,
    /// Why cleaning `groups` is not enough to finish the task, if so.
    incomplete: Option<String>,
}

async fn own_replicas(node: &Node, map: &ClusterMap) -> OwnReplicas {
    // A replica's removal holds this lock from the replica's stop until its log is gone. Without the lock, a replica
    // could be missing from the list while its log still exists.
    let _reconciling = node.reconciling.lock().await;
    let all = map.wire().groups().flat_map(|(_, info)| &info.replicas);
    let assigned: BTreeSet<u64> = all.filter(|it| it.node == node.node_id().get()).map(|it| it.id).collect();
    let mut groups = node.groups.all();
    let running: BTreeSet<u64> = groups.iter().map(|group| group.replica.get()).collect();
    let incomplete = if let Some((replica, _)) = node.disk.registry.damaged().first() {
        Some(format!("replica {replica} is damaged, and must be replaced first"))
    } else {
        let changing = assigned.symmetric_difference(&running).next();
        changing.map(|&id| format!("replica {} is being opened or removed", ReplicaId(id)))
    };
    groups.retain(|group| {
        assigned.contains(&group.replica.get()) && !node.disk.registry.is_damaged(group.replica)
    });
    // Each node begins with another replica, so that the replicas of one shard are rarely rewritten at the same time.
    let rank = map.nodes().iter().position(|info| info.id == node.node_id().get()).unwrap_or(0);
    let first = rank * groups.len() / map.nodes().len().max(1);
    groups.rotate_left(first);
    OwnReplicas { groups, incomplete }
}
