//! `borough cluster rebalance|set-replicas|set-engine|purge|pause|resume|cancel|drain|undrain|remove|split|merge`: starts, controls and follows operations.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use borough_client::{Admin, Error};
use borough_proto::health::conditions::without_ids;
use borough_proto::rest::http_api::{
    ClusterStatus, MoveStatus, NodeStatus, OperationStatus, PlannedShare, RebalancePlan, StorageEngine,
};
use borough_proto::text::escape;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use tokio::time::Instant;

use crate::cli::{
    DrainArgs, MergeArgs, NodeArg, OperationArgs, PurgeArgs, RebalanceArgs, RemoveArgs, SetEngineArgs,
    SetReplicasArgs, SplitArgs, Target,
};
use crate::commands::client;
use crate::exit::{print, say, warn};
use crate::terminal::{self, agreed, new_table};

pub(crate) mod growth;
mod merge_down;
mod nodes;

/// How long a router's map may lag behind the catalog.
const MAP_LAG_MAX: Duration = Duration::from_secs(5);
/// Between two looks at an operation.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// For a call that changes an operation: it may have to wait for another leader of the catalog.
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Without an answer for this long, watching ends; the operation goes on.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);

pub fn admin(target: &Target) -> Result<Admin> {
    Ok(client(target)?.admin().deadline(CALL_LIMIT))
}

/// Shows the plan, asks, starts and watches.
///
/// # Errors
/// When the cluster refuses, or the operation does not end well.
pub async fn rebalance(args: RebalanceArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let plan = admin.rebalance_plan().await?;
    if plan.moves.is_empty() && plan.transfers == 0 {
        let (operations, status) = (admin.operations().await?, admin.status().await?);
        for warning in left_out(&status) {
            warn(&warning);
        }
        return print(&nothing(&plan, &operations, &status));
    }
    if args.plan {
        return print(&show(&plan));
    }
    if !args.yes {
        print(&show(&plan))?;
        if !agreed("Move these replicas?", "pass --yes to rebalance or --plan to preview")? {
            bail!("cancelled; nothing was moved");
        }
    }
    let started = admin.rebalance().await?;
    if started.state == "paused" {
        bail!("operation {0} is paused; resume it with `borough cluster resume {0}`", started.id);
    }
    watch(&admin, started).await
}

/// Changes the number of replicas of every shard.
///
/// # Errors
/// When the cluster refuses or, with `--wait`, the change does not complete.
pub(crate) async fn set_replicas(args: SetReplicasArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let before = client(&args.target)?.admin().status().await.ok().map(|status| status.replication_factor);
    let started = admin.set_replicas(args.replicas).await?;
    if let Some(warning) = replicas_warning(before, args.replicas) {
        warn(&warning);
    }
    if args.wait { watch(&admin, started).await } else { told(&started) }
}

/// Converts every node to a storage engine.
///
/// # Errors
/// When the cluster refuses or, with `--wait`, the conversion does not complete.
pub(crate) async fn set_engine(args: SetEngineArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let engine = StorageEngine::named(&args.engine).context("the engine must be sled or fjall")?;
    let started = admin.set_engine(engine).await?;
    if args.wait { watch(&admin, started).await } else { told(&started) }
}

/// Removes deleted data from the files of all nodes.
///
/// # Errors
/// When the cluster refuses or, with `--wait`, the purge does not complete.
pub(crate) async fn purge(args: PurgeArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let started = admin.purge().await?;
    if !args.wait {
        return told(&started);
    }
    watch(&admin, started).await?;
    print(&super::status::erased_through(&admin.describe_cluster().await?))
}

fn replicas_warning(before: Option<u32>, after: u32) -> Option<String> {
    let risk = match after {
        ..=1 => "losing any node makes shards unavailable, and losing its disk loses their data".to_owned(),
        2 => "losing any node makes shards unavailable".to_owned(),
        _ => format!("losing {} nodes can make shards unavailable", after.div_ceil(2)),
    };
    match before.filter(|&before| before > after) {
        Some(before) => {
            Some(format!("the replicas of each shard go down from {before} to {after}; then {risk}"))
        }
        None => (after < 3).then(|| format!("with fewer than 3 replicas, {risk}")),
    }
}

