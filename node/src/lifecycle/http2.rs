//! Serves gRPC over HTTP/2. tonic's own server cannot use [`Executor`], without which every reply wakes an idle worker.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::http::{Request, Response};
use borough_net::exchange::turn::Executor;
use futures::{Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::transport::server::Connected;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

const KEEPALIVE: Duration = Duration::from_secs(5);

pub(super) type Server = Builder<Executor>;
pub(super) type Services = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

pub(super) fn server() -> Server {
    let mut server = Builder::new(Executor);
    server.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    server
}

/// Serves connections until `stop` is cancelled or `incoming` ends, and then waits for the calls in flight. Those calls
/// also finish if this future is dropped.
pub(super) async fn serve<S>(
    server: Server,
    incoming: impl Stream<Item = std::io::Result<S>>,
    services: Services,
    stop: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let (stop, connections) = (stop.child_token(), TaskTracker::new());
    {
        // The port closes with `incoming`, so that new callers turn to other nodes.
        let (mut incoming, _ends_connections) = (pin!(incoming), stop.drop_guard_ref());
        while let Some(accepted) = stop.run_until_cancelled(incoming.next()).await.flatten() {
            let Ok(socket) = accepted else { continue };
            let (peer, services, stop) = (socket.connect_info(), services.clone(), stop.clone());
            let service = service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(peer.clone());
                services.clone().oneshot(request.map(Body::new))
            });
            let mut served = Box::pin(server.serve_connection(TokioIo::new(socket), service));
            connections.spawn(async move {
                // Errors are ignored, because the peer causes them.
                if stop.run_until_cancelled(served.as_mut()).await.is_none() {
                    served.as_mut().graceful_shutdown();
                    let _ended = served.await;
                }
            });
        }
    }
    connections.close();
    connections.wait().await;
}
