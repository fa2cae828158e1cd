//! Announces a slow start in the log and to the cluster, which then holds back repairs.
//!
//! A node that keeps crashing must be replaced however well each start advances. The file `starts` therefore counts
//! the starts since the node last ran properly, and only the first few are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_net::exchange::channel::ChannelSettings;
use borough_net::listen::LogThrottle;
use borough_node_storage::identity::DataDir;
use borough_proto::rest::http_api::StartProgress;
use borough_proto::wire;
use borough_proto::wire::starts_client::StartsClient;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;

use super::open::Checked;
use crate::base::config::Config;
use crate::base::opening::{Io, Progress};
use crate::cluster::fencing::probe;

/// A quicker start is not announced at all.
const REPORT_EVERY: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const FILE: &str = "starts";
const STARTS_MAX: u32 = 3;

/// Announces `progress` until the directory is open or the guard is dropped. A simulation must not `sample_io`.
pub(super) fn start(
    config: &Config,
    dir: &DataDir,
    checked: &Checked,
    progress: Progress,
    sample_io: bool,
) -> DropGuard {
    let mut reporter = Reporter::new(config, checked).filter(|_| count_start(dir));
    let sample = move |progress: &Progress| {
        if let Some(io) = sample_io.then(Io::of_process).flatten() {
            progress.sample(io);
        }
    };
    sample(&progress);
    let stop = CancellationToken::new();
    TaskTracker::new().spawn(stop.clone().run_until_cancelled_owned(async move {
        let mut log = LogThrottle::default();
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            sample(&progress);
            let Some(now) = progress.get() else { return };
            if log.record().is_some() {
                tracing::info!("starting: {now}");
            }
            if let Some(reporter) = &mut reporter {
                Box::pin(reporter.send(now)).await;
            }
        }
    }));
    stop.drop_guard()
}

/// Returns whether this start may hold back repairs.
fn count_start(dir: &DataDir) -> bool {
    let stored = dir.read(FILE).ok().flatten().and_then(|bytes| String::from_utf8(bytes).ok());
    let failed: u32 = stored.and_then(|text| text.parse().ok()).unwrap_or(0);
    if failed >= STARTS_MAX {
        tracing::warn!(
            "the last {failed} starts were interrupted or soon ended in a crash, so the cluster does not wait for this one"
        );
        return false;
    }
    let counted = dir.write(FILE, (failed + 1).to_string().as_bytes());
    counted.inspect_err(|error| tracing::warn!(%error, "the cluster does not wait for this start")).is_ok()
}

/// Records that the node has run properly.
pub(super) fn forget_starts(dir: &DataDir) {
    if let Err(error) = dir.keeper().remove(&dir.path().join(FILE))
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "failed to remove the file `{FILE}`");
    }
}

struct Reporter {
    report: wire::StartReport,
    settings: ChannelSettings,
    /// By address.
    peers: BTreeMap<String, Channel>,
}

impl Reporter {
    /// `None` for a directory that has not joined a cluster.
    fn new(config: &Config, checked: &Checked) -> Option<Self> {
        let identity = checked.identity.as_ref()?;
        let report = wire::StartReport {
            cluster_id: identity.cluster_id.clone(),
            node: identity.node.get(),
            addr: config.own_address(),
            runs: checked.lineage.to_string(),
            progress: String::new(),
        };
        let mut reporter = Self { report, settings: checked.channel, peers: BTreeMap::new() };
        reporter.add_peers(probe::start_addresses(&checked.stored, identity.node, &config.join));
        Some(reporter)
    }

    fn add_peers(&mut self, addresses: BTreeSet<String>) {
        for addr in addresses {
            if addr != self.report.addr
                && !self.peers.contains_key(&addr)
                && let Ok(channel) = self.settings.lazy(&addr)
            {
                self.peers.insert(addr, channel);
            }
        }
    }

    /// Failures are ignored: peers may be down, or starting too.
    async fn send(&mut self, mut progress: StartProgress) {
        progress.node = self.report.node;
        self.report.progress = serde_json::to_string(&progress).unwrap_or_default();
        let mut calls = Vec::new();
        for channel in self.peers.values() {
            let (mut client, report) = (StartsClient::new(channel.clone()), self.report.clone());
            calls.push(tokio::time::timeout(REPORT_TIMEOUT, async move { client.report(report).await }));
        }
        let replies = futures::future::join_all(calls).await.into_iter().flatten().flatten();
        self.add_peers(replies.flat_map(|reply| reply.into_inner().meta).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_starts_in_a_row_hold_back_repairs() {
        let temp = tempfile::tempdir().unwrap();
        let start = || count_start(&DataDir::open(temp.path()).unwrap());
        assert_eq!([(); 5].map(|()| start()), [true, true, true, false, false]);
        forget_starts(&DataDir::open(temp.path()).unwrap());
        assert!(start());
    }
}
