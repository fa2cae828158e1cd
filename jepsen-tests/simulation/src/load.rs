//! What happens on the clients' host: the cluster is made, callers write and read, orders are given, and in the end
//! everything is read once more.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use borough_client::Client;
use borough_net::exchange::channel::{ChannelSettings, cluster_client};
use borough_net::exchange::local;
use borough_proto::rest::http_api::ClusterDetails;
use borough_proto::wire::operate_request::Call as Order;
use borough_proto::{ClusterMap, wire};
use jepsen_tests::record::Call;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::caller::{Caller, transactions};
use crate::network::{self, HostId, SimulatedNetwork};
use crate::vouchers::AnyNode;
use crate::{bulk, operations};

pub const COLLECTION: &str = "users";
/// Has a unique index on `email`.
pub const MEMBERS: &str = "members";
/// For documents that are not part of the history.
pub const BULK: &str = "bulk";
/// Between attempts at what must succeed in the end.
pub const PAUSE: Duration = Duration::from_millis(100);
/// For one call to the cluster service.
const CALL_MAX: Duration = Duration::from_secs(3);
/// An order that is refused for so long is given up: it may have become senseless.
const ORDER_MAX: Duration = Duration::from_secs(10);
/// What those wait who wait.
pub const DEADLINE: Duration = Duration::from_secs(8);
/// What those wait who do not: their calls are cut in the middle.
pub const IMPATIENT: Duration = Duration::from_millis(400);

/// What the clients' host and the schedule say to each other.
#[derive(Debug, Default)]
pub struct Shared {
    /// The cluster is made; faults may begin.
    pub ready: AtomicBool,
    /// That of the patient callers.
    pub client: OnceLock<Client>,
    /// The callers do not begin yet, because their checks allow for no lost write.
    pub holding: AtomicBool,
    /// No new calls.
    pub stopping: AtomicBool,
    /// The latest map in which everything was whole, once everything has been read again.
    pub finished: Mutex<Option<Arc<ClusterMap>>>,
    pub calls: Mutex<Vec<Call>>,
    pub orders: Mutex<Vec<NodeOrder>>,
    /// Why the cluster is not whole, as it was seen last.
    pub waits_for: Mutex<String>,
}

/// An order for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeOrder {
    Remove(HostId),
    Rebalance,
    /// Splits or merges the shard at this position in the map, modulo the number of shards.
    Reshard {
        position: usize,
        merge: bool,
    },
    /// Cancels the running split or merge, or else the next one.
    Cancel,
}

/// Sizes of a run.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub seed: u64,
    /// `None` starts small, with automatic splits.
    pub shards: Option<u32>,
    pub replicas: u32,
    pub callers: u64,
    pub hosts: usize,
    /// Whether nodes vouch for the callers' reads.
    pub vouches: bool,
    /// Whether there are also [`bulk`] edits.
    pub has_bulk: bool,
}

/// Whether this caller gives up on its calls early.
pub fn is_impatient(caller: u64) -> bool {
    caller % 4 == 3
}

pub fn channel() -> ChannelSettings {
    ChannelSettings { connector: Some(&SimulatedNetwork), ..ChannelSettings::default() }
}

/// A client that goes straight to the nodes.
pub fn client(load: Load, deadline: Duration) -> anyhow::Result<Client> {
    let nodes = (1..=load.hosts).map(network::address);
    let mut channel = channel();
    if load.vouches {
        local::enable(&mut channel, &AnyNode);
    }
    Client::builder().direct(nodes).node_channel(channel).deadline(deadline).build().context("build a client")
}

