//! Serves accepted connections: HTTP/1.1 on each, a bound on what a head may take and on how long one may be waited for.
//!
//! HTTP/2 is not spoken: what refuses a head there leaves no way to say why, and those who want it have a proxy
//! in front, which speaks it.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use borough_proto::tls::{Credentials, HANDSHAKE_MAX};
use futures::FutureExt as _;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::entry::Entry;
use crate::listener::{BoundedListener, Connection, OVERFLOW_TIME, Peer};

/// How long a connection without any request is kept at stop.
const FIRST_REQUEST_MAX: Duration = Duration::from_millis(500);

/// Serves what `listener` accepts until `stop`, then finishes the requests in flight. A connection on which no whole head
/// has come for `idle_max` is closed, whether it is silent or slow (I8).
pub async fn serve(
    mut listener: BoundedListener,
    entry: Entry,
    idle_max: Duration,
    stop: &CancellationToken,
) {
    let mut http = http1::Builder::new();
    // A caller that has nothing more to say still gets its answer.
    http.timer(TokioTimer::new()).header_read_timeout(idle_max).half_close(true);
    let connections = TaskTracker::new();
    let start = |connection: Connection, addr| {
        let overflow = connection.is_overflow();
        let served = serve_one(http.clone(), connection, Peer(addr), entry.clone(), stop.clone());
        if overflow {
            connections.spawn(tokio::time::timeout(OVERFLOW_TIME, served).map(drop));
        } else {
            connections.spawn(served);
        }
    };
    while let Some((connection, addr)) = stop.run_until_cancelled(listener.accept()).await {
        start(connection, addr);
    }
    // Who is connected already, as far as the system is concerned, is not sent away.
    while let Some((connection, addr)) = listener.accept_waiting().await {
        start(connection, addr);
    }
    // New connections are refused from here on, and closed ones are let go.
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// The connection after its handshake, unless that fails or takes too long.
async fn handshake(
    connection: Connection,
    tls: &Credentials,
    peer: Peer,
    stop: &CancellationToken,
) -> Option<Connection> {
    let accepting =
        tokio::time::timeout(HANDSHAKE_MAX, connection.accept_tls(tls.current().server.clone().into()));
    let accepted = tokio::select! {
        accepted = accepting => accepted.unwrap_or_else(|elapsed| Err(elapsed.into())),
        () = stop.cancelled().then(|()| tokio::time::sleep(FIRST_REQUEST_MAX)) => return None,
    };
    accepted.inspect_err(|error| debug!(peer = %peer.0, %error, "TLS handshake failed")).ok()
}

async fn serve_one(
    mut http: http1::Builder,
    mut connection: Connection,
    peer: Peer,
    entry: Entry,
    stop: CancellationToken,
) {
    let overflow = connection.is_overflow();
    if let Some(tls) = entry.tls() {
        let Some(accepted) = Box::pin(handshake(connection, tls, peer, &stop)).await else { return };
        connection = accepted;
    }
    let lacks_tls = entry.tls().is_some() && !connection.is_tls();
    http.keep_alive(!overflow && !lacks_tls);
    let asked = CancellationToken::new();
    let first = asked.clone();
    let hangup = connection.hangup();
    let service = service_fn(move |mut request: Request<Incoming>| {
        first.cancel();
        request.extensions_mut().insert(peer);
        request.extensions_mut().insert(hangup.clone());
        let (entry, hangup) = (entry.clone(), hangup.clone());
        async move {
            if lacks_tls {
                return Ok(Box::pin(entry.refuse_plain(request.map(Body::new))).await);
            }
            let mut response = entry.answer(request.map(Body::new), overflow).await;
            if let Some(holder) = response.extensions_mut().remove() {
                hangup.when_wanted(holder);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut served = std::pin::pin!(http.serve_connection(TokioIo::new(connection), service));
    let ended = match stop.run_until_cancelled(served.as_mut()).await {
        Some(ended) => ended,
        None => {
            // Who has just connected has sent a request, or is about to, and has not been told to go elsewhere.
            let first = tokio::time::timeout(FIRST_REQUEST_MAX, asked.cancelled());
            let ended = tokio::select! {
                ended = served.as_mut() => Some(ended),
                _ = first => None,
            };
            match ended {
                Some(ended) => ended,
                None => {
                    served.as_mut().graceful_shutdown();
                    served.await
                }
            }
        }
    };
    if let Err(error) = ended {
        // The peer's doing: it broke off, took too long, or spoke something else.
        debug!(peer = %peer.0, %error, "connection ended");
    }
}
