//! Serves a router that runs in this process, on a runtime of its own.
//!
//! The router's tasks never enter the node's queues, so a flood of HTTP requests cannot delay a heartbeat. Its reads
//! are polled on its threads, but inside the node's runtime: whatever they start, such as a stream to a peer, is
//! the node's. The one exception is the confirmation of a lone read (`raft/leadership/confirm.rs`).

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use borough_net::exchange::DataProtocol;
use borough_net::exchange::channel::ByteStream;
use borough_net::exchange::local::{LocalNode, OWN_ADDRESS, Replies, only_reads};
use borough_net::exchange::mux::{CallError, Requests};
use borough_net::load::memory::{Amount, MemoryBudget};
use borough_net::tls::{Certificate, Role, Stream};
use borough_proto::cluster::format;
use borough_proto::cluster::run::Run;
use borough_proto::cluster::token::{self, Digest};
use borough_proto::rest::http_api::EmbeddedRouter;
use borough_proto::{ClusterMap, NodeId, wire};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::server::{for_trusted, grpc};
use crate::background::certificates;
use crate::base::config::Config;
use crate::base::opening::Progress;
use crate::cluster::certificates::Renewable;
use crate::control::{bootstrap, meta_leader};
use crate::node::Node;
use crate::raft::ROUTER_RUNTIME;
use crate::rpc::admin;
use crate::rpc::authorize::{Peer, Trust};
use crate::rpc::data::{DataService, Origin, vouch};

/// Connections that wait to be accepted (I8).
const BACKLOG: usize = 4096;
/// What one direction of a connection buffers.
const PIPE_BYTES: usize = 256 << 10;
const NOT_RUNNING: &str = "the node in this process is not running";

/// The node's side of an embedded router. Give it to the router and to [`run`](super::run).
pub struct InProcess {
    progress: Progress,
    router: OnceLock<EmbeddedRouter>,
    /// The memory budget of the whole process, and the router's part of it.
    memory_bytes: OnceLock<usize>,
    pub(super) router_memory: OnceLock<Arc<MemoryBudget>>,
    open: OnceLock<Open>,
}

struct Open {
    node: Arc<Node>,
    data: DataService,
    runtime: Handle,
    connections: mpsc::Sender<DuplexStream>,
}

impl InProcess {
    /// `progress` follows the node's start.
    pub fn new(progress: Progress) -> Self {
        Self {
            progress,
            router: OnceLock::new(),
            memory_bytes: OnceLock::new(),
            router_memory: OnceLock::new(),
            open: OnceLock::new(),
        }
    }

    /// Gives the router a part of the node's memory budget. Call it before the router starts.
    pub fn share_memory(&self, config: &Config) {
        self.memory_bytes.get_or_init(|| config.effective_memory_budget_bytes());
    }

    /// Sets what the node tells others about the router. Call it before the node starts.
    pub fn announce(&self, router: EmbeddedRouter) {
        self.router.get_or_init(|| router);
    }

    /// The router has begun to drain, so other routers stop sending clients to it.
    pub fn withdraw(&self) {
        if let Some(open) = self.open.get() {
            open.node.reports.router_drains.store(true, Ordering::Relaxed);
        }
    }

