//! `borough node` and `borough router`: settings, then the service until a signal.

use std::path::PathBuf;

use borough_launch::process::die_with_parent;
use borough_node::{Environment, RunError};
use nix::sys::stat::{Mode, umask};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cli::{NodeArgs, RouterArgs};
use crate::exit::{Failure, print};
use crate::settings::{self, Flag, NodeSettings, Sources};
use crate::shutdown;

mod earlier_settings;
mod embedded;
pub mod open_files;
pub mod reload;
pub mod serve;
mod systemd;
pub mod telemetry;

/// What a node and its embedded router are told by their flags, their environment and their file.
///
/// # Errors
/// Bad configuration, all faults at once.
pub fn node_config(args: &NodeArgs) -> Result<NodeSettings, Failure> {
    follow(args.common.die_with_parent)?;
    load_node(args)
}

/// [`node_config`] without side effects, for reloads.
pub fn load_node(args: &NodeArgs) -> Result<NodeSettings, Failure> {
    let other = settings::defaults::<borough_router::Config>();
    let mut settings = settings::load_node(&sources(args.common.config.clone(), args.flags(), other))?;
    settings.node.take_identity = args.take_identity;
    Ok(settings)
}

/// Runs a node, and its router if it has one, until it is told to end. `source` has the router's later settings.
///
/// # Errors
/// A data directory that cannot be used, or whatever ended the node.
pub async fn node(
    settings: NodeSettings,
    source: Option<borough_router::SettingsSource>,
) -> Result<(), Failure> {
    let data_dir = settings.node.data_dir.clone();
    // The packaged units of both commands use one directory.
    if serve::directory::node_dir(&data_dir) != data_dir {
        return Err(Failure::DataDir(format!(
            "data directory {}: it belongs to `borough serve`; start it with that command, or choose another data-dir",
            data_dir.display()
        )));
    }
    // Where the data directory itself cannot be made private, new files in it still are.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    earlier_settings::compare(&settings);
    let NodeSettings { node: config, router, advertise, .. } = settings;
    if let Some(router) = router {
        return Box::pin(embedded::run(config, router, advertise, source, None)).await;
    }
    let shutdown = shutdown::on_signal(&TaskTracker::new())?;
    borough_node::exit_on_panic(None);
    open_files::check_node_limit();
    let progress = borough_node::Progress::default();
    let ready = async || systemd::node_ready(&data_dir, &progress).await;
    let environment = Environment { progress: progress.clone(), ..Environment::default() };
    let running = borough_node::run(config, environment, None, shutdown.clone());
    systemd::notifying(until_stopped(running, &progress, &shutdown), ready, &shutdown).await
}

/// Awaits a `running` node, but not if it is told to `stop` while it opens its data.
async fn until_stopped(
    mut running: impl Future<Output = Result<(), RunError>> + Unpin,
    progress: &borough_node::Progress,
    stop: &CancellationToken,
) -> Result<(), Failure> {
    let ended = stop.run_until_cancelled(&mut running).await;
    let result = match (ended, progress.get()) {
        (Some(result), _) => result,
        (None, None) => running.await,
        (None, Some(interrupted)) => {
            tracing::info!("stopping during the start: {interrupted}");
            // An engine cannot be interrupted while it opens, so the directory must stay locked until the process ends.
            std::mem::forget(running);
            Ok(())
        }
    };
    result.map_err(|error| match error {
        RunError::DataDir(_) | RunError::Refused(_) => Failure::DataDir(error.to_string()),
        RunError::Security(reason) => Failure::Security(reason),
        RunError::Config(_) | RunError::Listen { .. } | RunError::Failed(_) => Failure::Failed(error.into()),
    })
}

/// What a router is told by its flags, its environment and its file.
///
/// # Errors
/// Bad configuration, all faults at once.
pub fn router_config(args: &RouterArgs) -> Result<borough_router::Config, Failure> {
    follow(args.common.die_with_parent)?;
    load_router(args)
}

/// [`router_config`] without side effects, for reloads.
pub fn load_router(args: &RouterArgs) -> Result<borough_router::Config, Failure> {
    Ok(settings::load(&sources(args.common.config.clone(), args.flags(), settings::node_defaults()))?)
}

/// Runs a router until it is told to end.
///
/// # Errors
/// Whatever ended the router.
pub async fn router(
    config: borough_router::Config,
    source: Option<borough_router::SettingsSource>,
) -> Result<(), Failure> {
    let shutdown = shutdown::on_signal(&TaskTracker::new())?;
    let scheme = if config.tls.is_on() { "https" } else { "http" };
    let (addr, handle, serving) =
        borough_router::start(config, None, source, shutdown.clone()).map_err(router_failure)?;
    // Whoever started a router with nobody at its stdout does not want to know.
    let _unread = print(&format!("listening: {scheme}://{addr}\n"));
    let ready = async || handle.ready().map_err(anyhow::Error::msg);
    systemd::notifying(serving, ready, &shutdown).await.map_err(router_failure)
}

fn router_failure(error: borough_router::RunError) -> Failure {
    match error {
        borough_router::RunError::Security(reason) => Failure::Security(reason),
        error => Failure::Failed(error.into()),
    }
}

fn follow(parent: Option<u32>) -> Result<(), Failure> {
    match parent {
        Some(parent) if !die_with_parent(parent) => Err(Failure::Failed(anyhow::anyhow!(
            "--die-with-parent: process {parent} is not the parent of this process"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// `other` has the defaults of the other service.
fn sources(file: Option<PathBuf>, flags: Vec<Flag>, other: figment::value::Dict) -> Sources {
    Sources { file, environment: std::env::vars_os().collect(), others: vec![other], flags }
}
