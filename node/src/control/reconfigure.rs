//! Changes a group's members or leader at the meta leader's request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::{GroupId, NodeId, ReplicaId, wire};

use crate::base::clock::now_ms;
use crate::node::Node;
use crate::raft::{Group, Wait, proposal};

/// How long the replicas that would remain get to acknowledge an entry.
const PROBE_MAX: Duration = Duration::from_secs(2);
const PROBE_POLL: Duration = Duration::from_millis(10);

/// Does the next step towards the membership or leader asked for, if this node leads the group.
pub async fn reconfigure(node: &Node, request: wire::ReconfigureRequest) -> wire::ReconfigureReply {
    let waits = |waits: String, leader: Option<NodeId>| wire::ReconfigureReply {
        done: false,
        waits,
        leader_node: leader.map_or(0, NodeId::get),
        catching_up: Some(false),
    };
    let Some(group) = replica_of(node, GroupId(request.group)) else {
        return waits(format!("no replica of group {} here", request.group), None);
    };
    if !group.is_leader() {
        return waits("this replica does not lead".to_owned(), group.leader_node());
    }
    // A meta leader that was paused must not bring back what the next one has undone (I6).
    if node.membership.meta_term.fetch_max(request.term, Ordering::SeqCst) > request.term {
        return waits("the meta group has another leader".to_owned(), Some(node.node_id()));
    }
    let map = node.map.get();
    let info = match group.group.shard() {
        Some(shard) => map.shard(shard),
        None => map.meta(),
    };
    if info.is_none_or(|info| info.epoch != request.epoch) {
        return waits("the node's map is at another epoch".to_owned(), Some(node.node_id()));
    }
    if !request.voters.is_empty() {
        let voters: BTreeMap<_, _> =
            request.voters.iter().map(|voter| (ReplicaId(voter.id), NodeId(voter.node))).collect();
        // A move that only removes a replica.
        let shrinks = info.is_some_and(|info| {
            let has = |role| info.replicas.iter().any(|replica| replica.role() == role);
            has(wire::ReplicaRole::Leaving)
                && !has(wire::ReplicaRole::Learner)
                && voters.len() < info.replicas.len()
        });
        if shrinks && !has_quorum(&group, &voters).await {
            let reason = "too few of the replicas that would remain are responding".to_owned();
            return waits(reason, Some(node.node_id()));
        }
        // The reply lets the catalog drop these replicas, and their nodes then delete them (I17).
        let drops =
            info.is_some_and(|info| info.replicas.iter().any(|it| !voters.contains_key(&ReplicaId(it.id))));
        let is_damaged = |replica| group.state.is_damaged(replica) || node.disk.registry.is_damaged(replica);
        if drops && voters.keys().copied().all(is_damaged) {
            return waits("all replicas that would remain are damaged".to_owned(), Some(node.node_id()));
        }
        let members = group.view();
        let is_new = |replica| !members.voters.contains(replica) && !members.learners.contains(replica);
        // The catalog's entries are cheap to apply. A flush that finds no disk space stops the node.
        if voters.keys().any(is_new)
            && group.group != GroupId::META
            && node.disk.level() < wire::DiskLevel::Low
            && let Err(reason) = group.prefer_snapshots().await
        {
            return waits(reason, Some(node.node_id()));
        }
        if let Err(Wait { reason, catching_up }) = group.reconfigure(&voters).await {
            return wire::ReconfigureReply {
                catching_up: Some(catching_up),
                ..waits(reason, Some(node.node_id()))
            };
        }
        // This replica remains and has applied the new membership, so it is the copy to vouch for.
        if drops && is_damaged(group.replica) {
            return waits("the replica that leads is damaged".to_owned(), Some(node.node_id()));
        }
    }
    if request.leader != 0
        && request.leader != group.replica.get()
        && let Err(reason) = group.hand_over(ReplicaId(request.leader)).await
    {
        return waits(reason, Some(node.node_id()));
    }
    wire::ReconfigureReply { done: true, leader_node: node.node_id().get(), ..Default::default() }
}

/// What a reply that is not `done` waits for.
pub(super) fn wait_of(reply: wire::ReconfigureReply) -> Wait {
    Wait { catching_up: reply.catching_up(), reason: reply.waits }
}

