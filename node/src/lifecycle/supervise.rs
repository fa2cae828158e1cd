//! Starts the background tasks and stops the node when one dies, so that it never looks healthy without them.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::{RunError, gate};
use crate::background::disk::{damage, scrub};
use crate::background::{
    changes, housekeeping, indexes, join, map_sync, peer_watch, raft_timers, recovery, report, subscriptions,
};
use crate::control::drive;
use crate::node::{Node, health, readiness};

/// Makes a panic in any task, Raft's included, or in a thread of the log end the process with exit code 1.
/// Panics that a storage engine raises on damaged files are excluded: those are caught and handled.
/// So is the runtime `spared`, which runs something other than the node.
pub fn exit_on_panic(spared: Option<tokio::runtime::Id>) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        let in_log = std::thread::current().name().is_some_and(|name| name.starts_with("wal-"));
        let is_spared =
            tokio::runtime::Handle::try_current().is_ok_and(|runtime| Some(runtime.id()) == spared);
        if (in_log || (tokio::task::try_id().is_some() && !is_spared))
            && !borough_node_storage::store::is_panic_contained()
        {
            tracing::error!(%panic, "a task panicked; exiting so that other nodes take over");
            std::process::exit(1);
        }
    }));
}

/// A task's name, and its result.
type Task = (&'static str, BoxFuture<'static, Result<(), String>>);

/// What Raft, admission, map sync and the status need. These run at any data format.
fn ungated_tasks(node: &Arc<Node>) -> Vec<Task> {
    let shared = || Arc::clone(node);
    vec![
        ("map apply", map_sync::apply(shared()).map(Ok).boxed()),
        ("map watch", map_sync::watch(shared()).map(Ok).boxed()),
        ("report", report::run(shared()).map(Ok).boxed()),
        ("election", raft_timers::heartbeat_and_elect(shared()).map(Ok).boxed()),
        ("clocks", crate::control::clocks::run(shared()).map(Ok).boxed()),
        ("reachability", crate::control::reach::run(shared()).map(Ok).boxed()),
        ("pings", crate::background::pings::run(shared()).map(Ok).boxed()),
        ("freshness", raft_timers::refresh_freshness(shared()).map(Ok).boxed()),
        ("events", crate::background::events::run(shared()).map(Ok).boxed()),
        ("health", health::log_changes(shared()).map(Ok).boxed()),
        ("damage", damage::run(shared()).map(Ok).boxed()),
        ("lost files", crate::background::disk::lost_files::run(shared()).map(Ok).boxed()),
        ("open files", crate::background::disk::open_files::run(shared()).map(Ok).boxed()),
        ("log compaction", housekeeping::compact(shared()).map(Ok).boxed()),
        ("failure check", housekeeping::watch_failures(shared()).boxed()),
    ]
}

/// These start once the node has passed the gate.
fn gated_tasks(node: &Arc<Node>) -> Vec<Task> {
    let shared = || Arc::clone(node);
    vec![
        ("backup chains", crate::operations::backup::chains::clean_up(shared()).map(Ok).boxed()),
        ("placement", drive::run(shared()).map(Ok).boxed()),
        ("confirmation", crate::background::confirm::run(shared()).map(Ok).boxed()),
        ("split and merge", crate::operations::reshard::schedule::run(shared()).map(Ok).boxed()),
        ("local split", crate::operations::reshard::pass::run(shared()).map(Ok).boxed()),
        ("split cleanup", crate::operations::reshard::serve::reopen_sources(shared()).map(Ok).boxed()),
        ("revival", crate::operations::revive::driver::run(shared()).map(Ok).boxed()),
        ("revival seeds", crate::operations::revive::seed::run(shared()).map(Ok).boxed()),
        ("transaction recovery", recovery::run(shared()).map(Ok).boxed()),
        ("index maintenance", indexes::run(shared()).map(Ok).boxed()),
        ("change feed", changes::run(shared()).map(Ok).boxed()),
        ("subscription maintenance", subscriptions::run(shared()).map(Ok).boxed()),
        ("engine conversion", crate::background::disk::convert::run(shared()).map(Ok).boxed()),
        ("purge", crate::background::disk::purge::run(shared()).map(Ok).boxed()),
        ("time repair", crate::background::time_repair::run(shared()).map(Ok).boxed()),
        ("cache warming", crate::background::warm::run(shared()).map(Ok).boxed()),
        ("sizes", crate::background::disk::sizes::run(shared()).map(Ok).boxed()),
        ("scrub", scrub::run(shared()).map(Ok).boxed()),
        ("space reclamation", housekeeping::reclaim(shared()).map(Ok).boxed()),
        ("housekeeping", housekeeping::run(shared()).map(Ok).boxed()),
    ]
}

/// Runs the tasks until one ends, and returns its cause.
async fn first_failure(node: &Arc<Node>) -> String {
    let start = |tasks: Vec<Task>, failures: &FuturesUnordered<BoxFuture<'static, String>>| {
        for (name, task) in tasks {
            failures.push(Box::pin(node.tasks.spawn(task).map(move |ended| match ended {
                Ok(Err(cause)) => cause,
                Ok(Ok(())) => format!("the {name} task stopped unexpectedly"),
                Err(error) => format!("the {name} task failed: {error}"),
            })));
        }
    };
    let mut failures = FuturesUnordered::new();
    start(ungated_tasks(node), &failures);
    tokio::select! {
        Some(cause) = failures.next() => return cause,
        () = Box::pin(gate::pass(node)) => {}
    }
    start(gated_tasks(node), &failures);
    failures.next().await.unwrap_or_default()
}

/// Starts the tasks and returns why the node cannot go on.
pub(super) async fn run(node: &Arc<Node>) -> RunError {
    // Until this first check, the disk counts as not full and as having no free bytes.
    housekeeping::check_disk(node);
    node.tasks.spawn(readiness::catch_up(Arc::clone(node)));
    let refusal = tokio::select! {
        cause = first_failure(node) => return RunError::Failed(cause),
        Err(refusal) = join::until_admitted(node) => return match refusal {
            join::Refusal::Tls(reason) => RunError::Security(reason),
            join::Refusal::Other(reason) => RunError::Refused(reason),
        },
        error = super::security::watch(node) => return error,
        refusal = peer_watch::run(Arc::clone(node)) => refusal,
        () = node.membership.lost_writes.cancelled() => crate::cluster::fencing::Refusal::LostWrites,
    };
    node.disk.dir.error(refusal.to_string()).into()
}
