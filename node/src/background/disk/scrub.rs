//! The scrub: finds damage in data that nothing reads, while other replicas can still replace it.
//!
//! A pass verifies each replica's files and log, reading past the caches, and continues after a restart. Beside it,
//! `compare` compares the replicas of each group.
//!
//! The scrub does not cover everything. The rest of the log, and the engines' recovery files and table lists,
//! are verified only at a start. In a sled file, the scrub can miss damage to the last records written, and a
//! whole zeroed segment of 512 KiB.

pub(crate) mod compare;
mod schedule;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::store::Engine as _;
use borough_node_storage::wal::{GroupLog, WalError};
use borough_proto::ReplicaId;
use tokio::time::Instant;

use self::schedule::Schedule;
use crate::background::ticker;
use crate::node::{Admission, Node};
use crate::raft::Group;
use crate::raft::log_storage::intact;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A pass records its progress at most this often, because that takes two fsyncs.
const RECORD_EVERY: Duration = Duration::from_secs(10);
const LOG_STEP_BYTES: u64 = 256 << 10;
const BYTES: &str = "borough_scrub_bytes_total";

pub(crate) async fn run(node: Arc<Node>) {
    metrics::counter!(BYTES).increment(0);
    let schedule = Schedule::load(&node);
    let all = futures::future::join4(
        run_passes(&node, &schedule),
        compare::lead(&node, &schedule),
        compare::follow(&node, &schedule),
        schedule.publish(&node),
    );
    node.stop.run_until_cancelled(Box::pin(all)).await;
}

async fn run_passes(node: &Node, schedule: &Schedule) {
    let period = node.config.scrub_period;
    let mut ticks = ticker(CHECK_EVERY);
    loop {
        ticks.tick().await;
        if period.is_zero() || schedule.pass_age() < period || !node.membership.ready.load(Ordering::Relaxed)
        {
            continue;
        }
        pass(node, schedule).await;
    }
}

/// Verifies the replicas in the order of their ids.
async fn pass(node: &Node, schedule: &Schedule) {
    let (started, reached) = (Instant::now(), schedule.reached(node));
    let mut replicas: Vec<_> = node.groups.all().iter().map(|group| group.replica).collect();
    replicas.retain(|&replica| Some(replica) >= reached);
    replicas.sort_unstable();
    let mut recorded = started;
    for replica in replicas {
        if recorded.elapsed() >= RECORD_EVERY {
            schedule.note_reached(node, replica);
            recorded = Instant::now();
        }
        verify_engine(node, replica).await;
        if let Some(group) = node.groups.replica(replica) {
            verify_log(&node.admission, &group).await;
        }
    }
    tracing::info!(ms = started.elapsed().as_millis(), "scrub finished");
    schedule.note_pass(node);
}

/// Calls `step` on a blocking thread until it returns `None`, pausing after each call for the bytes that it has read,
/// unless somebody waits for the result.
async fn paced<T: Send + 'static, E: Send + 'static>(
    admission: &Admission,
    work: T,
    step: fn(&mut T) -> Result<Option<usize>, E>,
    is_awaited: impl Fn() -> bool,
) -> Option<(T, Result<(), E>)> {
    let mut work = work;
    loop {
        let started = Instant::now();
        let stepped;
        (stepped, work) = crate::base::blocking::run(move || (step(&mut work), work)).await.ok()?;
        let Ok(Some(bytes)) = stepped else { return Some((work, stepped.map(drop))) };
        metrics::counter!(BYTES).increment(bytes as u64);
        if !is_awaited() {
            admission.pacer.idle_after_chore(started).await;
            admission.pacer.wait(bytes).await;
        }
    }
}

async fn verify_engine(node: &Node, replica: ReplicaId) {
    let engine = Arc::clone(&node.disk.engine);
    let listing = crate::base::blocking::run(move || engine.verify(replica));
    let Ok(mut steps) = listing.await else { return };
    while let Some((rest, Err((space, error)))) =
        paced(&node.admission, steps, |steps| steps.next().transpose(), || false).await
    {
        steps = rest;
        let group = node.groups.replica(space.replica);
        match group.filter(|group| group.state.space().number == space.generation) {
            Some(group) if error.is_damage() => group.state.damage.set(&error),
            Some(_) | None => tracing::warn!(%space, %error, "the scrub could not verify a file"),
        }
    }
}

async fn verify_log(admission: &Admission, group: &Group) {
    let log = group.state.log().clone();
    // Stop at the present end, which writes could otherwise keep ahead of the scrub.
    let unread = 0..log.last().map_or(0, |(_, last)| last + 1);
    let step = |(log, unread): &mut (GroupLog, Range<u64>)| -> Result<_, WalError> {
        if unread.is_empty() {
            return Ok(None);
        }
        let records = intact(log, log.read_from_disk(unread.start, LOG_STEP_BYTES)?)?;
        let Some(last) = records.last() else { return Ok(None) };
        unread.start = last.index + 1;
        Ok(Some(records.iter().map(|record| record.payload.len()).sum::<usize>()))
    };
    match paced(admission, (log, unread), step, || false).await {
        Some((_, Err(error @ WalError::Damaged(_)))) => group.state.damage.set(&error),
        Some((_, Err(error))) => {
            tracing::warn!(group = %group.group, %error, "the scrub could not read a log")
        }
        Some((_, Ok(()))) | None => {}
    }
}
