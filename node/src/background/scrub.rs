//! The scrub: finds damage in data that nothing reads, while other replicas can still replace it.
//!
//! A pass verifies the engine's files and each replica's log, reading past the caches. In each group that this node
//! leads it also appends a marker, at which every replica hashes its data. The meta leader compares the hashes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::ticker;
use crate::clock::now_ms;
use crate::node::Node;
use crate::raft::log_storage::intact;
use crate::raft::{Group, Scrub};
use crate::store::{Engine as _, StoreError};
use crate::wal::WalError;

/// In the data directory: when the last pass ended, in milliseconds since the Unix epoch.
const FILE: &str = "scrubbed";
const CHECK_EVERY: Duration = Duration::from_millis(500);
const LOG_STEP_BYTES: u64 = 256 << 10;
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
const BYTES: &str = "borough_scrub_bytes_total";

pub(crate) async fn run(node: Arc<Node>) {
    metrics::counter!(BYTES).increment(0);
    // Held while a replica is hashed, so that a pass waits for each of its markers.
    let hashing = Mutex::new(());
    let both = futures::future::join(run_passes(&node, &hashing), follow_markers(&node, &hashing));
    node.stop.run_until_cancelled(both).await;
}

async fn run_passes(node: &Node, hashing: &Mutex<()>) {
    let period = node.config.scrub_period;
    let stored = node.dir.read(FILE).ok().flatten();
    let stored = stored.and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok());
    let mut ended_ms = stored.unwrap_or_else(|| record_pass(node));
    let mut ticks = ticker(CHECK_EVERY);
    loop {
        ticks.tick().await;
        let age = Duration::from_millis(now_ms().abs_diff(ended_ms));
        metrics::gauge!("borough_scrub_age_seconds").set(age.as_secs_f64());
        if period.is_zero() || age < period || !node.ready.load(Ordering::Relaxed) {
            continue;
        }
        let started = Instant::now();
        verify_engine(node).await;
        for group in node.groups.all() {
            verify_log(node, &group).await;
            if group.is_leader() && !node.disk_full.load(Ordering::Relaxed) {
                // After a lost marker, the next pass compares the group.
                let _ = tokio::time::timeout(MARKER_TIMEOUT, group.propose(Scrub::marker())).await;
                hash(node, &group, hashing).await;
            }
        }
        tracing::info!(ms = started.elapsed().as_millis(), "scrub finished");
        ended_ms = record_pass(node);
    }
}

fn record_pass(node: &Node) -> u64 {
    let now = now_ms();
    if let Err(error) = node.dir.write(FILE, now.to_string().as_bytes()) {
        tracing::warn!(%error, "failed to record the time of the scrub");
    }
    now
}

async fn follow_markers(node: &Node, hashing: &Mutex<()>) {
    let mut ticks = ticker(CHECK_EVERY);
    loop {
        ticks.tick().await;
        for group in node.groups.all() {
            hash(node, &group, hashing).await;
        }
    }
}

/// Calls `step` on a blocking thread until it returns `None`, pausing after each call for the bytes that it has read.
async fn paced<T: Send + 'static, E: Send + 'static>(
    node: &Node,
    work: T,
    step: fn(&mut T) -> Result<Option<usize>, E>,
) -> Option<(T, Result<(), E>)> {
    let mut work = work;
    loop {
        let started = Instant::now();
        let stepped;
        (stepped, work) = crate::blocking::spawn(move || (step(&mut work), work)).await.ok()?;
        let Ok(Some(bytes)) = stepped else { return Some((work, stepped.map(drop))) };
        metrics::counter!(BYTES).increment(bytes as u64);
        node.groups.pacer().idle_after(started).await;
        node.groups.pacer().wait(bytes).await;
    }
}

async fn verify_engine(node: &Node) {
    let engine = Arc::clone(&node.engine);
    let Ok(mut steps) = crate::blocking::spawn(move || engine.verify()).await else { return };
    while let Some((rest, Err((space, error)))) = paced(node, steps, |steps| steps.next().transpose()).await {
        steps = rest;
        let group = node.groups.replica(space.replica);
        match group.filter(|group| group.state.space().number == space.generation) {
            Some(group) if error.is_damage() => group.state.damage.set(&error),
            Some(_) | None => tracing::warn!(%space, %error, "the scrub could not verify a file"),
        }
    }
}

async fn verify_log(node: &Node, group: &Group) {
    let log = group.state.log().clone();
    // Stop at the present end, which writes could otherwise keep ahead of the scrub.
    let unread = 0..log.last().map_or(0, |(_, last)| last + 1);
    let verified = paced(node, (log, unread), |(log, unread)| {
        if unread.is_empty() {
            return Ok(None);
        }
        let records = intact(log, log.read_from_disk(unread.start, LOG_STEP_BYTES)?)?;
        let Some(last) = records.last() else { return Ok(None) };
        unread.start = last.index + 1;
        Ok(Some(records.iter().map(|record| record.payload.len()).sum()))
    });
    match verified.await {
        Some((_, Err(error @ WalError::Damaged(_)))) => group.state.damage.set(&error),
        Some((_, Err(error))) => {
            tracing::warn!(group = %group.group, %error, "the scrub could not read a log")
        }
        Some((_, Ok(()))) | None => {}
    }
}

/// Finishes the hash that a marker has begun, if there is one.
async fn hash(node: &Node, group: &Group, hashing: &Mutex<()>) {
    let _one_at_a_time = hashing.lock().await;
    let Some(begun) = group.state.scrub.take() else { return };
    match paced(node, begun, |begun| begun.step()).await {
        Some((finished, Ok(()))) => {
            let content = finished.finish();
            *group.state.scrub.last.lock() = (content.applied_index, content.hash);
        }
        // The space has reported its own damage.
        Some((_, Err(StoreError::Damaged { .. } | StoreError::Dropped { .. }))) | None => {}
        Some((_, Err(error))) => {
            tracing::warn!(group = %group.group, %error, "the scrub could not hash a replica")
        }
    }
}
