//! Periodic maintenance: expiry, log compaction, disk space and storage checks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::store::Engine as _;
use borough_proto::cluster::shard_count;
use borough_proto::wire::DiskLevel;
use borough_state::SweepLimits;

use super::disk::shrink::Shrinker;
use super::ticker;
use crate::base::config::EngineKind;
use crate::node::{Admission, Node};
use crate::shard::Shard;
use crate::shard::sweep::{sweep, unswept};
use crate::transactions::idempotency::KeyBytesBudget;

const HOUSEKEEPING_EVERY: Duration = Duration::from_secs(1);
const COMPACT_EVERY: Duration = Duration::from_millis(100);
/// About what a sweep takes for a small document and its index rows.
const REMOVAL: Duration = Duration::from_micros(20);
/// A shorter sweep would cost more than it removes.
const SHORT_SWEEP_DOCUMENTS: u32 = 64;

/// Expires documents in the shards this node leads, and follows the disk's free space.
pub async fn run(node: Arc<Node>) {
    let mut ticks = ticker(HOUSEKEEPING_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return,
        }
        check_disk(&node);
        let (led, budget) = (to_sweep(&node).await, KeyBytesBudget::of(&node));
        let limits = sweep_limits(&node.admission);
        let pacer = node.admission.gives_way().then_some(&*node.admission.pacer);
        sweep(led, &node.map.get(), limits, pacer, |it| budget.limits(&it.header(), it.limit_factor())).await;
        node.admission.pacer.learn();
        node.disk
            .trend
            .lock()
            .note(tokio::time::Instant::now(), node.disk.free_bytes.load(Ordering::Relaxed));
    }
}

/// Requests wait while a sweep is applied, so beside them it is as short as a step of other background work.
fn sweep_limits(admission: &Admission) -> SweepLimits {
    let mut limits = SweepLimits::new(u64::MAX);
    if admission.gives_way() {
        let documents = admission.pacer.log_step().div_duration_f64(REMOVAL) as u32;
        limits.expire_max = documents.clamp(SHORT_SWEEP_DOCUMENTS, limits.expire_max);
    }
    limits
}

/// The shards that this node leads and that have the disk space for a sweep.
async fn to_sweep(node: &Node) -> Vec<Shard> {
    let reserve = &node.disk.reserve;
    let level = |shard: &Shard| node.disk.level_of(shard.group.group);
    let full: Vec<_> =
        node.shards.load().values().filter(|it| level(it) != DiskLevel::Free).cloned().collect();
    let unswept = Arc::new(unswept(full, node.map.get()).await);
    reserve.unswept.store(Arc::clone(&unswept));
    // Removing a collection takes space until the files are rewritten, so full disks do one shard at a time.
    let mut turn = !reserve.shrinking.load(Ordering::Relaxed)
        && reserve.removes_collections(node.disk.free_bytes.load(Ordering::Relaxed));
    let mut led = node.led_shards();
    led.sort_by_key(|shard| shard.group.group);
    led.retain(|shard| match level(shard) {
        _ if shard.machine.header().is_closed() => false,
        DiskLevel::Free => true,
        DiskLevel::Exhausted => false,
        _ if unswept.contains(&shard.group.group) => std::mem::take(&mut turn),
        level => level == DiskLevel::Full,
    });
    led
}

/// Checks the clock, the Raft groups and the engine, also where nobody writes.
///
/// # Errors
/// Why the node must end: its engine has failed, or a group has stopped by itself and cannot be trusted to go on.
pub async fn watch_failures(node: Arc<Node>) -> Result<(), String> {
    let mut ticks = ticker(HOUSEKEEPING_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return Ok(()),
        }
        crate::base::clock::monitor();
        if let Some((group, failure)) = node.groups.failure() {
            if node.stop.is_cancelled() {
                return Ok(());
            }
            return Err(format!("{group} stopped: {failure}"));
        }
        // What can be read is served on a full disk, whatever else has failed there.
        if node.disk.full.load(Ordering::Relaxed) {
            continue;
        }
        let groups = Arc::clone(&node.groups);
        if let Ok(Err(error)) = crate::base::blocking::run(move || groups.check_engine()).await {
            return Err(format!("the storage engine has failed: {error}"));
        }
    }
}

/// Reclaims the disk space of deleted documents.
pub async fn reclaim(node: Arc<Node>) {
    let (mut ticks, mut shrinker) = (ticker(HOUSEKEEPING_EVERY), Shrinker::default());
    let rounds = async {
        loop {
            ticks.tick().await;
            if node.disk.dir.keeper().lacks_files() {
                continue;
            }
            let engine = Arc::clone(&node.disk.engine);
            let (full, keep_free) = (node.disk.full.load(Ordering::Relaxed), node.disk.reserve.bytes());
            let upkeep = move || {
                if !full
                    && let Err(error) = engine.tidy(keep_free)
                    && !error.is_dropped()
                {
                    tracing::warn!(%error, "failed to rewrite a replica's files; retrying later");
                }
            };
            let _ = crate::base::blocking::run(upkeep).await;
            shrinker.run_if_due(&node).await;
        }
    };
    // A round may take minutes, and loses nothing if it is interrupted.
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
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
                // More often than the other checks, so that fast writers take little of the reserve.
                check_disk(&node);
                // A flush into a deleted file must not allow a purge (I2).
                if node.disk.dir.keeper().lacks_files() {
                    return;
                }
                let has_room = || {
                    check_disk(&node);
                    node.disk.level() < DiskLevel::Low
                };
                node.groups.compact_where_due(has_room).await;
                node.groups.discard_useless_snapshots().await;
            } => {}
            () = node.stop.cancelled() => return,
        }
    }
}

