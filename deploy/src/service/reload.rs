//! SIGHUP, and reading the configuration file of a router, separate or embedded, again.

use std::sync::Arc;

use anyhow::{Context, Result};
use borough_router::{Config, SettingsSource};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::cli::{NodeArgs, RouterArgs, ServiceArgs};
use crate::exit::Failure;
use crate::service;
use crate::settings::NodeSettings;

/// Requests a reload at each SIGHUP, until the result is dropped.
pub fn on_hangup() -> Result<JoinSet<()>> {
    let mut hangups = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
    let mut task = JoinSet::new();
    task.spawn(async move {
        while hangups.recv().await.is_some() {
            borough_proto::reload::request();
        }
    });
    Ok(task)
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
fn has_file(args: &ServiceArgs) -> bool {
    args.config.as_ref().is_some_and(|path| path.is_file())
}

fn one_line(error: &Failure) -> String {
    error.to_string().replace("\n ", "")
}
