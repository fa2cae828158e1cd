//! Converts this node's replicas to the cluster's engine, one at a time, while the map gives it the turn.
//!
//! It keeps no state: the engines know which replicas are left, and an interrupted copy is discarded.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::wire;
use tokio::time::Instant;

use super::housekeeping::{reserve_on_sled, stored_bytes};
use super::ticker;
use crate::config::EngineKind;
use crate::fault::crash;
use crate::node::Node;
use crate::placement::conversion::shortage;
use crate::raft::Group;
use crate::store::{ConvertibleEngine, SpaceConversion, SpaceId, StoreError};

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// How long it works between two idle times.
const BURST: Duration = Duration::from_millis(20);
/// A failed copy may have taken long, so the next attempt waits this many times as long, within these limits.
const PAUSE_TIMES: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Turn {
    operation: u64,
    engine: EngineKind,
}

fn turn(node: &Node) -> Option<Turn> {
    let map = node.map.get();
    let own = map.wire().converting.filter(|turn| turn.node == node.node_id().get())?;
    Some(Turn { operation: own.operation, engine: EngineKind::from_wire(map.wire().engine())? })
}

pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticker(CHECK_EVERY);
    let mut paused: Option<(Turn, Instant)> = None;
    while node.stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let current = turn(&node);
        paused.take_if(|(of, until)| Some(*of) != current || *until <= Instant::now());
        let Some(turn) = current else {
            *node.map.reports.conversion.lock() = None;
            continue;
        };
        if paused.is_some() {
            continue;
        }
        let started = Instant::now();
        match convert_next(&node, turn).await {
            Ok(done) => {
                report(&node, turn, wire::ConversionReport { done, ..Default::default() });
                if done {
                    node.map.reports.send_now.notify_one();
                } else {
                    ticks.reset_immediately();
                }
            }
            Err(waits) => {
                let pause = (started.elapsed() * PAUSE_TIMES).clamp(PAUSE_MIN, PAUSE_MAX);
                paused = Some((turn, Instant::now() + pause));
                if node.map.reports.conversion.lock().as_ref().is_none_or(|last| last.waits != waits) {
                    tracing::warn!(reason = %waits, "the conversion to another engine waits");
                }
                report(&node, turn, wire::ConversionReport { waits, ..Default::default() });
            }
        }
    }
}

fn report(node: &Node, turn: Turn, progress: wire::ConversionReport) {
    *node.map.reports.conversion.lock() =
        Some(wire::ConversionReport { operation: turn.operation, ..progress });
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    crate::blocking::run(work).await.map_err(|error| error.to_string())
}

/// Converts one replica, or returns true if none is left. An error says what it waits for.
async fn convert_next(node: &Arc<Node>, turn: Turn) -> Result<bool, String> {
    let Some(engines) = node.engines() else { return Ok(true) };
    let mut left = node.groups.all();
    left.retain(|group| node.engine_of(group) != turn.engine);
    if !left.is_empty() {
        check_room(node, turn, left.iter().map(|group| size(node, group)))?;
    }
    let (turning, keeper) = (Arc::clone(&engines), Arc::clone(node.dir.keeper()));
    blocking(move || turning.set_target(turn.engine, &keeper)).await?.map_err(|error| error.to_string())?;
    node.share_engine_cache(&node.map.get());
    left.retain(|group| group.state.damage.get().is_none() && !node.registry.is_damaged(group.replica));
    // Each replica that leaves sled makes room for a larger one.
    if let Some(group) = left.into_iter().min_by_key(|group| size(node, group)) {
        return convert(node, turn, engines, group).await.map(|()| false);
    }
    // A snapshot that is arriving becomes a replica's space, and is converted then.
    match engines.spaces_outside(turn.engine).first() {
        Some(space) if node.registry.is_damaged(space.replica) => {
            Err(format!("replica {} is damaged, and must be replaced first", space.replica))
        }
        Some(space) => Err(format!("replica {} is being opened, replaced or removed", space.replica)),
        None => Ok(true),
    }
}

fn size(node: &Node, group: &Group) -> u64 {
    group.group.shard().and_then(|shard| node.shard(shard)).as_ref().map_or(0, stored_bytes)
}

/// Fails unless replicas of these sizes can be converted without filling the disk.
fn check_room(node: &Node, turn: Turn, sizes: impl Iterator<Item = u64>) -> Result<(), String> {
    if node.disk_full.load(Ordering::Relaxed) {
        return Err("its disk is full, or has lost files".to_owned());
    }
    let free = crate::disk::free_bytes(node.dir.path()).map_err(|error| error.to_string())?;
    shortage(turn.engine.to_wire(), sizes, free, reserve_on_sled(node)).map_or(Ok(()), Err)
}

/// Returns without an error also if the turn ends first, or the replica's space goes.
async fn convert(
    node: &Arc<Node>,
    turn: Turn,
    engines: Arc<ConvertibleEngine>,
    group: Arc<Group>,
) -> Result<(), String> {
    let id = SpaceId { replica: group.replica, generation: group.state.space().number };
    let (name, latch) = (group.group, group.state.damage.clone());
    drop(group);
    let failed = |error: StoreError| format!("failed to convert {}: {error}", name.title());
    let mut conversion =
        blocking(move || SpaceConversion::begin(&engines, id, &latch)).await?.map_err(failed)?;
    let mut result = Ok(());
    while result.is_ok()
        && !conversion.is_committed()
        && !node.stop.is_cancelled()
        && self::turn(node) == Some(turn)
    {
        let started = Instant::now();
        let stepped;
        (conversion, stepped) = blocking(move || {
            let stepped = burst(&mut conversion);
            (conversion, stepped)
        })
        .await?;
        crash::reached(if conversion.is_committed() { "replica-converted" } else { "replica-converting" });
        report(
            node,
            turn,
            wire::ConversionReport { copied_bytes: conversion.copied_bytes(), ..Default::default() },
        );
        result = match stepped {
            Err(error) if error.is_dropped() => break,
            Err(error) => Err(failed(error)),
            Ok(()) if conversion.is_committed() => break,
            // The sizes were estimates, and other things take space too.
            Ok(()) => check_room(node, turn, std::iter::empty()),
        };
        node.groups.pacer().idle_after(started).await;
    }
    if conversion.is_committed() {
        tracing::info!(group = %name, replica = %id.replica, engine = turn.engine.name(), "converted a replica");
    }
    let ended = blocking(move || conversion.end()).await?;
    result.and(ended.map_err(failed))
}

fn burst(conversion: &mut SpaceConversion) -> Result<(), StoreError> {
    let started = std::time::Instant::now();
    while !conversion.is_committed() && started.elapsed() < BURST {
        conversion.step()?;
    }
    Ok(())
}
