//! Nodes that do what a test's script says, as real tonic servers on ports of their own.
#![allow(dead_code, reason = "each crate's tests use a part")]

#[path = "../../../tests/fake/node.rs"]
mod fake;

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::channel::ChannelSettings;
use borough_net::exchange::forward::{ForwardSettings, Forwarder};
use borough_net::exchange::mux::Limits;
use borough_net::exchange::pool::{Caller, PoolSettings};
use borough_proto::wire;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use fake::Act;

/// No node is silent for so long but by its script, however slow the machine: tests count attempts.
const ATTEMPT: Duration = Duration::from_secs(5);
/// The same for connections.
const PATIENCE: Duration = Duration::from_secs(30);
const SHARD_EPOCH: u64 = 4;

type Script = Box<dyn FnMut(u64, &wire::DataRequest) -> Act + Send>;

/// A cluster of scripted nodes; every shard has a replica on each.
pub(crate) struct Cluster {
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) seen: Arc<Mutex<Vec<(u64, wire::DataRequest)>>>,
    pub(crate) map: watch::Sender<wire::ClusterMap>,
    /// Who was asked for the map, one after the other.
    pub(crate) watched: Arc<Mutex<Vec<u64>>>,
    /// A node that hears of no new map.
    pub(crate) cut_off: Arc<Mutex<Option<u64>>>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

struct Node {
    id: u64,
    script: Arc<Mutex<Script>>,
    seen: Arc<Mutex<Vec<(u64, wire::DataRequest)>>>,
    map: watch::Sender<wire::ClusterMap>,
    watched: Arc<Mutex<Vec<u64>>>,
    cut_off: Arc<Mutex<Option<u64>>>,
}

impl Cluster {
    /// `nodes` nodes and one shard. `script` is asked for every request: (node, request).
    pub(crate) async fn start(
        nodes: u64,
        script: impl FnMut(u64, &wire::DataRequest) -> Act + Send + 'static,
    ) -> Self {
        Self::with_attempt(ATTEMPT, nodes, script).await
    }

    /// [`Self::start`], with a forwarder that leaves a silent node after `attempt`.
    pub(crate) async fn with_attempt(
        attempt: Duration,
        nodes: u64,
        script: impl FnMut(u64, &wire::DataRequest) -> Act + Send + 'static,
    ) -> Self {
        Self::called_by(Caller::Node, attempt, nodes, script).await
    }

    /// [`Self::with_attempt`], with the overload control of `caller`.
    pub(crate) async fn called_by(
        caller: Caller,
        attempt: Duration,
        nodes: u64,
        script: impl FnMut(u64, &wire::DataRequest) -> Act + Send + 'static,
    ) -> Self {
        let (tasks, stop, seen) = (TaskTracker::new(), CancellationToken::new(), Arc::default());
        let (map, watched) = (watch::Sender::new(wire::ClusterMap::default()), Arc::default());
        let cut_off = Arc::default();
        let script: Arc<Mutex<Script>> = Arc::new(Mutex::new(Box::new(script)));
        let mut addrs = Vec::new();
        for id in 1..=nodes {
            let node = Node {
                id,
                script: Arc::clone(&script),
                seen: Arc::clone(&seen),
                map: map.clone(),
                watched: Arc::clone(&watched),
                cut_off: Arc::clone(&cut_off),
            };
            addrs.push(fake::serve(node, &tasks, &stop).await);
        }
        map.send_replace(one_shard(&addrs));
        let channel = ChannelSettings {
            connect_timeout: PATIENCE,
            keepalive_timeout: PATIENCE,
            ..ChannelSettings::default()
        };
        let pool = PoolSettings { channel, mux: Limits { stall: PATIENCE, ..Limits::default() }, caller };
        let settings = ForwardSettings { pool, attempt };
        let forwarder = Forwarder::start(addrs, settings, &tasks, &stop);
        assert!(forwarder.watch().reached(1, Instant::now() + Duration::from_secs(10)).await, "no map");
        Self { forwarder, seen, map, watched, cut_off, tasks, stop }
    }
}

fn one_shard(addrs: &[String]) -> wire::ClusterMap {
    let mut map = wire::ClusterMap { replication_factor: 3, ..fake::first_map(addrs, 1, &[]) };
    map.shards[0].epoch = SHARD_EPOCH;
    for node in &mut map.nodes {
        node.zone = format!("z{}", node.id);
    }
    map
}

impl fake::Behavior for Node {
    fn act(&self, request: wire::DataRequest) -> Act {
        self.seen.lock().push((self.id, request.clone()));
        (self.script.lock())(self.id, &request)
    }

    fn origin(&self, _: u32) -> wire::DataReply {
        wire::DataReply { node: self.id, epoch: SHARD_EPOCH, index: 77, ..Default::default() }
    }

    fn map(&self) -> &watch::Sender<wire::ClusterMap> {
        &self.map
    }

    fn watch(&self) -> BoxStream<'static, wire::ClusterMap> {
        self.watched.lock().push(self.id);
        let (id, cut_off) = (self.id, Arc::clone(&self.cut_off));
        let maps = WatchStream::new(self.map.subscribe());
        maps.filter(move |_| std::future::ready(*cut_off.lock() != Some(id))).boxed()
    }
}
