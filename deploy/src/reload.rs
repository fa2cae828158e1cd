//! SIGHUP, and reading a router's configuration file again.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use borough_router::{Config, SettingsSource};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::cli::RouterArgs;
use crate::{service, text};

/// A changed file must stay the same for this long. Half of a file can be valid and grant more than all of it.
const SETTLE: Duration = Duration::from_millis(200);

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
    let path = args.common.config.clone().filter(|path| path.is_file());
    let content = path.as_ref().and_then(|path| text::read_file(path).ok());
    let config = service::router_config(&args)?;
    let Some((path, content)) = path.zip(content) else { return Ok((config, None)) };
    let last = Mutex::new((content, config.clone()));
    let source = move || {
        let read = || text::read_file(&path).map_err(|error| format!("{error:#}"));
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        let content = read()?;
        if content != last.0 {
            let config = service::load_router(&args).map_err(|error| error.to_string().replace("\n ", ""))?;
            std::thread::sleep(SETTLE);
            if read()? == content {
                *last = (content, config);
            }
        }
        Ok(last.1.clone())
    };
    Ok((config, Some(Arc::new(source))))
}
