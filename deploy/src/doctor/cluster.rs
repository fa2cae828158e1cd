//! The checks of a cluster. They only judge documents that the router has served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_proto::diagnostics::{Diagnostics, NodeDiagnostics};
use borough_proto::format;
use borough_proto::http_api::{ClusterStatus, NodeStatus, ShardStatus, parse_time};
use indicatif::{HumanBytes, HumanDuration};
use serde_json::Value;

use super::Level::{Error, Warning};
use super::Report;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const CLOCK_SKEW_MAX_MS: i64 = 1000;

pub(super) fn check_status(report: &mut Report, status: &ClusterStatus, now_ms: u64) {
    let members: Vec<&NodeStatus> = status.nodes.iter().filter(|node| node.state != "removed").collect();
    report.check("nodes");
    for NodeStatus { id, addr, state, .. } in members.iter().filter(|node| is_silent(node)) {
        let fix = format!("restart it, or add a new node and run `borough cluster remove {id}`");
        report.add(Error, format!("node {id} ({addr}) is {state}, so its replicas are out of service"), fix);
    }
    report.check("shards");
    for (state, effect) in [
        ("unavailable", "unavailable: their reads and writes fail"),
        ("underReplicated", "under-replicated: another failure can make them unavailable"),
    ] {
        let count = status.shards.iter().filter(|shard| shard.state == state).count();
        if count > 0 {
            let problem = format!("{count} of {} shards are {effect}", status.shards.len());
            report.add(Error, problem, "bring back their nodes; `borough cluster status` lists them");
        }
    }
    redundancy(report, status.replication_factor, members.len());
    zones(report, &status.shards, &members);
    report.check("operations");
    for operation in status.operations.iter().filter(|operation| operation.ended_ms.is_none()) {
        let (id, hours) = (&operation.id, now_ms.saturating_sub(operation.started_ms) / HOUR_MS);
        if hours >= 6 {
            let reason = operation.waits.as_ref().unwrap_or(&operation.state);
            let problem = format!("{} {id} has not finished after {hours} h: {reason}", operation.kind);
            let fix = format!(
                "remove the cause, or run `borough cluster resume {id}` or `borough cluster cancel {id}`"
            );
            report.add(Warning, problem, fix);
        }
    }
}

fn is_silent(node: &NodeStatus) -> bool {
    matches!(node.state.as_str(), "suspect" | "down")
}

fn redundancy(report: &mut Report, replicas: u32, nodes: usize) {
    report.check("redundancy");
    let add_nodes = "grow to three nodes with `borough node --join ADDR`";
    match (nodes, replicas) {
        (1, _) => {
            report.add(Warning, "the cluster has one node, so losing its disk loses the data", add_nodes)
        }
        (2, _) => {
            report.add(Warning, "the cluster has two nodes, so losing either one stops writes", add_nodes)
        }
        (_, ..3) => report.add(
            Warning,
            format!("the replication factor is {replicas}, so losing any node makes shards unavailable"),
            "move the data to a cluster created with `borough cluster init --replicas 3`",
        ),
        _ => {}
    }
}

fn zones(report: &mut Report, shards: &[ShardStatus], nodes: &[&NodeStatus]) {
    report.check("zones");
    let zone_of: BTreeMap<u64, &str> = nodes.iter().map(|node| (node.id, node.zone.as_str())).collect();
    let depends_on_one_zone = |shard: &&ShardStatus| {
        let zones =
            || shard.replicas.iter().filter_map(|node| zone_of.get(node)).filter(|zone| !zone.is_empty());
        let most = zones().map(|zone| zones().filter(|other| *other == zone).count()).max().unwrap_or(0);
        most > 1 && most * 2 >= shard.replicas.len()
    };
    let count = shards.iter().filter(depends_on_one_zone).count();
    if count > 0 {
        let problem = format!(
            "{count} of {} shards have replicas that share a zone, and stop if it fails",
            shards.len()
        );
        report.add(Warning, problem, "spread the nodes over three zones and run `borough cluster rebalance`");
    }
}

