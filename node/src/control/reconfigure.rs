//! Changes a group's members or leader at the meta leader's request.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use borough_proto::{GroupId, NodeId, ReplicaId, wire};

use crate::node::Node;

/// Does the next step towards the membership or leader asked for, if this node leads the group.
pub async fn reconfigure(node: &Node, request: wire::ReconfigureRequest) -> wire::ReconfigureReply {
    let waits = |waits: String, leader: Option<NodeId>| wire::ReconfigureReply {
        done: false,
        waits,
        leader_node: leader.map_or(0, NodeId::get),
    };
    let Some(group) = node.groups.group(GroupId(request.group)) else {
        return waits(format!("no replica of group {} here", request.group), None);
    };
    if !group.is_leader() {
        return waits("this replica does not lead".to_owned(), group.leader_node());
    }
    // A meta leader that was paused must not bring back what the next one has undone (I6).
    if node.meta_term.fetch_max(request.term, Ordering::SeqCst) > request.term {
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
        if let Err(reason) = group.reconfigure(&voters).await {
            return waits(reason, Some(node.node_id()));
        }
    }
    if request.leader != 0
        && request.leader != group.replica.get()
        && let Err(reason) = group.hand_over(ReplicaId(request.leader)).await
    {
        return waits(reason, Some(node.node_id()));
    }
    wire::ReconfigureReply { done: true, waits: String::new(), leader_node: node.node_id().get() }
}
