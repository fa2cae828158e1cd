//! Schedules index work in the shards that this node leads: definitions, backfills, rechecks and claim cleanup.
//! Documents from before format 3 are measured at the same pace.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::Space as _;
use borough_node_storage::store::snapshot::Instance;
use borough_proto::ClusterMap;
use borough_proto::wire::{self, Fault};
use borough_state::index::{HiddenSearch, Index, with_released_claims};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::base::pace::StepSize;
use crate::base::pause::Pause;
use crate::node::{Admission, Node};
use crate::transactions::{Host, Leader, backfill, background_deadline, claims, scan};

const POLL: Duration = Duration::from_millis(200);
const MAINTAIN_EVERY: Duration = Duration::from_secs(1);
/// The repair of violations may take days, so waiting for it must cost little.
const RECHECK_PAUSE: Pause = Pause { times: 10, min: MAINTAIN_EVERY, max: Duration::from_secs(5) };
/// A search for hidden keys reads whole collections, and only serves a warning.
const SEARCH_PAUSE: Pause = Pause { times: 100, min: Duration::from_secs(5), max: Duration::from_secs(3600) };
/// The shortest step, so that a request behind it waits for less than a write takes.
const SHORT_STEP_DOCUMENTS: usize = 64;
const LONG_STEP_DOCUMENTS: usize = 16_000;
/// A step's claims stay locked in the other shards until it ends, and count against their limit of locks.
const REMOTE_STEP_DOCUMENTS: usize = 1000;
/// Without requests, the builds of this many collections of a shard start together. Most collections of a large catalog
/// need only one step, and every report and catalog change in the meantime costs work for each open build.
const COLLECTIONS_AT_ONCE: usize = 64;

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    tokio::select! {
        () = Box::pin(define(&node)) => {}
        () = Box::pin(build(&node)) => {}
        () = Box::pin(recheck(&node)) => {}
        () = Box::pin(search_hidden(&node)) => {}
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

/// The `wanted` ones among the unfinished indexes of the shards that this node leads.
fn led_indexes(node: &Arc<Node>, wanted: fn(&Index) -> bool) -> Vec<(Leader, Arc<Index>)> {
    let (map, mut found) = (node.map.get(), Vec::new());
    for leader in Leader::all(node, |machine| !machine.indexes.load().is_empty()) {
        let work = leader.machine().index_work(&map);
        let indexes = work.unfinished.iter().filter(|index| wanted(index));
        found.extend(indexes.map(|index| (leader.clone(), Arc::clone(index))));
    }
    found
}

async fn define(node: &Arc<Node>) {
    let mut maps = node.map.watch();
    loop {
        let leaders = Leader::all(node, |_| true);
        let before: Vec<_> =
            leaders.iter().map(|leader| leader.machine().index_work(&leader.map())).collect();
        let syncs: Vec<_> = leaders.iter().map(backfill::sync_definitions).collect();
        join_all(syncs).await.into_iter().for_each(logged);
        // The request that creates an index on an empty collection waits for this. `build` takes care of any that it misses.
        let builds: Vec<_> = leaders
            .iter()
            .zip(&before)
            .map(|(leader, work)| backfill::build_empty(leader, &work.missing))
            .collect();
        let built = join_all(builds).await;
        let rounds: Vec<_> = leaders.iter().map(backfill::sync_rounds).collect();
        if join_all(rounds).await.into_iter().chain(built).any(logged) {
            node.reports.send_now.notify_one();
        }
        // A new leadership or a first count does not change the map.
        let _ = tokio::time::timeout(POLL, maps.changed()).await;
    }
}

/// The shards and their indexes take turns.
async fn build(node: &Arc<Node>) {
    let mut sizes = BTreeMap::new();
    loop {
        let (mut before, mut worked) = (std::mem::take(&mut sizes), false);
        Box::pin(start_together(node)).await;
        for (leader, index) in led_indexes(node, |index| !index.built || index.dropped) {
            // The list may be long, and `define` builds the empty ones meanwhile.
            let Some(index) = leader.machine().indexes.load().by_id(index.info.id).cloned() else { continue };
            let key = (leader.id(), index.info.id);
            let mut size = before.remove(&key).unwrap_or_else(|| step_size(&leader.map(), &index.info));
            worked |= take_turn(&node.admission, &leader, &index, &mut size).await;
            sizes.insert(key, size);
        }
        if !(measure(node).await || worked) {
            sleep(POLL).await;
        }
    }
}

/// Takes a short first step of each build, in the shards where many collections wait for one.
async fn start_together(node: &Arc<Node>) {
    let waiting = led_indexes(node, |index| !index.built && !index.dropped && index.cursor.is_empty());
    for shard in waiting.chunk_by(|one, other| one.0.id() == other.0.id()) {
        // The steps of one collection would wait for each other's locks.
        let collections =
            Vec::from_iter(shard.chunk_by(|one, other| one.1.info.collection == other.1.info.collection));
        if collections.len() < COLLECTIONS_AT_ONCE {
            continue;
        }
        for together in collections.chunks(COLLECTIONS_AT_ONCE) {
            if node.admission.pacer.allowance().has_requests {
                return;
            }
            let starts: Vec<_> = together.iter().map(|builds| start(builds)).collect();
            join_all(starts).await;
        }
    }
}

async fn start(builds: &[(Leader, Arc<Index>)]) {
    for (leader, index) in builds {
        let Some(index) = leader.machine().indexes.load().by_id(index.info.id).cloned() else { continue };
        let _step = leader.machine().index_steps.read().await;
        logged(Box::pin(backfill::step(leader, &index, SHORT_STEP_DOCUMENTS)).await);
    }
}

fn step_size(map: &ClusterMap, info: &wire::IndexInfo) -> StepSize {
    let is_remote = claims::has_remote_claims(map, info);
    // A step with remote claims writes to every shard, however few documents it has.
    let least = if is_remote { backfill::STEP_DOCUMENTS } else { SHORT_STEP_DOCUMENTS };
    let most = if info.reference.is_some() || info.has_many_rows() {
        // The next documents may have far more rows than the last (I8).
        backfill::STEP_DOCUMENTS
    } else if is_remote {
        REMOTE_STEP_DOCUMENTS
    } else {
        LONG_STEP_DOCUMENTS
    };
    StepSize::new(least..=most)
}

/// Returns whether there was a step to take.
async fn take_turn(admission: &Admission, leader: &Leader, index: &Arc<Index>, size: &mut StepSize) -> bool {
    let (pacer, started) = (&admission.pacer, Instant::now());
    let allowance = pacer.allowance();
    let documents = if allowance.has_requests {
        size.within(pacer.log_step())
    } else {
        size.within(allowance.step()).max(backfill::STEP_DOCUMENTS)
    };
    let running = leader.machine().index_steps.read().await;
    let worked = logged(Box::pin(backfill::step(leader, index, documents)).await);
    drop(running);
    if worked {
        size.record(documents, started.elapsed());
        if allowance.has_requests && leader.storage().space.drain_due() {
            // Steps can outrun the paced drains of the write buffer. Apply would then drain it while requests wait.
            logged(scan(leader, |storage| storage.space.drain()).await);
        }
        pacer.idle_after(started).await;
    }
    worked
}

/// Takes one step in each shard whose collections' sizes lack some documents. Returns whether there was one to take.
async fn measure(node: &Arc<Node>) -> bool {
    let mut worked = false;
    for leader in
        Leader::all(node, |machine| !machine.header().measured && machine.header().document_bytes > 0)
    {
        let (started, mut step) = (Instant::now(), wire::Command { measure: true, ..Default::default() });
        worked |= logged(leader.propose(&mut step, background_deadline()).await.map(|_| true));
        node.admission.pacer.idle_after(started).await;
    }
    worked
}

async fn recheck(node: &Arc<Node>) {
    let mut cursors = BTreeMap::new();
    loop {
        let (mut before, mut repaired, started) = (std::mem::take(&mut cursors), false, Instant::now());
        for (leader, index) in led_indexes(node, |index| index.violations > 0 && !index.dropped) {
            let (key, _step) = ((leader.id(), index.info.id), leader.machine().index_steps.read().await);
            let (next, any) =
                logged(backfill::recheck(&leader, &index, before.remove(&key).unwrap_or_default()).await);
            cursors.insert(key, next);
            repaired |= any;
        }
        if !repaired {
            sleep(RECHECK_PAUSE.after(started.elapsed())).await;
        }
    }
}

/// Looks for hidden keys, which a reference's path misses because they are inside an array. Only documents from before
/// data format 7 can have any, so the search of a reference ends once a pass finds none.
async fn search_hidden(node: &Arc<Node>) {
    loop {
        let started = Instant::now();
        let is_unchecked = |index: &Index| {
            let info = &index.info;
            info.has_nested_reference()
                && !info.checks_arrays
                && info.state() == wire::IndexState::Ready
                && !index.dropped
        };
        for (leader, index) in led_indexes(node, is_unchecked) {
            let known = leader.machine().hidden_keys.lock().get(&index.info.id).map(|found| found.violations);
            if known != Some(0) {
                logged(search_shard(&node.admission, &leader, &index).await);
            }
        }
        sleep(SEARCH_PAUSE.after(started.elapsed())).await;
    }
}

/// Makes one paced pass over the reference's documents, and keeps the result for the node's reports.
async fn search_shard(admission: &Admission, leader: &Leader, index: &Arc<Index>) -> Result<(), Fault> {
    let mut search = HiddenSearch::default();
    while !search.is_done {
        let (index, now_ms, started) = (Arc::clone(index), leader.now_ms(), Instant::now());
        search = scan(leader, move |storage| search.step(&storage.space, &index.info, now_ms)).await?;
        admission.pacer.idle_after(started).await;
    }
    leader.machine().hidden_keys.lock().insert(index.info.id, search.found);
    Ok(())
}

async fn clean(node: &Arc<Node>) {
    let mut cleaned = HashSet::new();
    loop {
        for (leader, index) in led_indexes(node, |index| index.info.global && !index.dropped) {
            if leader.map().is_deleted(index.info.id) {
                logged(backfill::drop_global(&leader, index.info.id).await);
            }
        }
        let mut more = false;
        for (leader, index) in to_clean(node, &mut cleaned).await {
            more |= logged(claims::clean(&leader, index, leader.shard.group.state.applied()).await);
        }
        if !more {
            sleep(MAINTAIN_EVERY).await;
        }
    }
}

/// The indexes with released claims in the shards that this node leads. `cleaned` has the spaces that had none, each
/// with its applied index at that time. Only a later entry can release one, so they are not read again until then.
async fn to_clean(node: &Arc<Node>, cleaned: &mut HashSet<(Instance, u64)>) -> Vec<(Leader, u32)> {
    let (before, mut found) = (std::mem::take(cleaned), Vec::new());
    for leader in Leader::all(node, |machine| !machine.indexes.load().is_empty()) {
        if !leader.machine().index_work(&leader.map()).has_claims {
            continue;
        }
        let state = (leader.storage().space.instance(), leader.shard.group.state.applied());
        let ids = if before.contains(&state) {
            Some(Vec::new())
        } else {
            logged(with_claims_to_clean(&leader).await.map(Some))
        };
        if ids.as_ref().is_some_and(Vec::is_empty) {
            cleaned.insert(state);
        }
        found.extend(ids.into_iter().flatten().map(|id| (leader.clone(), id)));
    }
    found
}

/// The shard's indexes that have released claims. Deleted ones are left out, because dropping an index removes its
/// list.
async fn with_claims_to_clean(leader: &Leader) -> Result<Vec<u32>, Fault> {
    let released = scan(leader, |storage| with_released_claims(&storage.space)).await?;
    if released.is_empty() {
        return Ok(Vec::new());
    }
    let (map, indexes) = (leader.map(), leader.machine().indexes.load());
    let ids = indexes.all().filter(|index| !index.dropped).map(|index| index.info.id);
    Ok(ids.filter(|id| released.contains(id) && !map.is_deleted(*id)).collect())
}

#[cfg(test)]
mod idle_tests;

#[cfg(test)]
mod tests {
    use borough_proto::wire::index_task::Task;
    use borough_state::tests::put;

    use super::*;
    use crate::base::pace::IDLE_MIN;
    use crate::base::pace::tests::make_writes_suffer;
    use crate::raft::proposal;
    use crate::shard::tests::Alone;

    /// The steps and the simulated time that a backfill takes.
    async fn backfill(documents: usize, suffering: bool) -> (usize, Duration) {
        let alone = Alone::start(Duration::from_millis(1)).await;
        for first in (0..documents).step_by(1000) {
            alone.write(1, (first..first + 1000).map(|id| put(&id.to_string(), "{}")).collect()).await;
        }
        let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(Index::counter(1))) }));
        let define = proposal(&wire::Command { index_task, ..Default::default() });
        let (defined_at, _) = alone.shard.group.propose(define).await.unwrap();
        if suffering {
            make_writes_suffer(&alone.node.admission.pacer).await;
        }
        let (started, mut applied) = (Instant::now(), alone.shard.group.state.applied_index());
        let built_at = tokio::select! {
            () = Box::pin(build(&alone.node)) => unreachable!(),
            index = applied.wait_for(|_| alone.shard.machine.indexes.load().is_built(1, 1)) => *index.unwrap(),
        };
        let took = started.elapsed();
        assert_eq!(alone.shard.machine.indexes.load().get(1, 1).unwrap().bytes, 2 * documents as u64);
        alone.end().await;
        ((built_at - defined_at) as usize, took)
    }

    #[tokio::test(start_paused = true)]
    async fn a_backfill_takes_growing_steps_without_requests_and_short_paced_ones_for_them() {
        let (steps, _) = backfill(5000, false).await;
        assert!(steps < 5000 / backfill::STEP_DOCUMENTS, "{steps} steps");
        let (steps, took) = backfill(1000, true).await;
        assert!(steps > 1000 / backfill::STEP_DOCUMENTS, "{steps} steps");
        assert!(took >= IDLE_MIN * (steps as u32 - 1), "{steps} steps in {took:?}");
    }
}