/// `nodes` is empty if the cluster status is unknown.
pub(super) fn check_diagnostics(report: &mut Report, found: &Diagnostics, nodes: &[NodeStatus], now_ms: u64) {
    let status_of = |id: u64| nodes.iter().find(|node| node.id == id);
    report.check("connectivity");
    for id in found.unreachable.iter().filter(|&&id| !status_of(id).is_some_and(is_silent)) {
        let problem =
            format!("node {id} was not checked: the router cannot reach it, or it runs an older version");
        report.add(Warning, problem, "check the node's process and the network between it and the router");
    }
    if found.nodes.is_empty() && nodes.is_empty() {
        return tls(report, found, now_ms);
    }
    report.check("versions");
    let members = nodes.iter().filter(|node| node.state != "removed");
    let versions: BTreeSet<&str> =
        members.map(|node| &*node.version).chain([&*found.router_version]).collect();
    if versions.len() > 1 {
        let problem = format!(
            "versions are mixed ({}), so new features may be off",
            Vec::from_iter(versions).join(", ")
        );
        report.add(
            Warning,
            problem,
            "finish the upgrade; `borough cluster status` shows each node's version",
        );
    }
    data_format(report, found.data_format);
    report.check("engines");
    for node in found.nodes.iter().filter(|node| node.engine == "sled") {
        if let Some(status) = status_of(node.id).filter(|status| status.bytes > node.engine_cache_bytes) {
            let (id, held, cache) = (node.id, HumanBytes(status.bytes), HumanBytes(node.engine_cache_bytes));
            let problem = format!("node {id} holds {held}, and sled slows down beyond its cache of {cache}");
            report.add(
                Warning,
                problem,
                "raise engine-cache-bytes, or replace it with `borough node --engine fjall`",
            );
        }
    }
    disks(report, &found.nodes);
    idempotency(report, &found.nodes);
    clocks(report, &found.nodes);
    tls(report, found, now_ms);
}

/// Only a warning: a cluster stays at its format on purpose for as long as a rollback must be possible.
fn data_format(report: &mut Report, found: Option<u32>) {
    report.check("data format");
    let state = match found {
        Some(format::V3..) => return,
        Some(found) => format!("the cluster has data format {found}"),
        None => "the router is too old to report the data format".to_owned(),
    };
    let problem = format!(
        "{state}; these stay off until format {}: keeping idempotency keys for a guaranteed hour, refusing keys \
         from before a collection was recreated, the fixes that keep \
         subscriptions from losing events, backups of subscriptions, and named consumers",
        format::V3
    );
    let fix = "upgrade all nodes, routers and backup jobs, then run `borough cluster upgrade`; after that nodes cannot be rolled back";
    report.add(Warning, problem, fix);
}

fn disks(report: &mut Report, nodes: &[NodeDiagnostics]) {
    report.check("disks");
    let fix = "grow the volume, or add a node with `borough node --join ADDR`";
    for node in nodes {
        if node.disk_full {
            report.add(Error, format!("the disk of node {} is full, so it rejects writes", node.id), fix);
        } else if let Some(hours @ ..=24) = node.disk_full_in_seconds.map(|seconds| seconds.div_ceil(3600)) {
            report.add(Warning, format!("the disk of node {} will be full within {hours} h", node.id), fix);
        }
    }
}

fn idempotency(report: &mut Report, nodes: &[NodeDiagnostics]) {
    report.check("retries");
    let add_room = "grow the volume, or add a node with `borough node --join ADDR`";
    for (id, keys) in nodes.iter().filter_map(|node| Some((node.id, node.idempotency.as_ref()?))) {
        let window = HumanDuration(Duration::from_secs(keys.window_seconds));
        let window =
            if keys.window_seconds < DAY_MS / 1000 { window.to_string() } else { "24 hours".to_owned() };
        if keys.explicit_limit {
            let problem = format!(
                "node {id} sets limits.idempotency-bytes-max, so it can evict keys of any age and a retry could \
                 apply twice; it now keeps them for {window}"
            );
            report.add(Warning, problem, "remove that setting and restart the node");
        } else if keys.refusing {
            let problem = format!(
                "the last hour's idempotency keys fill their {} on node {id}, so the callers with the most get 503",
                HumanBytes(keys.bytes_max)
            );
            report.add(Error, problem, add_room);
        } else if keys.window_seconds < DAY_MS / 1000 {
            let problem =
                format!("node {id} has room to keep idempotency keys for {window}, not for 24 hours");
            report.add(Warning, problem, add_room);
        }
    }
}