/// All of it.
///
/// # Errors
/// When a client cannot be built.
pub async fn run(load: Load, shared: Arc<Shared>) -> anyhow::Result<()> {
    create(load).await;
    let clients = [client(load, DEADLINE)?, client(load, IMPATIENT)?];
    transactions::prepare(&clients[0]).await;
    let tasks = TaskTracker::new();
    if load.has_bulk {
        bulk::store(&clients[0]).await;
        for writer in 0..bulk::WRITERS {
            tasks.spawn(bulk::edit(clients[0].clone(), load.seed ^ writer, Arc::clone(&shared)));
        }
    }
    shared.client.get_or_init(|| clients[0].clone());
    shared.ready.store(true, Ordering::Relaxed);
    tasks.spawn(give_orders(load, Arc::clone(&shared), tasks.clone()));
    while shared.holding.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE).await;
    }
    for number in 0..load.callers {
        let client = clients.get(usize::from(is_impatient(number))).or(clients.first()).cloned();
        let Some(client) = client else { continue };
        tasks.spawn(Caller::new(number, load, client, Arc::clone(&shared)).run());
    }
    tasks.close();
    tasks.wait().await;
    let mut map = whole(load, &shared).await;
    let [patient, _] = clients;
    Caller::new(load.callers, load, patient, Arc::clone(&shared)).read_all().await;
    // A rebalance may still begin.
    loop {
        *shared.finished.lock() = Some(map);
        tokio::time::sleep(PAUSE).await;
        map = whole(load, &shared).await;
    }
}

