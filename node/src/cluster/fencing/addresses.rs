//! Where peers are: at their address in the cluster map, unless a probe found them somewhere else.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_net::exchange::fence::Headers;
use borough_node_storage::identity::Identity;
use borough_proto::cluster::run::Lineage;
use borough_proto::{ClusterMap, NodeId, wire};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::map::MapCell;
use crate::raft::AddressBook;

/// Long enough for a live cluster that starts together with its copy to record new runs, which fence the copy.
const DISTRUST: Duration = Duration::from_secs(30);

/// An address that holds until the map's record of the node changes.
struct Override {
    record: wire::NodeInfo,
    addr: String,
}

/// The node's address book.
pub struct Addresses {
    map: MapCell,
    identity: Arc<OnceLock<Identity>>,
    lineage: Lineage,
    /// Verified by a probe.
    found: Mutex<BTreeMap<NodeId, Override>>,
    /// Claimed by the node itself. Only used to decide where to probe.
    claimed: Mutex<BTreeMap<NodeId, Override>>,
    /// A map whose addresses are not used, and until when.
    distrusted: Mutex<Option<(Arc<ClusterMap>, Instant)>>,
}

impl Addresses {
    pub fn new(map: MapCell, identity: Arc<OnceLock<Identity>>, lineage: Lineage) -> Self {
        Self {
            map,
            identity,
            lineage,
            found: Mutex::default(),
            claimed: Mutex::default(),
            distrusted: Mutex::default(),
        }
    }

    /// Keeps a possible copy from sending votes to the live cluster: the addresses in `stored` are not used until
    /// a node is [`found`](Self::found) at one of them.
    pub fn distrust(&self, stored: Arc<ClusterMap>) {
        *self.distrusted.lock() = Some((stored, Instant::now() + DISTRUST));
    }

    /// Sends traffic for `node` to `addr`, for as long as its record stays as it is in `map`.
    pub fn found(&self, map: &ClusterMap, node: NodeId, addr: &str) {
        let Some(record) = map.node(node).cloned() else { return };
        self.distrusted.lock().take_if(|(stored, _)| stored.node(node).is_some_and(|old| old.addr == addr));
        if addr != record.addr && self.address(node).is_none_or(|used| used != addr) {
            tracing::info!(node = node.get(), addr, recorded = record.addr, "found a node at a new address");
        }
        self.found.lock().insert(node, Override { record, addr: addr.to_owned() });
    }

    /// Returns to the recorded address of every node that is not in `answering`.
    pub fn forget_silent(&self, answering: &BTreeMap<NodeId, String>) {
        self.found.lock().retain(|node, _| answering.contains_key(node));
    }

    /// Notes where a node says it is, so that nodes that share only a seed find each other.
    pub fn claimed(&self, node: NodeId, addr: &str) {
        if let Some(record) = self.map.get().node(node).cloned() {
            self.claimed.lock().insert(node, Override { record, addr: addr.to_owned() });
        }
    }

    /// Addresses that are worth probing and that the map does not have.
    pub fn hints(&self) -> Vec<String> {
        let map = self.map.get();
        let mut hints = Vec::new();
        for overrides in [&self.found, &self.claimed] {
            let mut overrides = overrides.lock();
            overrides.retain(|&node, it| map.node(node) == Some(&it.record) && it.addr != it.record.addr);
            hints.extend(overrides.values().map(|it| it.addr.clone()));
        }
        hints
    }

    /// `headers` with this node as the sender.
    pub fn signed(&self, headers: Headers) -> Headers {
        match self.identity.get() {
            Some(identity) => headers.sent_by(identity.node, &self.lineage),
            None => headers,
        }
    }
}

impl AddressBook for Addresses {
    fn address(&self, node: NodeId) -> Option<String> {
        let map = self.map.get();
        let record = map.node(node)?;
        if let Some(found) = self.found.lock().get(&node).filter(|it| it.record == *record) {
            return Some(found.addr.clone());
        }
        match &*self.distrusted.lock() {
            Some((stored, until)) if stored.node(node) == Some(record) && Instant::now() < *until => None,
            Some(_) | None => Some(record.addr.clone()),
        }
    }

    fn headers(&self, node: NodeId) -> Headers {
        self.signed(Headers::to_node(&self.map.get(), node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_possible_copy_uses_only_verified_addresses() {
        let nodes = (1..=3).map(|id| wire::NodeInfo { id, addr: format!("n{id}"), ..Default::default() });
        let map = wire::ClusterMap { epoch: 1, nodes: nodes.collect(), ..Default::default() };
        let map = Arc::new(ClusterMap::try_from(map).unwrap());
        let book = Addresses::new(MapCell::default(), Arc::default(), Lineage::starting_at(1));
        book.map.offer(Arc::clone(&map));
        let used = || [2, 3].map(|id| book.address(NodeId(id)).unwrap_or_default());
        book.distrust(Arc::clone(&map));
        book.found(&map, NodeId(2), "moved");
        assert_eq!(used(), ["moved", ""]);
        book.found(&map, NodeId(3), "n3");
        book.forget_silent(&BTreeMap::new());
        assert_eq!(used(), ["n2", "n3"]);
    }
}