fn clocks(report: &mut Report, nodes: &[NodeDiagnostics]) {
    report.check("clocks");
    // Only a difference beyond the measuring error counts.
    let bounds = |sign: i64| {
        let bound = move |node: &NodeDiagnostics| {
            (node.clock_offset_ms + sign * node.clock_error_ms, format!("node {}", node.id))
        };
        nodes.iter().map(bound).chain([(0, "the router".to_owned())])
    };
    if let (Some((latest, ahead)), Some((earliest, behind))) = (bounds(-1).max(), bounds(1).min())
        && latest - earliest > CLOCK_SKEW_MAX_MS
    {
        let seconds = (latest - earliest) as f64 / 1e3;
        let problem =
            format!("the clock of {ahead} is {seconds:.1} s ahead of {behind}, so expiry times are off");
        report.add(Warning, problem, "synchronize the clocks, for example with `timedatectl set-ntp true`");
    }
}

fn tls(report: &mut Report, found: &Diagnostics, now_ms: u64) {
    let nodes = found.nodes.iter().map(|node| (format!("node {}", node.id), &node.tls));
    let processes: Vec<_> = nodes.chain([("the router".to_owned(), &found.router_tls)]).collect();
    report.check("exposure");
    for (name, _) in processes.iter().filter(|(_, tls)| tls.exposed) {
        let problem =
            format!("other machines can reach {name} without TLS, and can read or alter its traffic");
        report.add(Warning, problem, "set up TLS with `borough cert`, then run `borough cluster secure`");
    }
    report.check("certificates");
    for (name, tls) in &processes {
        for certificate in &tls.certificates {
            let (level, when) = match certificate.expires_ms.saturating_sub(now_ms) {
                0 => (Error, "has expired".to_owned()),
                left if left < 2 * DAY_MS => (Error, format!("expires within {} h", left.div_ceil(HOUR_MS))),
                left if left < 14 * DAY_MS => (Warning, format!("expires in {} days", left / DAY_MS)),
                _ => continue,
            };
            let problem = format!(
                "the {} certificate of {name} {when}; connections need a valid one",
                certificate.purpose
            );
            report.add(
                level,
                problem,
                "issue a new one with `borough cert`; it is reloaded without a restart",
            );
        }
    }
}

pub(super) fn check_tokens(report: &mut Report, tokens: &Value, required: bool, now_ms: u64) {
    report.check("tokens");
    if !required {
        let problem = "tokens are not required, so whoever reaches the router can read and change everything";
        report.add(
            Warning,
            problem,
            "create tokens with `borough token create`, then run `borough auth require`",
        );
    }
    let items = tokens.get("items").and_then(Value::as_array).into_iter().flatten();
    let (mut lasting, mut expiring) = (Vec::new(), Vec::new());
    for token in items {
        let name = token.get("name").map(Value::to_string);
        match token.get("expires").and_then(Value::as_str).and_then(parse_time) {
            None => lasting.extend(name),
            Some(expires_ms) if expires_ms < now_ms + 14 * DAY_MS => expiring.extend(name),
            Some(_) => {}
        }
    }
    for (names, problem) in [
        (lasting, "tokens without an expiry stay valid after a leak"),
        (expiring, "tokens have expired or will within 14 days"),
    ] {
        if !names.is_empty() {
            let fix =
                "replace them using `borough token create NAME --right RIGHT --ttl 90d`, then revoke them";
            report.add(Warning, format!("{problem}: {}", names.join(", ")), fix);
        }
    }
}
