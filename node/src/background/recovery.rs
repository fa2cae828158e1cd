//! Finds transactions that have lost their coordinator, and schedules their recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borough_proto::ShardId;
use borough_proto::wire::Txn;
use borough_state::txn::Prepared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::ticker;
use crate::node::Node;
use crate::transactions::{Host, Leader, recovery};

/// A prepare is suspected at the second tick that sees it, or later if commits are slow.
const TICK: Duration = Duration::from_millis(100);
/// A healthy prepare lasts for two commits, the coordinator's and its own resolve. This allows twice as long.
const COMMITS_MAX: u32 = 4;
/// About as long as the election that follows a coordinator's death.
const PATIENCE_MAX: Duration = Duration::from_secs(1);
/// Nobody waits for commit records, so they are looked at less often.
const RECORDS_EVERY: Duration = Duration::from_secs(1);

/// Work for a leader: inquiries at one coordinator shard or, without one, its own records.
type Job = (Leader, Option<ShardId>, Vec<Arc<Prepared>>);

/// Runs until the node stops. Jobs run side by side, so an unavailable shard delays only its own transactions.
pub async fn run(node: Arc<Node>) {
    for name in ["borough_transaction_retries_total", "borough_lock_waits_total"] {
        metrics::counter!(name).increment(0);
    }
    for outcome in ["committed", "aborted"] {
        metrics::counter!("borough_transactions_recovered_total", "outcome" => outcome).increment(0);
    }
    let (mut ticks, mut records) = (ticker(TICK), ticker(RECORDS_EVERY));
    let (mut jobs, mut busy, mut seen) = (FuturesUnordered::new(), BTreeSet::new(), BTreeMap::new());
    loop {
        let due = tokio::select! {
            _ = ticks.tick() => suspects(&node, &mut seen),
            _ = records.tick() => {
                let leaders = Leader::all(&node, |machine| !machine.locks.table().decisions.is_empty());
                leaders.into_iter().map(|leader| (leader, None, Vec::new())).collect()
            }
            Some(ended) = jobs.next() => {
                busy.remove(&ended);
                continue;
            }
            () = node.stop.cancelled() => return,
        };
        jobs.extend(due.into_iter().filter(|job| busy.insert((job.0.id(), job.1))).map(work));
    }
}

/// The prepares that are overdue. `seen` has the tick that first saw each. Recovering a healthy transaction costs
/// log entries, which an overloaded shard can least afford.
fn suspects(node: &Arc<Node>, seen: &mut BTreeMap<(ShardId, Txn), Instant>) -> Vec<Job> {
    let (before, mut jobs, now) = (std::mem::take(seen), Vec::new(), Instant::now());
    for leader in Leader::all(node, |machine| machine.locks.in_use()) {
        let mut orphans = BTreeMap::<ShardId, Vec<_>>::new();
        let patience = leader.shard.group.commit_latency().saturating_mul(COMMITS_MAX).min(PATIENCE_MAX);
        for (&txn, prepared) in &leader.machine().locks.table().prepared {
            let since = before.get(&(leader.id(), txn)).copied();
            seen.insert((leader.id(), txn), since.unwrap_or(now));
            if since.is_some_and(|since| now.duration_since(since) >= patience) {
                orphans.entry(ShardId(prepared.coordinator)).or_default().push(Arc::clone(prepared));
            }
        }
        jobs.extend(
            orphans.into_iter().map(|(coordinator, orphans)| (leader.clone(), Some(coordinator), orphans)),
        );
    }
    metrics::gauge!("borough_transactions_prepared").set(seen.len() as f64);
    jobs
}

async fn work((leader, coordinator, orphans): Job) -> (ShardId, Option<ShardId>) {
    let result = match coordinator {
        Some(coordinator) => recovery::inquire(&leader, coordinator, &orphans).await,
        None => recovery::close_records(&leader).await,
    };
    if let Err(fault) = result {
        tracing::debug!(shard = %leader.id(), reason = fault.detail, "transaction recovery failed; will retry");
    }
    (leader.id(), coordinator)
}
