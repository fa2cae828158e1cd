//! The node's admin pages: liveness, readiness, metrics, and what its replicas hold.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;

use super::{gauges, replicas};
use crate::health;
use crate::node::Node;

const READY: &str = "ready";
/// Shards can serve while the meta group is down, so readiness waits only this long for registration.
const REGISTRATION_WAIT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct Admin {
    node: Arc<Node>,
    started: Instant,
}

/// `/livez` never depends on others; `/readyz` is true once the node can serve and has caught up.
pub fn routes(node: Arc<Node>) -> Router {
    Router::new()
        .route("/livez", get(|| async { "live\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(render))
        .with_state(Admin { node: Arc::clone(&node), started: Instant::now() })
        .merge(replicas::routes(node))
}

async fn readyz(State(admin): State<Admin>) -> (StatusCode, String) {
    let node = &admin.node;
    let behind = node.behind.lock().len();
    let catching_up = format!("the node is catching up; replicas behind: {behind}");
    let reason = if node.leaving.load(Ordering::Relaxed) {
        "the node is leaving"
    } else if node.identity.get().is_none() {
        "the node has not joined a cluster: run `borough cluster init`, or start it with --join"
    } else if !node.ready.load(Ordering::Relaxed) {
        "the node is starting"
    } else if behind > 0 {
        &catching_up
    } else if !node.is_admitted() && admin.started.elapsed() < REGISTRATION_WAIT {
        "the node is registering with the cluster"
    } else {
        READY
    };
    // Warnings leave the status alone: when a quorum is lost, restarting the survivors would not help.
    let status = if reason == READY { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let warnings: String =
        health::warnings(node).iter().map(|warning| format!("warning: {warning}\n")).collect();
    (status, format!("{reason}\n{warnings}"))
}

async fn render(State(admin): State<Admin>) -> Result<String, StatusCode> {
    crate::blocking::spawn(move || gauges::page(&admin.node))
        .await
        .map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}
