//! The meta leader's loop: plan purely, then act. Every step is recorded in the catalog or can be repeated, so
//! a new leader goes on where the old one was.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_placement::catalog::indexes::is_open_build;
use borough_placement::operations::{builds, conversion, purge};
use borough_placement::plan::{self, Act, Planner, Step};
use borough_proto::cluster::format::Feature;
use borough_proto::{GroupId, NodeId, ReplicaId, wire};
use parking_lot::Mutex;
use tokio::time::Instant;
use wire::catalog_command::Change;

use super::meta_leader::propose_local;
use super::reconfigure::{reconfigure, wait_of};
use crate::base::clock::now_ms;
use crate::node::Node;
use crate::raft::Wait;

const TICK: Duration = Duration::from_millis(200);
/// The tick while replicas of empty shards are added. They have no data to copy, so they mostly wait for ticks.
const FAST_TICK: Duration = Duration::from_millis(25);
/// The fast tick ends when the map has not changed for this long, so that a stuck move is not polled at that rate.
const FAST_TICK_STALL: Duration = Duration::from_secs(2);
/// One step's time with the group's leader; it is asked again at the next tick.
const STEP_MAX: Duration = Duration::from_secs(30);
/// A record's time in the catalog.
const RECORD_MAX: Duration = Duration::from_secs(5);
/// After a transfer a group's leader is left alone for this long, so that reports can follow.
const TRANSFER_REST: Duration = Duration::from_secs(3);
/// Every change stores the whole catalog. Resting for this long per open build keeps the number of changes from growing
/// with the number of builds.
const REST_PER_BUILD: Duration = Duration::from_millis(1);
/// Writes of misfits wait during some rounds, so those must not last long.
const BUILD_REST_MAX: Duration = Duration::from_secs(5);

/// Groups that are worked on, and groups whose leader was just moved.
#[derive(Default)]
struct Busy {
    working: Mutex<HashSet<GroupId>>,
    rested: Mutex<HashMap<GroupId, Instant>>,
}

/// Runs until the node stops; acts only while this node leads the meta group.
pub async fn run(node: Arc<Node>) {
    let busy = Arc::new(Busy::default());
    let mut planner = Planner::default();
    // The map's epoch while empty replicas are added, and since when it has been the same.
    let mut progress = (None, Instant::now());
    let mut builds_due = Instant::now();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let only_builds = tokio::select! {
            _ = ticks.tick() => false,
            () = async {
                tokio::time::sleep_until(builds_due).await;
                node.reports.index_built.notified().await;
            } => true,
            () = node.stop.cancelled() => return,
        };
        let view = node.meta().map(|meta| meta.view()).filter(|view| view.is_leader);
        let Some(view) = view else { continue };
        if node.membership.leaving.load(std::sync::atomic::Ordering::Relaxed) {
            continue;
        }
        let started = Instant::now();
        let catalog = node.control.catalog.shared();
        let Some(map) = &catalog.map else { continue };
        if only_builds {
            advance_index_builds(&node, &catalog, map, &mut builds_due).await;
            continue;
        }
        let (settings, now) = (&node.config.placement, (started, now_ms()));
        let steps = planner.round(view.term, &catalog, &mut node.control.observed.lock(), settings, now);
        let adding = plan::adds_empty_replicas(&catalog, &steps).then_some(map.epoch);
        if progress.0 != adding {
            progress = (adding, Instant::now());
        }
        if adding.is_some() && progress.1.elapsed() < FAST_TICK_STALL {
            // Planning a large cluster takes at most half of a core.
            ticks.reset_after(started.elapsed().clamp(FAST_TICK, TICK));
        } else if plan::slowdown(map) > 1 {
            ticks.reset_after(TICK * plan::slowdown(map));
        }
        // Proposed together, the records of one round share a log flush.
        let steps = steps.into_iter().map(|step| carry_out(&node, &busy, view.term, step));
        futures::future::join_all(steps).await;
        advance_index_builds(&node, &catalog, map, &mut builds_due).await;
        let step = conversion::next(&catalog, map, &node.control.observed.lock(), now_ms());
        let purge_steps =
            purge::next(&catalog, map, &node.control.observed.lock(), node.config.purge_period, now_ms());
        for step in step.into_iter().chain(purge_steps) {
            record(&node, step).await;
        }
    }
}

