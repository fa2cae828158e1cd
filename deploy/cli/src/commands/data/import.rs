//! `borough import`: runs `borough_transfer::import` until it ends or a signal arrives.

use anyhow::Result;
use tokio_util::task::TaskTracker;

use crate::cli::ImportArgs;
use crate::shutdown;

pub async fn run(args: ImportArgs) -> Result<()> {
    borough_transfer::import::run(args, shutdown::on_signal(&TaskTracker::new())?).await
}
