//! Measures the round trip to each peer, on the stream that carries Raft's messages.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::NodeId;
use tokio::time::{Instant, timeout};

use super::ticker;
use crate::cluster::fencing::probe::peers_of;
use crate::node::Node;

const PING_EVERY: Duration = Duration::from_millis(500);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let rounds = async {
        let mut ticks = ticker(PING_EVERY);
        loop {
            ticks.tick().await;
            // Until then this process may be a copy, and its peers refuse its streams (I11).
            if node.is_admitted() {
                measure(&node).await;
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

async fn measure(node: &Node) {
    let peers: Vec<_> = peers_of(&node.map.get(), node.node_id()).map(|info| NodeId(info.id)).collect();
    let ping = |peer| async move {
        let sent = Instant::now();
        let reply = timeout(REPLY_TIMEOUT, node.peers.hear(peer)).await;
        (peer, matches!(reply, Ok(Ok(()))).then(|| sent.elapsed()))
    };
    let pings = futures::future::join_all(peers.into_iter().map(ping)).await;
    node.peers.round_trips.record(pings);
    for (peer, trip) in node.peers.round_trips.measured() {
        metrics::gauge!("borough_peer_round_trip_seconds", "peer" => peer.get().to_string()).set(trip);
    }
}
