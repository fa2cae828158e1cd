//! The newest cluster map this node has seen, in memory and in the data directory.

use std::sync::Arc;

use borough_proto::{ClusterMap, NodeId, wire};
use prost::Message;
use tokio::sync::{Notify, watch};

use crate::fault::defect::{self, Defect};
use crate::identity::{DataDir, DataDirError};
use crate::raft::AddressBook;

const FILE: &str = "map.bin";

/// The newest cluster map that this node has seen (I6: epochs only grow).
#[derive(Clone)]
pub struct MapCell {
    sender: Arc<watch::Sender<Arc<ClusterMap>>>,
    pub(crate) reports: Arc<Reports>,
}

/// The state of the reports to the meta leader. It is not in `Node`, because that public type cannot gain fields.
#[derive(Default)]
pub(crate) struct Reports {
    /// The sizes of collections in the shards that have no replica here, once the meta leader has told them.
    pub remote_sizes: arc_swap::ArcSwapOption<wire::RemoteSizes>,
    /// By address, why a seed did not admit this node at the last attempt.
    pub not_admitted: parking_lot::Mutex<std::collections::BTreeMap<String, String>>,
    /// Sends the next report now.
    pub send_now: Notify,
    /// Tells the meta leader's loop that a report has a built index.
    pub index_built: Notify,
    /// The progress of this node's turn in a change of the engine.
    pub conversion: parking_lot::Mutex<Option<wire::ConversionReport>>,
    /// The progress of this node's part in a purge.
    pub purge: parking_lot::Mutex<Option<wire::PurgeReport>>,
    /// Set while they are near their limit.
    pub open_files: parking_lot::Mutex<Option<borough_proto::diagnostics::OpenFiles>>,
    /// The scrub's age, while it is overdue.
    pub scrub_overdue_seconds: parking_lot::Mutex<Option<u64>>,
    pub certificates: parking_lot::Mutex<crate::certificates::Register>,
    /// The router in this process, and whether it has begun to drain.
    pub router: std::sync::OnceLock<borough_proto::http_api::EmbeddedRouter>,
    pub router_drains: std::sync::atomic::AtomicBool,
}

impl Default for MapCell {
    fn default() -> Self {
        Self { sender: Arc::new(watch::Sender::new(Arc::default())), reports: Arc::default() }
    }
}

impl MapCell {
    pub fn get(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.sender.borrow())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.sender.subscribe()
    }

    /// Takes `map` when it is newer than what is held.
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
#[doc(hidden)]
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
