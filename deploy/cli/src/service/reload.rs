//! Requests for a reload, and reading the configuration file of a router, separate or embedded, again.
//!
//! A signal has no response, so `systemctl reload` asks through a socket in the unit's private `RuntimeDirectory=`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use borough_net::reload::request_and_wait;
use borough_router::{Config, SettingsSource};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::cli::{NodeArgs, RouterArgs, ServiceArgs};
use crate::exit::{Failure, warn};
use crate::service;
use crate::settings::NodeSettings;

const APPLIED: &str = "applied";
/// The units set no time limit, because systemd would apply it to their start too.
const RESPONSE_MAX: Duration = Duration::from_secs(60);
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Reloads at each SIGHUP and each `borough reload`, until the result is dropped.
pub fn on_hangup() -> Result<JoinSet<()>> {
    let mut hangups = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
    let mut task = JoinSet::new();
    task.spawn(async move {
        while hangups.recv().await.is_some() {
            borough_net::reload::request();
        }
    });
    if let Some(path) = socket_path(std::process::id()) {
        let _usually_missing = std::fs::remove_file(&path);
        match UnixListener::bind(&path) {
            Ok(listener) => drop(task.spawn(respond(listener))),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot report reloads to systemd");
            }
        }
    }
    Ok(task)
}

/// The process id keeps apart the servers that inherit one directory.
fn socket_path(pid: u32) -> Option<PathBuf> {
    let directories = std::env::var("RUNTIME_DIRECTORY").ok()?;
    let first = directories.split(':').next().filter(|first| !first.is_empty())?;
    Some(Path::new(first).join(format!("reload-{pid}")))
}

async fn respond(listener: UnixListener) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        // The first round may still read the JWT keys that its own new settings replace.
        request_and_wait().await;
        let errors = Vec::from_iter(request_and_wait().await);
        let response = if errors.is_empty() { APPLIED.to_owned() } else { errors.join("; ") };
        let _nobody_waits = stream.write_all(response.as_bytes()).await;
    }
}

/// `borough reload`: makes the server `pid` reload, and fails with its reasons if it rejects anything.
pub async fn run(pid: u32) -> Result<()> {
    let path = socket_path(pid).context("this command is for a systemd unit with RuntimeDirectory=")?;
    let mut stream = match UnixStream::connect(&path).await {
        // After a package upgrade, the unit is newer than its process.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            kill(Pid::from_raw(pid.try_into()?), Signal::SIGHUP).context("cannot send SIGHUP")?;
            warn("until it is restarted, this server reports the result of a reload only in its log");
            return Ok(());
        }
        connected => connected.with_context(|| format!("cannot connect to {}", path.display()))?,
    };
    let mut response = String::new();
    let read = tokio::time::timeout(RESPONSE_MAX, stream.read_to_string(&mut response)).await;
    read.with_context(|| format!("the server has not finished the reload within {RESPONSE_MAX:?}"))??;
    ensure!(!response.is_empty(), "the server stopped during the reload");
    ensure!(response == APPLIED, "{response}");
    Ok(())
}

/// The router's settings, and a source of later ones.
pub fn router_settings(args: RouterArgs) -> Result<(Config, Option<SettingsSource>), Failure> {
    let config = service::router_config(&args)?;
    let is_file = has_file(&args.common);
    let source: SettingsSource =
        Arc::new(move || service::load_router(&args).map_err(|error| one_line(&error)));
    Ok((config, is_file.then_some(source)))
}

/// The node's settings, and a source of later ones for its embedded router.
pub fn node_settings(args: NodeArgs) -> Result<(NodeSettings, Option<SettingsSource>), Failure> {
    let settings = service::node_config(&args)?;
    let is_file = has_file(&args.common);
    let source: SettingsSource = Arc::new(move || {
        let router = service::load_node(&args).map_err(|error| one_line(&error))?.router;
        router.ok_or_else(|| "router.listen: turning the router off needs a restart".to_owned())
    });
    Ok((settings, is_file.then_some(source)))
}

/// A pipe cannot be read again.
pub(super) fn has_file(args: &ServiceArgs) -> bool {
    args.config.as_ref().is_some_and(|path| path.is_file())
}

pub(super) fn one_line(error: &Failure) -> String {
    error.to_string().replace("\n ", "")
}
