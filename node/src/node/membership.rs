//! The part of the node that says who it is, and how it stands with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use borough_net::tls::Credentials;
use borough_node_storage::identity::Identity;
use borough_proto::cluster::run::Lineage;
use borough_proto::{NodeId, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::certificates::Register;
use crate::cluster::fencing::addresses::Addresses;
use crate::cluster::map::MapCell;

pub(crate) struct Membership {
    pub identity: Arc<OnceLock<Identity>>,
    /// The runs of the data directory, ending with this one.
    pub lineage: Lineage,
    /// `None` while TLS is off.
    pub tls: Option<Arc<Credentials>>,
    pub certificates: Arc<Mutex<Register>>,
    /// The addresses that peers are told, once the ports are bound.
    pub advertised: OnceLock<Advertised>,
    pub addresses: Arc<Addresses>,
    /// Peers that do not answer probes, with the address that was tried.
    pub unreachable: Mutex<BTreeMap<NodeId, String>>,
    /// By address, why a seed did not admit this node at the last attempt.
    pub not_admitted: Mutex<BTreeMap<String, String>>,
    /// The newest term of the meta group that this node has heard of: what an older leader decided is refused.
    pub meta_term: AtomicU64,
    /// A node that has a newer map than this one, which did not come by itself.
    pub newer_map: watch::Sender<Option<NodeId>>,
    /// When the meta leader last replied that it has no newer map.
    pub map_confirmed: Mutex<Option<Instant>>,
    /// Whether all replicas that the map gives this node are running.
    pub ready: AtomicBool,
    /// The voters that have not caught up since the start. The node is not ready while there are any.
    pub behind: Mutex<BTreeSet<ReplicaId>>,
    /// Whether each of the node's voters has caught up once since the start.
    pub has_caught_up: AtomicBool,
    /// Whether the node is stopping. It then hands its leaderships over, and takes no new ones.
    pub leaving: AtomicBool,
    /// Cancelled when a leader proves that the directory lacks acknowledged writes. The node then exits.
    pub lost_writes: CancellationToken,
}

/// Where the node can be reached.
#[derive(Debug, Clone)]
pub struct Advertised {
    pub addr: String,
    pub admin: String,
}

impl Membership {
    pub fn new(
        map: &MapCell,
        identity: Option<Identity>,
        lineage: Lineage,
        tls: Option<Arc<Credentials>>,
    ) -> Self {
        let identity = Arc::new(identity.map_or_else(OnceLock::new, OnceLock::from));
        Self {
            addresses: Arc::new(Addresses::new(map.clone(), Arc::clone(&identity), lineage.clone())),
            identity,
            lineage,
            tls,
            certificates: Arc::default(),
            advertised: OnceLock::new(),
            unreachable: Mutex::default(),
            not_admitted: Mutex::default(),
            meta_term: AtomicU64::new(0),
            newer_map: watch::Sender::new(None),
            map_confirmed: Mutex::default(),
            ready: AtomicBool::new(false),
            behind: Mutex::default(),
            has_caught_up: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            lost_writes: CancellationToken::new(),
        }
    }

    pub fn node_id(&self) -> NodeId {
        self.identity.get().map_or(NodeId(0), |identity| identity.node)
    }

    /// `VERSION+fFORMAT.RUN`, as the catalog records it.
    pub fn version(&self) -> String {
        format!(
            "{}+f{}.{}",
            env!("CARGO_PKG_VERSION"),
            borough_proto::cluster::format::CURRENT,
            self.lineage.current()
        )
    }
}
