//! What a cluster is started with.

use std::path::PathBuf;
use std::time::Duration;

use borough_launch::init::start_small;
use borough_proto::wire::InitRequest;

use super::Timing;

/// The variable that turns leases on.
pub const LEASE_READS: &str = "BOROUGH_RAFT__LEASE_READS";

/// What to start.
#[derive(Debug, Clone)]
pub struct Options {
    pub nodes: usize,
    pub shards: u32,
    /// Whether the cluster is created with `--start-small`. `shards` must then be 1.
    pub start_small: bool,
    pub replicas: u32,
    pub timing: Timing,
    /// Environment of all nodes. It overrides `timing`.
    pub env: Vec<(String, String)>,
    /// Zones of the nodes in turn; none when empty.
    pub zones: Vec<String>,
    /// One-way delays from each of the zones to each, which need `links`. With them, the routers are in zones too.
    pub delays: Vec<Vec<Duration>>,
    pub routers: usize,
    /// Addresses for routers inside the nodes, which callers under test then use. A new node takes a free one, so
    /// replacing nodes needs one more than there are nodes. The harness itself still asks the separate routers.
    pub embedded_routers: usize,
    /// Whether everything sent to a node passes a proxy that can hold, delay and break it ([`Links`](borough_launch::proxy::Links)).
    pub links: bool,
    /// Whether nodes and routers run with a library that makes faults of disk and clocks ([`Shim`](crate::fault::preload::Shim)).
    pub preload: Option<Preload>,
    /// Whether callers of routers pass proxies that can break their calls ([`Callers`](crate::fault::callers::Callers)), and the seed
    /// of these.
    pub callers: Option<u64>,
    /// Where directories and logs are kept; else they go when the cluster is dropped.
    pub dir: Option<PathBuf>,
    /// The build that nodes and routers start with; by default the one under test.
    pub binary: Option<PathBuf>,
}

/// What is preloaded into nodes and routers.
#[derive(Debug, Clone)]
pub struct Preload {
    pub library: PathBuf,
    /// Whether their power can be lost.
    pub journal: bool,
}

impl Options {
    /// For a test that must pass however slow the machine is: see [`Timing::Steady`].
    pub fn steady() -> Self {
        Self { timing: Timing::Steady, ..Self::default() }
    }

    /// The same for a test that waits for elections: see [`Timing::Failover`].
    pub fn failover() -> Self {
        Self { timing: Timing::Failover, ..Self::default() }
    }

    pub(super) fn init_request(&self) -> InitRequest {
        let request = InitRequest { shards: self.shards, replicas: self.replicas, ..Default::default() };
        if self.start_small { start_small(request) } else { request }
    }

    /// The environment of the node that is started as the `number`th, from 1.
    pub(super) fn env_of(&self, number: usize) -> Vec<(String, String)> {
        self.timing
            .node_env(self.nodes)
            .into_iter()
            .chain(self.env.clone())
            .chain(self.zone_of(number))
            .collect()
    }

    /// The variable that names the zone of the `number`th node or router.
    pub(super) fn zone_of(&self, number: usize) -> Option<(String, String)> {
        let zone = self.zones.iter().cycle().nth(number - 1);
        zone.map(|zone| ("BOROUGH_ZONE".to_owned(), zone.clone()))
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 3,
            shards: 8,
            start_small: false,
            replicas: 3,
            timing: Timing::Production,
            env: Vec::new(),
            zones: Vec::new(),
            delays: Vec::new(),
            routers: 1,
            embedded_routers: 0,
            links: false,
            preload: None,
            callers: None,
            dir: None,
            binary: None,
        }
    }
}
