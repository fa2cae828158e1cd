//! When a node is ready: once the replicas that its directory held at the start have caught up.
//!
//! Then the next node may be taken away, and each group has a quorum in step all the same. A replica is waited for once: no
//! load, no lost leader and no replica that moves in later makes a node unready again.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::ReplicaRole;
use borough_proto::{ClusterMap, ReplicaId};
use tokio::time::Instant;

use crate::node::Node;
use crate::raft::Group;

/// Between two looks at a replica.
const RETRY: Duration = Duration::from_millis(200);
/// A replica may be this far behind its leader: none ever has all that is being written.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Takes replicas off `node.behind` as they catch up.
pub async fn catch_up(node: Arc<Node>) {
    let held = node.behind.lock().clone();
    let catching_up = held.into_iter().map(async |replica| {
        wait_for(&node, replica).await;
        node.behind.lock().remove(&replica);
    });
    tokio::select! {
        _ = futures::future::join_all(catching_up) => {}
        () = node.stop.cancelled() => {}
    }
}

/// Returns when `replica` has caught up or was given up.
///
/// For as long as it takes a node to be down it may hear of no leader. Then its group has no quorum, and whoever starts nodes one by
/// one waits for this one before the next. For as long one is waited for that is only moving in: the map that was kept may not know
/// yet that it votes.
async fn wait_for(node: &Node, replica: ReplicaId) {
    let mut in_vain = Duration::ZERO;
    while in_vain < node.config.raft.down_after {
        let Some(group) = node.groups.replica(replica) else { return };
        // It has no leader to catch up with until the other nodes have ended their passes.
        if group.state.applied() == 0 && node.map.get().starts_from_seed(group.group) {
            return;
        }
        let (asked, lag_max) = (Instant::now(), group.extend_wait(LAG_MAX, 3));
        let in_step = group.is_in_step(lag_max).await;
        if in_step == Some(true) {
            return;
        }
        tokio::time::sleep(RETRY).await;
        in_vain = if in_step.is_some() && !is_learner(&node.map.get(), &group) {
            Duration::ZERO
        } else {
            // Of a time in which the process was stopped itself, only as much as a look may take.
            in_vain + asked.elapsed().min(lag_max + RETRY)
        };
    }
    tracing::warn!(%replica, "replica did not catch up in time (no leader, or still a learner); the node is ready without it");
}

/// Whether the replica is still moving in, as far as the map knows.
fn is_learner(map: &ClusterMap, group: &Group) -> bool {
    let info = match group.group.shard() {
        Some(shard) => map.shard(shard),
        None => map.meta(),
    };
    let mut members = info.iter().flat_map(|info| &info.replicas);
    members.any(|member| member.id == group.replica.get() && member.role() == ReplicaRole::Learner)
}

#[cfg(test)]
mod tests;
