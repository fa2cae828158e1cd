//! Problems that do not stop a node but that an operator should see, in `/readyz` and in the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::{GroupId, NodeId, ReplicaId, wire};

use crate::node::Node;

const LOG_EVERY: Duration = Duration::from_secs(2);

/// One phrase for each kind of problem; empty on a healthy node.
pub fn warnings(node: &Node) -> Vec<String> {
    let mut warnings = Vec::new();
    for (what, count) in [
        ("without a leader", leaderless(node).len()),
        ("being rebuilt", rebuilding(node)),
        ("damaged", node.disk.registry.damaged().len()),
    ] {
        if count > 0 {
            warnings.push(format!("replicas {what}: {count}"));
        }
    }
    if node.disk.dir.keeper().lacks_files() {
        warnings.push("files are lost and not restored yet, so do not stop this node".to_owned());
    }
    let unreachable = node.membership.unreachable.lock();
    warnings.extend(
        unreachable.iter().map(|(peer, addr)| format!("node {} is unreachable at {addr}", peer.get())),
    );
    warnings
}

/// Logs whenever the number of leaderless or rebuilding replicas changes.
pub async fn log_changes(node: Arc<Node>) {
    let mut logged = (0, 0);
    let mut silent = Vec::new();
    while node.stop.run_until_cancelled(tokio::time::sleep(LOG_EVERY)).await.is_some() {
        let (leaderless, rebuilding) = (leaderless(&node), rebuilding(&node));
        if leaderless.len() != logged.0 {
            match leaderless.first() {
                Some(first) => {
                    tracing::warn!(count = leaderless.len(), first = first.title(), "replicas have no leader")
                }
                None => tracing::info!("all replicas have a leader again"),
            }
        }
        if rebuilding != logged.1 {
            tracing::info!(remaining = rebuilding, "rebuilding replicas from their peers");
        }
        logged = (leaderless.len(), rebuilding);
        silent = log_silent_nodes(&node, &silent);
    }
}

/// Whether this node leads the meta group. A leader that is cut off does not count: its view is outdated.
pub fn leads_meta(node: &Node) -> bool {
    node.meta().is_some_and(|meta| {
        meta.is_leader() && !meta.is_leaderless(node.config.raft.election_timeout_max * 3)
    })
}

/// Whether too few voters of the meta group are reachable for a quorum, so that this node's map may be out of date.
pub fn is_cut_off(node: &Node) -> bool {
    let (map, unreachable) = (node.map.get(), node.membership.unreachable.lock());
    let members = map.meta().into_iter().flat_map(|meta| &meta.replicas);
    let voters = members.filter(|member| member.role() != wire::ReplicaRole::Learner);
    let lost = voters.clone().filter(|voter| unreachable.contains_key(&NodeId(voter.node))).count();
    lost > 0 && lost * 2 >= voters.count()
}

/// As meta leader, names each silent node that is not `logged` yet, with its effect. Returns all silent nodes.
fn log_silent_nodes(node: &Node, logged: &[u64]) -> Vec<u64> {
    let silences =
        if leads_meta(node) { node.control.observed.lock().silences().to_vec() } else { Vec::new() };
    let (silent, map) = (silences.iter().map(|silence| silence.node).collect::<Vec<_>>(), node.map.get());
    for &wire::Silence { node: id, ms } in silences.iter().filter(|silence| !logged.contains(&silence.node)) {
        let mut shards_by_live = BTreeMap::new();
        for shard in
            map.shards().iter().filter(|shard| shard.replicas.iter().any(|replica| replica.node == id))
        {
            let live = shard.replicas.iter().filter(|replica| !silent.contains(&replica.node)).count();
            *shards_by_live.entry((live, shard.replicas.len())).or_insert(0) += 1;
        }
        let effects = shards_by_live.iter().map(|((live, all), &count)| {
            format!(
                "; {count} {} {live} of {all} replicas",
                if count == 1 { "shard has" } else { "shards have" }
            )
        });
        let (effects, addr) =
            (effects.collect::<String>(), map.node(NodeId(id)).map_or("", |info| &info.addr));
        tracing::warn!(node = id, "node {id} ({addr}) has been silent for {} s{effects}", ms / 1000);
    }
    silent
}

/// Groups that have had no working leader for longer than an election takes.
pub fn leaderless(node: &Node) -> Vec<GroupId> {
    let limit = node.config.raft.election_timeout_max * 3;
    node.groups.all().iter().filter(|group| group.is_leaderless(limit)).map(|group| group.group).collect()
}

/// Replicas of this node that were set aside as damaged or are still being copied to it.
pub fn rebuilding(node: &Node) -> usize {
    let map = node.map.get();
    let replicas = map.shards().iter().chain(map.meta()).flat_map(|group| &group.replicas);
    replicas
        .filter(|replica| replica.node == node.node_id().get())
        .filter(|replica| {
            replica.role() == wire::ReplicaRole::Learner || node.has_lost(ReplicaId(replica.id))
        })
        .count()
}
