//! The audit log: lines with the target `audit` for admin changes and refused callers.
//!
//! They never contain a body, a token or the path of a document.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::response::Response;
use borough_proto::rest::http_api::StorageEngine;
use borough_proto::rest::http_api::headers::REQUEST_ID;
use http::header::LOCATION;
use http::request::Parts;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::auth::{Caller, Reason};
use crate::http::refusal::Refusal;
use crate::socket::listener::Peer;

const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Bounds the memory, and the lines per minute (I8).
const REFUSED_MAX: usize = 1000;

fn peer(head: &Parts) -> Option<SocketAddr> {
    head.extensions.get::<Peer>().map(|peer| peer.0)
}

fn request_id(head: &Parts) -> Option<&str> {
    head.headers.get(REQUEST_ID)?.to_str().ok()
}

/// An admin path, or only the collection of a data path: ids may be personal data.
fn object(head: &Parts, applied: bool) -> String {
    let path = head.uri.path();
    // A token may have been given in place of its name.
    let has_token = !applied && path.starts_with("/admin/v1/tokens/");
    let segments = match (path.starts_with("/admin/"), has_token) {
        (true, true) => 4,
        (true, false) => 8,
        (false, _) if path.starts_with("/v1/") => 3,
        (false, _) => 2,
    };
    format!("{:.200}", path.split('/').take(segments).collect::<Vec<_>>().join("/"))
}

/// A response extension: the replica count that the call has set.
#[derive(Clone, Copy)]
pub struct Replicas(pub u32);

/// An admin call that may change something. It is logged when dropped, so a disconnect does not hide it.
pub struct Change<'a> {
    head: &'a Parts,
    caller: Caller<'a>,
    status: Option<u16>,
    created: Option<String>,
    replicas: Option<Replicas>,
    /// From a response extension too.
    engine: Option<StorageEngine>,
}

impl<'a> Change<'a> {
    pub fn begin(head: &'a Parts, caller: Caller<'a>) -> Option<Self> {
        let changes = !head.method.is_safe()
            && head.uri.path().starts_with("/admin/")
            && head.uri != "/admin/v1/rebalances?validateOnly=true";
        changes.then(|| Self { head, caller, status: None, created: None, replicas: None, engine: None })
    }

    pub fn end(mut self, result: &Result<Response, Refusal>) {
        self.status =
            Some(result.as_ref().map_or_else(Refusal::status, |response| response.status().as_u16()));
        self.replicas =
            result.as_ref().ok().and_then(|response| response.extensions().get::<Replicas>().copied());
        self.engine = result.as_ref().ok().and_then(|response| response.extensions().get().copied());
        let created = result.as_ref().ok().filter(|response| response.status() == 201);
        self.created =
            created.and_then(|response| Some(response.headers().get(LOCATION)?.to_str().ok()?.to_owned()));
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let outcome = match self.status {
            Some(..400) => "applied",
            Some(500 | 504) | None => "unknown",
            Some(_) => "not-applied",
        };
        tracing::info!(
            target: "audit",
            actor = self.caller.actor(),
            action = self.head.method.as_str(),
            object = self.created.take().unwrap_or_else(|| object(self.head, outcome == "applied")),
            outcome,
            status = self.status,
            replicas = self.replicas.map(|replicas| replicas.0),
            engine = self.engine.map(StorageEngine::name),
            peer = peer(self.head).map(display),
            request_id = request_id(self.head),
            "admin request"
        );
    }
}

/// Logs refused callers, once a minute for each reason and address.
#[derive(Default)]
pub struct Refused {
    logged: Mutex<HashMap<(Reason, Option<IpAddr>), Instant>>,
    /// Requests that got no line because `logged` was full.
    omitted: AtomicU64,
}

impl Refused {
    pub fn log(&self, head: &Parts, caller: Caller<'_>, reason: Reason) {
        let key = (reason, peer(head).map(|peer| peer.ip()));
        let mut logged = self.logged.lock();
        if logged.contains_key(&key) {
            return;
        }
        if logged.len() >= REFUSED_MAX {
            self.omitted.fetch_add(1, Ordering::Relaxed);
            return;
        }
        logged.insert(key, Instant::now());
        drop(logged);
        tracing::info!(
            target: "audit",
            actor = caller.actor(),
            action = head.method.as_str(),
            object = object(head, false),
            outcome = "refused",
            reason = reason.name(),
            status = reason.problem().status(),
            peer = peer(head).map(display),
            request_id = request_id(head),
            "request refused"
        );
    }

    /// To be called every few seconds. Logs how many requests were omitted since the last call.
    pub fn forget_old(&self) {
        self.logged.lock().retain(|_, at| at.elapsed() < REPEAT_AFTER);
        let requests = self.omitted.swap(0, Ordering::Relaxed);
        if requests > 0 {
            tracing::warn!(
                target: "audit",
                requests,
                "more requests were refused; at most {REFUSED_MAX} are logged per minute"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::tests::log::warnings;

    #[test]
    fn refusals_beyond_the_limit_are_counted() {
        let refused = Refused::default();
        let logged = warnings(|| {
            // The last one is a repeat.
            for client in (0..REFUSED_MAX as u32 + 3).chain([0]) {
                let peer = Peer(SocketAddr::from((Ipv4Addr::from_bits(client), 1)));
                let (head, ()) =
                    http::Request::get("/v1/users/1").extension(peer).body(()).unwrap().into_parts();
                refused.log(&head, Caller(None), Reason::Missing);
            }
            refused.forget_old();
            refused.forget_old();
        });
        assert!(logged.lines().count() == 1 && logged.trim_end().ends_with("requests=3"), "{logged}");
    }
}
