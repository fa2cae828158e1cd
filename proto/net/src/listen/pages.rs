//! Serves HTTP on a port that asks for no credentials, so that all its connections stay in a [`Lobby`].

use std::convert::Infallible;

use futures::TryFutureExt as _;
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Service, ServiceExt as _};

use super::Listener;
use super::lobby::{Bound, HTTP_BYTES, Lobby, Metered, body_bytes, limit_unsent};

/// The requests in flight on one HTTP/2 connection.
const STREAMS_MAX: u32 = 4;
/// The memory of a stream's task and its parsed headers.
const STREAM_BYTES: usize = 32 << 10;

/// Serves `pages` until `stop`, and then finishes the requests in flight. `port` names the port in the log.
pub async fn serve<S, B>(port: &'static str, mut listener: Listener, pages: S, stop: CancellationToken)
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
    B: Body<Data: Send, Error: Into<tower::BoxError>> + Send + 'static,
{
    let (lobby, connections) = (Lobby::new(port, Bound::SMALL), TaskTracker::new());
    let mut http = auto::Builder::new(TokioExecutor::new());
    // A scraper keeps its connection between scrapes.
    http.http1().header_read_timeout(None);
    http.http2().max_concurrent_streams(STREAMS_MAX).max_header_list_size(8 << 10);
    while let Some(((tcp, _), seat)) =
        stop.run_until_cancelled(async { (listener.accept().await, lobby.enter().await) }).await
    {
        seat.hold(HTTP_BYTES);
        limit_unsent(&tcp, true);
        let (pages, charged, stop) = (pages.clone(), seat.clone(), stop.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            // HTTP/2 keeps a response until its peer opens the window, which the socket does not show. So every stream
            // counts as holding the connection's largest response.
            let streams = if request.version() == Version::HTTP_2 { STREAMS_MAX as usize } else { 0 };
            let seat = charged.clone();
            seat.hold_for_streams(streams * STREAM_BYTES);
            pages.clone().oneshot(request).inspect_ok(move |response| {
                seat.hold_for_streams(streams * (STREAM_BYTES + body_bytes(response)));
                seat.respond(response, streams > 0);
            })
        });
        let socket = TokioIo::new(Metered::new(tcp, seat.clone()));
        let mut served = Box::pin(http.serve_connection(socket, service).into_owned());
        connections.spawn(async move {
            let serving = async {
                // Errors are ignored, because the peer causes them.
                if stop.run_until_cancelled(served.as_mut()).await.is_none() {
                    served.as_mut().graceful_shutdown();
                    let _ended = served.await;
                }
            };
            seat.unless_evicted(serving).await;
        });
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}
