//! Connects to a cluster's nodes for a backup or a restore.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use borough_net::exchange::backup::BackupClient;
use borough_net::exchange::pool::{Caller, PoolSettings};
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_net::tls::ClusterTls;
use borough_proto::text::secret::Secret;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// A client that works until this is dropped.
pub struct Connection {
    pub client: BackupClient,
    _stop: DropGuard,
}

/// Connects in the background. `cert_dir` holds the admin or backup certificate. Each call retries for `patience`.
pub fn connect(
    nodes: Vec<String>,
    cert_dir: Option<&Path>,
    token: Option<Secret>,
    patience: Duration,
) -> Result<Connection> {
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let mut pool = PoolSettings { caller: Caller::Client, ..PoolSettings::default() };
    if let Some(dir) = cert_dir
        && let Some(tls) = ClusterTls::enable_from_dir(&mut pool.channel, dir).context("--cert-dir")?
    {
        tasks.spawn(stop.clone().run_until_cancelled_owned(tls.watch()));
    }
    let forwarder = Forwarder::start(nodes, ForwardSettings { pool, ..Default::default() }, &tasks, &stop);
    Ok(Connection { client: BackupClient::new(forwarder, token, patience), _stop: stop.drop_guard() })
}