/// Pauses an operation.
///
/// # Errors
/// When there is none of that id, or it has ended.
pub async fn pause(args: OperationArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let paused = admin.pause(&args.operation).await?;
    if paused.kind == "repair" {
        warn("the shards of this repair stay short of replicas until you resume it");
    }
    told_with_index(&admin, &paused).await
}

/// Goes on with a paused operation.
///
/// # Errors
/// When there is none of that id, or it has ended.
pub async fn resume(args: OperationArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    told_with_index(&admin, &admin.resume(&args.operation).await?).await
}

/// Cancels an operation.
///
/// # Errors
/// When there is none of that id, or it has ended.
pub async fn cancel(args: OperationArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let cancelled = admin.cancel(&args.operation).await?;
    match cancelled.kind.as_str() {
        "replicas" => warn("every shard returns to its previous number of replicas"),
        "engine" => {
            warn("converted replicas stay as they are; `borough cluster set-engine` takes all to one engine")
        }
        "repair" => warn("the shards of this repair stay short of replicas until another repair has run"),
        "index" => warn("the unfinished index or reference is deleted, and checks no more writes"),
        _ => {}
    }
    told_with_index(&admin, &cancelled).await
}

/// Moves everything off a node.
///
/// # Errors
/// When that could not end, or, with `--wait`, has not.
pub async fn drain(args: DrainArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let node = nodes::named(&admin, &args.node).await?;
    let started = admin.drain(node).await?;
    if args.wait { watch(&admin, started).await } else { told(&started) }
}

/// Makes a draining node a member again.
///
/// # Errors
/// When there is no such node.
pub async fn undrain(args: NodeArg) -> Result<()> {
    let admin = admin(&args.target)?;
    let node = nodes::named(&admin, &args.node).await?;
    match admin.undrain(node).await? {
        Some(cancelled) => told(&cancelled),
        None => print(&format!("node {node} is a member\n")),
    }
}

/// Takes a node out of the cluster, empty as it must be.
///
/// # Errors
/// When its replicas could not be moved off it, or, with `--wait`, have not been.
pub async fn remove(RemoveArgs { drain: args, when_replaced, force }: RemoveArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let node = nodes::named(&admin, &args.node).await?;
    let force = if when_replaced { nodes::wait_for_replacement(&admin, node).await? } else { force };
    let drain = if force { admin.force_remove(node).await } else { admin.remove(node).await }?;
    warn(&format!(
        "node {node} leaves the cluster permanently; its machine can return only as a new node, with an empty data directory"
    ));
    match drain {
        None => print(&format!("node {node} is removed\n")),
        Some(drain) if args.wait => {
            watch(&admin, drain).await?;
            print(&format!("node {node} is removed\n"))
        }
        Some(drain) => told(&drain),
    }
}

/// Replaces a shard with two.
///
/// # Errors
/// When the cluster refuses or, with `--wait`, the split does not complete.
pub async fn split(SplitArgs { shard, target, wait, force }: SplitArgs) -> Result<()> {
    let admin = admin(&target)?;
    let started = if force { admin.force_split(shard).await } else { admin.split(shard).await }?;
    if !wait {
        return told(&started);
    }
    let new = new_shards(&started);
    watch(&admin, started).await?;
    print(&format!("shard {shard} was replaced by {new}\n"))
}

/// Replaces a shard and its neighbour with one, or merges down to a number of shards.
///
/// # Errors
/// When the cluster refuses or, with `--wait`, the merge does not complete.
pub async fn merge(args: MergeArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    if let Some(to) = args.to {
        return merge_down::run(&admin, to as usize).await;
    }
    let shard = args.shard.context("give a shard or --to")?;
    if !args.wait {
        return told(&admin.merge(shard).await?);
    }
    let before = admin.status().await?.shards;
    let started = admin.merge(shard).await?;
    let new = new_shards(&started);
    watch(&admin, started).await?;
    // The operation does not say which neighbour the cluster chose.
    let remaining: BTreeSet<_> = admin.status().await?.shards.iter().map(|shard| shard.id).collect();
    let gone = before.iter().map(|shard| shard.id).filter(|id| !remaining.contains(id));
    print(&format!("shards {} were replaced by {new}\n", join_ids(gone)))
}

