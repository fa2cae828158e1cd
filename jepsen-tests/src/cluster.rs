//! A cluster under test: the launcher of `borough dev`, plus proxies, injected faults and checks on its status.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_launch::local_cluster::{Port, start_servers};
use borough_launch::proxy::{ANY_PORT, End, Links};
use borough_proto::cluster::shard_count::SplitRules;
use borough_proto::rest::http_api::{ClusterStatus, headers};
use futures::FutureExt as _;
use tempfile::TempDir;

use self::process::run;
use crate::fault::callers::Callers;
use crate::fault::preload::Shim;
use crate::http::Http;
use crate::wait::until;

pub mod binary;
pub mod indexes;
mod member;
mod meta_group;
mod node;
mod options;
pub mod process;
pub mod replicas;
pub mod reshard;
mod router;
mod timing;

pub use borough_launch::local_cluster::Identity;
pub use member::{Excuse, Member, REFUSED};
pub use node::Node;
pub use options::{LEASE_READS, Options, Preload};
pub use router::Router;
pub use timing::Timing;

/// From the start of a process to its ports being bound.
pub const BIND_LIMIT: Duration = Duration::from_secs(30);
/// From the last change of the cluster to all shards being whole.
pub const HEAL_LIMIT: Duration = Duration::from_secs(90);
/// A graceful stop: leaderships handed over, drained, flushed.
pub const STOP_LIMIT: Duration = Duration::from_secs(30);

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|&arg| arg.to_owned()).collect()
}