/// About what all of a shard's records take.
pub(super) fn stored_bytes(shard: &Shard) -> u64 {
    let header = shard.machine.header();
    shard_count::stored_bytes(header.document_bytes, header.documents) + shard.machine.other_bytes()
}

/// The disk's reserve while the node uses sled, as it does throughout a conversion in either direction.
pub(super) fn reserve_on_sled(node: &Node) -> u64 {
    let largest = node.shards.load().values().map(stored_bytes).max().unwrap_or(0);
    node.disk
        .reserve
        .with_room_for(largest, borough_node_storage::disk::volume_bytes(node.disk.dir.path()).unwrap_or(0))
}

pub(crate) fn check_disk(node: &Node) {
    // Writes would depend on the lost files. As on a full disk, other nodes take over and reads continue.
    let lacks_files = node.disk.dir.keeper().lacks_files();
    if lacks_files {
        node.disk.full.store(true, Ordering::Relaxed);
    }
    let Ok(free) = borough_node_storage::disk::free_bytes(node.disk.dir.path()) else { return };
    node.disk.free_bytes.store(free, Ordering::Relaxed);
    let reserve = &node.disk.reserve;
    // Once writes have resumed, the copy that the room was kept for must not stop them again.
    let in_use = reserve.shrinking.load(Ordering::Relaxed) && !node.disk.full.load(Ordering::Relaxed);
    reserve.keep(if node.engine_kind() == EngineKind::Sled && !in_use { reserve_on_sled(node) } else { 0 });
    reserve.free.store(free, Ordering::Relaxed);
    reserve.low.store(reserve.level(free) >= DiskLevel::Low, Ordering::Relaxed);
    let is_exhausted = reserve.level(free) == DiskLevel::Exhausted;
    node.disk.engine.postpone_writes(is_exhausted);
    if !is_exhausted {
        reserve.renew_allowance();
    }
    let full = free < reserve.bytes();
    if full {
        blame_copies(node, reserve.bytes().saturating_sub(free));
    }
    if !lacks_files && node.disk.full.swap(full, Ordering::Relaxed) != full {
        if full {
            tracing::error!(free, "disk is full: writes are refused; reads and deletions are served");
        } else {
            tracing::info!(free, "accepting writes again");
        }
    }
}

/// Marks the new replicas that take the `lacking_bytes` by which the disk is full, so that their moves are given up.
/// The meta leader cannot tell by itself: a snapshot that is refused frees its space before the next report.
fn blame_copies(node: &Node, lacking_bytes: u64) {
    for shard in node.shards.load().values().filter(|shard| !shard.group.state.is_voter(shard.group.replica))
    {
        let copied = stored_bytes(shard).max(shard.group.state.staged_bytes.load(Ordering::Relaxed));
        let per_byte = shard_count::disk_per_byte(node.engine_kind() == EngineKind::Fjall);
        if copied.saturating_mul(per_byte) >= lacking_bytes {
            shard.machine.copy_filled_disk.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use borough_node_storage::store::MemoryEngine;
    use borough_state::tests::put;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_is_blamed_on_a_new_replica_only_if_its_copy_takes_the_space() {
        use borough_proto::{GroupId, ReplicaId, ShardId};
        const RESERVE_BYTES: u64 = 1 << 60;
        let alone = Alone::on(Arc::new(MemoryEngine::new()), Duration::from_millis(1), |config| {
            config.limits.disk_free_bytes_min = RESERVE_BYTES;
        })
        .await;
        alone.node.open(GroupId(2), ReplicaId(2), None, 1).await.unwrap();
        let shards = [alone.shard.clone(), alone.node.shard(ShardId(1)).unwrap()];
        for (staged_bytes, is_blamed) in [(1000, false), (RESERVE_BYTES, true), (0, true)] {
            shards.iter().for_each(|it| it.group.state.staged_bytes.store(staged_bytes, Ordering::Relaxed));
            check_disk(&alone.node);
            let blamed = shards.each_ref().map(|it| it.machine.copy_filled_disk.load(Ordering::Relaxed));
            assert_eq!(blamed, [false, is_blamed], "{staged_bytes} bytes");
        }
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_sled_shard_raises_the_reserve_until_its_copy_uses_it() {
        let alone = Alone::on(Arc::new(MemoryEngine::new()), Duration::from_millis(1), |config| {
            config.limits.disk_free_bytes_min = 256 << 20;
        })
        .await;
        let body = format!(r#"{{"v":"{}"}}"#, "x".repeat(500_000));
        for id in 0..150 {
            alone.write(1, vec![put(&id.to_string(), &body)]).await;
        }
        let reserve = &alone.node.disk.reserve;
        let mib = [false, true].map(|shrinking| {
            reserve.shrinking.store(shrinking, Ordering::Relaxed);
            check_disk(&alone.node);
            reserve.bytes() >> 20
        });
        assert_eq!(mib, [274, 256]);
        assert_eq!(reserve_on_sled(&alone.node) >> 20, 274, "a conversion must leave room for it");
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn sweeps_are_short_only_beside_requests() {
        let alone = crate::shard::tests::Alone::start(Duration::from_millis(1)).await;
        let admission = &alone.node.admission;
        assert_eq!(sweep_limits(admission), SweepLimits::new(u64::MAX));
        admission.answered(false, Duration::ZERO);
        assert_eq!(sweep_limits(admission).expire_max, SHORT_SWEEP_DOCUMENTS);
        tokio::time::sleep(HOUSEKEEPING_EVERY).await;
        assert_eq!(sweep_limits(admission), SweepLimits::new(u64::MAX));
        alone.end().await;
    }
}