fn new_shards(operation: &OperationStatus) -> String {
    join_ids(operation.moves.iter().flatten().filter_map(|step| step.shard))
}

fn join_ids(ids: impl Iterator<Item = u32>) -> String {
    ids.map(|id| id.to_string()).collect::<Vec<_>>().join(" and ")
}

fn is_reshard(operation: &OperationStatus) -> bool {
    matches!(operation.kind.as_str(), "split" | "merge")
}

/// What an operation's progress is counted in.
pub fn unit(operation: &OperationStatus) -> &'static str {
    match operation.kind.as_str() {
        "index" | "split" | "merge" | "time" => "shards",
        "engine" | "purge" => "nodes",
        _ => "moves",
    }
}

/// One line about an operation.
pub(in crate::commands) fn told(operation: &OperationStatus) -> Result<()> {
    print(&summary(&operation.kind, operation))
}

/// Names the index of a build, but only on a terminal, because scripts parse the piped line.
async fn told_with_index(admin: &Admin, operation: &OperationStatus) -> Result<()> {
    if operation.kind == "index"
        && let Some(size) = terminal::size()
        && let Ok(status) = admin.describe_cluster().await
    {
        let line = summary(&operation.title(&status.index_builds), operation);
        return print(&terminal::wrap(&line, size.columns));
    }
    told(operation)
}

fn summary(title: &str, operation: &OperationStatus) -> String {
    let unit = unit(operation);
    let label = match operation.ended_ms {
        Some(_) if is_reshard(operation) => "reason",
        Some(_) if operation.kind == "purge" => "note",
        _ => "waits",
    };
    let waits = operation
        .waits
        .as_deref()
        .map(escape::line)
        .map(|why| format!(", {label}: {why}"))
        .unwrap_or_default();
    format!(
        "operation {} ({title}) {}: {} of {} {unit}, {} of {}{waits}\n",
        operation.id,
        operation.state,
        operation.moves_done,
        operation.moves_total,
        HumanBytes(operation.bytes_done),
        HumanBytes(operation.bytes_total),
    )
}

