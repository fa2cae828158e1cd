//! Serves the admin port: first the pages of a start, and then those of the node.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use borough_net::listen::pages;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use super::RunError;
use crate::base::config::Config;
use crate::base::opening::Progress;
use crate::node::Node;
use crate::rpc::admin;

/// The server stops when this is dropped or, after [`Self::hand_to`], with the node.
pub(super) struct AdminPort {
    pub(super) addr: SocketAddr,
    node_pages: Arc<OnceLock<Router>>,
    server: TaskTracker,
    running: DropGuard,
}

impl AdminPort {
    pub(super) fn open(config: &Config, progress: &Progress) -> Result<Self, RunError> {
        let listener = super::server::bind(config.admin_listen, config.admin_listen_may_move)?;
        let (addr, node_pages) = (listener.local_addr(), Arc::new(OnceLock::<Router>::new()));
        let start_pages = admin::start_routes(progress.clone(), config.raft.down_after);
        let later = Arc::clone(&node_pages);
        let current = tower::service_fn(move |request: Request| {
            later.get().unwrap_or(&start_pages).clone().oneshot(request)
        });
        let (server, stop) = (TaskTracker::new(), CancellationToken::new());
        server.spawn(pages::serve(
            "admin",
            listener,
            Router::<()>::new().fallback_service(current),
            stop.clone(),
        ));
        server.close();
        Ok(Self { addr, node_pages, server, running: stop.drop_guard() })
    }

    /// Serves the node's pages from now on, also on the connections that are open.
    pub(super) fn hand_to(self, node: &Arc<Node>) {
        let Self { node_pages, server, running, .. } = self;
        node_pages.get_or_init(|| admin::routes(Arc::clone(node)));
        let stop = node.stop.clone();
        node.tasks.spawn(async move {
            stop.cancelled().await;
            drop(running);
            server.wait().await;
        });
    }
}
