//! `borough sink run`.

use borough_sink::{Config, Sinks};
use tokio_util::task::TaskTracker;

use crate::cli::SinkCommand;
use crate::commands::client;
use crate::exit::Failure;
use crate::shutdown;

/// Delivers events until SIGTERM or SIGINT.
///
/// # Errors
/// When the file is invalid, or a subscription cannot be used.
pub async fn run(SinkCommand::Run { config, target }: SinkCommand) -> Result<(), Failure> {
    let sinks = Config::load(&config).and_then(|config| Sinks::new(&config)).map_err(Failure::SinkConfig)?;
    let tasks = TaskTracker::new();
    Ok(sinks.run(&client(&target)?, &shutdown::on_signal(&tasks)?).await?)
}
