//! Builds an HTTP/1.1 client: a pool of plain and TLS connections. It ignores proxy variables and follows no redirects.
//!
//! The client uses hyper and rustls directly. Enabling TLS in reqwest would also change an application's own
//! reqwest, because Cargo unifies features.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::Uri;
use hyper::body::Body;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use tower::Service;

mod refused;
mod roots;

pub use refused::BadCertificate;
pub use roots::{no_tls, tls_config};

/// Idle connections are closed after this long, well before a router closes them.
const IDLE_MAX: Duration = Duration::from_secs(90);
const KEEPALIVE: Duration = Duration::from_secs(15);

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Sends requests with bodies of type `B`.
pub type Client<B> = legacy::Client<Connector, B>;

/// `connect_max` limits name resolution, connecting and the TLS handshake together.
pub fn build<B: Body<Data: Send> + Send>(tls: ClientConfig, connect_max: Duration) -> Client<B> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    // Divided among a host's addresses, so that a dead one leaves time for the next.
    tcp.set_connect_timeout(Some(connect_max));
    tcp.set_keepalive(Some(KEEPALIVE));
    tcp.set_keepalive_interval(Some(KEEPALIVE));
    tcp.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(connect_max.max(2 * KEEPALIVE)));
    let connector = Connector { inner: HttpsConnector::from((tcp, tls)), connect_max };
    legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_MAX)
        .build(connector)
}

/// Opens a connection within a time limit.
#[derive(Debug, Clone)]
pub struct Connector {
    inner: HttpsConnector<HttpConnector>,
    connect_max: Duration,
}

impl Service<Uri> for Connector {
    type Response = <HttpsConnector<HttpConnector> as Service<Uri>>::Response;
    type Error = Cause;
    type Future = BoxFuture<'static, Result<Self::Response, Cause>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.connect_max, self.inner.call(uri));
        Box::pin(async move { connecting.await.map_err(io::Error::from)? })
    }
}
