//! Compares the replicas of each group. Its leader appends a marker, at which every replica hashes its data, and the
//! meta leader compares the hashes.
//!
//! Each replica has its own schedule, which only a finished hash advances. So a comparison that fails, or that a restart
//! or a change of leader interrupts, stays due.
//!
//! A difference is reported and not repaired, because without a failed checksum nothing proves which replica
//! is wrong.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::replicas::ContentHash;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use super::schedule::Schedule;
use super::{CHECK_EVERY, paced, ticker};
use crate::node::{Admission, Node};
use crate::raft::{Group, Hashing, Scrub};

const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often in one period a leader repeats a comparison that has failed.
const ATTEMPTS: u32 = 8;

/// Compares the groups that this node leads, one at a time and the most overdue first.
pub(super) async fn lead(node: &Node, schedule: &Schedule) {
    let period = node.config.scrub_period;
    let (mut ticks, mut tried) = (ticker(CHECK_EVERY), BTreeMap::new());
    while !period.is_zero() {
        ticks.tick().await;
        tried.retain(|_, at: &mut Instant| at.elapsed() < period / ATTEMPTS);
        let mut groups = node.groups.all();
        groups.retain(|group| group.is_leader() && !tried.contains_key(&group.replica));
        let ages = groups.into_iter().map(|group| (schedule.hash_age(group.replica), group));
        let Some((age, group)) = ages.max_by_key(|(age, _)| *age) else { continue };
        if age < period
            || !node.membership.ready.load(Ordering::Relaxed)
            || node.disk.full.load(Ordering::Relaxed)
        {
            continue;
        }
        if let Err(error) = mark(&group).await {
            tracing::warn!(group = %group.group, %error, "the scrub could not begin a comparison");
        } else if let Some(begun) = group.state.scrub.take() {
            hash(&node.admission, schedule, Arc::clone(&group), begun).await;
        }
        tried.insert(group.replica, Instant::now());
    }
}

/// Finishes the hashes that markers have begun. They run side by side, because writes fill a waiting one's overlay.
pub(super) async fn follow(node: &Node, schedule: &Schedule) {
    let (mut ticks, mut hashes) = (ticker(CHECK_EVERY), FuturesUnordered::new());
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Some(()) = hashes.next() => continue,
        }
        for group in node.groups.all() {
            if let Some(begun) = group.state.scrub.take() {
                hashes.push(hash(&node.admission, schedule, group, begun));
            }
        }
    }
}

/// Appends a marker to the log of a group that this node leads, and returns its index.
///
/// Callers take turns, and one that has waited reuses a marker that was proposed after it asked. A queue of markers would
/// only delay other entries, because each one ends the batch that is being applied and cancels the previous hash. If a
/// caller gives up before its marker is applied, the next caller proposes another.
pub(crate) async fn mark(group: &Group) -> Result<u64, String> {
    let asked = Instant::now();
    let appended = async {
        let mut last = group.state.scrub.appended.lock().await;
        if let Some((_, index)) = last.filter(|(proposed, _)| *proposed > asked) {
            return Ok(index);
        }
        let (proposed, marker) = (Instant::now(), Scrub::marker());
        let (index, _) = group.propose(marker).await.map_err(|error| error.to_string())?;
        *last = Some((proposed, index));
        Ok(index)
    };
    let in_time = timeout(MARKER_TIMEOUT, appended).await;
    in_time.unwrap_or_else(|_| Err(format!("the marker was not committed within {MARKER_TIMEOUT:?}")))
}

/// Waits for the replica's hash at the marker with this index, or at a later one. Meanwhile it runs at full speed.
pub(crate) async fn hash_at(node: &Node, group: &Group, marker: NonZeroU64) -> Result<ContentHash, String> {
    let (scrub, marker) = (&group.state.scrub, marker.get());
    let (mut ended, mut applied) = (scrub.ended.subscribe(), group.state.applied_index());
    let _in_time = timeout(MARKER_TIMEOUT, applied.wait_for(|&index| index >= marker)).await.is_ok();
    if scrub.marked() < marker {
        return Err(format!("the replica has not applied a marker at index {marker}"));
    }
    while node.groups.replica(group.replica).is_some() && !node.stop.is_cancelled() {
        let last = ended.borrow_and_update().clone();
        if let Some((_, result)) = last.filter(|(index, _)| *index >= marker) {
            return result;
        }
        let _changed = timeout(CHECK_EVERY, ended.changed()).await;
    }
    Err("the replica has stopped".to_owned())
}

async fn hash(admission: &Admission, schedule: &Schedule, group: Arc<Group>, begun: Hashing) {
    let (scrub, index) = (&group.state.scrub, begun.index());
    let step = |(begun, group): &mut (Hashing, Arc<Group>)| {
        // The other replicas go on to a later marker too.
        if group.state.scrub.marked() > begun.index() { Ok(None) } else { begun.step() }
    };
    let is_awaited = || scrub.ended.receiver_count() > 0;
    let Some(((finished, _), result)) = paced(admission, (begun, Arc::clone(&group)), step, is_awaited).await
    else {
        return;
    };
    if scrub.marked() > index {
        return;
    }
    let result = result.map(|()| finished.finish());
    match &result {
        Ok(content) => {
            *scrub.last.lock() = (index, content.hash.clone());
            schedule.note_hash(group.replica);
        }
        // The space has reported its own damage.
        Err(StoreError::Damaged { .. } | StoreError::Dropped { .. }) => {}
        Err(error) => tracing::warn!(group = %group.group, %error, "the scrub could not hash a replica"),
    }
    scrub.ended.send_replace(Some((index, result.map_err(|error| error.to_string()))));
}
