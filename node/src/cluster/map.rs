//! The newest cluster map this node has seen, in memory and in the data directory.

use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::identity::{DataDir, DataDirError};
use borough_proto::{ClusterMap, NodeId, wire};
use prost::Message;
use tokio::sync::watch;

use crate::raft::AddressBook;

const FILE: &str = "map.bin";

/// The newest cluster map that this node has seen (I6: epochs only grow).
#[derive(Clone)]
pub struct MapCell {
    sender: Arc<watch::Sender<Arc<ClusterMap>>>,
}

impl Default for MapCell {
    fn default() -> Self {
        Self { sender: Arc::new(watch::Sender::new(Arc::default())) }
    }
}

impl MapCell {
    pub fn get(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.sender.borrow())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.sender.subscribe()
    }

    /// Replaces the held map with `map` if that is newer, and returns whether it did.
    pub fn offer(&self, map: Arc<ClusterMap>) -> bool {
        self.sender.send_if_modified(|held| {
            let other = defect::has(Defect::OlderMaps) && map.epoch() != held.epoch();
            let newer = (other || map.epoch() > held.epoch())
                && (held.cluster_id().is_empty() || held.cluster_id() == map.cluster_id());
            if newer {
                *held = map;
            }
            newer
        })
    }
}

impl AddressBook for MapCell {
    fn address(&self, node: NodeId) -> Option<String> {
        self.sender.borrow().node(node).map(|info| info.addr.clone())
    }
}

/// The stored map, if it is readable. It may be stale: the meta group has the current one.
pub fn load(dir: &DataDir) -> Option<ClusterMap> {
    let bytes = dir.read(FILE).ok()??;
    let map = wire::ClusterMap::decode(bytes.as_slice()).ok().map(ClusterMap::try_from);
    if !matches!(map, Some(Ok(_))) {
        tracing::warn!("ignoring {FILE}, which is corrupt");
    }
    map?.ok()
}

/// Reads the stored map of the directory at `path` without locking it.
pub fn peek(path: &std::path::Path) -> Option<ClusterMap> {
    let bytes = std::fs::read(path.join(FILE)).ok()?;
    ClusterMap::try_from(wire::ClusterMap::decode(bytes.as_slice()).ok()?).ok()
}

/// Stores `map` durably, so that the next start can find the other nodes.
///
/// # Errors
/// [`DataDirError`] when the file cannot be written.
pub fn store(dir: &DataDir, map: &ClusterMap) -> Result<(), DataDirError> {
    dir.write(FILE, &map.wire().encode_to_vec())
}
