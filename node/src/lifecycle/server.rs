//! Binds the gRPC and admin ports and serves them.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use borough_net::listen::Listener;
use borough_net::tls::Credentials;
use borough_node_storage::identity::Runtime;
use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::wire::access_server::AccessServer;
use borough_proto::wire::backup_server::BackupServer;
use borough_proto::wire::certificates_server::CertificatesServer;
use borough_proto::wire::changes_server::ChangesServer;
use borough_proto::wire::cluster_server::ClusterServer;
use borough_proto::wire::data_server::DataServer;
use borough_proto::wire::events_server::EventsServer;
use borough_proto::wire::markers_server::MarkersServer;
use borough_proto::wire::raft_server::RaftServer;
use borough_proto::wire::renewals_server::RenewalsServer;
use borough_proto::wire::resharder_server::ResharderServer;
use borough_proto::wire::revivals_server::RevivalsServer;
use borough_proto::wire::starts_server::StartsServer;
use borough_proto::wire::subscriptions_server::SubscriptionsServer;
use borough_proto::wire::traffic_server::TrafficServer;
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::Connected;

use super::RunError;
use super::admin_port::AdminPort;
use super::http2::{self, Server, Services};
use super::open::open_stored;
use super::security::{self, Accepted, REFUSED_CALLS_MAX, Servers};
use crate::base::opening::Progress;
use crate::node::{Advertised, Node};
use crate::rpc::access::AccessService;
use crate::rpc::authorize::Authorize;
use crate::rpc::backup::BackupService;
use crate::rpc::certificates::{CertificatesService, RENEWAL_REQUEST_BYTES_MAX};
use crate::rpc::changes::ChangesService;
use crate::rpc::cluster::ClusterService;
use crate::rpc::data::DataService;
use crate::rpc::events::EventsService;
use crate::rpc::fence::Fence;
use crate::rpc::markers::MarkersService;
use crate::rpc::raft::RaftService;
use crate::rpc::reshard::ReshardService;
use crate::rpc::revival::RevivalsService;
use crate::rpc::starts::StartsService;
use crate::rpc::subscriptions::SubscriptionService;
use crate::rpc::traffic::TrafficService;

/// During a longer start the gRPC port is closed, so that callers turn to other nodes without waiting for a timeout.
const UNANSWERED_MAX: Duration = Duration::from_secs(1);

pub(super) type Serving = Pin<Box<dyn Future<Output = Result<(), RunError>> + Send>>;

/// The recorder of the process; a second node in it shares the first one's.
pub(super) fn install_metrics() {
    borough_net::metrics::recorder::install();
    // A counter that first appears with its first event hides that event from `rate()`.
    for name in [
        "borough_elections_total",
        borough_node_storage::keeper::FOUND,
        "borough_cache_warmed_total",
        "borough_subscription_dead_letters_total",
        "borough_swept_documents_total",
        "borough_idempotency_evicted_total",
        "borough_idempotency_bodies_dropped_total",
        "borough_idempotency_refused_total",
    ] {
        ::metrics::counter!(name).increment(0);
    }
    for reason in ["age", "size", "held"] {
        ::metrics::counter!("borough_changes_trimmed_total", "reason" => reason).increment(0);
    }
    for way in ["log", "snapshot"] {
        ::metrics::counter!(crate::raft::snapshot::MOVED_BYTES, "way" => way).increment(0);
    }
}

/// If `addr` is taken and `may_move`, the system picks another port.
pub(super) fn bind(addr: SocketAddr, may_move: bool) -> Result<Listener, RunError> {
    let bound = match Listener::bind(addr) {
        Err(error) if may_move && error.kind() == std::io::ErrorKind::AddrInUse => {
            Listener::bind(SocketAddr::new(addr.ip(), 0))
                .inspect(|free| tracing::info!("{addr} is in use; using {}", free.local_addr()))
        }
        bound => bound,
    };
    bound.map_err(|source| RunError::Listen { addr: addr.to_string(), source })
}