    /// The node's map, once it is open.
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.open.get().map(|open| open.node.map.get())
    }

    /// The bytes in the node's document cache, once it is open.
    pub fn cache_bytes(&self) -> Option<u64> {
        self.open.get().map(|open| open.node.cache.bytes())
    }

    /// The reason that `seed` gave for not admitting the node at the last attempt.
    pub fn not_admitted_by(&self, seed: &str) -> Option<String> {
        self.open.get()?.node.membership.not_admitted.lock().get(seed).cloned()
    }

    /// `Cluster.Init`, for the process that runs the node. A socket could lead to another node.
    pub fn create_cluster(&self, request: wire::InitRequest) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(async move {
            let open = self.running().ok_or_else(|| Status::unavailable(NOT_RUNNING))?;
            bootstrap::init(&open.node, &request).await
        })
    }

    /// Proposes a change, for the process that runs the node. `None` if the outcome is unknown.
    pub fn change_security(
        &self,
        change: wire::SecurityChange,
        deadline: tokio::time::Instant,
    ) -> BoxFuture<'_, Option<wire::CatalogReply>> {
        let command = wire::CatalogCommand { change: Some(wire::catalog_command::Change::Security(change)) };
        Box::pin(async move { meta_leader::propose(&self.running()?.node, command, deadline).await.ok() })
    }

    /// Tells the cluster of a certificate of an admin, a backup job or a CA that this machine has in its files.
    pub fn keep_certificate(&self, certificate: Certificate) {
        if let Some(Open { node, .. }) = self.running() {
            node.membership.certificates.lock().note_kept(certificate, crate::base::clock::now_ms());
        }
    }

    /// What a machine with the CA's key may sign again. `None` while the members agree on no time.
    pub fn renewable_certificates(&self) -> Option<Renewable> {
        let node = &self.running()?.node;
        let (map, agreed_ms) = (node.map.get(), certificates::agreed_ms(node));
        let mut register = node.membership.certificates.lock();
        match agreed_ms {
            Some(agreed_ms) => Some(register.renewable(&map, agreed_ms)),
            None => register.renewable_after_expiry(&map, token::now_ms()),
        }
    }

    /// Delivers a renewal to its holder.
    pub fn offer_renewal(&self, renewal: &Certificate) {
        if let Some(Open { node, .. }) = self.running() {
            certificates::offer(&node.membership, renewal);
        }
    }

    /// The newest certificate for `key` that the cluster knows.
    pub fn newest_certificate(&self, key: &Digest) -> Option<Certificate> {
        self.running()?.node.membership.certificates.lock().newest(key).cloned()
    }

    /// Starts to serve. Called within the node's runtime, once its replicas are open.
    pub(super) fn open(&self, node: &Arc<Node>) {
        if let Some(router) = self.router.get() {
            node.reports.router.get_or_init(|| router.clone());
        }
        let trust = Trust::Certified { subject: "embedded router".to_owned(), roles: vec![Role::Router] };
        let peer = Arc::new(Peer { addr: SocketAddr::from(([127, 0, 0, 1], 0)), trust });
        let (connections, pipes) = mpsc::channel::<DuplexStream>(BACKLOG);
        let incoming = ReceiverStream::new(pipes).map(move |pipe| {
            Ok::<_, io::Error>(Stream::new(pipe, Arc::clone(&peer), std::future::pending()))
        });
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(Box::pin(grpc(
            node,
            for_trusted(node),
            incoming,
        ))));
        self.open.get_or_init(|| Open {
            node: Arc::clone(node),
            data: DataService::new(Arc::clone(node)),
            runtime: Handle::current(),
            connections,
        });
    }

    fn running(&self) -> Option<&Open> {
        self.open.get().filter(|open| !open.node.stop.is_cancelled())
    }

    /// [`Self::running`], once the gate is open.
    fn serving(&self) -> Result<&Open, String> {
        let open = self.running().ok_or(NOT_RUNNING)?;
        format::check_served(&open.node.map.get()).map(|()| open)
    }

    async fn serve_read(&self, request: wire::DataRequest) -> Result<wire::DataReply, CallError> {
        let open = self.serving().ok().filter(|_| only_reads(&request)).ok_or(CallError::NotSent)?;
        let mut reading = pin!(open.data.answer_one(request));
        let reply = std::future::poll_fn(|cx| {
            let _inside = open.runtime.enter();
            reading.as_mut().poll(cx)
        });
        Ok(ROUTER_RUNTIME.scope(Handle::current(), reply).await)
    }
}

impl LocalNode for InProcess {
    fn is_open(&self) -> bool {
        self.open.get().is_some()
    }

    fn obstacle(&self) -> Option<String> {
        match self.open.get() {
            None => Some(admin::start_obstacle(&self.progress)),
            Some(open) if open.node.stop.is_cancelled() => Some("the node has stopped".to_owned()),
            Some(open) => admin::obstacle(&open.node),
        }
    }

    fn is(&self, map: &ClusterMap, id: NodeId) -> bool {
        self.open.get().is_some_and(|Open { node, .. }| {
            node.membership
                .identity
                .get()
                .is_some_and(|own| own.node == id && own.cluster_id == map.cluster_id())
                && node.membership.lineage.descends_from(Run::recorded(map, id))
        })
    }

    fn connect(&self, addr: &str) -> Option<io::Result<Box<dyn ByteStream>>> {
        let advertised = self.open.get().and_then(|open| open.node.membership.advertised.get());
        if addr != OWN_ADDRESS && advertised.is_none_or(|own| own.addr != addr) {
            return None;
        }
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        Some(match self.running().map(|open| open.connections.try_send(far).is_ok()) {
            Some(true) => Ok(Box::new(near) as Box<dyn ByteStream>),
            Some(false) => Err(io::Error::other("too many connections wait for the node in this process")),
            None => Err(io::Error::other(NOT_RUNNING)),
        })
    }

    fn exchange(&self, requests: Requests<DataProtocol>) -> Result<Replies, Status> {
        let open = self.serving().map_err(Status::unavailable)?;
        let _inside = open.runtime.enter();
        Ok(open.data.answer_stream(requests.map(Ok).boxed(), Origin::ThisProcess))
    }

    fn read(&self, request: wire::DataRequest) -> BoxFuture<'_, Result<wire::DataReply, CallError>> {
        Box::pin(self.serve_read(request))
    }

    fn vouch(&self, request: &mut wire::DataRequest) {
        if let Some(open) = self.running() {
            vouch::attach(&open.node, request);
        }
    }

    fn shed_percent(&self) -> u32 {
        self.open.get().map_or(0, |open| open.node.admission.traffic.shed_percent())
    }

    /// Two thirds, because it covers the node's work on the router's requests, and holds responses for slow clients.
    fn router_budget(&self, limits: Amount) -> Arc<MemoryBudget> {
        let Some(bytes) = self.memory_bytes.get() else { return MemoryBudget::new(limits) };
        Arc::clone(
            self.router_memory.get_or_init(|| MemoryBudget::new(Amount { memory: bytes / 3 * 2, ..limits })),
        )
    }
}

#[cfg(test)]
mod tests;
