//! Finds the node that `cluster drain`, `undrain` or `remove` names, and waits for its replacement.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use borough_client::Admin;
use borough_proto::health::conditions::LOST_SHARD_REMEDY;
use borough_proto::rest::http_api::NodeStatus;
use tokio::time::{Instant, sleep};

use super::{SILENCE_MAX, staying};
use crate::cli::NodeName;
use crate::exit::{say, warn};

/// Far below `placement.settle`, after which the cluster would split shards for the new node.
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(super) async fn named(admin: &Admin, name: &NodeName) -> Result<u64> {
    match name {
        NodeName::Id(id) => Ok(*id),
        NodeName::Address(address) => at(&admin.status().await?.nodes, address),
    }
}

fn at(nodes: &[NodeStatus], address: &str) -> Result<u64> {
    let wanted = address.trim();
    let is_there = |node: &&NodeStatus| {
        let host = node.addr.rsplit_once(':').map_or(node.addr.as_str(), |(host, _)| host);
        let names = [node.addr.as_str(), host, host.trim_matches(['[', ']'])];
        names.iter().any(|name| name.eq_ignore_ascii_case(wanted))
    };
    let members = || nodes.iter().filter(|node| node.state != "removed");
    let list = |nodes: Vec<&NodeStatus>| {
        let named = nodes.iter().map(|node| format!("node {} ({}, {})", node.id, node.addr, node.state));
        named.collect::<Vec<_>>().join(", ")
    };
    let found: Vec<_> = members().filter(is_there).collect();
    // A removed node still counts if it is the only kind there, so that `remove` can be repeated.
    match (found.len(), found.first().copied().or_else(|| nodes.iter().rfind(is_there))) {
        (_, None) => bail!("no node has the address {wanted}; the cluster has {}", list(members().collect())),
        (..=1, Some(node)) => Ok(node.id),
        _ => bail!("several nodes have the address {wanted}; give the id of one: {}", list(found)),
    }
}

/// Returns once a node that has joined since the call is up. Draining `old` then keeps the number of nodes the same.
/// `true` if those are fewer than the replicas, so that the removal has to be forced, although it costs no copy.
pub(super) async fn wait_for_replacement(admin: &Admin, old: u64) -> Result<bool> {
    let before = admin.status().await?;
    // An earlier run has got further, or the cluster will say that there is no such node.
    if !staying(&before).any(|node| node.id == old) {
        return Ok(false);
    }
    if before.shards.iter().any(|shard| shard.state == "unavailable") {
        warn(&format!("no node can be replaced while a shard has no quorum; {LOST_SHARD_REMEDY}"));
    }
    let replicas = before.replication_factor as usize;
    let needed = staying(&before).count().min(replicas);
    let after = staying(&before).filter(|node| node.id == old || node.state != "down").count();
    ensure!(
        after >= needed,
        "replacing node {old} would leave too few nodes: {after} for {needed} replicas; first add nodes, start those \
         that are down, or run `borough cluster set-replicas {after}`"
    );
    say(&format!(
        "waiting for a new node to join in place of node {old}; if it has joined already, run this without --when-replaced"
    ));
    let is_new =
        |node: &&NodeStatus| node.state == "up" && before.nodes.iter().all(|known| known.id != node.id);
    let mut answered = Instant::now();
    loop {
        sleep(LOOK_EVERY).await;
        match admin.status().await {
            Ok(status) => {
                if let Some(new) = status.nodes.iter().find(is_new) {
                    say(&format!("node {} ({}) has joined", new.id, new.addr));
                    return Ok(needed < replicas);
                }
                answered = Instant::now();
            }
            Err(error) if answered.elapsed() > SILENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_one_node_or_lists_the_candidates() {
        let nodes = [
            ("10.0.0.1:7070", "removed"),
            ("10.0.0.1:7070", "up"),
            ("10.0.0.11:7070", "down"),
            ("10.0.0.11:7070", "up"),
            ("[fd00::1]:7070", "up"),
            ("Db.example:7070", "up"),
            ("db.example:7080", "up"),
            ("10.0.0.8:7070", "removed"),
        ];
        let node = |(id, (addr, state)): (u64, (&str, &str))| NodeStatus {
            id,
            addr: addr.to_owned(),
            state: state.to_owned(),
            ..Default::default()
        };
        let nodes: Vec<_> = (1..).zip(nodes).map(node).collect();
        let found = ["10.0.0.1", "10.0.0.1:7070", "fd00::1", "[fd00::1]", "DB.example:7070", "10.0.0.8"];
        assert_eq!(found.map(|address| at(&nodes, address).unwrap()), [2, 2, 5, 5, 6, 8]);

        let error = |address| at(&nodes, address).unwrap_err().to_string();
        assert!(error("10.0.0.11").ends_with(": node 3 (10.0.0.11:7070, down), node 4 (10.0.0.11:7070, up)"));
        assert!(error("db.example").starts_with("several nodes"));
        assert!(error("10.0.0.1:7071").contains("the cluster has node 2 (10.0.0.1:7070, up), node 3"));
    }
}
