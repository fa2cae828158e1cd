//! Lets Ctrl-C and `docker stop` end a command that runs as a container's first process.
//!
//! The kernel does not deliver a signal to PID 1 unless the process has a handler for it.

use anyhow::{Context, Result};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// As PID 1, exits on SIGINT or SIGTERM with the status that a shell would report, until the returned
/// tasks are dropped. They run on worker threads, so the command may block on its input or output.
pub fn exit_on_signal() -> Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    if std::process::id() == 1 {
        for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
            let mut signals = signal(kind).context("cannot install a signal handler")?;
            tasks.spawn(async move {
                if signals.recv().await.is_some() {
                    std::process::exit(128 + kind.as_raw_value());
                }
            });
        }
    }
    Ok(tasks)
}
