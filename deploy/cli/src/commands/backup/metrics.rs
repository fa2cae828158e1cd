//! The `/metrics` pages of `borough backup run` and `borough standby run`.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result};
use borough_backup::Event;
use borough_net::listen::{Listener, pages};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub struct Metrics(Arc<Values>);

#[derive(Default)]
struct Values {
    last_cut_seconds: AtomicU64,
    cuts: AtomicU64,
    full: AtomicU64,
    failures: AtomicU64,
    records: AtomicU64,
    bytes: AtomicU64,
}

impl Metrics {
    pub fn record(&self, event: &Event) {
        if let Event::Records(count) = event {
            self.0.records.fetch_add(*count as u64, Relaxed);
        } else if let Event::Cut(cut) = event {
            self.0.last_cut_seconds.store(cut.time_ms / 1000, Relaxed);
            self.0.cuts.fetch_add(1, Relaxed);
            self.0.full.fetch_add(cut.full.into(), Relaxed);
            self.0.bytes.fetch_add(cut.bytes, Relaxed);
        }
    }

    pub fn record_failure(&self) {
        self.0.failures.fetch_add(1, Relaxed);
    }

    pub fn serve(&self, addr: SocketAddr, tasks: &TaskTracker) -> Result<SocketAddr> {
        let values = Arc::clone(&self.0);
        serve(addr, tasks, move || values.render())
    }
}

/// Serves until the runtime ends. Returns the bound address.
pub fn serve(
    addr: SocketAddr,
    tasks: &TaskTracker,
    render: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> Result<SocketAddr> {
    let listener = Listener::bind(addr).with_context(|| format!("cannot listen on {addr}"))?;
    let (bound, page) = (listener.local_addr(), axum::routing::get(move || std::future::ready(render())));
    let routes = axum::Router::new().route("/metrics", page);
    tasks.spawn(pages::serve("metrics", listener, routes, CancellationToken::new()));
    Ok(bound)
}

pub fn metric(name: &str, kind: &str, help: &str, value: impl Display) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
}

impl Values {
    fn render(&self) -> String {
        let metrics = [
            (
                "last_cut_timestamp_seconds",
                "gauge",
                &self.last_cut_seconds,
                "Unix time of the last stored backup",
            ),
            ("cuts_total", "counter", &self.cuts, "Backups stored"),
            ("full_total", "counter", &self.full, "Full backups finished"),
            ("failures_total", "counter", &self.failures, "Runs that failed"),
            ("records_total", "counter", &self.records, "Records read from the cluster"),
            ("bytes_total", "counter", &self.bytes, "Compressed bytes in the stored backups"),
        ];
        let lines = metrics.map(|(name, kind, value, help)| {
            metric(&format!("borough_backup_{name}"), kind, help, value.load(Relaxed))
        });
        lines.concat()
    }
}
