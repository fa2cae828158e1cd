//! Maintains subscriptions in the shards that this node leads: definitions, seeks, size limits and deletions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::ticker;
use crate::node::Node;
use crate::subscriptions::Subscription;
use crate::transactions::{Host, Leader};

const POLL: Duration = Duration::from_millis(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node stops. A shard without a quorum does not delay the others.
pub async fn run(node: Arc<Node>) {
    let (mut ticks, mut busy, mut running) = (ticker(POLL), BTreeSet::new(), FuturesUnordered::new());
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let defined = !node.map.get().wire().subscriptions.is_empty();
                let leaders = Leader::all(&node, |machine| defined || !machine.queues.borrow().is_empty());
                let idle = leaders.into_iter().filter(|leader| busy.insert(leader.id()));
                running.extend(idle.map(|leader| maintain(&node, leader)));
            }
            Some(leader) = running.next() => {
                busy.remove(&Leader::id(&leader));
            }
            () = node.stop.cancelled() => return,
        }
    }
}

/// Gives each subscription a step in turn until none has work left.
async fn maintain(node: &Arc<Node>, leader: Leader) -> Leader {
    let mut more = true;
    while std::mem::take(&mut more) {
        let map = node.map.get();
        let mut ids: BTreeSet<_> =
            leader.machine().queues.borrow().all().map(|queue| queue.info.id).collect();
        ids.extend(map.wire().subscriptions.iter().map(|info| info.id));
        for id in ids {
            let subscription =
                Subscription { node, leader: &leader, id, deadline: Instant::now() + STEP_TIMEOUT };
            match subscription.maintain(&map).await {
                Ok(worked) => more |= worked,
                Err(fault) => {
                    tracing::debug!(reason = fault.detail, "subscription maintenance failed; will retry")
                }
            }
        }
    }
    leader
}
