//! The promise while a node's certificate is about to expire, and after it has.

use std::path::Path;

use anyhow::Result;
use borough_proto::health::conditions::Kind;
use futures::future::try_join_all;

use super::Trial;

pub const KINDS: &[Kind] = &[Kind::CERTIFICATE_EXPIRING];
const DAY_NS: u64 = 86_400 * 1_000_000_000;

fn flags(dir: &Path, name: &str) -> [String; 3] {
    [("ca", "ca.crt".to_owned()), ("cert", format!("{name}.crt")), ("key", format!("{name}.key"))]
        .map(|(setting, file)| format!("--set=cluster-tls.{setting}={}", dir.join(file).display()))
}

/// Restarts all servers with TLS. The first node's certificate lasts for five days.
async fn require_tls(trial: &mut Trial<'_>) -> Result<()> {
    let (operator, dir) = (trial.operator(), trial.cluster.dir().join("certs"));
    for what in ["ca", "router", "node --days 5"] {
        operator.ok(&format!("cert {what} --dir {}", dir.display())).await?;
    }
    for extension in ["crt", "key"] {
        std::fs::rename(dir.join(format!("node.{extension}")), dir.join(format!("brief.{extension}")))?;
    }
    operator.ok(&format!("cert node --dir {}", dir.display())).await?;

    let cluster = &mut trial.cluster;
    cluster.router.kill()?;
    cluster.router.args.extend(flags(&dir, "router"));
    for (position, node) in cluster.nodes.iter_mut().enumerate() {
        node.kill()?;
        node.args.extend(flags(&dir, if position == 0 { "brief" } else { "node" }));
    }
    try_join_all(cluster.nodes.iter_mut().map(|node| node.launch())).await?;
    cluster.router.launch().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn an_expiring_and_an_expired_certificate() -> Result<()> {
    let mut untested = KINDS.to_vec();
    let mut trial = Trial::led_by_last(5, 5, &[], &mut untested).await?;
    Box::pin(require_tls(&mut trial)).await?;
    trial.holds(KINDS, 2..=2).await?;
    trial.recovers().await?;

    // Nodes take much longer to adopt a step of over a week.
    trial.set_clocks(6 * DAY_NS)?;
    trial.limited_by("node 1 has an expired or revoked certificate").await?;
    trial.survives(KINDS, 1..=1).await?;
    trial.finish()
}