/// Binds the addresses, opens the stored replicas, and serves. `admin` is the admin port, if it is open already.
pub(super) async fn listen(
    node: &Arc<Node>,
    admin: Option<AdminPort>,
    progress: &Progress,
) -> Result<Serving, RunError> {
    // Bound before the groups open, so that peers find a port; served only after, so that nobody is told
    // that a replica is not here while it is being opened.
    let mut listener = bind(node.config.listen, node.config.listen_may_move)?;
    // A port that the system chose may not be free later.
    let may_close = admin.is_some() && node.config.listen.port() != 0 && !node.config.listen_may_move;
    let admin = admin.map_or_else(|| AdminPort::open(&node.config, progress), Ok)?;
    let (addr, admin_addr) = (listener.local_addr(), admin.addr);
    let advertise = &node.config.advertise;
    let advertised = Advertised {
        addr: if advertise.is_empty() { addr.to_string() } else { advertise.clone() },
        admin: admin_addr.to_string(),
    };
    let _ = node.membership.advertised.set(advertised.clone());
    let mut opening = Box::pin(open_stored(node, progress));
    match tokio::time::timeout(UNANSWERED_MAX, &mut opening).await {
        Ok(opened) => opened?,
        Err(_) if may_close => {
            drop(listener);
            opening.await?;
            listener = bind(addr, false)?;
        }
        Err(_) => opening.await?,
    }
    admin.hand_to(node);
    let runtime =
        Runtime { pid: std::process::id(), addr: advertised.addr.clone(), admin: advertised.admin.clone() };
    node.disk.dir.keep_runtime(&runtime)?;
    tracing::info!(%addr, admin = %admin_addr, "listening");
    node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(borough_net::metrics::recorder::upkeep()));
    if let Some(tls) = node.membership.tls.clone() {
        return Ok(grpc_with_tls(node, listener, tls));
    }
    Ok(Box::pin(grpc(node, for_trusted(node), listener.incoming())))
}

/// Refused connections have a server of their own, because HTTP/2's limits are those of a whole server.
fn grpc_with_tls(node: &Arc<Node>, listener: Listener, tls: Arc<Credentials>) -> Serving {
    let start = |server| {
        let (sender, connections) = mpsc::channel::<Accepted>(1);
        (sender, Box::pin(grpc(node, server, ReceiverStream::new(connections).map(Ok))))
    };
    let ((trusted, serving), (refused, refusing)) = (start(for_trusted(node)), start(for_refused()));
    let servers = Servers { trusted, refused };
    let accepting = security::accept(
        listener,
        tls,
        node.config.requires_tls(),
        Arc::clone(&node.membership.certificates),
        servers,
    );
    // A stop does not wait for refused connections.
    let others = node.stop.clone().run_until_cancelled_owned(futures::future::join(accepting, refusing));
    Box::pin(async { tokio::join!(serving, others).0 })
}

pub(super) fn for_trusted(node: &Node) -> Server {
    let mut server = http2::server();
    server
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        .max_concurrent_streams(None)
        .max_local_error_reset_streams(None)
        // By default, 20 calls that time out while this node is stalled would close the connection.
        .max_pending_accept_reset_streams(node.config.limits.requests_max);
    server
}

/// A server that gives refused peers little memory: HTTP/2's initial windows, a few calls and small headers. Parsed
/// headers take far more memory than their bytes on the wire.
fn for_refused() -> Server {
    let mut server = http2::server();
    server
        .initial_stream_window_size(65_535)
        .initial_connection_window_size(65_535)
        .max_concurrent_streams(REFUSED_CALLS_MAX)
        .max_header_list_size(2048);
    server
}

pub(super) fn grpc<I, S>(
    node: &Arc<Node>,
    server: Server,
    incoming: I,
) -> impl Future<Output = Result<(), RunError>> + Send + use<I, S>
where
    I: Stream<Item = std::io::Result<S>> + Send + 'static,
    S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let data = DataServer::new(DataService::new(Arc::clone(node)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let backup =
        BackupServer::new(BackupService::new(Arc::clone(node))).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let raft = RaftServer::new(RaftService(Arc::clone(node)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let cluster = ClusterServer::new(ClusterService(Arc::clone(node)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let map = node.map.clone();
    let traffic = TrafficServer::new(TrafficService::new(Arc::clone(node)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let routes = Routes::new(AccessServer::new(AccessService(Arc::clone(node))))
        .add_service(data)
        .add_service(ChangesServer::new(ChangesService::new(Arc::clone(node))))
        .add_service(raft)
        .add_service(backup)
        .add_service(
            ResharderServer::new(ReshardService(Arc::clone(node)))
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(SubscriptionsServer::new(SubscriptionService(Arc::clone(node))))
        .add_service(EventsServer::new(EventsService(Arc::clone(node))))
        .add_service(MarkersServer::new(MarkersService(Arc::clone(node))))
        .add_service(RevivalsServer::new(RevivalsService(Arc::clone(node))))
        .add_service(StartsServer::new(StartsService(Arc::clone(node))))
        .add_service(CertificatesServer::new(CertificatesService(Arc::clone(node))))
        .add_service(
            RenewalsServer::new(CertificatesService(Arc::clone(node)))
                .max_decoding_message_size(RENEWAL_REQUEST_BYTES_MAX),
        )
        .add_service(cluster)
        .add_service(traffic)
        .prepare();
    let inner = InterceptedService::new(super::gate::guard(routes, map.clone()), Fence(Arc::clone(node)));
    http2::serve(server, incoming, Services::new(Authorize { inner, map }), node.stop.clone()).map(Ok)
}