/// Nodes, routers and the directory they live in.
#[derive(Debug)]
pub struct Cluster {
    // Dropped in this order: processes before their directory.
    pub router: Router,
    pub more_routers: Vec<Router>,
    /// In the order of their names, ended ones among them.
    pub nodes: Vec<Node>,
    pub links: Option<Links>,
    pub callers: Option<Callers>,
    /// See [`Options::embedded_routers`].
    embedded_ports: Vec<Port>,
    /// Ports that nodes moved away from. They stay reserved, because peers may still connect to them.
    old_ports: Vec<Port>,
    /// How many nodes had joined when the meta group was last seen at its full size.
    grown_for: AtomicUsize,
    options: Options,
    dir: PathBuf,
    temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts and initialises a cluster, and waits until all shards and the meta group are replicated.
    ///
    /// # Errors
    /// When a process fails or the cluster does not become whole; with logs.
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let (dir, temporary) = match &options.dir {
            // The preloaded library compares paths: no links in them.
            Some(dir) => (dir.canonicalize().with_context(|| dir.display().to_string())?, None),
            None => {
                let made =
                    tempfile::Builder::new().prefix("borough-").tempdir().context("make a directory")?;
                (made.path().to_owned(), Some(made))
            }
        };
        let links = options.links.then(|| Links::in_zones(options.delays.clone()));
        let mut nodes: Vec<Node> = Vec::new();
        for number in 1..=options.nodes {
            let seed = nodes.first().map(|first| first.addr.clone());
            nodes.push(prepare_node(&dir, number, seed.as_slice(), &options, links.as_ref())?);
        }
        let embedded_ports = (0..options.embedded_routers).map(|_| Port::pick());
        let embedded_ports = embedded_ports.collect::<anyhow::Result<Vec<_>>>()?;
        for (node, port) in nodes.iter_mut().zip(&embedded_ports) {
            node.embedded_router = Some(port.addr());
        }
        let seeds: Vec<String> = nodes.iter().map(|node| node.addr.clone()).collect();
        let mut router = prepare_router(&dir, 1, &seeds, &options)?;
        let more_routers = (2..=options.routers).map(|number| prepare_router(&dir, number, &seeds, &options));
        let mut more_routers = more_routers.collect::<anyhow::Result<Vec<_>>>()?;
        let node_servers = nodes.iter_mut().map(|node| &mut node.server).collect();
        let routers = std::iter::once(&mut router).chain(&mut more_routers);
        let router_servers = routers.map(|router| &mut router.server).collect();
        start_servers(node_servers, router_servers, options.init_request()).boxed().await?;
        let mut callers = options.callers.map(Callers::new);
        if let Some(callers) = &mut callers {
            for router in std::iter::once(&router).chain(&more_routers).filter(|_| embedded_ports.is_empty())
            {
                callers.attach(router.http.base())?;
            }
            for port in &embedded_ports {
                callers.attach_embedded(&port.addr())?;
            }
        }
        let cluster = Self {
            router,
            more_routers,
            nodes,
            links,
            callers,
            embedded_ports,
            old_ports: Vec::new(),
            grown_for: AtomicUsize::new(0),
            options,
            dir,
            temporary,
        };
        cluster.nodes.iter().try_for_each(|node| node.ensure_preloaded())?;
        cluster.routers().try_for_each(|router| router.ensure_preloaded())?;
        cluster.wait_whole(HEAL_LIMIT).await?;
        if cluster.options.start_small && cluster.options.nodes > usize::try_from(cluster.options.replicas)? {
            Box::pin(cluster.wait_split()).await?;
        }
        Ok(cluster)
    }

    /// Waits until a cluster that started small has the shards that its nodes need, equally wide and evenly placed.
    async fn wait_split(&self) -> anyhow::Result<()> {
        let (nodes, replicas) = (self.options.nodes, usize::try_from(self.options.replicas)?);
        let rules = SplitRules {
            started_small: true,
            nodes,
            replicas,
            split_bytes: u64::MAX,
            first_split_bytes: None,
        };
        for shards in 2..=rules.shards_needed() {
            until(HEAL_LIMIT, "an automatic split", || async {
                let found = self.status().await?.shards.len();
                ensure!(found >= shards, "{found} shards");
                Ok(())
            })
            .await?;
        }
        self.wait_placed(&self.members(HEAL_LIMIT).await?, HEAL_LIMIT).await.map(drop)
    }

    pub fn http(&self) -> Http {
        self.router.http.clone()
    }

    /// Where data directories and logs are.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts one more node, joining through all members.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn add_node(&mut self) -> anyhow::Result<()> {
        let mut node = self.another_node()?;
        node.launch().await?;
        self.nodes.push(node);
        Ok(())
    }

    /// Starts a router with the cluster's [`Timing`] and extra arguments. It belongs to the caller.
    ///
    /// # Errors
    /// As [`Member::launch`].
    pub async fn start_router(&self, name: &str, args: &[&str]) -> anyhow::Result<Router> {
        let mut router = Router::prepare(&self.dir, name, &self.seeds(), None, None)?;
        router.use_timing(&self.options);
        router.args = strings(args);
        router.launch().await?;
        Ok(router)
    }

    /// One more node that is not started yet, and belongs behind the others.
    ///
    /// # Errors
    /// As [`Node::prepare`].
    pub fn another_node(&self) -> anyhow::Result<Node> {
        let number = self.nodes.len() + 1;
        let mut new = prepare_node(&self.dir, number, &self.seeds(), &self.options, self.links.as_ref())?;
        let holders = || self.nodes.iter().filter(|node| !node.retired || node.running());
        let is_free = |addr: &String| holders().all(|node| node.embedded_router.as_ref() != Some(addr));
        new.embedded_router = self.embedded_ports.iter().map(Port::addr).find(is_free);
        Ok(new)
    }

    /// Addresses of all nodes that have not been removed, running or not.
    pub fn seeds(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| !node.retired).map(|node| node.addr.clone()).collect()
    }

    /// Kills the nodes at these positions and gives them new addresses. Every server gets the new seeds for its next start.
    ///
    /// # Errors
    /// When a node has crashed, or no port is free.
    pub fn move_nodes(&mut self, positions: &[usize]) -> anyhow::Result<()> {
        for &at in positions {
            let node = self.nodes.get_mut(at).context("no such node")?;
            if node.running() {
                node.kill()?;
            }
            self.old_ports.push(std::mem::replace(&mut node.port, Port::pick()?));
            node.addr = match self.links.as_ref().zip(node.end) {
                Some((links, end)) => links.attach(ANY_PORT, end, &node.port.addr())?,
                None => node.port.addr(),
            };
        }
        let seeds = self.seeds();
        self.nodes.iter_mut().for_each(|node| node.seeds.clone_from(&seeds));
        self.routers_mut().for_each(|router| router.reseed(&seeds));
        Ok(())
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Where callers under test reach the routers: there, or at their proxies.
    pub fn bases(&self) -> Vec<String> {
        match &self.callers {
            Some(callers) => callers.bases().to_vec(),
            None if self.embedded_ports.is_empty() => {
                self.routers().map(|router| router.http.base().to_owned()).collect()
            }
            None => self.embedded_ports.iter().map(|port| format!("http://{}", port.addr())).collect(),
        }
    }

    pub fn routers(&self) -> impl Iterator<Item = &Router> {
        std::iter::once(&self.router).chain(&self.more_routers)
    }

    pub fn routers_mut(&mut self) -> impl Iterator<Item = &mut Router> {
        std::iter::once(&mut self.router).chain(&mut self.more_routers)
    }

    /// Whether no node or router has ended by itself, as far as it was not entitled to, or failed when it was told to end.
    ///
    /// # Errors
    /// Those that have, with the ends of their logs.
    pub fn ends_are_explained(&mut self) -> anyhow::Result<()> {
        let mut ends = Vec::new();
        for node in &mut self.nodes {
            ends.extend(node.unexplained_end()?);
        }
        for router in self.routers_mut() {
            ends.extend(router.unexplained_end()?);
        }
        ensure!(ends.is_empty(), "{}", ends.join("; "));
        Ok(())
    }

    /// The node that leads the meta group, which is the one that says so in its metrics. Waits out an election.
    ///
    /// # Errors
    /// When none says so within [`HEAL_LIMIT`].
    pub async fn meta_leader(&self) -> anyhow::Result<u64> {
        Box::pin(until(HEAL_LIMIT, "a meta leader", || self.meta_leader_now())).await
    }

    async fn meta_leader_now(&self) -> anyhow::Result<u64> {
        for node in self.nodes.iter().filter(|node| node.running()) {
            let page = crate::http::raw_get(format!("http://{}/metrics", node.admin)).await?.text().await?;
            if page.lines().any(|line| line.trim() == "borough_meta_leader 1") {
                return Ok(node.identity()?.node);
            }
        }
        anyhow::bail!("no node reports leading the meta group")
    }

    /// The status document.
    ///
    /// # Errors
    /// When the router does not answer it.
    pub async fn status(&self) -> anyhow::Result<ClusterStatus> {
        status(&self.router.http).await
    }

    /// Waits until every shard is healthy, has a leader, and has as many voters as it should. After nodes have joined,
    /// it also waits for the meta group to grow.
    ///
    /// # Errors
    /// What is missing, with the nodes' logs, after `limit`.
    pub async fn wait_whole(&self, limit: Duration) -> anyhow::Result<ClusterStatus> {
        let running = self.nodes.iter().filter(|node| node.running()).count();
        let replicas = usize::try_from(self.options.replicas)?.min(running);
        until(limit, "all shards to be healthy and fully replicated", || async {
            let status = self.status().await?;
            whole(&status, self.options.shards, replicas, running)?;
            Box::pin(self.ensure_grown(&status)).await?;
            Ok(status)
        })
        .await
        .with_context(|| self.logs(12))
    }

    /// Waits until no operation is under way, every shard is whole on `nodes`, and replicas and leaders are within one of even.
    ///
    /// # Errors
    /// What is missing, with the nodes' logs, after `limit`.
    pub async fn wait_even(&self, nodes: &[u64], limit: Duration) -> anyhow::Result<ClusterStatus> {
        self.wait_spread(nodes, limit, true).await
    }

    /// [`Self::wait_even`] without regard to who leads, which is settled some seconds later.
    ///
    /// # Errors
    /// As [`Self::wait_even`].
    pub async fn wait_placed(&self, nodes: &[u64], limit: Duration) -> anyhow::Result<ClusterStatus> {
        self.wait_spread(nodes, limit, false).await
    }

    async fn wait_spread(
        &self,
        nodes: &[u64],
        limit: Duration,
        leaders: bool,
    ) -> anyhow::Result<ClusterStatus> {
        let replicas = usize::try_from(self.options.replicas)?.min(nodes.len());
        until(limit, "replicas and leaders to be balanced", || async {
            let status = self.status().await?;
            even(&status, nodes, replicas, leaders)?;
            Box::pin(self.ensure_grown(&status)).await?;
            Ok(status)
        })
        .await
        .with_context(|| self.logs(12))
    }

    /// Ids of the nodes that run, once all of them have joined.
    ///
    /// # Errors
    /// When one has not after `limit`.
    pub async fn members(&self, limit: Duration) -> anyhow::Result<Vec<u64>> {
        until(limit, "all nodes to have joined", || async {
            let running = self.nodes.iter().filter(|node| node.running());
            running.map(|node| Ok(node.identity()?.node)).collect::<anyhow::Result<Vec<u64>>>()
        })
        .await
    }

    /// The node with this id.
    ///
    /// # Errors
    /// When none has it.
    pub fn node_mut(&mut self, id: u64) -> anyhow::Result<&mut Node> {
        let found =
            self.nodes.iter_mut().find(|node| node.identity().is_ok_and(|identity| identity.node == id));
        found.with_context(|| format!("no node has id {id}"))
    }

    /// The ends of all logs.
    pub fn logs(&self, lines_max: usize) -> String {
        let nodes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let routers = self.routers().filter_map(|router| router.process.as_ref());
        nodes.chain(routers).map(|process| process.log_tail(lines_max)).collect()
    }

    /// Ids of `collection`, `count` for each shard: those of `prefix` that fall there, as the router tells.
    ///
    /// # Errors
    /// When the router does not tell.
    pub async fn ids_by_shard(
        &self,
        prefix: &str,
        count: usize,
    ) -> anyhow::Result<BTreeMap<u32, Vec<String>>> {
        ids_by_shard(&self.router.http, &self.options, prefix, count).await
    }
}

