//! `borough node` and `borough router`: settings, then the service until a signal.
//!
//! The modules below name their log targets, because `RUST_LOG` filters of released versions have no `service::`.

use std::cell::OnceCell;
use std::path::PathBuf;

use anyhow::Context as _;
use borough_node::RunError;
use tokio_util::task::TaskTracker;

use crate::cli::{NodeArgs, RouterArgs};
use crate::exit::{Failure, print};
use crate::process::die_with_parent;
use crate::settings::{self, Flag, Settings, Sources};
use crate::shutdown;

pub mod open_files;
pub mod reload;
mod systemd;
pub mod telemetry;

/// What a node is told by its flags, its environment and its file.
///
/// # Errors
/// Bad configuration, all faults at once.
pub fn node_config(args: &NodeArgs) -> Result<borough_node::Config, Failure> {
    follow(args.common.die_with_parent)?;
    let others = vec![settings::defaults::<borough_router::Config>()];
    let config = load(args.common.config.clone(), args.flags(), others)?;
    Ok(borough_node::Config { take_identity: args.take_identity, ..config })
}

/// Runs a node until it is told to end.
///
/// # Errors
/// A data directory that cannot be used, or whatever ended the node.
pub async fn node(config: borough_node::Config) -> Result<(), Failure> {
    let shutdown = shutdown::on_signal(&TaskTracker::new())?;
    borough_node::exit_on_panic();
    open_files::check_node_limit();
    let data_dir = config.data_dir.clone();
    let progress = borough_node::Progress::default();
    let ready = async || systemd::node_ready(&data_dir, &progress).await;
    let mut running = Box::pin(borough_node::run_with_progress(config, progress.clone(), shutdown.clone()));
    let node = async {
        if let Some(result) = shutdown.run_until_cancelled(&mut running).await {
            return result;
        }
        let Some(interrupted) = progress.get() else { return running.await };
        tracing::info!("stopping during the start: {interrupted}");
        // An engine cannot be interrupted while it opens, so the directory must stay locked until the process ends.
        std::mem::forget(running);
        Ok(())
    };
    systemd::notifying(node, ready, &shutdown).await.map_err(|error| match error {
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
    let others = vec![settings::defaults::<borough_node::Config>()];
    load(args.common.config.clone(), args.flags(), others)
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
    let running = OnceCell::<borough_router::Handle>::new();
    let ready = async || running.get().context("starting")?.ready().map_err(anyhow::Error::msg);
    let scheme = if config.tls.is_on() { "https" } else { "http" };
    let announce = |addr, handle| {
        running.get_or_init(|| handle);
        // Whoever started a router with nobody at its stdout does not want to know.
        let _unread = print(&format!("listening: {scheme}://{addr}\n"));
    };
    let router = Box::pin(borough_router::run_with_handle(config, source, shutdown.clone(), announce));
    systemd::notifying(router, ready, &shutdown).await.map_err(|error| match error {
        borough_router::RunError::Security(reason) => Failure::Security(reason),
        error => Failure::Failed(error.into()),
    })
}

fn follow(parent: Option<u32>) -> Result<(), Failure> {
    match parent {
        Some(parent) if !die_with_parent(parent) => Err(Failure::Failed(anyhow::anyhow!(
            "--die-with-parent: process {parent} is not the parent of this process"
        ))),
        Some(_) | None => Ok(()),
    }
}

fn load<T: Settings>(
    file: Option<PathBuf>,
    flags: Vec<Flag>,
    others: Vec<figment::value::Dict>,
) -> Result<T, Failure> {
    let environment = std::env::vars_os().collect();
    Ok(settings::load(&Sources { file, environment, others, flags })?)
}
