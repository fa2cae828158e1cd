//! The REST API against a node that keeps documents in memory.

mod answers;
mod auth;
mod batches;
mod bodies;
mod connections;
mod console;
mod description;
mod documents;
mod expand;
mod fake;
mod headers;
mod lists;
pub mod log;
mod process;
mod refusals;
mod window;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use borough_net::exchange::{ForwardSettings, Forwarder};
use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use crate::app::App;
use crate::config::Config;
use crate::server::entry::service;
use fake::FakeNode;

/// A router and its node. Both end with the test's runtime.
struct World {
    app: Arc<App>,
    /// Built once, because building it for each request would use up the deadlines of concurrent ones.
    service: axum::Router,
    node: FakeNode,
}

/// What came back.
#[derive(Debug)]
struct Reply {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {:?}", self.body))
    }
}

impl World {
    async fn new() -> Self {
        Self::with(Config::default()).await
    }

    async fn with(mut config: Config) -> Self {
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let (node, addr) = FakeNode::start(&tasks).await;
        config.nodes = vec![addr.clone()];
        config.request_timeout = Duration::from_secs(5);
        let settings = ForwardSettings { attempt: Duration::from_millis(500), ..ForwardSettings::default() };
        let forwarder = Forwarder::start(vec![addr], settings, &tasks, &stop);
        let security = crate::app::security::Security::load(&config, None).unwrap();
        let app = Arc::new(App::new(config, forwarder, security));
        Self { service: service(&app), app, node }
    }

    /// Waits until the router has the map of `epoch`.
    async fn see_epoch(&self, epoch: u64) {
        let seen = async {
            while self.app.forwarder.watch().map().epoch() < epoch {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), seen).await.expect("the map did not arrive");
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Reply {
        let mut request = Request::builder().method(method).uri(path);
        if headers.iter().all(|(name, _)| *name != "host") {
            request = request.header("host", "x");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.service.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let (head, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let reply = Reply { status: head.status.as_u16(), headers: head.headers, body };
        for name in ["x-request-id", "borough-shard", "borough-node"] {
            assert!(!reply.header(name).is_empty(), "{method} {path}: no {name}: {reply:?}");
        }
        assert_eq!(reply.header("cache-control"), "private, no-cache", "{method} {path}");
        if reply.status >= 400 && method != "HEAD" {
            assert_eq!(reply.header("content-type"), "application/problem+json", "{reply:?}");
            let problem = reply.json();
            assert_eq!(problem["status"], reply.status);
            assert!(problem["outcome"].is_string() && problem["detail"].is_string());
        }
        reply
    }

    async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, &[], "").await
    }

    async fn put(&self, path: &str, body: &'static str) -> Reply {
        self.send("PUT", path, &[], body).await
    }
}