/// [`Cluster::ids_by_shard`] without borrowing the cluster.
pub(crate) async fn ids_by_shard(
    http: &Http,
    options: &Options,
    prefix: &str,
    count: usize,
) -> anyhow::Result<BTreeMap<u32, Vec<String>>> {
    let shards = if options.start_small {
        Box::pin(until(HEAL_LIMIT, "the status document", || status(http))).await?.shards.len()
    } else {
        usize::try_from(options.shards)?
    };
    let mut ids: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for number in 0..10_000 {
        let id = format!("{prefix}-{number}");
        let answer = http.get(&format!("/v1/users/{id}")).expect(404).await?;
        let shard: u32 = answer.need(headers::SHARD)?.parse().with_context(|| answer.to_string())?;
        let of_shard = ids.entry(shard).or_default();
        if of_shard.len() < count {
            of_shard.push(id);
        }
        if ids.len() == shards && ids.values().all(|of_shard| of_shard.len() == count) {
            return Ok(ids);
        }
    }
    anyhow::bail!("10,000 ids do not fill {shards} shards: {:?}", ids.keys())
}

fn prepare_node(
    dir: &Path,
    number: usize,
    seeds: &[String],
    options: &Options,
    links: Option<&Links>,
) -> anyhow::Result<Node> {
    let end = End::Node(u8::try_from(number).context("too many nodes")?);
    let on = links.map(|links| (links, end));
    let name = format!("node-{number}");
    let shim = shim(dir, &name, options.preload.as_ref())?;
    let mut node = Node::prepare(dir, &name, seeds, &options.env_of(number), on, shim)?;
    node.use_binary(options.binary.clone())?;
    Ok(node)
}

