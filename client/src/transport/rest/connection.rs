//! Pooled HTTP/1.1 connections, plain or TLS. Proxy variables are ignored and redirects are not followed.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use borough_net::http_client;
use borough_proto::limits;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy;
use serde_json::value::RawValue;
use tokio::time::timeout;

use crate::error::Cause;

/// Time limit for name resolution, connecting and the TLS handshake together.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// A complete response.
#[derive(Debug)]
pub(crate) struct Answer {
    pub status: u16,
    headers: HeaderMap,
    pub body: Bytes,
    /// An earlier attempt of the same write may have been applied.
    pub follows_unknown: bool,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether it claims to be JSON and is not.
    pub fn is_garbled(&self) -> bool {
        self.header("content-type") == Some("application/json")
            && !self.body.is_empty()
            && serde_json::from_slice::<&RawValue>(&self.body).is_err()
    }
}

/// No complete response was received.
pub(super) struct Broken {
    pub before_sending: bool,
    pub source: Cause,
}

/// The server is reachable but cannot be spoken to. Waiting is unlikely to help.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("the server does not speak HTTP/1.1 (is this a node's gRPC port, or an https:// port?)")]
    NotHttp,
    #[error("the server does not speak TLS (should the address start with http://?)")]
    NotTls,
    #[error("TLS failed")]
    Tls(#[source] rustls::Error),
}

impl Mismatch {
    fn find(error: &(dyn StdError + 'static)) -> Option<Self> {
        match error.downcast_ref() {
            Some(rustls::Error::InvalidMessage(_)) => return Some(Self::NotTls),
            Some(tls) => return Some(Self::Tls(tls.clone())),
            None => {}
        }
        // An HTTP/2 server speaks first.
        if let Some(http) = error.downcast_ref::<hyper::Error>()
            && (http.is_parse() || is_unexpected_message(http))
        {
            return Some(Self::NotHttp);
        }
        // `io::Error::source` skips the wrapped error.
        match error.downcast_ref::<io::Error>() {
            Some(wrapper) => Self::find(wrapper.get_ref()?),
            None => Self::find(error.source()?),
        }
    }
}

/// Whether bytes arrived before the request. Of hyper's errors, only this one has neither a predicate nor a cause.
fn is_unexpected_message(error: &hyper::Error) -> bool {
    let has_predicate = error.is_parse()
        || error.is_user()
        || error.is_canceled()
        || error.is_closed()
        || error.is_incomplete_message()
        || error.is_timeout();
    !has_predicate && error.source().is_none()
}

impl Broken {
    fn after_sending(source: impl Into<Cause>) -> Self {
        Self { before_sending: false, source: source.into() }
    }
}

impl From<legacy::Error> for Broken {
    fn from(error: legacy::Error) -> Self {
        let before_sending = error.is_connect();
        Self { before_sending, source: Mismatch::find(&error).map_or_else(|| error.into(), Cause::from) }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Pool(Box<http_client::Client<Full<Bytes>>>);

impl Pool {
    pub fn new(tls: rustls::ClientConfig) -> Self {
        Self(Box::new(http_client::build(tls, CONNECT_MAX)))
    }

    /// Sends the request and reads the whole response within `limit`.
    pub(super) async fn send(&self, request: Request<Bytes>, limit: Duration) -> Result<Answer, Broken> {
        let response = self.0.request(request.map(Full::new));
        let timed_out = |elapsed| Broken::after_sending(io::Error::from(elapsed));
        timeout(limit, receive(response)).await.map_err(timed_out)?
    }
}

async fn receive(response: legacy::ResponseFuture) -> Result<Answer, Broken> {
    let (head, mut frames) = response.await?.into_parts();
    let mut body = BytesMut::new();
    while let Some(frame) = frames.frame().await {
        let Ok(chunk) = frame.map_err(Broken::after_sending)?.into_data() else { continue };
        if body.len() + chunk.len() > limits::ANSWER_BYTES_MAX {
            let reason = format!("the response exceeds {} bytes", limits::ANSWER_BYTES_MAX);
            return Err(Broken::after_sending(reason));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Answer {
        status: head.status.as_u16(),
        headers: head.headers,
        body: body.freeze(),
        follows_unknown: false,
    })
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http1::handshake;
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_server_that_speaks_first_is_a_mismatch_and_one_that_hangs_up_is_not() {
        for (greeting, expected) in [("\0\0\0\x04", true), ("", false)] {
            let (client, mut server) = tokio::io::duplex(64);
            server.write_all(greeting.as_bytes()).await.unwrap();
            drop(server);
            let (_sender, connection) = handshake::<_, Full<Bytes>>(TokioIo::new(client)).await.unwrap();
            let found = connection.await.err().and_then(|error| Mismatch::find(&error));
            assert_eq!(matches!(found, Some(Mismatch::NotHttp)), expected, "{greeting:?}: {found:?}");
        }
    }
}
