//! Maintains subscriptions in the shards that this node leads: definitions, seeks, due jobs, size limits and deletions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::ticker;
use crate::base::clock::now_ms;
use crate::node::Node;
use crate::raft::proposal;
use crate::transactions::subscriptions::Subscription;
use crate::transactions::{Host, Leader};

const POLL: Duration = Duration::from_millis(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// A shard's time may be this far ahead of its leader's clock before the leader advances it.
const AHEAD_MS_MAX: u64 = 1000;
/// Less than [`POLL`], so that the clock still catches up.
const ADVANCE_MS: u64 = 150;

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
    keep_time_running(&leader).await;
    let mut more = true;
    while std::mem::take(&mut more) {
        let map = node.map.get();
        let ids = leader.machine().active_subscriptions(&map);
        for &id in ids.iter() {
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

/// After a leader whose clock was ahead, the shard's time would stand still, and no lease would end for that long.
async fn keep_time_running(leader: &Leader) {
    let borough_state::Header { time_ms, repair, .. } = leader.machine().header();
    let has_leases = || leader.machine().queues.borrow().all().any(|queue| queue.delivered > 0);
    if time_ms > now_ms().saturating_add(AHEAD_MS_MAX) && has_leases() {
        let tick = wire::Command {
            stamp_ms: time_ms.saturating_add(ADVANCE_MS),
            known_repair: Some(repair),
            ..Default::default()
        };
        // The next poll tries again.
        let _ = tokio::time::timeout(STEP_TIMEOUT, leader.shard.group.propose(proposal(&tick))).await;
    }
}
