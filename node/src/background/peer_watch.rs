//! Probes the node's peers: finds those that moved, reports those that are unreachable, and notices when
//! another process holds this node's identity (I11).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borough_proto::cluster::run::Run;
use borough_proto::{ClusterMap, NodeId, wire};
use tokio::time::Instant;

use crate::cluster::fencing::survey::Survey;
use crate::cluster::fencing::{self, Refusal, probe};
use crate::node::{Membership, Node};

/// Between rounds until the node is admitted.
const SEARCH_EVERY: Duration = Duration::from_millis(250);
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Runs until this process has to give up its identity.
pub async fn run(node: Arc<Node>) -> Refusal {
    let stored = node.map.get();
    let mut admitted = false;
    let mut was_answered = false;
    let mut hints = BTreeSet::new();
    let mut silent_since = BTreeMap::new();
    loop {
        tokio::time::sleep(if admitted { CHECK_EVERY } else { SEARCH_EVERY }).await;
        let (Some(identity), Some(own)) = (node.membership.identity.get(), node.membership.advertised.get())
        else {
            continue;
        };
        admitted |= node.is_admitted();
        let map = node.map.get();
        if admitted && is_replaced(&node.membership, &map, &own.addr) {
            return Refusal::Superseded { node: identity.node.get() };
        }
        let seeds = node.config.seeds_besides(&own.addr);
        // While the map works, a node follows it alone, so that it never replicates to a copy that is not admitted.
        let no_meta_leader =
            node.meta().is_some_and(|meta| meta.is_leaderless(node.config.raft.suspect_after));
        let searching = node.has_moved() || no_meta_leader;
        let addresses = if !searching {
            node.peer_addresses()
        } else {
            let known = probe::start_addresses(&map, identity.node, &seeds);
            known.into_iter().chain(node.membership.addresses.hints()).chain(hints).collect()
        };
        // Peers replicate to an address that is claimed, so they are first asked what this node has acknowledged.
        let addr = if admitted || was_answered { own.addr.clone() } else { String::new() };
        let probe = wire::Probe { addr, ..identity.probe() };
        let answers = probe::ask_all(&node.peers, addresses, &probe).await;
        let survey = Survey::new(identity, &node.membership.lineage, &map, &answers);
        if survey.is_lost || map.is_lost(identity.node) {
            return Refusal::GivenUp;
        }
        let refusal = if admitted || node.is_admitted() {
            survey.refusal_once_admitted()
        } else {
            let suspect =
                fencing::seeds::may_be_second_cluster(&node.config, &node.disk.dir, &map, identity.node);
            // A newer map also records the peers that have moved together with this node, and were admitted first.
            let second_cluster =
                survey.refusal_to_move(&stored, &answers, &node.config.join).filter(|_| suspect);
            survey.refusal_at_start(identity, &seeds).or(second_cluster)
        };
        if let Some(refusal) = refusal.filter(|_| fencing::is_enabled()) {
            return refusal;
        }
        survey.acknowledged.iter().for_each(|acknowledged| node.check_acknowledged(acknowledged));
        was_answered |= !survey.found.is_empty();
        node.membership.addresses.forget_silent(&survey.found);
        if searching {
            survey.found.iter().for_each(|(&peer, addr)| node.membership.addresses.found(&map, peer, addr));
        }
        note_unreachable(&node, &map, &survey, &mut silent_since);
        hints = survey.hints;
    }
}

/// Whether `map` records another process as this node.
fn is_replaced(membership: &Membership, map: &ClusterMap, addr: &str) -> bool {
    match Run::recorded(map, membership.node_id()) {
        Some(run) => !membership.lineage.descends_from(Some(run)),
        None => map.node(membership.node_id()).is_some_and(|record| record.addr != addr),
    }
}

/// Publishes the peers that have not answered for `raft.suspect-after`, and logs each change.
fn note_unreachable(
    node: &Node,
    map: &ClusterMap,
    survey: &Survey,
    silent_since: &mut BTreeMap<NodeId, Instant>,
) {
    let peers = probe::peers_of(map, node.node_id()).map(|info| NodeId(info.id));
    let silent = peers.filter(|peer| !survey.found.contains_key(peer));
    *silent_since =
        silent.map(|peer| (peer, silent_since.get(&peer).copied().unwrap_or_else(Instant::now))).collect();
    for peer in map.nodes().iter().filter(|peer| peer.id != node.node_id().get()) {
        let silence = silent_since.get(&NodeId(peer.id)).map_or(Duration::ZERO, Instant::elapsed);
        metrics::gauge!("borough_peer_silence_seconds", "peer" => peer.id.to_string()).set(silence);
    }
    let overdue = silent_since.iter().filter(|(_, since)| since.elapsed() >= node.config.raft.suspect_after);
    let now: BTreeMap<NodeId, String> =
        overdue.filter_map(|(&peer, _)| Some((peer, map.node(peer)?.addr.clone()))).collect();
    let before = std::mem::replace(&mut *node.membership.unreachable.lock(), now.clone());
    for (peer, addr) in now.iter().filter(|(peer, _)| !before.contains_key(peer)) {
        match survey.foreign.get(addr) {
            Some(cluster) => tracing::warn!(
                node = peer.get(),
                addr,
                cluster,
                "node is unreachable: its address now belongs to another cluster"
            ),
            None if node.is_admitted() => tracing::warn!(node = peer.get(), addr, "node is unreachable"),
            None => tracing::warn!(
                node = peer.get(),
                addr,
                "node is unreachable; if it has moved, add its new address to the setting `join`, as in \
                 --set join=HOST:PORT"
            ),
        }
    }
    for peer in before.keys().filter(|peer| survey.found.contains_key(peer)) {
        tracing::info!(node = peer.get(), "node is reachable again");
    }
}
