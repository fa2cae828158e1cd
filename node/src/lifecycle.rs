//! Start and stop: lock → check the identity with the cluster → recover the log → open the engine → open the groups → bind → join → ready;
//! and back: hand leaderships over → answer what is in flight → flush → exit.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::background::map_sync;
use crate::config::Config;
use crate::environment::{Environment, Incoming};
use crate::fault::crash;
use crate::fault::reorder;
use crate::fencing::Refusal;
use crate::identity::{DataDir, DataDirError};
use crate::node::{Advertised, Node};

mod open;
mod preflight;
mod security;
mod server;
mod shutdown;
mod supervise;

pub(crate) use open::{build, open_stored};
use server::{Serving, grpc, listen};
use shutdown::{DRAIN_MAX, hand_over, stop};
pub use supervise::exit_on_panic;

/// Time limit for the shutdown after a failure.
const STOP_AFTER_FAILURE_MAX: Duration = Duration::from_secs(20);

/// Why the node ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Exit code 74.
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

/// Runs a node until `shutdown` is cancelled, then leaves gracefully.
///
/// # Errors
/// [`RunError`]; the data directory is then as a crash would leave it, which the next start recovers.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), RunError> {
    server::install_metrics();
    run_in(config, Environment::default(), shutdown).await
}

/// [`run`], on a machine that may be simulated.
///
/// # Errors
/// As [`run`].
pub async fn run_in(
    config: Config,
    mut environment: Environment,
    shutdown: CancellationToken,
) -> Result<(), RunError> {
    let dir = DataDir::open(&config.data_dir)?;
    crash::watch(dir.path());
    reorder::watch(dir.path());
    let incoming = environment.incoming.take();
    let node = build(config, dir, environment).await?;
    let result = serve(&node, &shutdown, incoming).await;
    if result.is_ok() {
        stop(&node).await;
    } else if tokio::time::timeout(STOP_AFTER_FAILURE_MAX, stop(&node)).await.is_err() {
        // An engine that has failed may never answer. What was acknowledged is in the log.
        tracing::warn!("shutdown timed out after a failure; exiting with tasks still running");
    }
    result
}

async fn serve(
    node: &Arc<Node>,
    shutdown: &CancellationToken,
    incoming: Option<Incoming>,
) -> Result<(), RunError> {
    if node.lost_writes.is_cancelled() {
        return Err(node.dir.error(Refusal::LostWrites.to_string()).into());
    }
    let opening = Instant::now();
    let mut server: Serving = match incoming {
        Some(incoming) => {
            let addr = node.config.advertise.clone();
            let _ = node.advertised.set(Advertised { addr, admin: String::new() });
            open_stored(node).await?;
            Box::pin(grpc(node, incoming))
        }
        None => listen(node).await?,
    };
    tracing::info!(ms = opening.elapsed().as_millis(), "opened the data directory");
    tokio::select! {
        result = &mut server => return result,
        error = Box::pin(supervise::run(node)) => return Err(error),
        () = shutdown.cancelled() => {}
        () = map_sync::removed(node) => {
            tracing::info!("this node was removed from the cluster: stopping; its data directory can be deleted");
        }
    }
    node.leaving.store(true, Ordering::Relaxed);
    // The server goes on while leaderships are handed over.
    tokio::select! {
        () = hand_over(node) => {}
        result = &mut server => return result,
    }
    node.stop.cancel();
    let _ = tokio::time::timeout(DRAIN_MAX, &mut server).await;
    Ok(())
}