/// Makes the cluster with its collections and the index, trying until all are there.
async fn create(load: Load) {
    loop {
        let request = wire::InitRequest {
            shards: load.shards.unwrap_or(0),
            replicas: load.replicas,
            auto_split: load.shards.is_none(),
            start_small: load.shards.is_none(),
            ..Default::default()
        };
        match asked(1, async |mut client| client.init(request.clone()).await).await {
            Ok(_) => break,
            Err(error) if error.contains("already belongs") || error.contains("already being created") => {
                break;
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
    create_collection(COLLECTION).await;
    create_collection(BULK).await;
    create_unique(MEMBERS, "byEmail", "email").await;
}

/// Creates a collection with a unique index.
pub async fn create_unique(collection: &str, index: &str, path: &str) {
    let index = wire::IndexInfo {
        collection: create_collection(collection).await,
        name: index.to_owned(),
        fields: vec![wire::IndexField { path: path.to_owned(), ..Default::default() }],
        unique: true,
        ..Default::default()
    };
    let request = wire::IndexChange { index: Some(index), ..Default::default() };
    while asked(1, async |mut client| client.change_index(request.clone()).await).await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns its id.
async fn create_collection(name: &str) -> u32 {
    let collection = wire::CollectionInfo { name: name.to_owned(), ..Default::default() };
    let request = wire::PutCollectionRequest { collection: Some(collection), kept: None };
    loop {
        match asked(1, async |mut client| client.put_collection(request.clone()).await).await {
            Ok(reply) => return reply.collection.unwrap_or_default().id,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

type ClusterClient = wire::cluster_client::ClusterClient<tonic::transport::Channel>;

/// One call to the cluster service of a host.
async fn asked<T>(
    host: HostId,
    call: impl AsyncFnOnce(ClusterClient) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, String> {
    let channel = channel().lazy(&network::address(host)).map_err(|error| error.to_string())?;
    match tokio::time::timeout(CALL_MAX, call(cluster_client(channel))).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("no answer".to_owned()),
    }
}

/// Gives the schedule's orders concurrently, so that one that is refused holds no other up.
async fn give_orders(load: Load, shared: Arc<Shared>, tasks: TaskTracker) {
    while !shared.stopping.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE).await;
        for order in shared.orders.lock().drain(..) {
            tasks.spawn(insist(load, Arc::clone(&shared), order));
        }
    }
}

/// Gives an order to one host after another, until it is taken or it is time to go on.
async fn insist(load: Load, shared: Arc<Shared>, order: NodeOrder) {
    let (begun, mut host) = (Instant::now(), 0);
    while begun.elapsed() < ORDER_MAX && !shared.stopping.load(Ordering::Relaxed) {
        host = host % load.hosts + 1;
        if give(host, order).await.is_ok_and(|taken| taken) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn give(host: HostId, order: NodeOrder) -> Result<bool, String> {
    let call = match order {
        NodeOrder::Reshard { position, merge } => {
            let map = map_from(host).await?;
            let shard = map.shards().iter().cycle().nth(position).ok_or("it has no map yet")?.id;
            Order::Reshard(wire::StartReshard { shard, merge, force: true })
        }
        NodeOrder::Cancel => {
            let operation =
                map_from(host).await?.wire().running_reshard().ok_or("none is running")?.operation;
            Order::Control(wire::ControlOperation { operation, control: wire::Control::Cancel.into() })
        }
        NodeOrder::Rebalance => Order::Rebalance(wire::Rebalance { validate_only: false }),
        NodeOrder::Remove(gone) => {
            let map = map_from(host).await?;
            let address = network::address(gone);
            let node = map.nodes().iter().find(|node| node.addr == address);
            Order::Remove(node.ok_or("it has not joined yet")?.id)
        }
    };
    let request = wire::OperateRequest { forwarded: false, call: Some(call) };
    let reply = asked(host, async |mut client| client.operate(request).await).await?;
    Ok(reply.result() == wire::operate_reply::Result::Ok)
}

/// Gives a shard's leader an order of the meta leader. Returns whether it is done.
pub async fn reconfigure(host: HostId, request: wire::ReconfigureRequest) -> bool {
    asked(host, async |mut client| client.reconfigure(request).await).await.is_ok_and(|reply| reply.done)
}

pub async fn map_from(host: HostId) -> Result<Arc<ClusterMap>, String> {
    let request = wire::WatchRequest::whole();
    let mut updates = asked(host, async |mut client| client.watch(request).await).await?;
    let first = tokio::time::timeout(CALL_MAX, updates.message()).await.map_err(|_| "no map")?;
    let update = first.map_err(|status| status.message().to_owned())?.ok_or("no map")?;
    ClusterMap::default().updated(update).map(Arc::new).map_err(|error| error.to_string())
}

/// Waits until every group has its voters. A new cluster starts with one replica of each, and adds the others.
pub async fn replicated(load: Load) {
    let has_voters = |group: &wire::ShardInfo| {
        let voters = group.replicas.iter().filter(|replica| replica.role() != wire::ReplicaRole::Learner);
        voters.count() >= load.replicas as usize
    };
    let seen_by = async |host| {
        while !map_from(host)
            .await
            .is_ok_and(|map| map.meta().is_some_and(has_voters) && map.shards().iter().all(has_voters))
        {
            tokio::time::sleep(PAUSE).await;
        }
    };
    futures::future::select_all((1..=load.hosts).map(|host| Box::pin(seen_by(host)))).await;
}

/// Waits until every shard is as it should be and nothing is under way.
pub async fn whole(load: Load, shared: &Shared) -> Arc<ClusterMap> {
    let mut host = 0;
    loop {
        host = host % load.hosts + 1;
        match look(host).await {
            Ok(map) => return map,
            Err(reason) => *shared.waits_for.lock() = format!("h{host}: {reason}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until every operation has ended or has a condition that explains it.
pub async fn explained(load: Load, shared: &Shared) -> ClusterDetails {
    let mut host = 0;
    loop {
        host = host % load.hosts + 1;
        if let Some(status) = details_from(host).await {
            let Some(reason) = operations::unexplained(&status) else { return status };
            *shared.waits_for.lock() = reason;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The status from which `doctor` takes its promise.
pub async fn details_from(host: HostId) -> Option<ClusterDetails> {
    let reply = asked(host, async |mut client| client.status(wire::StatusRequest::default()).await).await;
    serde_json::from_str(&reply.ok()?.json).ok()
}

/// The map, if the host says that all is whole.
async fn look(host: HostId) -> Result<Arc<ClusterMap>, String> {
    let request = wire::StatusRequest::default();
    let reply = asked(host, async |mut client| client.status(request).await).await?;
    let status: ClusterDetails = serde_json::from_str(&reply.json).map_err(|error| error.to_string())?;
    if let Some(shard) = status.base.shards.iter().find(|shard| shard.state != "healthy") {
        return Err(format!("shard {} is {}: {}", shard.id, shard.state, reply.json));
    }
    if let Some(reason) = operations::unfinished(&status) {
        return Err(format!("{reason}: {}", reply.json));
    }
    let map = map_from(host).await?;
    if map.epoch() == status.base.epoch { Ok(map) } else { Err("its map is not the newest".to_owned()) }
}
