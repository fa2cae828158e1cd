//! Where peers are: at their address in the cluster map, unless a probe found them somewhere else.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use borough_proto::exchange::fence::{Headers, Lineage};
use borough_proto::{ClusterMap, NodeId, wire};
use parking_lot::Mutex;

use crate::identity::Identity;
use crate::map::MapCell;
use crate::raft::AddressBook;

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
}

impl Addresses {
    pub fn new(map: MapCell, identity: Arc<OnceLock<Identity>>, lineage: Lineage) -> Self {
        Self { map, identity, lineage, found: Mutex::default(), claimed: Mutex::default() }
    }

    /// Sends traffic for `node` to `addr`, for as long as its record stays as it is in `map`.
    pub fn found(&self, map: &ClusterMap, node: NodeId, addr: &str) {
        let Some(record) = map.node(node).cloned() else { return };
        if self.address(node).is_some_and(|used| used != addr) {
            tracing::info!(node = node.get(), addr, recorded = record.addr, "found a node at a new address");
        }
        self.found.lock().insert(node, Override { record, addr: addr.to_owned() });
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
        let found = self.found.lock();
        Some(found.get(&node).filter(|it| it.record == *record).map_or(&record.addr, |it| &it.addr).clone())
    }

    fn headers(&self, node: NodeId) -> Headers {
        self.signed(Headers::to_node(&self.map.get(), node))
    }
}
