//! Reports readiness to systemd (`Type=notify`), so that `systemctl restart` returns once `/readyz` succeeds.

use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use borough_launch::local_cluster::read_runtime;
use borough_launch::plain_http::Http;
use tokio_util::sync::CancellationToken;

const POLL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each progress of a start moves a finite `TimeoutStartSec=` to ten minutes from now.
const EXTEND_USEC: u32 = 600_000_000;
const PROGRESS_RECENT_MS: u64 = 2000;

/// Runs `service`. Under systemd, the error of `ready` is the unit's status until it first succeeds.
pub async fn notifying<T>(
    service: impl Future<Output = T>,
    ready: impl AsyncFn() -> Result<()>,
    shutdown: &CancellationToken,
) -> T {
    let report = async {
        shutdown.run_until_cancelled(report_ready(ready)).await;
        shutdown.cancelled().await;
        send("STOPPING=1\nSTATUS=stopping\n");
        std::future::pending().await
    };
    tokio::select! {
        biased;
        never = report, if std::env::var_os("NOTIFY_SOCKET").is_some() => never,
        result = service => result,
    }
}

async fn report_ready(ready: impl AsyncFn() -> Result<()>) {
    let mut reported = String::new();
    while let Err(error) = ready().await {
        let status = error.root_cause().to_string().replace('\n', " ");
        if status != reported {
            send(&format!("STATUS={status}\n"));
            // This status changes whenever the node makes progress, so systemd keeps waiting only while it does.
            if status.contains(borough_node::node::readiness::CATCHING_UP) {
                send(&format!("EXTEND_TIMEOUT_USEC={EXTEND_USEC}\n"));
            }
            reported = status;
        }
        tokio::time::sleep(POLL).await;
    }
    send("READY=1\nSTATUS=ready\n");
}

/// See sd_notify(3).
fn send(message: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match name.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&name),
    };
    let sent =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Asks `/readyz` of the node that runs in this process, once it has opened its data directory.
pub async fn node_ready(data_dir: &Path, progress: &borough_node::Progress) -> Result<()> {
    if let Some(progress) = progress.get() {
        if progress.stalled_ms < PROGRESS_RECENT_MS {
            send(&format!("EXTEND_TIMEOUT_USEC={EXTEND_USEC}\n"));
        }
        bail!("starting: {progress}");
    }
    let runtime = read_runtime(data_dir).filter(|runtime| runtime.pid == std::process::id());
    let admin = runtime.context("opening the data directory")?.admin;
    Http::new().get(&format!("http://{admin}/readyz"), PROBE_TIMEOUT).await.map(drop)
}
