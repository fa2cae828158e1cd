//! SIGHUP, and reading a router's configuration file again.

use std::sync::Arc;

use anyhow::{Context, Result};
use borough_router::{Config, SettingsSource};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::cli::RouterArgs;
use crate::service;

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

/// The router's settings, and a source of later ones. A pipe cannot be read again, so it has none.
pub fn router_settings(args: RouterArgs) -> Result<(Config, Option<SettingsSource>), crate::exit::Failure> {
    let config = service::router_config(&args)?;
    if !args.common.config.as_ref().is_some_and(|path| path.is_file()) {
        return Ok((config, None));
    }
    let source = move || service::load_router(&args).map_err(|error| error.to_string().replace("\n ", ""));
    Ok((config, Some(Arc::new(source))))
}