/// Follows an operation to its end, with a bar on a terminal and a line for each change elsewhere.
pub async fn follow(admin: &Admin, mut operation: OperationStatus) -> Result<OperationStatus> {
    let (id, unit) = (operation.id.clone(), unit(&operation));
    let target = if std::io::stderr().is_terminal() { ProgressBar::new(0) } else { ProgressBar::hidden() };
    // New shards all complete at the same moment, and a node takes long.
    let by_bytes = is_reshard(&operation) || unit == "nodes";
    let template = "{wide_bar} {pos}/{len} moves, {elapsed} elapsed, {prefix}\n{wide_msg}";
    let template = if by_bytes { "{wide_bar} {elapsed} elapsed, {prefix}\n{wide_msg}" } else { template };
    let bar = target.with_style(ProgressStyle::with_template(&template.replace("moves", unit))?);
    let began = Instant::now();
    let mut answered = Instant::now();
    let mut line = String::new();
    while matches!(operation.state.as_str(), "running" | "paused") {
        let seconds = began.elapsed().as_secs_f64().max(0.001);
        let rate = (operation.bytes_done as f64 / seconds) as u64;
        // The command that waits for a build names the documents that block it.
        let reason = operation.waits.as_deref().map(without_ids).map(escape::line);
        let waits = reason.as_ref().map(|why| format!(" waits: {why}")).unwrap_or_default();
        bar.set_length(if by_bytes { operation.bytes_total } else { operation.moves_total });
        bar.set_position(if by_bytes { operation.bytes_done } else { operation.moves_done });
        let (done, total) = (HumanBytes(operation.bytes_done), HumanBytes(operation.bytes_total));
        bar.set_prefix(format!("{done} of {total}, {}/s", HumanBytes(rate)));
        bar.set_message(reason.map(|why| format!("waiting: {why}")).unwrap_or_default());
        let now = format!("{} of {} {unit}{waits}", operation.moves_done, operation.moves_total);
        if bar.is_hidden() && now != line {
            say(&format!("operation {id}: {now}"));
            line = now;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        match admin.operation(&id).await {
            Ok(found) => {
                operation = found;
                answered = Instant::now();
            }
            Err(error @ Error::NotFound(_)) => return Err(error.into()),
            // A router or the meta leader is away; what is under way goes on without.
            Err(error) if answered.elapsed() > SILENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
    bar.finish_and_clear();
    Ok(operation)
}

/// Follows the build of an index or the check of a reference, and returns the state in which it ended. A revival or a
/// restore may cancel it and start it again as another operation, which `current` looks up.
pub(in crate::commands) async fn follow_restarts(
    admin: &Admin,
    mut id: String,
    current: impl AsyncFn() -> Result<Option<String>, Error>,
) -> Result<String> {
    loop {
        let state = follow(admin, admin.operation(&id).await?).await?.state;
        if state != "cancelled" {
            return Ok(state);
        }
        // The router's map may still show the old operation.
        let since = Instant::now();
        id = loop {
            match current().await {
                Ok(Some(next)) if next != id => break next,
                Ok(Some(_)) if since.elapsed() < MAP_LAG_MAX => tokio::time::sleep(LOOK_EVERY).await,
                Ok(_) | Err(Error::NotFound(_)) => return Ok(state),
                Err(error) => return Err(error.into()),
            }
        };
        say(&format!("it has started again as operation {id}"));
    }
}

/// Follows an operation and prints how it ended.
pub(in crate::commands) async fn watch(admin: &Admin, started: OperationStatus) -> Result<()> {
    conclude(&follow(admin, started).await?)
}

/// Prints how an operation ended, and fails unless it is done.
fn conclude(operation: &OperationStatus) -> Result<()> {
    let id = &operation.id;
    told(operation)?;
    if operation.state == "done" {
        Ok(())
    } else {
        let reason = operation
            .waits
            .as_deref()
            .map(escape::line)
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default();
        bail!("operation {id} did not complete: {}{reason}", operation.state)
    }
}

/// Why a plan has nothing to do: what is under way counts as done in it, and what has no place to go is not in it.
fn nothing(plan: &RebalancePlan, operations: &[OperationStatus], status: &ClusterStatus) -> String {
    let open = operations.iter().filter(|operation| matches!(operation.state.as_str(), "running" | "paused"));
    let open: Vec<_> = open
        .filter(|operation| unit(operation) == "moves")
        .map(|operation| {
            format!(
                "  operation {} ({}, {}): {} of {} moves\n",
                operation.id, operation.kind, operation.state, operation.moves_done, operation.moves_total
            )
        })
        .collect();
    let lacking = status.shards.iter().filter(|shard| shard.state == "underReplicated").count();
    let mut text = if !open.is_empty() {
        format!("nothing to move besides what is under way:\n{}", open.concat())
    } else if lacking > 0 {
        format!(
            "{lacking} of {} shards lack replicas that no node can take: nothing to move\n",
            status.shards.len()
        )
    } else {
        "replicas and leaders are even: there is nothing to move\n".to_owned()
    };
    text.push_str(&too_few(plan));
    text
}

/// The nodes that are neither draining nor removed.
fn staying(status: &ClusterStatus) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| !matches!(node.state.as_str(), "draining" | "removed"))
}

/// A warning for each node that a plan gives nothing because it is neither up nor down.
fn left_out(status: &ClusterStatus) -> Vec<String> {
    let silent = status.nodes.iter().filter(|node| matches!(node.state.as_str(), "starting" | "suspect"));
    let warning = |NodeStatus { id, state, .. }: &NodeStatus| {
        format!("node {id} is {state}, so the plan leaves it out; run this again once it is up")
    };
    silent.map(warning).collect()
}

/// The shards that lack replicas for want of nodes, if there are any.
fn too_few(plan: &RebalancePlan) -> String {
    if plan.short.is_empty() {
        return String::new();
    }
    let short: Vec<_> = plan.short.iter().map(u32::to_string).collect();
    format!("too few nodes for all replicas of shards {}\n", short.join(" "))
}

/// The plan for people.
fn show(plan: &RebalancePlan) -> String {
    let mut text = format!(
        "{} moves, {} to copy, {} leaders change nodes\n",
        plan.moves.len(),
        HumanBytes(plan.bytes),
        plan.transfers
    );
    if !plan.moves.is_empty() {
        let mut moves = new_table(&["shard", "from", "to", "bytes"], 3..4);
        for step in &plan.moves {
            moves.add_row(move_row(step));
        }
        text.push_str(&format!("{moves}\n"));
    }
    let mut nodes = new_table(&["node", "replicas", "leaders", "bytes"], 1..4);
    for node in &plan.nodes {
        let change = |of: fn(&PlannedShare) -> String| {
            let (before, after) = (of(&node.before), of(&node.after));
            if before == after { before } else { format!("{before} → {after}") }
        };
        nodes.add_row(vec![
            node.id.to_string(),
            change(|share| share.replicas.to_string()),
            change(|share| share.leaders.to_string()),
            change(|share| HumanBytes(share.bytes).to_string()),
        ]);
    }
    text.push_str(&format!("{nodes}\n"));
    text.push_str(&too_few(plan));
    text
}

fn move_row(step: &MoveStatus) -> Vec<String> {
    let node = |id: Option<u64>| id.map_or_else(|| "-".to_owned(), |id| id.to_string());
    let shard = step.shard.map_or_else(|| "meta".to_owned(), |shard| shard.to_string());
    vec![shard, node(step.from), node(step.to), HumanBytes(step.bytes).to_string()]
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::{PlannedNode, ShardStatus};

    use super::*;

    #[test]
    fn the_plan_tells_moves_bytes_and_shares() {
        let share = |replicas| PlannedShare { replicas, leaders: 1, bytes: replicas * 1024 };
        let plan = RebalancePlan {
            moves: vec![
                MoveStatus { shard: Some(7), from: Some(1), to: Some(4), bytes: 2048, ..Default::default() },
                MoveStatus { shard: None, from: None, to: Some(4), ..Default::default() },
            ],
            transfers: 3,
            bytes: 2048,
            nodes: vec![PlannedNode { id: 4, before: share(0), after: share(2) }],
            short: vec![9],
        };
        let text = show(&plan);
        for part in ["2 moves, 2.00 KiB to copy, 3 leaders", "7", "meta", "0 → 2", "shards 9"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn fewer_replicas_get_a_warning_with_both_counts() {
        assert!(replicas_warning(Some(5), 3).unwrap().contains("from 5 to 3; then losing 2 nodes"));
        assert!(replicas_warning(Some(3), 1).unwrap().contains("loses their data"));
        assert!(replicas_warning(Some(1), 2).unwrap().contains("fewer than 3"));
        assert_eq!([replicas_warning(Some(3), 3), replicas_warning(Some(3), 5)], [None, None]);
    }

    #[test]
    fn a_silent_node_is_named_as_left_out() {
        let node = |id, state: &str| NodeStatus { id, state: state.to_owned(), ..Default::default() };
        let nodes = vec![node(1, "up"), node(2, "down"), node(3, "suspect")];
        assert_eq!(
            left_out(&ClusterStatus { nodes, ..Default::default() }),
            ["node 3 is suspect, so the plan leaves it out; run this again once it is up"]
        );
    }

    #[test]
    fn a_plan_without_moves_tells_why() {
        let even = (RebalancePlan::default(), ClusterStatus::default());
        assert!(nothing(&even.0, &[], &even.1).contains("are even"));
        let operation = |state: &str| OperationStatus {
            id: "10".to_owned(),
            kind: "rebalance".to_owned(),
            state: state.to_owned(),
            moves_done: 1,
            moves_total: 17,
            ..Default::default()
        };
        let paused = nothing(&even.0, &[operation("paused"), operation("done")], &even.1);
        assert!(!paused.contains("even") && paused.matches("operation 10").count() == 1, "{paused}");
        assert!(paused.contains("(rebalance, paused): 1 of 17 moves"), "{paused}");
        let shard = |state: &str| ShardStatus { state: state.to_owned(), ..Default::default() };
        let status =
            ClusterStatus { shards: vec![shard("underReplicated"), shard("healthy")], ..Default::default() };
        let plan = RebalancePlan { short: vec![3], ..Default::default() };
        let lacking = nothing(&plan, &[], &status);
        assert!(lacking.contains("1 of 2 shards lack") && lacking.contains("shards 3"), "{lacking}");
    }
}
