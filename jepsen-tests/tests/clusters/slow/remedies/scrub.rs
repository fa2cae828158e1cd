//! A scrub that a restart interrupts, and that cannot compare a replica.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::lists;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;

use super::{Operator, shown_everywhere};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// The cluster has one node. It stops with one replica left to compare, and starts on a full disk, which prevents that.
pub async fn overdue(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let (_, list) = lists(cluster, false).await?.pop().context("no node")?;
    let now_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
    let mut times: BTreeMap<_, _> = list.replicas.iter().map(|found| (found.replica, now_ms)).collect();
    let left = list.replicas.last().context("no replica")?.replica;
    times.insert(left, now_ms - WEEK_MS);
    let node = cluster.node_mut(1)?;
    let file = node.data_dir.join("compared.json");
    node.terminate().await?;
    std::fs::write(&file, serde_json::to_vec(&times)?)?;
    node.shim()?.set(Word::FreeBytes, 200 << 20)?;
    node.launch().await?;

    let fix = operator.finds("not compared with its peers for 7 days").await?.fix;
    ensure!(fix.starts_with("free disk space"), "{fix}");
    shown_everywhere(cluster, Kind::SCRUB_OVERDUE).await?;
    let node = &*cluster.node_mut(1)?;
    ensure!(node.metric("borough_scrub_age_seconds").await? > Some(600_000.0));
    node.shim()?.set(Word::FreeBytes, 0)?;
    operator.passes("integrity").await?;
    times.remove(&left);
    until(HEAL_LIMIT, "only that replica's time to advance", || async {
        let mut recorded: BTreeMap<u64, u64> = serde_json::from_slice(&std::fs::read(&file)?)?;
        ensure!(recorded.remove(&left) > Some(now_ms));
        check_eq!(&recorded, &times);
        Ok(())
    })
    .await
}
