//! The part of the node with which it creates the cluster and leads the meta group.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use borough_placement::observe::Observed;
use parking_lot::Mutex;

use crate::base::config::Config;
use crate::cluster::catalog_machine::CatalogMachine;
use crate::cluster::map::MapCell;

pub(crate) struct Control {
    pub catalog: Arc<CatalogMachine>,
    /// The reports that this node receives as meta leader.
    pub observed: Mutex<Observed>,
    /// Whether this node is running `cluster init`.
    pub creating: AtomicBool,
    /// Held while the cluster is created.
    pub initialising: tokio::sync::Mutex<()>,
    /// Held from the check of a call that changes operations until it is recorded, so that no two are checked against the
    /// same catalog.
    pub operating: tokio::sync::Mutex<()>,
    /// Held by the meta leader from the last check of a registration until it is applied.
    pub admitting: Arc<tokio::sync::Mutex<()>>,
}

impl Control {
    pub fn new(config: &Config, map: &MapCell) -> Self {
        let observed = Observed::new(config.raft.suspect_after, config.raft.down_after)
            .with_disk_free_bytes_min(config.limits.disk_free_bytes_min)
            .with_leader_zones(config.placement.leader_zones.clone());
        Self {
            catalog: CatalogMachine::new(map.clone()),
            observed: Mutex::new(observed),
            creating: AtomicBool::new(false),
            initialising: tokio::sync::Mutex::default(),
            operating: tokio::sync::Mutex::default(),
            admitting: Arc::default(),
        }
    }
}
