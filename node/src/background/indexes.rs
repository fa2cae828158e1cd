//! Schedules index work in the shards that this node leads: definitions, backfills, rechecks and claim cleanup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::Fault;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::node::Node;
use crate::state::index::Index;
use crate::transactions::{Host, Leader, backfill, claims};

const POLL: Duration = Duration::from_millis(200);
const MAINTAIN_EVERY: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    tokio::select! {
        () = Box::pin(define(&node)) => {}
        () = Box::pin(build(&node)) => {}
        () = Box::pin(recheck(&node)) => {}
        () = Box::pin(clean(&node)) => {}
        () = node.stop.cancelled() => {}
    }
}

/// All of this work is repeated until it succeeds.
fn logged<T: Default>(result: Result<T, Fault>) -> T {
    result
        .inspect_err(|fault| tracing::debug!(reason = fault.detail, "index maintenance failed; will retry"))
        .unwrap_or_default()
}

fn led_indexes(node: &Arc<Node>, wanted: fn(&Index) -> bool) -> Vec<(Leader, Arc<Index>)> {
    let mut found = Vec::new();
    for leader in Leader::all(node, |machine| !machine.indexes.load().is_empty()) {
        let indexes = leader.machine().indexes.load();
        found.extend(
            indexes.all().filter(|index| wanted(index)).map(|index| (leader.clone(), Arc::clone(index))),
        );
    }
    found
}

async fn define(node: &Arc<Node>) {
    let mut maps = node.map.watch();
    loop {
        let leaders = Leader::all(node, |_| true);
        let syncs: Vec<_> = leaders.iter().map(backfill::sync_definitions).collect();
        join_all(syncs).await.into_iter().for_each(logged);
        // A new leadership or a first count does not change the map.
        let _ = tokio::time::timeout(POLL, maps.changed()).await;
    }
}

/// One step at a time, and for at most half of the time while requests are being served.
async fn build(node: &Arc<Node>) {
    loop {
        let mut worked = false;
        for (leader, index) in led_indexes(node, |index| !index.built || index.dropped) {
            let started = Instant::now();
            worked |= logged(backfill::step(&leader, &index).await);
            if node.requests.available_permits() < node.config.limits.requests_max {
                sleep(started.elapsed().min(POLL)).await;
            }
        }
        if !worked {
            sleep(POLL).await;
        }
    }
}

async fn recheck(node: &Arc<Node>) {
    let mut cursors = BTreeMap::new();
    loop {
        let (mut before, mut repaired, started) = (std::mem::take(&mut cursors), false, Instant::now());
        for (leader, index) in led_indexes(node, |index| index.violations > 0 && !index.dropped) {
            let key = (leader.id(), index.info.id);
            let (next, any) =
                logged(backfill::recheck(&leader, &index, before.remove(&key).unwrap_or_default()).await);
            cursors.insert(key, next);
            repaired |= any;
        }
        if !repaired {
            // Repair may take days, so waiting for it must cost little.
            sleep((started.elapsed() * 10).clamp(MAINTAIN_EVERY, MAINTAIN_EVERY * 5)).await;
        }
    }
}

async fn clean(node: &Arc<Node>) {
    loop {
        let mut more = false;
        for (leader, index) in led_indexes(node, |index| index.info.unique && !index.dropped) {
            more |= logged(claims::clean(&leader, index.info.id, leader.shard.group.state.applied()).await);
        }
        if !more {
            sleep(MAINTAIN_EVERY).await;
        }
    }
}
