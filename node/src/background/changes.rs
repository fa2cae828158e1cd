//! Keeps the change feed's rules and retention current in the shards that this node leads.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_proto::text::units;
use borough_proto::wire;
use borough_state::{Header, View, changes};
use futures::StreamExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::base::{blocking, clock};
use crate::node::Node;
use crate::raft::proposal;
use crate::shard::{Shard, ShardMachine};
use crate::transactions::Leader;

const POLL: Duration = Duration::from_millis(200);
const TRIM_EVERY: Duration = Duration::from_secs(1);
const PROPOSE_MAX: Duration = Duration::from_secs(2);
/// Shards that are trimmed at a time.
const TRIMS_MAX: usize = 4;

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    tokio::select! {
        () = Box::pin(follow_settings(&node)) => {}
        () = Box::pin(trim(&node)) => {}
        () = node.stop.cancelled() => {}
    }
}

/// Whether it was applied. Like a sweep, it is proposed even on a full disk.
async fn propose(shard: &Shard, task: wire::ChangeTask, known_repair: Option<u64>) -> bool {
    let change_task = Some(Box::new(task));
    let command =
        wire::Command { stamp_ms: clock::now_ms(), change_task, known_repair, ..Default::default() };
    matches!(timeout(PROPOSE_MAX, shard.group.propose(proposal(&command))).await, Ok(Ok(_)))
}

async fn follow_settings(node: &Arc<Node>) {
    let mut maps = node.map.watch();
    loop {
        let map = node.map.get();
        let settings = map.change_settings();
        let lacks_settings = |machine: &ShardMachine| machine.rules.load().version < settings.version;
        // The limits on change records carry the limit factor, so in a cluster that started small even a shard
        // without change records needs them.
        let has_limits = |machine: &ShardMachine| machine.header().has_changes || map.wire().started_small();
        let mut outdated = Vec::new();
        for Leader { shard, .. } in
            Leader::all(node, |machine| lacks_settings(machine) || has_limits(machine))
        {
            let limits = shard.change_limits(&map, &node.config.limits);
            if lacks_settings(&shard.machine)
                || (limits.is_some() && limits != shard.machine.rules.load().limits)
            {
                outdated.push((shard, limits));
            }
        }
        let update = |(shard, limits): (Shard, Option<wire::ChangeLimits>)| async move {
            let task = wire::ChangeTask { limits, settings: Some(settings.clone()), ..Default::default() };
            if propose(&shard, task, None).await {
                crash::reached("recording-on");
            }
        };
        futures::stream::iter(outdated).for_each_concurrent(None, update).await;
        // A new leadership does not change the map.
        let _ = timeout(POLL, maps.changed()).await;
    }
}

async fn trim(node: &Arc<Node>) {
    let retention = node.config.limits.changes_retention;
    loop {
        let (leaders, started) = (Leader::all(node, |machine| machine.header().has_changes), Instant::now());
        let trims = futures::stream::iter(leaders).map(|leader| trim_once(leader.shard, retention));
        let backlogs: Vec<bool> = trims.buffer_unordered(TRIMS_MAX).collect().await;
        // A backlog gets half of the time.
        sleep(if backlogs.contains(&true) { started.elapsed().min(TRIM_EVERY) } else { TRIM_EVERY }).await;
    }
}

/// Whether more is due.
async fn trim_once(shard: Shard, retention: Duration) -> bool {
    let Header { time_ms, repair, .. } = shard.machine.header();
    let now_ms = clock::now_ms().max(time_ms);
    let retention_ms = units::millis(clock::extend_retention(retention));
    let before_ms = now_ms.saturating_sub(retention_ms);
    let task = wire::ChangeTask { trim_before_ms: Some(before_ms), ..Default::default() };
    is_due(&shard, now_ms, before_ms).await
        && propose(&shard, task, Some(repair)).await
        && is_due(&shard, now_ms, before_ms).await
}

async fn is_due(shard: &Shard, time_ms: u64, before_ms: u64) -> bool {
    let (storage, header) = (shard.group.state.space(), Header { time_ms, ..shard.machine.header() });
    let rules = shard.machine.rules.load_full();
    let is_due = move || changes::is_trim_due::<dyn View>(&storage.space, header, rules, before_ms);
    let due = blocking::run(is_due).await;
    if let Ok(Err(error)) = &due
        && !error.is_dropped()
    {
        tracing::error!(group = %shard.group.group, %error, "failed to read the change records");
    }
    matches!(due, Ok(Ok(true)))
}
