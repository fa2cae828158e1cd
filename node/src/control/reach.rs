//! The meta leader calls every node at its address. Reports travel the other way, so they do not show that this works.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::{NodeId, wire};
use futures::future::join_all;

use crate::cluster::fencing::probe;
use crate::node::Node;

const CALL_EVERY: Duration = Duration::from_secs(2);

/// Runs until the node stops; acts only while this node leads the meta group.
pub(crate) async fn run(node: Arc<Node>) {
    let rounds = async {
        loop {
            tokio::time::sleep(CALL_EVERY).await;
            if node.leads_meta() {
                call_all(&node).await;
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

async fn call_all(node: &Node) {
    let map = node.map.get();
    let mut calls = Vec::new();
    for info in map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed) {
        let (id, cluster_id) = (NodeId(info.id), map.cluster_id());
        if id != node.node_id() && node.control.observed.lock().is_up(id) {
            calls.push(async move {
                let answer = probe::ask(&node.peers, &info.addr, &wire::Probe::default()).await;
                let is_there = answer.is_some_and(|answer| {
                    answer.cluster_id == cluster_id && answer.probe.is_none_or(|reply| reply.node == info.id)
                });
                (!is_there).then_some(id)
            });
        }
    }
    let unanswered = join_all(calls).await;
    node.control.observed.lock().note_unanswered(unanswered.into_iter().flatten());
}
