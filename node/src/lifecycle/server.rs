//! Binds the gRPC and admin ports and serves them.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::listen::Listener;
use borough_proto::wire::access_server::AccessServer;
use borough_proto::wire::backup_server::BackupServer;
use borough_proto::wire::changes_server::ChangesServer;
use borough_proto::wire::cluster_server::ClusterServer;
use borough_proto::wire::data_server::DataServer;
use borough_proto::wire::events_server::EventsServer;
use borough_proto::wire::raft_server::RaftServer;
use borough_proto::wire::resharder_server::ResharderServer;
use borough_proto::wire::subscriptions_server::SubscriptionsServer;
use borough_proto::wire::traffic_server::TrafficServer;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::transport::server::Connected;

use super::RunError;
use super::open::open_stored;
use crate::identity::Runtime;
use crate::node::{Advertised, Node};
use crate::rpc::access::AccessService;
use crate::rpc::admin;
use crate::rpc::authorize::Authorize;
use crate::rpc::backup::BackupService;
use crate::rpc::changes::ChangesService;
use crate::rpc::cluster::ClusterService;
use crate::rpc::data::DataService;
use crate::rpc::events::EventsService;
use crate::rpc::fence::Fence;
use crate::rpc::raft::RaftService;
use crate::rpc::reshard::ReshardService;
use crate::rpc::subscriptions::SubscriptionService;
use crate::rpc::traffic::TrafficService;

pub(super) type Serving = Pin<Box<dyn Future<Output = Result<(), RunError>> + Send>>;

/// The recorder of the process; a second node in it shares the first one's.
pub(super) fn install_metrics() {
    borough_proto::metrics::recorder::install();
    // A counter that first appears with its first event hides that event from `rate()`.
    for name in [
        "borough_elections_total",
        crate::keeper::FOUND,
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

struct AdminListener(Listener);

impl axum::serve::Listener for AdminListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        self.0.accept().await
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.0.local_addr())
    }
}

/// Binds the addresses, opens the stored replicas, and serves.
pub(super) async fn listen(node: &Arc<Node>) -> Result<Serving, RunError> {
    let bind = |addr: SocketAddr| {
        Listener::bind(addr).map_err(|source| RunError::Listen { addr: addr.to_string(), source })
    };
    // Bound before the groups open, so that peers find a port; served only after, so that nobody is told
    // that a replica is not here while it is being opened.
    let listener = bind(node.config.listen)?;
    let admin_listener = bind(node.config.admin_listen)?;
    let (addr, admin_addr) = (listener.local_addr(), admin_listener.local_addr());
    let advertise = &node.config.advertise;
    let advertised = Advertised {
        addr: if advertise.is_empty() { addr.to_string() } else { advertise.clone() },
        admin: admin_addr.to_string(),
    };
    let _ = node.advertised.set(advertised.clone());
    open_stored(node).await?;
    let runtime =
        Runtime { pid: std::process::id(), addr: advertised.addr.clone(), admin: advertised.admin.clone() };
    node.dir.keep_runtime(&runtime)?;
    tracing::info!(%addr, admin = %admin_addr, "listening");
    let admin = axum::serve(AdminListener(admin_listener), admin::routes(Arc::clone(node)))
        .with_graceful_shutdown(node.stop.clone().cancelled_owned());
    node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(borough_proto::metrics::recorder::upkeep()));
    node.tasks.spawn(async move {
        if let Err(error) = admin.await {
            tracing::error!(%error, "the admin server failed");
        }
    });
    if let Some(tls) = node.tls.clone() {
        return Ok(Box::pin(grpc(
            node,
            super::security::incoming(listener, tls, node.config.requires_tls()),
        )));
    }
    Ok(Box::pin(grpc(node, listener.incoming())))
}

pub(super) fn grpc<I, S>(
    node: &Arc<Node>,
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
    let served = tonic::transport::Server::builder()
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        // By default, 20 calls that time out while this node is stalled would close the connection.
        .http2_max_pending_accept_reset_streams(Some(node.config.limits.requests_max))
        .layer(tower::layer::layer_fn(move |inner| Authorize { inner, map: map.clone() }))
        .layer(tonic::service::InterceptorLayer::new(Fence(Arc::clone(node))))
        .add_service(AccessServer::new(AccessService(Arc::clone(node))))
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
        .add_service(cluster)
        .add_service(traffic)
        .serve_with_incoming_shutdown(incoming, node.stop.clone().cancelled_owned());
    async { served.await.map_err(|error| RunError::Failed(format!("serve: {error}"))) }
}
