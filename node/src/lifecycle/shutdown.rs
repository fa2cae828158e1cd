//! Graceful shutdown: transfers leadership, stops the tasks and flushes.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire;
use tokio::time::Instant;

use crate::background::disk::lost_files;
use crate::background::report;
use crate::cluster::fencing::probe;
use crate::node::Node;

/// How long a leaving node waits for others to take over what it leads.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(100);
/// How long it then waits for requests in flight.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Gives every leadership to the follower that is furthest, so that nobody waits for an election.
pub(super) async fn hand_over(node: &Arc<Node>) {
    tracing::info!("stopping: transferring leadership");
    tokio::select! {
        () = transfer_all(node) => {}
        () = all_peers_leaving(node) => {}
    }
}

/// Returns when no peer could take over, as when a whole cluster is stopped at once.
async fn all_peers_leaving(node: &Node) {
    loop {
        tokio::time::sleep(RETRY).await;
        let answers = probe::ask_all(&node.peers, node.peer_addresses(), &wire::Probe::default()).await;
        if answers.values().all(|answer| answer.probe.as_ref().is_some_and(|peer| peer.leaving)) {
            return;
        }
    }
}

async fn transfer_all(node: &Arc<Node>) {
    report::report_leaving(node).await;
    let deadline = Instant::now() + HAND_OVER_MAX;
    loop {
        let led: Vec<_> = node.groups.all().into_iter().filter(|group| group.is_leader()).collect();
        let mut waiting = false;
        for group in &led {
            if let Some(follower) = group.best_follower() {
                waiting = true;
                if let Err(error) = group.transfer_leader(follower).await {
                    tracing::debug!(group = %group.group, %error, "leadership transfer failed");
                }
            }
        }
        if !waiting || Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Ends every task and makes the data durable.
pub(super) async fn stop(node: &Arc<Node>) {
    node.stop.cancel();
    node.disk.dir.keeper().stop_retrying();
    node.groups.shutdown().await;
    node.tasks.close();
    if tokio::time::timeout(DRAIN_MAX, node.tasks.wait()).await.is_err() {
        tracing::warn!("timed out waiting for tasks to stop");
    }
    let groups = node.groups.all();
    let stopped = Arc::clone(node);
    let flushing = crate::base::blocking::run(move || {
        lost_files::restore_all(&stopped.disk);
        for group in groups {
            if let Err(error) = borough_node_storage::store::Space::flush(&group.state.space().space) {
                tracing::warn!(group = %group.group, %error, "failed to flush the storage engine; the next start replays the log");
            }
        }
        stopped.disk.wal.close();
    });
    if let Err(error) = flushing.await {
        tracing::warn!(%error, "the final flush failed");
    }
    node.disk.dir.forget_runtime();
}