/// Does nothing before `due`.
async fn advance_index_builds(
    node: &Arc<Node>,
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    due: &mut Instant,
) {
    if Instant::now() < *due {
        return;
    }
    let mut changes = builds::changes(catalog, map, &node.control.observed.lock());
    for change in &mut changes {
        if let Change::EndOperation(end) = change {
            tracing::info!(operation = end.operation, "index build ended");
            end.stamp_ms = now_ms();
        }
    }
    let open = catalog.operations.iter().filter(|operation| is_open_build(operation)).count();
    let rest = if changes.is_empty() { 0 } else { u32::try_from(open).unwrap_or(u32::MAX) };
    if changes.len() > 1 && map.has(Feature::CatalogBatches) {
        changes = wire::CatalogBatch::all_of(changes).into_iter().map(Change::Batch).collect();
    }
    for change in changes.into_iter().chain(builds::rebuild(map, now_ms())) {
        record(node, change).await;
    }
    *due = Instant::now() + (REST_PER_BUILD * rest).min(BUILD_REST_MAX);
}

async fn carry_out(node: &Arc<Node>, busy: &Arc<Busy>, term: u64, step: Step) {
    match step {
        Step::Start(mut start) => {
            start.stamp_ms = now_ms();
            // Only a drain has a node.
            let drained = (start.node != 0).then_some(start.node);
            tracing::info!(kind = ?start.kind(), node = drained, moves = start.moves.len(), "planned replica moves");
            record(node, Change::StartOperation(start)).await;
        }
        Step::End { operation } => {
            tracing::info!(operation, "operation ended");
            record(
                node,
                Change::EndOperation(wire::EndOperation {
                    operation,
                    stamp_ms: now_ms(),
                    ..Default::default()
                }),
            )
            .await;
        }
        Step::Move { operation, position, act: Act::Wait(why), .. } => {
            node.control.observed.lock().waits(operation, position, Some(why));
        }
        Step::Move { operation, position, epoch, act: Act::Begin, group } => {
            tracing::info!(operation, %group, "starting a replica move");
            node.control.observed.lock().waits(operation, position, None);
            record(node, Change::BeginMove(wire::BeginMove { operation, r#move: position, epoch })).await;
            crash::reached("move-begun");
        }
        Step::Move { operation, position, act: Act::TakeBack, group, .. } => {
            // Its members may be changing at this moment: it is looked at again when that is over.
            if busy.working.lock().contains(&group) {
                return;
            }
            tracing::info!(operation, %group, "rolling back a replica move");
            node.control.observed.lock().waits(operation, position, None);
            let undo = wire::UndoMove { operation, r#move: position, undone: false, epoch: 0 };
            record(node, Change::UndoMove(undo)).await;
            crash::reached("move-taken-back");
        }
        Step::Move { operation, position, group, epoch, act: Act::Switch { voters } } => {
            let finish = wire::FinishMove { operation, r#move: position, epoch };
            let request = change_voters(group, &voters, epoch, term);
            switch(node, busy, (operation, position), request, Change::FinishMove(finish));
        }
        Step::Move { operation, position, group, epoch, act: Act::Undo { voters } } => {
            let undo = wire::UndoMove { operation, r#move: position, undone: true, epoch };
            let request = change_voters(group, &voters, epoch, term);
            switch(node, busy, (operation, position), request, Change::UndoMove(undo));
        }
        Step::Transfer { group, epoch, to } => {
            let mut rested = busy.rested.lock();
            rested.retain(|_, since| since.elapsed() < TRANSFER_REST);
            if let Entry::Vacant(place) = rested.entry(group) {
                place.insert(Instant::now());
                drop(rested);
                let leader = to.get();
                let request =
                    wire::ReconfigureRequest { group: group.get(), voters: Vec::new(), leader, epoch, term };
                ask(node, busy, request);
            }
        }
        Step::Align { group, epoch, voters } => ask(node, busy, change_voters(group, &voters, epoch, term)),
    }
}

/// Works on a group in the background, once at a time.
fn work(node: &Arc<Node>, busy: &Arc<Busy>, group: GroupId, work: impl Future<Output = ()> + Send + 'static) {
    if !busy.working.lock().insert(group) {
        return;
    }
    let (stopping, busy) = (Arc::clone(node), Arc::clone(busy));
    node.tasks.spawn(async move {
        let working = tokio::select! {
            result = tokio::time::timeout(STEP_MAX, work) => result,
            () = stopping.stop.cancelled() => Ok(()),
        };
        if working.is_err() {
            tracing::warn!(%group, "placement step timed out; retrying");
        }
        busy.working.lock().remove(&group);
    });
}

/// Brings the group's members to what `request` says, then records it.
fn switch(
    node: &Arc<Node>,
    busy: &Arc<Busy>,
    (operation, position): (u64, u32),
    request: wire::ReconfigureRequest,
    done: Change,
) {
    let driver = Arc::clone(node);
    let group = GroupId(request.group);
    work(node, busy, group, async move {
        // Before the change its leader may be one that is to go.
        let nodes = replica_nodes(&driver, group);
        match ask_leader(&driver, group, nodes, request).await {
            Ok(()) => {
                tracing::info!(operation, %group, "membership changed");
                let of_catalog = group == GroupId::META;
                crash::reached(if of_catalog { "catalog-members-changed" } else { "members-changed" });
                driver.control.observed.lock().waits(operation, position, None);
                record(&driver, done).await;
                crash::reached(if of_catalog { "catalog-change-recorded" } else { "change-recorded" });
            }
            Err(wait) => driver.control.observed.lock().record_wait(operation, position, wait),
        }
    });
}

/// Asks for what needs no record: a transfer, or the members that the map says.
fn ask(node: &Arc<Node>, busy: &Arc<Busy>, request: wire::ReconfigureRequest) {
    let driver = Arc::clone(node);
    let group = GroupId(request.group);
    work(node, busy, group, async move {
        if let Err(Wait { reason: waits, .. }) =
            ask_leader(&driver, group, replica_nodes(&driver, group), request).await
        {
            tracing::debug!(%group, %waits, "leadership transfer or membership change did not complete");
        }
    });
}

/// The nodes of all replicas of the group, whatever their role.
fn replica_nodes(node: &Node, group: GroupId) -> Vec<NodeId> {
    let map = node.map.get();
    let info = match group.shard() {
        Some(shard) => map.shard(shard),
        None => map.meta(),
    };
    info.iter().flat_map(|info| &info.replicas).map(|replica| NodeId(replica.node)).collect()
}

fn change_voters(
    group: GroupId,
    voters: &BTreeMap<ReplicaId, NodeId>,
    epoch: u64,
    term: u64,
) -> wire::ReconfigureRequest {
    let role = wire::ReplicaRole::Voter.into();
    let voters = voters
        .iter()
        .map(|(replica, node)| wire::ReplicaInfo { id: replica.get(), node: node.get(), role })
        .collect();
    wire::ReconfigureRequest { group: group.get(), voters, leader: 0, epoch, term }
}

async fn record(node: &Arc<Node>, change: Change) {
    let command = wire::CatalogCommand { change: Some(change) };
    let Ok(reply) = tokio::time::timeout(RECORD_MAX, propose_local(node, &command)).await else {
        tracing::warn!("timed out recording a placement step; replanning");
        return;
    };
    if let Some(refused) = reply.reply.map(|reply| reply.refused).filter(|refused| !refused.is_empty()) {
        tracing::warn!(%refused, "the catalog refused a placement step");
    }
}

/// Asks the nodes of a group, the one that leads first, to do the next step.
async fn ask_leader(
    node: &Arc<Node>,
    group: GroupId,
    mut nodes: Vec<NodeId>,
    request: wire::ReconfigureRequest,
) -> Result<(), Wait> {
    let leader = match group.shard() {
        Some(shard) => node.control.observed.lock().leader(shard),
        None => Some(node.node_id()),
    };
    nodes.sort_by_key(|&candidate| Some(candidate) != leader);
    let mut wait = Wait::from("the group has no leader");
    for candidate in nodes {
        let reply = if candidate == node.node_id() {
            reconfigure(node, request.clone()).await
        } else {
            let client = node.peers.client(candidate);
            let mut client = client.map_err(|error| error.to_string())?;
            match client.reconfigure(request.clone()).await {
                Ok(reply) => reply.into_inner(),
                Err(status) => {
                    wait = status.message().into();
                    continue;
                }
            }
        };
        if reply.done {
            return Ok(());
        }
        let leads = reply.leader_node == candidate.get();
        wait = wait_of(reply);
        if leads {
            break;
        }
    }
    Err(wait)
}
