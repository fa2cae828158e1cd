//! The launcher for clusters of real processes on this machine.
//!
//! `borough dev`, the benchmarks and the test harness all run [`Server`]s through [`start_servers`].
//! [`LocalCluster`] adds a directory that can be started again: `node-1`, `node-2`, … with their logs, and `layout.json`
//! with the ports. Dropping a cluster kills whatever is still running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use borough_client::{Client, Error};
use borough_proto::rest::http_api::{ClusterStatus, OperationStatus};
use tokio::time::Instant;

mod layout;
mod port;
mod secure;
mod server;
mod share;
mod startup;
mod zones;

use layout::Layout;
pub use layout::{
    Identity, Runtime, node_dir, read_identity, read_map, read_runtime, replace_json, was_removed,
};
pub use port::Port;
pub use secure::Secure;
pub use server::{Role, Server};
pub use startup::start_servers;
use zones::Network;
pub use zones::Zones;

use crate::plain_http::Http;
use crate::process::Launch;
use crate::proxy::End;

/// The shards that a new cluster starts with. Fewer shards put more writes into each Raft round.
pub const SHARDS: u32 = 8;
/// The size of both caches of a local node, unless a setting gives another.
pub const CACHE_BYTES: u64 = 256 << 20;
/// Limit for one request to the router.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between readiness checks.
pub const READY_POLL: Duration = Duration::from_millis(25);

/// Variables that would give all children the same identity.
const ENV_REMOVED: &[&str] = &[
    "BOROUGH_DATA_DIR",
    "BOROUGH_LISTEN",
    "BOROUGH_ADMIN_LISTEN",
    "BOROUGH_ADVERTISE",
    "BOROUGH_JOIN",
    "BOROUGH_NODES",
    "BOROUGH_CONFIG",
    "BOROUGH_ROUTER__LISTEN",
    "BOROUGH_ROUTER__ADVERTISE",
];

/// What to start.
#[derive(Debug, Clone)]
pub struct Options {
    /// The `borough` binary.
    pub binary: PathBuf,
    /// Created if missing. A cluster found there is restarted.
    pub data_dir: PathBuf,
    /// Minimum number of nodes. All existing nodes start too, except removed ones.
    pub nodes: usize,
    /// Number of shards of a new cluster.
    pub shards: u32,
    /// Whether a new cluster splits its shards automatically.
    pub auto_split: bool,
    /// Target replication factor of a new cluster.
    pub replicas: u32,
    /// `sled` or `fjall`; `None` keeps the directory's engine.
    pub engine: Option<String>,
    /// Port of the router on 127.0.0.1; 0 reuses the previous port or picks a free one.
    pub router_port: u16,
    /// Extra arguments for every node, such as `--set raft.heartbeat=100ms`.
    pub node_args: Vec<String>,
    /// Whether a new cluster uses TLS and requires tokens.
    pub secure: bool,
}

impl Options {
    /// Three nodes with the defaults of a real cluster.
    pub fn new(binary: impl Into<PathBuf>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            data_dir: data_dir.into(),
            nodes: 3,
            shards: SHARDS,
            auto_split: false,
            replicas: 3,
            engine: None,
            router_port: 0,
            node_args: Vec::new(),
            secure: false,
        }
    }

    fn launch(&self) -> Launch {
        Launch {
            binary: self.binary.clone(),
            env_removed: ENV_REMOVED.iter().map(Into::into).collect(),
            dir: self.data_dir.clone(),
            own_group: true,
            ..Launch::default()
        }
    }
}

/// Nodes and a router that share this machine's processors.
#[derive(Debug)]
pub struct LocalCluster {
    /// By directory number, running or not.
    pub nodes: BTreeMap<usize, Server>,
    pub router: Server,
    /// Ports from the previous run that were in use, each with its replacement.
    pub moved_ports: Vec<(u16, u16)>,
    /// Whether a new cluster starts with one shard, whatever [`Options::shards`] says. Set it between
    /// [`Self::prepare`] and [`Self::start_all`].
    pub start_small: bool,
    /// Whether every node runs a router, in place of the separate ones. Set it between [`Self::prepare`] and
    /// [`Self::start_all`]. The first node then serves [`Self::router_url`]; see [`Self::router_urls`] for all.
    pub embedded_router: bool,
    /// In the second and later zones.
    more_routers: Vec<Server>,
    /// Keeps the ports of embedded routers reserved.
    embedded_ports: Vec<Port>,
    /// The addresses of the separate routers that run beside embedded ones, in place of removed nodes.
    stand_ins: BTreeSet<String>,
    network: Option<Network>,
    options: Options,
    layout: Layout,
    client: Client,
}

