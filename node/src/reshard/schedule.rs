//! The meta leader's loop: drives the running split or merge, removes replaced shards, and starts automatic splits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::ShardId;
use borough_proto::format::Feature;
use borough_proto::wire::reshard_change::Action;
use borough_proto::wire::{self, catalog_command::Change, reshard_request::Call};
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Driver, SWITCH_SECONDS};
use super::{call, catalog_change, record, request};
use crate::clock::now_ms;
use crate::node::Node;
use crate::placement::reshard::{self, Cause};

const POLL: Duration = Duration::from_millis(200);
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a shard must be hot before it is split.
const HOT_FOR: Duration = Duration::from_secs(600);
/// How long it must be hot before that is logged.
const LOGGED_AFTER: Duration = Duration::from_secs(10);
/// How long a shard is left alone after an automatic split was refused.
const REFUSED_FOR: Duration = Duration::from_secs(600);
/// The same while new nodes wait for the split. Such a refusal is found without reading the shard.
const REFUSED_FOR_NODES: Duration = Duration::from_secs(30);

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    drop(metrics::histogram!(SWITCH_SECONDS));
    tokio::select! {
        () = Box::pin(drive(&node)) => {}
        () = Box::pin(forget_replaced(&node)) => {}
        () = Box::pin(split_automatically(&node)) => {}
        () = node.stop.cancelled() => {}
    }
}

fn leads(node: &Node) -> bool {
    node.meta().is_some_and(|meta| meta.is_leader())
}

async fn drive(node: &Arc<Node>) {
    let mut maps = node.map.watch();
    loop {
        let map = node.map.get();
        if let Some(reshard) = map.wire().running_reshard().filter(|_| leads(node)) {
            let over = async {
                while leads(node) && node.map.get().wire().running_reshard() == Some(reshard) {
                    sleep(POLL).await;
                }
            };
            let driver = Driver { node, reshard };
            tokio::select! {
                () = Box::pin(driver.run()) => {}
                () = over => {}
            }
        }
        // A new leadership does not change the map.
        let _ = timeout(POLL, maps.changed()).await;
    }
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
            if is_due && leads(node) && is_superseded(node, map.wire(), done) {
                record(node, catalog_change(done.id, Action::Forget(true))).await;
            }
        }
    }
}

fn is_superseded(node: &Node, map: &wire::ClusterMap, done: &wire::Reshard) -> bool {
    reshard::is_superseded(map, &node.observed.lock(), done)
}

async fn split_automatically(node: &Arc<Node>) {
    let (settings, mut refused) = (&node.config.placement, BTreeMap::<u32, Instant>::new());
    let (mut watched, mut is_logged) = ((None, Instant::now()), false);
    loop {
        sleep(CHECK_EVERY).await;
        refused.retain(|_, until| Instant::now() < *until);
        let is_automatic = reshard::is_automatic(node.map.get().wire(), settings.auto_split);
        let due = (leads(node) && is_automatic).then(|| {
            let (catalog, skipped) = (node.catalog.catalog(), |shard| refused.contains_key(&shard));
            let due = reshard::due_under(&catalog, &node.observed.lock(), settings, now_ms(), skipped);
            due.map(|(info, cause)| (info.id, cause))
        });
        if watched.0 != due.flatten() {
            (watched, is_logged) = ((due.flatten(), Instant::now()), false);
        }
        let (Some((shard, cause)), since) = watched else { continue };
        if cause == Cause::Load && !is_logged && since.elapsed() >= LOGGED_AFTER {
            is_logged = true;
            tracing::info!(
                shard,
                "a shard is hot or its leader saturated; it splits if that lasts 10 minutes"
            );
        }
        if since.elapsed() < if cause == Cause::Load { HOT_FOR } else { settings.settle } {
            continue;
        }
        let _one_at_a_time = node.operating.lock().await;
        match plan(node, wire::StartReshard { shard, ..Default::default() }, Some(cause)).await {
            Ok(start) => {
                tracing::info!(shard, ?cause, "splitting a shard automatically");
                record(node, start).await;
                watched.0 = None;
            }
            Err(reason) => {
                tracing::warn!(shard, ?cause, reason, "a shard should be split, but cannot be");
                let pause = if cause == Cause::IdleNodes { REFUSED_FOR_NODES } else { REFUSED_FOR };
                refused.insert(shard, Instant::now() + pause);
            }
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
    Feature::Resharding.check_nodes(map.wire())?;
    let mut start = reshard::start(map.wire(), &node.observed.lock(), shard, wanted.merge)?;
    // An operator who asks for a split gets two halves.
    if start.local_targets > 0 && cause.is_some() {
        start.local_targets =
            reshard::seeds::targets_needed(map.wire(), &node.observed.lock(), &node.config.placement, shard);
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
