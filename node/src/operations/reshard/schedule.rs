//! The meta leader's loop: drives the running splits and merges, removes replaced shards, and starts those that are due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borough_placement::operations::reshard::queue::{self, Due, Held, Turn};
use borough_placement::operations::reshard::{self, Cause};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::reshard_change::Action;
use borough_proto::wire::reshard_request::Call;
use borough_proto::{ShardId, wire};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Driver, SWITCH_SECONDS};
use super::{call, catalog_change, record, request};
use crate::base::clock::now_ms;
use crate::node::{Control, Node};

const POLL: Duration = Duration::from_millis(200);
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a shard must be hot before it is split.
const HOT_FOR: Duration = Duration::from_secs(600);
/// How long it must be hot before that is logged.
const LOGGED_AFTER: Duration = Duration::from_secs(10);
/// How long a shard is left alone after an automatic split was refused.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    drop(metrics::histogram!(SWITCH_SECONDS));
    tokio::select! {
        () = Box::pin(drive(&node)) => {}
        () = Box::pin(forget_replaced(&node)) => {}
        () = Box::pin(start_due(&node)) => {}
        () = node.stop.cancelled() => {}
    }
}

async fn drive(node: &Arc<Node>) {
    let (mut maps, mut drivers, mut driven) = (node.map.watch(), FuturesUnordered::new(), BTreeSet::new());
    loop {
        if node.leads_meta() {
            for reshard in node.map.get().wire().running_reshards() {
                if driven.insert(reshard.id) {
                    drivers.push(Box::pin(drive_one(node, reshard.clone())));
                }
            }
        }
        tokio::select! {
            Some(id) = drivers.next() => { driven.remove(&id); }
            // A new leadership does not change the map.
            _ = timeout(POLL, maps.changed()) => {}
        }
    }
}

/// Runs one driver for `reshard`, until it returns, the map changes `reshard`, or this node stops leading. Returns its id.
async fn drive_one(node: &Arc<Node>, reshard: wire::Reshard) -> u64 {
    let over = async {
        let mut maps = node.map.watch();
        while node.leads_meta() && node.map.get().wire().reshard(reshard.id) == Some(&reshard) {
            let _ = timeout(POLL, maps.changed()).await;
        }
    };
    let driver = Driver { node, reshard: &reshard };
    let driving = async {
        driver.run().await;
        sleep(POLL).await;
    };
    tokio::select! {
        () = Box::pin(driving) => {}
        () = over => {}
    }
    reshard.id
}

async fn forget_replaced(node: &Arc<Node>) {
    let mut seen = BTreeMap::<u64, Instant>::new();
    loop {
        sleep(CHECK_EVERY).await;
        let map = node.map.get();
        let since =
            |done: &wire::Reshard| (done.id, seen.get(&done.id).copied().unwrap_or_else(Instant::now));
        seen = map.wire().finished_reshards().iter().map(since).collect();
        for done in map.wire().finished_reshards() {
            let is_due = seen
                .get(&done.id)
                .is_some_and(|since| since.elapsed() >= node.config.placement.keep_replaced);
            if is_due && node.leads_meta() && is_superseded(&node.control, map.wire(), done) {
                record(node, catalog_change(done.id, Action::Forget(true))).await;
            }
        }
    }
}

fn is_superseded(control: &Control, map: &wire::ClusterMap, done: &wire::Reshard) -> bool {
    reshard::is_superseded(map, &control.observed.lock(), done)
}

/// A split that has been due without a break.
struct Watched {
    since: Instant,
    is_logged: bool,
    /// When and why it was last refused.
    refused: Option<(Instant, Held)>,
}

