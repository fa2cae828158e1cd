//! The node's admin pages: liveness, readiness, metrics, and what its replicas hold.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::sync::Mutex;

use super::{gauges, replicas};
use crate::base::opening::Progress;
use crate::node::{Node, health, readiness};

const READY: &str = "ready";
/// A start is hung after this many times `raft.down-after` without progress. A restart repeats all of its work, so it
/// is a later remedy than a repair.
const HUNG_AFTER_FACTOR: u32 = 10;

#[derive(Clone)]
struct Admin {
    node: Arc<Node>,
    /// Requests for `/metrics` wait here, where they hold no thread and end with their connections.
    rendering: Arc<Mutex<()>>,
}

/// `/livez` never depends on others; `/readyz` is true once the node can serve and has caught up.
pub fn routes(node: Arc<Node>) -> Router {
    Router::new()
        .route("/livez", get(|| async { "live\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(render))
        .with_state(Admin { node: Arc::clone(&node), rendering: Arc::default() })
        .merge(replicas::routes(node))
}

/// The pages while the data directory is being opened.
pub(crate) fn start_routes(progress: Progress, down_after: Duration) -> Router {
    let hung_after = down_after.saturating_mul(HUNG_AFTER_FACTOR);
    let livez = move |State(progress): State<Progress>| async move {
        if progress.is_hung(hung_after) { starting(&progress) } else { (StatusCode::OK, "live\n".to_owned()) }
    };
    let metrics =
        |State(progress): State<Progress>| async move { gauges::start_page(progress.get().as_ref()) };
    Router::new()
        .route("/livez", get(livez))
        .route("/metrics", get(metrics))
        .fallback(|State(progress): State<Progress>| async move { starting(&progress) })
        .with_state(progress)
}

fn starting(progress: &Progress) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", start_obstacle(progress)))
}

/// Why a node that is opening its data directory is not ready.
pub(crate) fn start_obstacle(progress: &Progress) -> String {
    let detail = progress.get().map(|progress| format!(": {progress}")).unwrap_or_default();
    format!("the node is starting{detail}")
}

/// Why a running node is not ready.
pub(crate) fn obstacle(node: &Node) -> Option<String> {
    let obstacle = if node.membership.leaving.load(Ordering::Relaxed)
        || node.reports.router_drains.load(Ordering::Relaxed)
    {
        "the node is leaving"
    } else if node.membership.identity.get().is_none() {
        "the node has not joined a cluster: run `borough cluster init`, or start it with --join"
    } else if let Err(why) = borough_proto::cluster::format::check_served(&node.map.get()) {
        return Some(why);
    } else if !node.membership.ready.load(Ordering::Relaxed) {
        "the node is starting"
    } else if let Some(why) = borough_net::metrics::recorder::expired_certificate() {
        return Some(why);
    } else {
        return readiness::obstacle(node);
    };
    Some(obstacle.to_owned())
}

async fn readyz(State(admin): State<Admin>) -> (StatusCode, String) {
    let node = &admin.node;
    let obstacle = obstacle(node);
    // Warnings leave the status alone: when a quorum is lost, restarting the survivors would not help.
    let (status, reason) = obstacle
        .as_deref()
        .map_or((StatusCode::OK, READY), |reason| (StatusCode::SERVICE_UNAVAILABLE, reason));
    let warnings: String =
        health::warnings(node).iter().map(|warning| format!("warning: {warning}\n")).collect();
    (status, format!("{reason}\n{warnings}"))
}

async fn render(State(admin): State<Admin>) -> Result<String, StatusCode> {
    let turn = admin.rendering.lock_owned().await;
    let page = crate::base::blocking::run(move || {
        let _turn = turn;
        gauges::page(&admin.node)
    });
    page.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;
    use crate::base::opening::Io;

    #[tokio::test(start_paused = true)]
    async fn a_start_is_never_ready_and_is_live_until_it_hangs() {
        let (progress, down_after) = (Progress::default(), Duration::from_secs(60));
        progress.sample(Io::default());
        let pages = start_routes(progress.clone(), down_after);
        let status = async |path: &str| {
            let request = axum::http::Request::get(path).body(axum::body::Body::empty()).unwrap();
            pages.clone().oneshot(request).await.unwrap().status().as_u16()
        };
        tokio::time::advance(9 * down_after).await;
        assert_eq!((status("/livez").await, status("/readyz").await), (200, 503));
        tokio::time::advance(down_after).await;
        assert_eq!(status("/livez").await, 503);
        progress.advance(1);
        assert_eq!(status("/livez").await, 200);
    }
}
