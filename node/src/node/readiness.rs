//! When a node is ready: once each of its voters has been able to take over since the start.
//!
//! Then the next node may be taken away, and each group still has a quorum that serves. A node that was ready stays ready:
//! a load balancer or an orchestrator must not react to load, a lost leader or a replica that moves in.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::wire::{self, ReplicaRole};
use borough_proto::{ReplicaId, ShardId};
use tokio::time::Instant;

use crate::node::Node;
use crate::raft::CATCH_UP_WINDOW;

/// The pause between two checks of a replica.
const RETRY: Duration = Duration::from_millis(200);
/// Shards can serve while the meta group is down, so readiness waits only this long for registration.
const REGISTRATION_WAIT: Duration = Duration::from_secs(10);
/// The start of the reason that a node gives for not being ready while its replicas catch up.
pub const CATCHING_UP: &str = "the node is catching up";

/// Keeps the voters that have yet to catch up in `node.membership.behind`, and returns when none is left.
pub async fn catch_up(node: Arc<Node>) {
    let (started, mut maps, mut awaited) = (Instant::now(), node.map.watch(), BTreeSet::new());
    let catching_up = async {
        loop {
            // The stored map lacks the shards of a split that ended meanwhile. The map that admits this process has them.
            let is_map_final = node.is_admitted()
                || (node.membership.identity.get().is_some() && started.elapsed() >= REGISTRATION_WAIT);
            let new: BTreeSet<ReplicaId> =
                needed(&node).into_iter().filter(|&id| awaited.insert(id)).collect();
            if new.is_empty() && is_map_final {
                node.membership.has_caught_up.store(true, Ordering::Relaxed);
                return node.reports.send_now.notify_one();
            }
            if new.is_empty() {
                let _ = tokio::time::timeout(RETRY, maps.changed()).await;
            }
            node.membership.behind.lock().clone_from(&new);
            let waits = new.into_iter().map(async |replica| {
                wait_for(&node, replica).await;
                node.membership.behind.lock().remove(&replica);
            });
            futures::future::join_all(waits).await;
        }
    };
    node.stop.run_until_cancelled(catching_up).await;
}

/// The voters that readiness waits for. They include those of a running split or merge, which may commit at any time.
fn needed(node: &Node) -> Vec<ReplicaId> {
    let map = node.map.get();
    // A target that still waits for its seed has no leader to catch up with.
    let has_started = |target: &&wire::ShardInfo| {
        let group = ShardId(target.id).into();
        !map.starts_from_seed(group) || node.groups.group(group).is_some_and(|own| own.state.applied() > 0)
    };
    voters(node, map.shards().iter().chain(map.meta()).chain(map.wire().all_targets().filter(has_started)))
}

/// The node's voters in `groups`, open or not. Lost ones are left to the repair.
fn voters<'a>(node: &Node, groups: impl Iterator<Item = &'a wire::ShardInfo>) -> Vec<ReplicaId> {
    let replicas = groups.flat_map(|group| &group.replicas);
    // A group promotes a learner before the map says so.
    let votes = |info: &&wire::ReplicaInfo| {
        let id = ReplicaId(info.id);
        info.role() != ReplicaRole::Learner
            || node.groups.replica(id).is_some_and(|group| group.state.is_voter(id))
    };
    let own = replicas.filter(|info| info.node == node.node_id().get()).filter(votes);
    own.map(|info| ReplicaId(info.id)).filter(|&id| !node.has_lost(id)).collect()
}

/// The node's voters that cannot take over now.
pub(crate) fn voters_behind(node: &Node) -> Vec<ReplicaId> {
    let map = node.map.get();
    let mut voters = voters(node, map.shards().iter().chain(map.meta()));
    voters.retain(|&id| node.groups.replica(id).is_none_or(|group| group.is_behind()));
    voters
}

/// Why the node has not been ready yet, with figures that change while it makes progress.
pub(crate) fn obstacle(node: &Node) -> Option<String> {
    // Until the meta leader has been told, `borough doctor` would call the node's shards under-replicated.
    if node.reports.told_caught_up.load(Ordering::Relaxed) {
        return None;
    }
    let behind = node.membership.behind.lock().clone();
    if behind.is_empty() {
        return Some("the node is registering with the cluster".to_owned());
    }
    let open: Vec<_> = behind.iter().filter_map(|&id| node.groups.replica(id)).collect();
    let applied: u64 = open.iter().map(|group| group.state.applied()).sum();
    let received: u64 = open.iter().map(|group| group.state.staged_bytes.load(Ordering::Relaxed)).sum();
    let count = behind.len();
    Some(format!(
        "{CATCHING_UP}; replicas behind: {count} ({applied} entries applied, {received} bytes received)"
    ))
}

/// Returns when `replica` has caught up, or is no longer the node's voter.
///
/// It also returns if no leader is heard for as long as it takes a node to be down. The group then has no quorum, and
/// whoever starts nodes one by one would wait for this one for ever.
async fn wait_for(node: &Node, replica: ReplicaId) {
    let (mut leaderless, mut checked_epoch) = (Duration::ZERO, 0);
    while leaderless < node.config.raft.down_after {
        let (asked, mut counted_max, mut has_leader) = (Instant::now(), RETRY, false);
        if let Some(group) = node.groups.replica(replica) {
            let lag_max = group.extend_wait(CATCH_UP_WINDOW, 3);
            // This proves that the commit index which the replica has heard is a current leader's.
            let in_step = group.is_in_step(lag_max).await;
            if (in_step == Some(true) || defect::has(Defect::CountEmptyReplica)) && !group.is_behind() {
                return;
            }
            has_leader = in_step.is_some();
            // An empty replica cannot ask its leader. But a leader without a quorum is also heard now and then, so
            // hearing one only pauses the count.
            counted_max = if group.is_led() { Duration::ZERO } else { lag_max + RETRY };
        }
        tokio::time::sleep(RETRY).await;
        let epoch = node.map.get().epoch();
        let is_new_map = std::mem::replace(&mut checked_epoch, epoch) != epoch;
        if node.has_lost(replica) || (is_new_map && !needed(node).contains(&replica)) {
            return;
        }
        // Each check counts for a bounded time, so that a pause of this process is not taken for a lost quorum.
        leaderless = if has_leader { Duration::ZERO } else { leaderless + asked.elapsed().min(counted_max) };
    }
    tracing::warn!(%replica, "replica has no leader to catch up with; the node is ready without it");
}

#[cfg(test)]
mod tests;
