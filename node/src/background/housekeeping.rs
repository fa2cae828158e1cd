//! Periodic maintenance: expiry, log compaction, disk space and storage checks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::ticker;
use crate::idempotency::Budget;
use crate::node::Node;
use crate::shard::sweep::sweep;

const HOUSEKEEPING_EVERY: Duration = Duration::from_secs(1);
const COMPACT_EVERY: Duration = Duration::from_millis(100);

/// Expires documents in the shards this node leads, and checks the disk and the Raft groups.
///
/// # Errors
/// Why the node must end: a group that stopped by itself cannot be trusted to go on.
pub async fn run(node: Arc<Node>) -> Result<(), String> {
    let mut ticks = ticker(HOUSEKEEPING_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return Ok(()),
        }
        check_disk(&node);
        crate::clock::monitor();
        if let Some((group, failure)) = node.groups.failure() {
            if node.stop.is_cancelled() {
                return Ok(());
            }
            return Err(format!("{group} stopped: {failure}"));
        }
        if !node.disk_full.load(Ordering::Relaxed) {
            let mut led = node.led_shards();
            led.retain(|shard| !shard.machine.header().is_closed());
            let budget = Budget::of(&node);
            sweep(led, &node.map.get(), |header| budget.limits(header)).await;
        }
        node.groups.learn_latency();
        node.disk_trend
            .lock()
            .note(tokio::time::Instant::now(), node.disk_free_bytes.load(Ordering::Relaxed));
    }
}

/// Asks the engine whether it still works, also where nobody writes.
///
/// # Errors
/// Why the node must end: its engine does not.
pub async fn watch_engine(node: Arc<Node>) -> Result<(), String> {
    let mut ticks = ticker(HOUSEKEEPING_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return Ok(()),
        }
        // What can be read is served on a full disk, whatever else has failed there.
        if node.disk_full.load(Ordering::Relaxed) {
            continue;
        }
        let groups = Arc::clone(&node.groups);
        if let Ok(Err(error)) = crate::blocking::spawn(move || groups.check_engine()).await {
            return Err(format!("the storage engine has failed: {error}"));
        }
    }
}

/// Reclaims the disk space of removed replicas.
pub async fn reclaim(node: Arc<Node>) {
    let mut ticks = ticker(HOUSEKEEPING_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return,
        }
        let groups = Arc::clone(&node.groups);
        let reclaiming = crate::blocking::spawn(move || groups.reclaim());
        tokio::select! {
            done = reclaiming => if let Ok(Err(error)) = done {
                tracing::warn!(%error, "failed to reclaim the disk space of removed replicas");
            },
            // It may take minutes, and leaves whole what it was doing.
            () = node.stop.cancelled() => return,
        }
    }
}

/// Purges logs as they grow and discards abandoned snapshot transfers.
pub async fn compact(node: Arc<Node>) {
    let mut ticks = ticker(COMPACT_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return,
        }
        tokio::select! {
            () = async {
                let has_room = || {
                    check_disk(&node);
                    !node.disk_full.load(Ordering::Relaxed)
                };
                node.groups.compact_where_due(has_room).await;
                node.groups.discard_useless_snapshots().await;
            } => {}
            () = node.stop.cancelled() => return,
        }
    }
}

pub(super) fn check_disk(node: &Node) {
    let Ok(free) = crate::disk::free_bytes(node.dir.path()) else { return };
    node.disk_free_bytes.store(free, Ordering::Relaxed);
    let full = free < node.config.limits.disk_free_bytes_min;
    if node.disk_full.swap(full, Ordering::Relaxed) != full {
        if full {
            tracing::error!(free, "disk is full: writes are refused, reads are served");
        } else {
            tracing::info!(free, "disk has free space again: accepting writes");
        }
    }
}