/// For the process of this name, if anything is preloaded.
fn shim(dir: &Path, name: &str, preload: Option<&Preload>) -> anyhow::Result<Option<Shim>> {
    let Some(Preload { library, journal }) = preload else { return Ok(None) };
    // Beside the data directory, which it must be able to rename files out of.
    Shim::create(library, &dir.join(format!("{name}-faults")), &dir.join(name), *journal).map(Some)
}

fn prepare_router(dir: &Path, number: usize, seeds: &[String], options: &Options) -> anyhow::Result<Router> {
    let name = if number == 1 { "router".to_owned() } else { format!("router-{number}") };
    let end = End::Router(u8::try_from(number).context("too many routers")?);
    let shim = shim(dir, &name, options.preload.as_ref())?;
    let mut router = Router::prepare(dir, &name, seeds, options.links.then_some(end), shim)?;
    router.server.launch.env.extend(options.zone_of(number).filter(|_| !options.delays.is_empty()));
    router.use_timing(options);
    router.use_binary(options.binary.clone())?;
    Ok(router)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::env::var_os("JEPSEN_KEEP").is_some()
            && let Some(dir) = self.temporary.take()
        {
            println!("kept: {}", dir.keep().display());
        }
    }
}

/// The status document of the cluster behind `http`.
///
/// # Errors
/// When it is not answered or has another form.
pub async fn status(http: &Http) -> anyhow::Result<ClusterStatus> {
    let answer = http.get("/admin/v1/cluster").expect(200).await?;
    serde_json::from_slice(&answer.body).with_context(|| format!("status document: {answer}"))
}