async fn start_due(node: &Arc<Node>) {
    // The key is the shard and the cause.
    let mut watched = BTreeMap::<(u32, u8), Watched>::new();
    loop {
        sleep(CHECK_EVERY).await;
        let mut before = std::mem::take(&mut watched);
        if !node.leads_meta() {
            continue;
        }
        let is_refused = |shard: u32, cause: Cause| {
            let refused = before.get(&(shard, cause as u8)).and_then(|own| own.refused.as_ref());
            refused.is_some_and(|(at, _)| at.elapsed() < REFUSED_FOR)
        };
        let catalog = node.control.catalog.shared();
        let all =
            queue::of(&catalog, &node.control.observed.lock(), &node.config.placement, now_ms(), is_refused);
        let mut held = BTreeMap::new();
        for Due { shard, cause, turn } in all {
            let Some(cause) = cause else {
                match turn {
                    Turn::Now(start) => {
                        tracing::info!(shards = ?start.sources, "starting a split or merge again");
                        let _one_at_a_time = node.control.operating.lock().await;
                        record(node, catalog_change(0, Action::Start(start))).await;
                    }
                    Turn::Held(why) => drop(held.insert(shard, why)),
                    Turn::Later => {}
                }
                continue;
            };
            let new = || Watched { since: Instant::now(), is_logged: false, refused: None };
            let mut own = before.remove(&(shard, cause as u8)).unwrap_or_else(new);
            if has_lasted(node, shard, cause, &mut own) {
                if matches!(turn, Turn::Now(_)) {
                    Box::pin(split(node, shard, cause, &mut own)).await;
                }
                let why = match turn {
                    Turn::Held(why) => Some(why),
                    Turn::Now(_) | Turn::Later => own.refused.as_ref().map(|(_, why)| why.clone()),
                };
                held.extend(why.map(|why| (shard, why)));
            }
            watched.insert((shard, cause as u8), own);
        }
        node.control.observed.lock().stalls.note_held(held);
    }
}

/// Whether the cause has lasted long enough for a split.
fn has_lasted(node: &Node, shard: u32, cause: Cause, watched: &mut Watched) -> bool {
    let lasted = watched.since.elapsed();
    if cause == Cause::Load && !watched.is_logged && lasted >= LOGGED_AFTER {
        watched.is_logged = true;
        tracing::info!(shard, "a shard is hot or its leader saturated; it splits if that lasts 10 minutes");
    }
    lasted >= if cause == Cause::Load { HOT_FOR } else { node.config.placement.settle }
}

async fn split(node: &Arc<Node>, shard: u32, cause: Cause, watched: &mut Watched) {
    let _one_at_a_time = node.control.operating.lock().await;
    match plan(node, wire::StartReshard { shard, ..Default::default() }, Some(cause)).await {
        Ok(start) => {
            tracing::info!(shard, ?cause, "splitting a shard automatically");
            record(node, start).await;
            watched.refused = None;
        }
        // It was possible a moment ago, so the queue will say what has changed.
        Err(_) if cause == Cause::IdleNodes => {}
        Err(reason) => {
            if watched.refused.as_ref().is_none_or(|(_, last)| last.reason != reason) {
                tracing::warn!(shard, ?cause, reason, "a shard should be split, but cannot be");
            }
            let remedy = format!(
                "run `borough cluster split {shard}` for the details; if one id is at fault, spread its documents over more ids"
            );
            watched.refused = Some((Instant::now(), Held { reason, remedy, failed: None }));
        }
    }
}

/// The catalog command that starts a split or merge. An automatic split has a `cause`.
///
/// # Errors
/// Why it is not possible, or would not help.
pub async fn plan(
    node: &Arc<Node>,
    wanted: wire::StartReshard,
    cause: Option<Cause>,
) -> Result<Change, String> {
    let (map, id) = (node.map.get(), wanted.shard);
    let shard = map.shard(ShardId(id)).ok_or_else(|| format!("there is no shard {id}"))?;
    let mut start = reshard::start(map.wire(), &node.control.observed.lock(), shard, wanted.merge)?;
    start.asked = cause.is_none();
    // An operator who asks for a split gets two halves.
    if start.local_targets > 0 && cause.is_some() {
        start.local_targets = reshard::seeds::targets_needed(
            map.wire(),
            &node.control.observed.lock(),
            &node.config.placement,
            shard,
        );
    }
    // No large or hot id is a reason to leave nodes idle.
    if !wanted.merge && !wanted.force && cause != Some(Cause::IdleNodes) {
        let found = call(node, request(id, Call::Inspect(true))).await.map_err(|fault| fault.detail)?;
        let useless = |culprit: &str, excess: &str| {
            // An automatic split logs its refusal, and the id of a claim or a global row is an indexed value.
            let (culprit, hint) = match cause {
                None => (format!("id {culprit:?}"), "--force splits it anyway".to_owned()),
                Some(_) => ("an id".to_owned(), format!("`borough cluster split {id}` names it")),
            };
            Err(format!(
                "splitting shard {id} would not help: {culprit} {excess}, and one id cannot be split; {hint}"
            ))
        };
        if !found.large_id.is_empty() && cause.is_none_or(|cause| cause == Cause::Size) {
            return useless(&found.large_id, "has more than half of its bytes");
        }
        if !found.hot_id.is_empty() && cause.is_none_or(|cause| cause == Cause::Load) {
            return useless(&found.hot_id, "gets more than half of its requests");
        }
    }
    Ok(catalog_change(0, Action::Start(start)))
}