impl LocalCluster {
    /// Starts all servers and initialises the cluster if it is new. Follow with [`Self::wait_ready`].
    ///
    /// # Errors
    /// When the directory is unusable or a server fails to start. Nothing is left running.
    pub async fn start(options: Options) -> Result<Self> {
        let mut cluster = Self::prepare(options, None)?;
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Reads the directory and reserves ports, without starting anything.
    /// The current runtime carries the links between the `zones`.
    pub fn prepare(mut options: Options, zones: Option<Zones>) -> Result<Self> {
        let dir = &options.data_dir;
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        options.data_dir = dir.canonicalize().with_context(|| format!("resolve {}", dir.display()))?;
        let mut layout = Layout::load(&options.data_dir)?;
        layout.complete(&options);
        let mut moved_ports = Vec::new();
        let port = match options.router_port {
            0 => reserve(&mut layout.router_port, &mut moved_ports)?,
            number => Port::fixed(number),
        };
        let mut router = Server::new(Role::Router, "router", options.launch(), port);
        // No load balancer needs time to notice that this router is stopping.
        if std::env::var_os("BOROUGH_DRAIN_DELAY").is_none() {
            router.args = vec!["--set".to_owned(), "drain-delay=0s".to_owned()];
        }
        let exists =
            layout.members().any(|(number, _)| read_identity(&node_dir(&options.data_dir, number)).is_some());
        router.secure = Secure::prepare(&options.data_dir, options.secure, exists)?;
        let mut client = Client::builder().router(router.url()).deadline(REQUEST_TIMEOUT);
        // The router inherits our environment, which may make it require a token.
        if let Some(token) = std::env::var("BOROUGH_TOKEN").ok().filter(|token| !token.is_empty()) {
            client = client.bearer_token(token);
        }
        if let Some(secure) = &router.secure {
            client = client.ca_file(secure.ca()).bearer_token(secure.token.reveal());
        }
        let client = client.build()?;
        let (nodes, more_routers, network) = (BTreeMap::new(), Vec::new(), zones.map(Network::new));
        let mut cluster = Self {
            nodes,
            router,
            moved_ports,
            start_small: false,
            embedded_router: false,
            more_routers,
            embedded_ports: Vec::new(),
            stand_ins: BTreeSet::new(),
            network,
            options,
            layout,
            client,
        };
        cluster.place_routers()?;
        cluster.apply_layout()?;
        Ok(cluster)
    }

    /// Gives each zone a router like the first.
    fn place_routers(&mut self) -> Result<()> {
        let Some(network) = &mut self.network else { return Ok(()) };
        self.layout.more_router_ports.resize(network.zones.count() - 1, 0);
        for (number, saved) in (2..).zip(&mut self.layout.more_router_ports) {
            let name = format!("router-{}", network.zones.name(number));
            let port = reserve(saved, &mut self.moved_ports)?;
            let mut router = Server::new(Role::Router, &name, self.options.launch(), port);
            router.args.clone_from(&self.router.args);
            router.secure.clone_from(&self.router.secure);
            network.place(&mut router, End::Router, number)?;
            self.more_routers.push(router);
        }
        network.place(&mut self.router, End::Router, 1)
    }

    /// Creates the servers that the layout lists, updates seeds and processor shares, and saves the layout.
    fn apply_layout(&mut self) -> Result<()> {
        for (number, ports) in (1..).zip(&mut self.layout.nodes) {
            if ports.removed || self.nodes.contains_key(&number) {
                continue;
            }
            let port = reserve(&mut ports.grpc, &mut self.moved_ports)?;
            let mut node = Server::new(Role::Node, &format!("node-{number}"), self.options.launch(), port);
            node.admin_port = Some(reserve(&mut ports.admin, &mut self.moved_ports)?);
            node.args.extend(self.layout.engine.iter().map(|engine| format!("--engine={engine}")));
            node.args.extend_from_slice(&self.options.node_args);
            node.secure.clone_from(&self.router.secure);
            if let Some(network) = &mut self.network {
                network.place(&mut node, End::Node, number)?;
            }
            self.nodes.insert(number, node);
        }
        if self.embedded_router {
            self.embed_routers()?;
        }
        let addrs: Vec<String> = self.nodes.values().map(|node| node.addr.clone()).collect();
        let processes = self.servers().count();
        for (index, server) in self.servers().enumerate() {
            server.seeds = addrs.iter().filter(|addr| **addr != server.addr).cloned().collect();
            server.launch.env = share::settings(index, processes);
        }
        self.layout.save(self.data_dir())
    }

    /// Gives each node a router. The first node of a zone takes the address of that zone's separate router.
    fn embed_routers(&mut self) -> Result<()> {
        let mut separate = self.unserved();
        let zones = separate.len();
        for (number, ports) in (1_usize..).zip(&mut self.layout.nodes) {
            let node = self.nodes.get_mut(&number).filter(|node| node.embedded_router.is_none());
            let Some(node) = node else { continue };
            node.embedded_router = separate.get_mut((number - 1) % zones).and_then(Option::take);
            if node.embedded_router.is_none() {
                let port = reserve(ports.router.get_or_insert(0), &mut self.moved_ports)?;
                node.embedded_router = Some(port.addr());
                self.embedded_ports.push(port);
            }
            let delays = ["BOROUGH_DRAIN_DELAY", "BOROUGH_ROUTER__DRAIN_DELAY"];
            if delays.iter().all(|name| std::env::var_os(name).is_none()) {
                node.args.insert(0, "--set=router.drain-delay=0s".to_owned());
            }
        }
        Ok(())
    }

    /// For each separate router, its address if neither a node nor a stand-in serves that.
    fn unserved(&self) -> Vec<Option<String>> {
        let is_free = |router: &Server| {
            self.serving(router).embedded_router.is_none() && !self.stand_ins.contains(&router.addr)
        };
        self.separate_routers().map(|router| is_free(router).then(|| router.addr.clone())).collect()
    }

    /// The separate routers that must start now, because the nodes that would have their addresses were removed.
    fn new_stand_ins(&mut self) -> Vec<&mut Server> {
        if !self.embedded_router {
            return Vec::new();
        }
        let unserved: Vec<String> = self.unserved().into_iter().flatten().collect();
        self.stand_ins.extend(unserved.iter().cloned());
        self.servers().filter(|server| unserved.contains(&server.addr)).collect()
    }

    /// Starts the servers of a prepared cluster.
    pub async fn start_all(&mut self) -> Result<()> {
        if self.embedded_router {
            self.apply_layout()?;
        }
        let Options { shards, replicas, auto_split, .. } = self.options;
        let request = borough_proto::wire::InitRequest { shards, replicas, auto_split, ..Default::default() };
        let request = if self.start_small { crate::init::start_small(request) } else { request };
        let routers = std::iter::once(&mut self.router).chain(&mut self.more_routers);
        let routers = if self.embedded_router { Vec::new() } else { routers.collect() };
        start_servers(self.nodes.values_mut().collect(), routers, request).await
    }

    /// The nodes, then the separate routers.
    pub fn servers(&mut self) -> impl Iterator<Item = &mut Server> {
        let (are_used, stand_ins) = (!self.embedded_router, &self.stand_ins);
        let routers = std::iter::once(&mut self.router).chain(&mut self.more_routers);
        self.nodes
            .values_mut()
            .chain(routers.filter(move |router| are_used || stand_ins.contains(&router.addr)))
    }

    pub fn zones(&self) -> Option<Zones> {
        self.network.as_ref().map(|network| network.zones)
    }

    /// Each zone's name and router, starting with [`Self::router`]. Empty without zones.
    pub fn zone_routers(&self) -> impl Iterator<Item = (char, &Server)> {
        let zones = self.zones();
        let routers = (1..).zip(self.separate_routers());
        routers.filter_map(move |(number, router)| Some((zones?.name(number), self.serving(router))))
    }

    fn separate_routers(&self) -> impl Iterator<Item = &Server> {
        std::iter::once(&self.router).chain(&self.more_routers)
    }

    /// The node that has taken the address of `router`, or else `router`.
    fn serving<'a>(&'a self, router: &'a Server) -> &'a Server {
        self.nodes.values().find(|node| node.embedded_router.as_ref() == Some(&router.addr)).unwrap_or(router)
    }

    /// The servers that answer HTTP.
    fn routers(&self) -> Vec<&Server> {
        if self.embedded_router { self.nodes.values().collect() } else { self.separate_routers().collect() }
    }

    /// The URLs of all routers.
    pub fn router_urls(&self) -> Vec<String> {
        self.routers().into_iter().map(Server::url).collect()
    }

    /// The process that serves [`Self::router_url`].
    pub fn router_pid(&self) -> Option<u32> {
        self.serving(&self.router).pid()
    }

    /// `http://127.0.0.1:PORT`, or `https://` in a secure cluster.
    pub fn router_url(&self) -> String {
        self.router.url()
    }

    pub fn data_dir(&self) -> &Path {
        &self.options.data_dir
    }

    /// The highest directory number given out, including removed nodes.
    pub fn last_number(&self) -> usize {
        self.layout.nodes.len()
    }

    /// Takes out the nodes that exited because the cluster removed them. Later starts skip them, even if their
    /// directories are deleted.
    pub fn take_removed(&mut self) -> Vec<Server> {
        let mut numbers = Vec::new();
        for (number, node) in &mut self.nodes {
            if node.check_alive().is_err() && was_removed(&node.data_dir) {
                numbers.push(*number);
            }
        }
        let removed: Vec<_> = numbers.iter().filter_map(|number| self.nodes.remove(number)).collect();
        if !removed.is_empty() {
            self.layout.note_removed(&self.options.data_dir);
            if let Err(error) = self.layout.save(self.data_dir()) {
                tracing::warn!("failed to record a node's removal: {error:#}");
            }
        }
        removed
    }

    /// Starts one more node and waits until it has joined.
    ///
    /// # Errors
    /// When it fails to start or join.
    pub async fn add_node(&mut self) -> Result<()> {
        self.layout.add_node();
        self.apply_layout()?;
        self.nodes.values_mut().next_back().context("the cluster has no nodes")?.join().await
    }

    /// The cluster status, from the router.
    ///
    /// # Errors
    /// When there is no response within five seconds.
    pub async fn status(&self) -> Result<ClusterStatus> {
        Ok(self.client.admin().status().await?)
    }

    /// Waits until the router is ready and every shard has a leader and as many voters as the replication factor and
    /// the number of nodes allow, and the meta group is replicated.
    ///
    /// # Errors
    /// When a server fails, or after `timeout`.
    pub async fn wait_ready(&mut self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while let Some(missing) = self.missing().await? {
            ensure!(Instant::now() < deadline, "the cluster is not ready after {timeout:?}: {missing}");
            tokio::time::sleep(READY_POLL).await;
        }
        Ok(())
    }

    /// Why the cluster is not ready yet, or an error if a server has failed.
    pub async fn missing(&mut self) -> Result<Option<String>> {
        self.take_removed();
        // Only now, because a node may learn of its removal as it starts.
        for router in self.new_stand_ins() {
            router.start().await?;
        }
        self.servers().try_for_each(Server::check_startup)?;
        let article = if self.embedded_router { "" } else { "the " };
        for router in self.routers() {
            if router.secure.is_none()
                && let Err(error) =
                    Http::new().get(&format!("{}/readyz", router.url()), REQUEST_TIMEOUT).await
            {
                return Ok(Some(format!("{article}{} is not ready: {error:#}", router.name())));
            }
        }
        Ok(match self.status().await {
            Ok(status) => match unready(&status, self.nodes.len()) {
                None => self.meta_group_missing(&status).await,
                missing => missing,
            },
            // The user has required or revoked tokens since the last start. The router is serving.
            Err(error)
                if matches!(error.downcast_ref(), Some(Error::Unauthorized(_) | Error::Forbidden(_))) =>
            {
                None
            }
            Err(error) => Some(format!("{error:#}")),
        })
    }

    async fn meta_group_missing(&self, status: &ClusterStatus) -> Option<String> {
        for running in status.operations.iter().filter(|operation| operation.state == "running") {
            match self.client.admin().operation(&running.id).await {
                Ok(operation) if grows_meta_group(&operation) => {
                    return Some("the meta group is still being replicated".to_owned());
                }
                Ok(_) => {}
                Err(error) => return Some(error.to_string()),
            }
        }
        None
    }

    /// Stops the routers, so that requests in flight can finish, then all nodes at once.
    pub async fn stop(&mut self) {
        let routers = std::iter::once(&mut self.router).chain(&mut self.more_routers);
        futures::future::join_all(routers.map(Server::shut_down)).await;
        futures::future::join_all(self.nodes.values_mut().map(Server::shut_down)).await;
    }
}

/// Reserves the port in `saved`, or replaces it with a free one if it is 0 or in use.
fn reserve(saved: &mut u16, moved: &mut Vec<(u16, u16)>) -> Result<Port> {
    let port = if *saved == 0 { Port::pick() } else { Port::reserve(*saved).or_else(|_| Port::pick()) }?;
    let old = std::mem::replace(saved, port.number());
    if old != 0 && old != port.number() {
        moved.push((old, port.number()));
    }
    Ok(port)
}

/// Whether `operation` has yet to add a voter to the meta group. Until it has, one failed node may cost the quorum.
pub fn grows_meta_group(operation: &OperationStatus) -> bool {
    operation.moves.iter().flatten().any(|step| {
        step.shard.is_none() && step.from.is_none() && matches!(step.step.as_str(), "planned" | "copying")
    })
}

/// What a cluster of `nodes` nodes still lacks to be ready.
fn unready(status: &ClusterStatus, nodes: usize) -> Option<String> {
    let up = status.nodes.iter().filter(|node| node.state == "up").count();
    if up < nodes {
        return Some(format!("{up} of {nodes} nodes are up"));
    }
    let voters = nodes.min(usize::try_from(status.replication_factor).unwrap_or(usize::MAX));
    let whole = |shard: &&borough_proto::rest::http_api::ShardStatus| {
        shard.leader.is_some() && shard.replicas.len() >= voters
    };
    let done = status.shards.iter().filter(whole).count();
    let all = status.shards.len();
    if done < all || all == 0 {
        return Some(format!("{done} of {all} shards have a leader and {voters} voters"));
    }
    None
}

#[cfg(test)]
mod tests;
