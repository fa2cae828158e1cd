//! Start and stop: lock → check the identity with the cluster → recover the log → open the engine → open the groups → bind → join →
//! pass the gate → ready; and back: hand leaderships over → answer what is in flight → flush → exit.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::identity::{DataDir, DataDirError};
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::background::map_sync;
use crate::base::config::Config;
use crate::base::environment::{Environment, Incoming};
use crate::base::fault::reorder;
use crate::base::opening::Progress;
use crate::node::{Advertised, Node};

mod admin_port;
mod announce;
mod gate;
mod http2;
mod in_process;
mod open;
mod preflight;
mod security;
mod server;
mod shutdown;
mod supervise;
#[cfg(test)]
pub(crate) mod tests;

use admin_port::AdminPort;
pub use in_process::InProcess;
pub(crate) use open::open_stored;
use server::{Serving, grpc, listen};
use shutdown::{DRAIN_MAX, hand_over, stop};
pub use supervise::exit_on_panic;

/// Time limit for the shutdown after a failure.
const STOP_AFTER_FAILURE_MAX: Duration = Duration::from_secs(20);

/// Why the node ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Exit code 74, unless the cause may pass.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("listen on {addr}: {source}")]
    Listen { addr: String, source: std::io::Error },
    #[error("configuration: {0}")]
    Config(String),
    /// Unusable or insufficient TLS settings. Exit code 78.
    #[error("{0}")]
    Security(String),
    #[error("join: {0}")]
    Refused(String),
    #[error("{0}")]
    Failed(String),
}

/// Runs a node until `shutdown` is cancelled, then leaves gracefully. A router in this process calls it through `local`.
///
/// The node notices `shutdown` only once its data directory is open. Until then the process may simply exit, which loses
/// nothing.
///
/// The future is boxed because a release build compiles an `async fn` again in each crate that awaits it, with all that
/// it awaits or spawns. Here that is the whole node.
///
/// # Errors
/// [`RunError`]; the data directory is then as a crash would leave it, which the next start recovers.
pub fn run(
    config: Config,
    environment: Environment,
    local: Option<&InProcess>,
    shutdown: CancellationToken,
) -> BoxFuture<'_, Result<(), RunError>> {
    Box::pin(run_node(config, environment, local, shutdown))
}

async fn run_node(
    config: Config,
    mut environment: Environment,
    local: Option<&InProcess>,
    shutdown: CancellationToken,
) -> Result<(), RunError> {
    let (started, progress) = (Instant::now(), &environment.progress.clone());
    if environment.incoming.is_none() {
        server::install_metrics();
    }
    let dir = DataDir::open(&config.data_dir)?;
    crash::watch(dir.path());
    reorder::watch(dir.path());
    let incoming = environment.incoming.take();
    let checked = open::check(&config, &dir, environment.connector).await?;
    // A new node opens at once, and scripts take an answer from it to mean that `cluster init` can connect.
    let is_member = incoming.is_none() && checked.identity.is_some();
    let admin = is_member.then(|| AdminPort::open(&config, progress)).transpose()?;
    let _announcing = announce::start(&config, &dir, &checked, progress.clone(), incoming.is_none());
    let router_memory = local.and_then(|local| local.router_memory.get().cloned());
    let node = open::recover(config, dir, environment, checked, router_memory).await?;
    let result = match open_replicas(&node, incoming, admin, progress).await {
        Ok(server) => {
            crate::control::clocks::start(&node).await;
            if let Some(local) = local {
                local.open(&node);
            }
            serve(&node, server, &shutdown, started.elapsed()).await
        }
        Err(error) => Err(error),
    };
    if result.is_ok() {
        announce::forget_starts(&node.disk.dir);
        stop(&node).await;
    } else if tokio::time::timeout(STOP_AFTER_FAILURE_MAX, stop(&node)).await.is_err() {
        // An engine that has failed may never answer. What was acknowledged is in the log.
        tracing::warn!("shutdown timed out after a failure; exiting with tasks still running");
    }
    result
}

async fn open_replicas(
    node: &Arc<Node>,
    incoming: Option<Incoming>,
    admin: Option<AdminPort>,
    progress: &Progress,
) -> Result<Serving, RunError> {
    let Some(incoming) = incoming else { return listen(node, admin, progress).await };
    let addr = node.config.advertise.clone();
    let _ = node.membership.advertised.set(Advertised { addr, admin: String::new() });
    open_stored(node, progress).await?;
    Ok(Box::pin(grpc(node, server::for_trusted(node), incoming)))
}

async fn serve(
    node: &Arc<Node>,
    mut server: Serving,
    shutdown: &CancellationToken,
    start_took: Duration,
) -> Result<(), RunError> {
    tracing::info!(ms = start_took.as_millis(), "opened the data directory");
    // A node that crashes sooner than this spends more time starting than serving.
    let proving = async {
        tokio::time::sleep(start_took.max(node.config.raft.down_after)).await;
        announce::forget_starts(&node.disk.dir);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = proving => {}
        result = &mut server => return result,
        error = Box::pin(supervise::run(node)) => return Err(error),
        () = shutdown.cancelled() => {}
        () = map_sync::removed(node) => {
            tracing::info!("this node was removed from the cluster: stopping; its data directory can be deleted");
        }
    }
    node.membership.leaving.store(true, Ordering::Relaxed);
    // The server goes on while leaderships are handed over.
    tokio::select! {
        () = hand_over(node) => {}
        result = &mut server => return result,
    }
    node.stop.cancel();
    let _ = tokio::time::timeout(DRAIN_MAX, &mut server).await;
    Ok(())
}
