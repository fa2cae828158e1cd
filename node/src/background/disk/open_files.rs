//! Notices when the process nears its limit on open files. fjall keeps every table open, so they grow with the data.

use std::sync::Arc;
use std::time::Duration;

use borough_net::metrics::recorder;
use borough_proto::health::diagnostics::OpenFiles;

use crate::node::Node;

/// The rest leaves room for compactions and new replicas until an operator has raised the limit.
const USED_PERCENT_MAX: u64 = 75;
const COUNT_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(node: Arc<Node>) {
    loop {
        let (open, limit) =
            crate::base::blocking::run(recorder::open_files).await.ok().flatten().unwrap_or_default();
        // Before Linux 6.2, counting takes time for each file.
        let pause = COUNT_EVERY * u32::try_from(1 + open / 10_000).unwrap_or(u32::MAX);
        let is_near = open.saturating_mul(100) > limit.saturating_mul(USED_PERCENT_MAX);
        *node.reports.open_files.lock() = is_near.then_some(OpenFiles { open, limit });
        if node.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
            return;
        }
    }
}
