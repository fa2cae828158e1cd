//! Serves HTTP/1.1 on a port that asks for no credentials, so that all its connections stay in a [`Lobby`].

use std::convert::Infallible;

use futures::TryFutureExt as _;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Service, ServiceExt as _};

use super::Listener;
use super::lobby::{Bound, HTTP_BYTES, Lobby, Metered};

/// Serves `pages` until `stop`, and then finishes the requests in flight. `port` names the port in the log.
pub async fn serve<S, B>(port: &'static str, mut listener: Listener, pages: S, stop: CancellationToken)
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
    B: Body<Data: Send, Error: Into<tower::BoxError>> + Send + 'static,
{
    let (lobby, connections) = (Lobby::new(port, Bound::SMALL), TaskTracker::new());
    let mut http = http1::Builder::new();
    // A scraper keeps its connection between scrapes.
    http.header_read_timeout(None);
    while let Some(((tcp, _), seat)) =
        stop.run_until_cancelled(async { (listener.accept().await, lobby.enter().await) }).await
    {
        seat.hold(HTTP_BYTES);
        let (pages, charged, stop) = (pages.clone(), seat.clone(), stop.clone());
        let service = service_fn(move |request| {
            let seat = charged.clone();
            pages.clone().oneshot(request).inspect_ok(move |response| seat.respond(response, false))
        });
        let mut served =
            Box::pin(http.serve_connection(TokioIo::new(Metered::new(tcp, seat.clone())), service));
        connections.spawn(async move {
            let serving = async {
                // An error is the peer's doing.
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
