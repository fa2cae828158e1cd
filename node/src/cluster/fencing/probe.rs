//! Asks addresses which node they are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_proto::{ClusterMap, NodeId, wire};

use crate::raft::Peers;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Answers by address. Addresses that did not answer are absent.
pub type Answers = BTreeMap<String, wire::InitReply>;

/// Asks one address. A version without fencing answers with its cluster id only.
pub async fn ask(peers: &Peers, addr: &str, probe: &wire::Probe) -> Option<wire::InitReply> {
    // A non-empty `asking` is what keeps every version from creating a cluster.
    let request =
        wire::InitRequest { asking: "probe".to_owned(), probe: Some(probe.clone()), ..Default::default() };
    let mut client = peers.cluster_client(addr).ok()?;
    Some(
        tokio::time::timeout(peers.round_trips.extend(TIMEOUT, 1), client.init(request))
            .await
            .ok()?
            .ok()?
            .into_inner(),
    )
}

/// Asks all addresses at once.
pub async fn ask_all(peers: &Peers, addresses: BTreeSet<String>, probe: &wire::Probe) -> Answers {
    let asking = addresses
        .into_iter()
        .map(|addr| async move { ask(peers, &addr, probe).await.map(|reply| (addr, reply)) });
    futures::future::join_all(asking).await.into_iter().flatten().collect()
}

/// The nodes that `node` depends on: the meta group and the other replicas of its shards.
pub fn peers_of(map: &ClusterMap, node: NodeId) -> impl Iterator<Item = &wire::NodeInfo> {
    let shards =
        map.shards().iter().filter(|info| info.replicas.iter().any(|replica| replica.node == node.get()));
    let replicas = shards.chain(map.meta()).flat_map(|info| &info.replicas);
    let peers: BTreeSet<NodeId> = replicas.map(|replica| NodeId(replica.node)).collect();
    peers.into_iter().filter(move |&peer| peer != node).filter_map(|peer| map.node(peer))
}

/// Where a starting node looks for its cluster: its own recorded address, its peers and its seeds.
pub fn start_addresses(map: &ClusterMap, node: NodeId, seeds: &[String]) -> BTreeSet<String> {
    let recorded = peers_of(map, node).chain(map.node(node)).map(|info| &info.addr);
    recorded.chain(seeds).cloned().collect()
}
