//! Records the cluster's events on the members of the meta group, and keeps their copies equal.
//!
//! The copies are in memory, so the list works without a quorum or disk space. The list survives a rolling
//! restart, but starts again if all members stop. A condition that lasts under half a second may be missed.

use std::sync::Arc;
use std::time::Duration;

use borough_placement::plan::slowdown;
use borough_proto::wire;

use super::ticker;
use crate::control::events::Recorder;
use crate::node::Node;

const RECORD_EVERY: Duration = Duration::from_millis(500);
const EXCHANGE_MAX: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let rounds = async {
        let (mut recorder, mut ticks) = (Recorder::default(), ticker(RECORD_EVERY));
        loop {
            ticks.tick().await;
            if node.meta().is_none() || node.map.get().epoch() == 0 {
                recorder = Recorder::default();
                continue;
            }
            recorder.record(&node);
            if let slowdown @ 2.. = slowdown(node.map.get().wire()) {
                ticks.reset_after(RECORD_EVERY * slowdown);
            }
            drop(tokio::time::timeout(EXCHANGE_MAX, exchange(&node)).await);
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// Takes the leader's events, then sends it any that it lacks. What fails is tried again in the next round.
async fn exchange(node: &Node) -> Option<()> {
    let leader = node.meta()?.leader_node().filter(|&leader| leader != node.node_id())?;
    let mut client = node.peers.events_client(leader).ok()?;
    let digest = node.control.observed.lock().events.digest();
    let theirs = client.exchange(wire::EventLog { digest, json: String::new() }).await.ok()?.into_inner();
    let ours = {
        let mut observed = node.control.observed.lock();
        observed.events.merge(&theirs);
        observed.events.to_wire(Some(theirs.digest))
    };
    if ours.digest != theirs.digest {
        client.exchange(ours).await.ok()?;
    }
    Some(())
}
