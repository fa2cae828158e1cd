//! The conditions that follow from the status document: nodes, shards, redundancy, zones and operations.

use std::collections::BTreeMap;

use super::{Condition, Kind, LOST_QUORUM_REMEDY, LOST_SHARD_REMEDY, lost_quorum, without_ids};
use crate::rest::http_api::{ClusterStatus, NodeStatus, OperationStatus, ShardStatus};
use crate::wire;

const HOUR_MS: u64 = 3_600_000;
const OPERATION_HOURS_MAX: u64 = 6;

/// `index_builds` names the index of a stuck build. `meta` is the meta group, if the caller has the cluster map.
pub fn of_status(
    status: &ClusterStatus,
    index_builds: &BTreeMap<String, String>,
    meta: Option<&wire::ShardInfo>,
    now_ms: u64,
) -> Vec<Condition> {
    let members: Vec<&NodeStatus> = status.nodes.iter().filter(|node| node.state != "removed").collect();
    let mut found = Vec::from_iter(lost_quorum(meta, status));
    // A revival needs the meta group.
    let lost_shard = if meta.is_some() && found.is_empty() { LOST_SHARD_REMEDY } else { LOST_QUORUM_REMEDY };
    // A group without a quorum cannot replace a replica, so removing its node would never finish.
    let can_repair = found.is_empty() && status.shards.iter().all(|shard| shard.state != "unavailable");
    // The meta leader raises `node_starting`, with progress that `status` lacks.
    let (starting, failed): (Vec<&NodeStatus>, Vec<&NodeStatus>) =
        members.iter().copied().filter(|node| is_silent(node)).partition(|node| node.state == "starting");
    found.extend(failed.iter().map(|node| silent_node(node, can_repair)));
    found.extend(shards(&status.shards, lost_shard, !failed.is_empty(), !starting.is_empty()));
    found.extend(redundancy(status.replication_factor, members.len()));
    found.extend(zones(&status.shards, &members));
    found.extend(status.operations.iter().filter_map(|operation| stuck(operation, index_builds, now_ms)));
    found
}

/// Whether the node answers no calls.
pub(super) fn is_silent(node: &NodeStatus) -> bool {
    matches!(node.state.as_str(), "starting" | "suspect" | "down")
}

fn silent_node(NodeStatus { id, addr, state, .. }: &NodeStatus, can_repair: bool) -> Condition {
    let remedy = if can_repair {
        format!("restart it, or add a new node and run `borough cluster remove {id}`")
    } else {
        "start it with its own data directory; it cannot be replaced until the quorum is back".to_owned()
    };
    let message = format!("node {id} ({addr}) is {state}, so its replicas are out of service");
    Kind::NODE_DOWN.error(format!("node {id}"), message, remedy)
}

fn shards(
    shards: &[ShardStatus],
    lost_shard: &'static str,
    has_failed_nodes: bool,
    has_starting_nodes: bool,
) -> impl Iterator<Item = Condition> {
    let wait = "wait for the nodes that are starting; `borough cluster status` shows their progress";
    let (restore, complete) = if has_failed_nodes {
        (lost_shard, "bring back their nodes; `borough cluster status` lists them")
    } else if has_starting_nodes {
        (wait, wait)
    } else {
        (
            LOST_QUORUM_REMEDY,
            "wait until their replicas are copied or have caught up; `borough cluster status` shows the progress",
        )
    };
    [
        (Kind::SHARDS_UNAVAILABLE, "unavailable", "unavailable: their reads and writes fail", restore),
        (
            Kind::SHARDS_UNDER_REPLICATED,
            "underReplicated",
            "under-replicated: another failure can make them unavailable",
            complete,
        ),
    ]
    .into_iter()
    .filter_map(move |(kind, state, effect, remedy)| {
        let count = shards.iter().filter(|shard| shard.state == state).count();
        let message = format!("{count} of {} shards are {effect}", shards.len());
        (count > 0).then(|| kind.error("cluster", message, remedy))
    })
}

fn redundancy(replicas: u32, nodes: usize) -> Option<Condition> {
    let add_nodes = "to survive that, grow to three nodes: with `borough invite ADDRESS` if you run `borough serve`, \
         or else with `borough node --join ADDR`";
    let (message, remedy) = match (nodes, replicas) {
        (1, _) => ("the cluster has one node, so losing its disk loses the data".to_owned(), add_nodes),
        (2, _) => {
            ("the cluster has two nodes, so losing either one stops reads and writes".to_owned(), add_nodes)
        }
        (_, ..3) => (
            format!("the replication factor is {replicas}, so losing any node makes shards unavailable"),
            "run `borough cluster set-replicas 3`",
        ),
        _ => return None,
    };
    Some(Kind::LOW_REDUNDANCY.warning("cluster", message, remedy))
}

fn zones(shards: &[ShardStatus], nodes: &[&NodeStatus]) -> Option<Condition> {
    let zone_of: BTreeMap<u64, &str> = nodes.iter().map(|node| (node.id, node.zone.as_str())).collect();
    let depends_on_one_zone = |shard: &&ShardStatus| {
        let zones =
            || shard.replicas.iter().filter_map(|node| zone_of.get(node)).filter(|zone| !zone.is_empty());
        let most = zones().map(|zone| zones().filter(|other| *other == zone).count()).max().unwrap_or(0);
        most > 1 && most * 2 >= shard.replicas.len()
    };
    let count = shards.iter().filter(depends_on_one_zone).count();
    let message =
        format!("{count} of {} shards have replicas that share a zone, and stop if it fails", shards.len());
    let remedy = "spread the nodes over three zones and run `borough cluster rebalance`";
    (count > 0).then(|| Kind::SHARED_ZONE.warning("cluster", message, remedy))
}

fn stuck(
    operation: &OperationStatus,
    index_builds: &BTreeMap<String, String>,
    now_ms: u64,
) -> Option<Condition> {
    let OperationStatus { id, kind, state, .. } = operation;
    let hours = now_ms.saturating_sub(operation.started_ms) / HOUR_MS;
    // A conversion or a purge may copy all the data, which can take days.
    let is_copying = matches!(kind.as_str(), "engine" | "purge") && operation.waits.is_none();
    if operation.ended_ms.is_some() || hours < OPERATION_HOURS_MAX || is_copying {
        return None;
    }
    // Events store the message, so ids in it would outlive their documents.
    let reason = without_ids(operation.waits.as_ref().unwrap_or(state));
    let first = match state.as_str() {
        "paused" => format!("run `borough cluster resume {id}`"),
        _ => "remove the cause".to_owned(),
    };
    let remedy = match kind.as_str() {
        "repair" | "time" => first,
        _ => format!("{first}, or run `borough cluster cancel {id}`"),
    };
    let title = match operation.built(index_builds) {
        Some((kind, name)) => format!("{kind} {id} ({name})"),
        None => format!("{kind} {id}"),
    };
    let message = format!("{title} has not finished after {hours} h: {reason}");
    Some(Kind::OPERATION_STUCK.warning(format!("operation {id}"), message, remedy))
}
