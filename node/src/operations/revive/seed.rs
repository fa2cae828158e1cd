//! Writes and installs the first contents of the successors that the map gives this node.
//!
//! The survivor's replica is only read. A seed is staged like a snapshot, so a start removes what a crash has left.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_node_storage::fault::crash;
use borough_node_storage::store::{Sorted, Space, StoreError};
use borough_placement::operations::revival::needs_room;
use borough_proto::cluster::shard_count;
use borough_proto::{ClusterMap, ReplicaId, ShardId, wire};
use borough_state::revive::Seed;
use tokio::time::timeout;

use super::replica::{Stored, read_commands};
use super::{RETRY, Result};
use crate::node::Node;
use crate::shard::Shard;

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut maps, room_min) = (node.map.watch(), Arc::new(AtomicU64::new(0)));
    let rounds = async {
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            let due: Vec<_> = unseeded(&node, &map).collect();
            for lost in &due {
                let failure = Box::pin(install(&node, &map, lost, &room_min)).await.err();
                let before = std::mem::replace(&mut *node.reports.seed_failure.lock(), failure.clone());
                if let Some(reason) = failure.filter(|reason| before.as_ref() != Some(reason)) {
                    tracing::warn!(shard = lost.id, reason, "failed to copy a lost shard; retrying");
                }
            }
            if map.wire().reviving().is_none()
                && let Some(mut known) = node.reports.survivors.try_lock()
            {
                known.clear();
            }
            if due.is_empty() {
                room_min.store(0, Ordering::Relaxed);
                let _ = maps.changed().await;
            } else {
                let _ = timeout(RETRY, maps.changed()).await;
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// Why a successor on this node has no data yet.
pub(super) fn waits(node: &Node, map: &ClusterMap) -> Option<String> {
    let shard = unseeded(node, map).next()?.id;
    let failure = node.reports.seed_failure.lock().clone();
    Some(format!("copying shard {shard}{}", failure.map(|why| format!(" fails: {why}")).unwrap_or_default()))
}

fn unseeded<'m>(node: &Node, map: &'m ClusterMap) -> impl Iterator<Item = &'m wire::LostShard> {
    map.wire().lost_shards().filter(move |lost| {
        lost.survivor.is_some_and(|survivor| survivor.node == node.node_id().get())
            && !successor(node, lost).is_some_and(|shard| shard.machine.header().is_filled())
    })
}

fn successor(node: &Node, lost: &wire::LostShard) -> Option<Shard> {
    node.shard(ShardId(lost.successor.as_ref()?.id))
}

/// `room_min` is the spare disk space that another attempt needs, after one has filled the disk.
async fn install(
    node: &Arc<Node>,
    map: &Arc<ClusterMap>,
    lost: &wire::LostShard,
    room_min: &Arc<AtomicU64>,
) -> Result<()> {
    let (Some(shard), Some(info), Some(survivor)) = (successor(node, lost), &lost.successor, lost.survivor)
    else {
        return Ok(());
    };
    if node.disk.registry.is_damaged(ReplicaId(survivor.replica)) {
        return Err("its replica is damaged".to_owned());
    }
    // Its log continues that of the survivor, whose indexes are part of the data.
    let index = survivor.index + 1;
    let (own, map, state, floor) =
        (Arc::clone(node), Arc::clone(map), Arc::clone(&shard.group.state), lost.floor);
    let (id, room_min) = (ShardId(info.id), Arc::clone(room_min));
    let writing = crate::base::blocking::run(move || {
        let (generation, space) = state.stage()?;
        let written = copy(&own, survivor, id, &*space, &room_min)
            .and_then(|seed| seed.finish(map.wire(), index, survivor.position, floor));
        if let Err(error) = written {
            drop(space);
            return state.unstage(generation).and(Err(error));
        }
        room_min.store(0, Ordering::Relaxed);
        Ok((generation, space))
    });
    let (generation, space) = writing.await.map_err(|error| error.to_string())?.map_err(|error| {
        if error.is_damage() && survivor.replica != 0 {
            node.record_damage(ReplicaId(survivor.replica), &error.to_string());
        }
        error.to_string()
    })?;
    crash::reached("revival-seed-written");
    if !Box::pin(shard.group.install_seed(generation, space, index, &info.replicas)).await? {
        return Err("the new group has refused its data".to_owned());
    }
    tracing::info!(shard = lost.id, successor = info.id, "copied a lost shard to its successor");
    Ok(())
}

/// Copies all that the survivor has, at full speed because nothing serves its hashes meanwhile.
fn copy<'a>(
    node: &Node,
    survivor: wire::Survivor,
    successor: ShardId,
    to: &'a dyn Space,
    room_min: &AtomicU64,
) -> std::result::Result<Seed<'a>, StoreError> {
    if survivor.replica == 0 {
        return Seed::new(to);
    }
    let failed = |detail: &str| StoreError::Engine {
        operation: "copy",
        space: ReplicaId(survivor.replica).to_string(),
        detail: detail.to_owned(),
    };
    let stored = Stored::open(node, ReplicaId(survivor.replica))?;
    let header = stored.holdings(node)?.header;
    let reserve = node.config.limits.disk_free_bytes_min;
    let spare = node.disk.free_bytes.load(Ordering::Relaxed).saturating_sub(reserve);
    // The least that any engine needs. The header does not count index rows.
    let needed = shard_count::copy_bytes(header.document_bytes, header.documents, true)
        .saturating_add(header.changes_bytes)
        .saturating_add(header.idempotency_bytes)
        .max(room_min.load(Ordering::Relaxed));
    if spare < needed {
        return Err(failed(&needs_room(survivor.node, needed.saturating_add(reserve))));
    }
    let check = || {
        if node.disk.full.load(Ordering::Relaxed) {
            return Err(failed("the disk is full; it needs room for a copy of the shard"));
        }
        let is_needed = node.map.get().is_target(successor) && !node.stop.is_cancelled();
        if is_needed { Ok(()) } else { Err(failed("it is no longer needed")) }
    };
    check()?;
    let mut table = Sorted::default();
    for record in stored.space.scan((Bound::Unbounded, Bound::Unbounded), false) {
        let (key, value) = record?;
        table.push(key, value).map_err(|error| failed(&error.to_string()))?;
        if table.is_full() {
            if node.disk.full.load(Ordering::Relaxed) {
                room_min.store(spare.saturating_add(spare / 4), Ordering::Relaxed);
            }
            check()?;
            to.ingest(std::mem::take(&mut table))?;
        }
    }
    if !table.is_empty() {
        to.ingest(table)?;
    }
    let mut seed = Seed::new(to)?;
    read_commands(&stored.log, stored.unapplied.clone(), &mut |index, command| seed.replay(index, &command))?;
    Ok(seed)
}