/// A witness changes the members only as the last voter, because nobody else can bring an intact replica back.
fn replica_of(node: &Node, id: GroupId) -> Option<Arc<Group>> {
    let witness =
        || node.groups.voters().into_iter().find(|group| group.group == id && group.is_only_voter());
    node.groups.group(id).or_else(witness)
}

/// Whether a quorum of `voters` acknowledges a new entry. A change to voters that cannot would stop the shard, and the
/// meta leader needs seconds to notice that a node has failed.
async fn has_quorum(group: &Group, voters: &BTreeMap<ReplicaId, NodeId>) -> bool {
    let probing = async {
        let empty = match group.group.shard() {
            Some(_) => proposal(&wire::Command { stamp_ms: now_ms(), ..Default::default() }),
            None => proposal(&wire::CatalogCommand::default()),
        };
        let Ok((index, _)) = group.propose(empty).await else { return false };
        let has_it = |replica: ReplicaId, node: NodeId| {
            replica == group.replica || group.acknowledged_by(node).is_some_and(|it| it.index >= index)
        };
        while voters.iter().filter(|(replica, node)| has_it(**replica, **node)).count() * 2 <= voters.len() {
            tokio::time::sleep(PROBE_POLL).await;
        }
        true
    };
    tokio::time::timeout(PROBE_MAX, probing).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use borough_proto::ClusterMap;
    use borough_proto::cluster::membership::CAUGHT_UP_LAG_MAX;
    use borough_state::tests::put;
    use wire::ReplicaRole::{Learner, Leaving, Voter};

    use super::*;
    use crate::shard::tests::Alone;

    fn replica(id: u64, role: wire::ReplicaRole) -> wire::ReplicaInfo {
        wire::ReplicaInfo { id, node: id, role: role.into() }
    }

    /// Replica 1 leads alone, and the map gives its shard `replicas`.
    async fn leader_among(replicas: Vec<wire::ReplicaInfo>) -> Alone {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let map = wire::ClusterMap {
            cluster_id: "c".to_owned(),
            epoch: 1,
            replication_factor: 1,
            nodes: (1..=2).map(|id| wire::NodeInfo { id, ..Default::default() }).collect(),
            shards: vec![wire::ShardInfo { id: 0, first: 0, last: u64::MAX, epoch: 1, replicas }],
            ..Default::default()
        };
        alone.node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap()));
        alone
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_replica_replays_the_log_only_if_it_is_short() {
        for (entries, is_replayed) in [(3, true), (CAUGHT_UP_LAG_MAX, false)] {
            let voters = vec![replica(1, Voter), replica(2, Learner)];
            let alone = leader_among(voters.clone()).await;
            for stamp_ms in 0..entries {
                alone.write(stamp_ms, vec![put("id", "{}")]).await;
            }
            let request = wire::ReconfigureRequest { group: 1, voters, epoch: 1, ..Default::default() };
            let reply = Box::pin(reconfigure(&alone.node, request)).await;
            assert_eq!(reply.catching_up, Some(true), "{}", reply.waits);
            assert_eq!(alone.shard.group.state.log().state().purged.is_none(), is_replayed, "{entries}");
            alone.end().await;
        }
    }

    /// The new replica of a move is the only voter, and the map still lists the old one.
    #[tokio::test(start_paused = true)]
    async fn a_leader_that_finds_damage_during_a_change_does_not_confirm_it() {
        let alone = leader_among(vec![replica(1, Learner), replica(2, Leaving)]).await;
        let voters = vec![replica(1, Learner)];
        let request = wire::ReconfigureRequest { group: 1, voters, epoch: 1, ..Default::default() };
        let ask = || Box::pin(reconfigure(&alone.node, request.clone()));
        assert!(ask().await.done);

        let (held, mut asking) = (alone.shard.group.hold_changes().await, ask());
        assert!(futures::poll!(&mut asking).is_pending(), "it did not wait for the group");
        alone.shard.group.state.damage.set(&"a bad checksum");
        drop(held);
        let refusals = [asking.await, ask().await].map(|reply| (reply.done, reply.waits));
        let reasons = ["the replica that leads is damaged", "all replicas that would remain are damaged"];
        assert_eq!(refusals, reasons.map(|reason| (false, reason.to_owned())));
        alone.end().await;
    }
}
