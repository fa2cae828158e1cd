//! Serves accepted connections: HTTP/1.1 on each, a bound on what a head may take and on how long one may be waited for.
//!
//! HTTP/2 is not spoken: what refuses a head there leaves no way to say why, and those who want it have a proxy
//! in front, which speaks it.
//!
//! Load balancers spread connections, not requests, so a new router gets traffic only if busy connections end. An old
//! one therefore ends with a response that says so. It is never closed between requests, when the next may be under way.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use borough_net::listen::lobby::HTTP_BYTES;
use borough_net::tls::{Credentials, HANDSHAKE_MAX};
use futures::FutureExt as _;
use http::header::CONNECTION;
use http::{HeaderValue, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use super::entry::Entry;
use crate::config::LimitsConfig;
use crate::socket::listener::{BoundedListener, Connection, OVERFLOW_TIME, Peer};

/// How long a connection without any request is kept at stop.
const FIRST_REQUEST_MAX: Duration = Duration::from_millis(500);

/// How long one connection is used.
#[derive(Clone, Copy)]
struct Lifetime {
    opened: Instant,
    /// `None`: without end.
    length: Option<Duration>,
}

impl Lifetime {
    /// The length is random, so that connections that were opened together do not end together.
    fn begin(age_max: Duration) -> Self {
        let length = (!age_max.is_zero()).then(|| age_max - (age_max / 2).mul_f64(rand::random()));
        Self { opened: Instant::now(), length }
    }

    /// Whether `response` should be the last. A stream, whose size is unknown, never is.
    fn ends_with(self, response: &Response) -> bool {
        self.length.is_some_and(|length| self.opened.elapsed() >= length)
            && response.body().size_hint().exact().is_some()
    }
}

/// Serves what `listener` accepts until `stop`, then finishes the requests in flight. A connection on which no whole head
/// has come for `connection_idle_max` is closed, whether it is silent or slow (I8).
pub async fn serve(
    mut listener: BoundedListener,
    entry: Entry,
    limits: &LimitsConfig,
    stop: &CancellationToken,
) {
    let mut http = http1::Builder::new();
    // A caller that has nothing more to say still gets its answer.
    http.timer(TokioTimer::new()).header_read_timeout(limits.connection_idle_max).half_close(true);
    let connections = TaskTracker::new();
    let start = |connection: Connection, addr| {
        let (overflow, seat) = (connection.is_overflow(), connection.seat());
        if entry.needs_no_tokens() {
            seat.admit();
        } else if entry.tls().is_none() {
            seat.hold(HTTP_BYTES);
        }
        let lifetime = Lifetime::begin(limits.connection_age_max);
        let served = serve_one(http.clone(), connection, Peer(addr), lifetime, entry.clone(), stop.clone());
        let served = Box::pin(served);
        let served = async move { seat.unless_evicted(served).await };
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
    lifetime: Lifetime,
    entry: Entry,
    stop: CancellationToken,
) {
    let overflow = connection.is_overflow();
    if let Some(tls) = entry.tls() {
        let Some(accepted) = Box::pin(handshake(connection, tls, peer, &stop)).await else { return };
        connection = accepted;
        connection.seat().hold(HTTP_BYTES);
    }
    let lacks_tls = entry.tls().is_some() && !connection.is_tls();
    http.keep_alive(!overflow && !lacks_tls);
    let asked = CancellationToken::new();
    let first = asked.clone();
    let (hangup, seat) = (connection.hangup(), connection.seat());
    let service = service_fn(move |mut request: Request<Incoming>| {
        first.cancel();
        request.extensions_mut().insert(peer);
        request.extensions_mut().insert(hangup.clone());
        let waiting = (!seat.is_admitted()).then(|| seat.clone());
        if let Some(seat) = &waiting {
            request.extensions_mut().insert(seat.clone());
        }
        let (entry, hangup) = (entry.clone(), hangup.clone());
        async move {
            let mut response = if lacks_tls {
                Box::pin(entry.refuse_plain(request.map(Body::new))).await
            } else {
                entry.answer(request.map(Body::new), overflow).await
            };
            let holder = response.extensions_mut().remove();
            if let Some(seat) = waiting {
                seat.respond(&response, holder.is_some());
                hangup.limit_unsent(!seat.is_admitted());
            }
            if let Some(holder) = holder {
                hangup.when_wanted(holder);
            }
            // A router that is nearly full might refuse the client's next connection.
            if lifetime.ends_with(&response) && entry.has_spare_connections() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_end_between_half_their_age_limit_and_all_of_it_but_not_with_a_stream() {
        let quarter = Duration::from_secs(100);
        let limited: Vec<_> = (0..200).map(|_| Lifetime::begin(4 * quarter)).collect();
        let unlimited = Lifetime::begin(Duration::ZERO);
        let whole = Response::new(Body::from("whole"));
        for expected in [0..=0, 0..=0, 1..=199, 200..=200] {
            tokio::time::advance(quarter).await;
            let ended = limited.iter().filter(|lifetime| lifetime.ends_with(&whole)).count();
            assert!(expected.contains(&ended), "{ended} is not in {expected:?}");
        }
        assert!(!unlimited.ends_with(&whole));
        let stream = Response::new(Body::from_stream(futures::stream::pending::<std::io::Result<String>>()));
        assert!(!limited.iter().any(|lifetime| lifetime.ends_with(&stream)));
    }
}