/// `borough cluster init`.
///
/// # Errors
/// When it does not end with 0.
pub async fn init(node: &str, shards: u32, replicas: u32) -> anyhow::Result<()> {
    let args = init_args(node, shards, replicas);
    let output = run(&args, &[], b"", Duration::from_secs(60)).await?;
    ensure!(
        output.status.success(),
        "cluster init: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Arguments of `borough cluster init`.
pub fn init_args(node: &str, shards: u32, replicas: u32) -> Vec<String> {
    strings(&[
        "cluster",
        "init",
        "--node",
        node,
        "--shards",
        &shards.to_string(),
        "--replicas",
        &replicas.to_string(),
    ])
}

/// Whether `status` shows `shards` healthy shards with `replicas` voters each on `running` nodes that are up.
/// After a split or merge, any number of shards will do.
///
/// # Errors
/// What is not so.
pub fn whole(status: &ClusterStatus, shards: u32, replicas: usize, running: usize) -> anyhow::Result<()> {
    let up = status.nodes.iter().filter(|node| node.state == "up").count();
    ensure!(up == running, "{up} of {running} nodes are up: {:?}", states(status));
    let resharded = status.shards.iter().any(|shard| shard.id >= shards);
    ensure!(resharded || status.shards.len() == usize::try_from(shards)?, "{} shards", status.shards.len());
    for shard in &status.shards {
        ensure!(
            shard.state == "healthy"
                && shard.leader.is_some()
                && shard.replicas.len() == replicas
                && shard.learners.is_empty(),
            "shard {} is {}, leader {:?}, voters {:?}, learners {:?}",
            shard.id,
            shard.state,
            shard.leader,
            shard.replicas,
            shard.learners
        );
    }
    Ok(())
}

/// Whether nothing is under way and `nodes`, and no others, hold within one of the same number, and lead it if `leaders`.
fn even(status: &ClusterStatus, nodes: &[u64], replicas: usize, leaders: bool) -> anyhow::Result<()> {
    let under_way = status.operations.iter().find(|operation| operation.ended_ms.is_none());
    ensure!(under_way.is_none(), "operation in progress: {under_way:?}");
    for shard in &status.shards {
        ensure!(shard.state == "healthy" && shard.replicas.len() == replicas, "{shard:?}");
        ensure!(shard.replicas.iter().all(|node| nodes.contains(node)), "{shard:?}");
    }
    let held: Vec<_> = status.nodes.iter().filter(|node| nodes.contains(&node.id)).collect();
    ensure!(held.len() == nodes.len(), "{:?}", states(status));
    for (what, counts) in [
        ("replicas", held.iter().map(|node| node.replicas).collect::<Vec<_>>()),
        ("leaders", held.iter().map(|node| node.leaders).collect()),
    ] {
        let (least, most) = (counts.iter().min(), counts.iter().max());
        let apart = most.zip(least).is_some_and(|(most, least)| most - least > 1);
        let apart = apart && (leaders || what != "leaders");
        ensure!(!apart, "{what} by node: {counts:?}");
    }
    Ok(())
}

fn states(status: &ClusterStatus) -> Vec<(u64, &str)> {
    status.nodes.iter().map(|node| (node.id, node.state.as_str())).collect()
}
