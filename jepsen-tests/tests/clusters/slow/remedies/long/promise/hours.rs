//! The promise under the conditions that take hours to arise, with clocks that skip those hours.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::replicas::lists;
use jepsen_tests::cluster::{HEAL_LIMIT, Node};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::json;

use super::Trial;
use crate::slow::remedies::long::skip;

pub const KINDS: &[Kind] = &[Kind::OPERATION_STUCK, Kind::SCRUB_OVERDUE, Kind::DISK_FILLING];
const WEEK_MS: u64 = 7 * 24 * 3_600_000;
const STUCK_AFTER_NS: u64 = 7 * 3600 * 1_000_000_000;

/// Restarts the first node with a week-old comparison. Only a leader begins the next one, so it stays overdue.
async fn miss_comparisons(trial: &mut Trial<'_>) -> Result<()> {
    let then_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())? - WEEK_MS;
    let replicas = lists(&trial.cluster, false).await?.into_iter().flat_map(|(_, list)| list.replicas);
    let times: BTreeMap<_, _> = replicas.map(|found| (found.replica, then_ms)).collect();
    let node = trial.first()?;
    node.terminate().await?;
    std::fs::write(node.data_dir.join("compared.json"), serde_json::to_vec(&times)?)?;
    node.launch().await?;
    node.wait_ready().await
}

/// Takes most of the free space in two hours. Returns by how many nanoseconds that leaves the node's clock ahead.
async fn fill_disk(node: &Node) -> Result<u64> {
    node.shim()?.set(Word::FreeBytes, 1 << 30)?;
    skip(node.shim()?, Duration::from_secs(2 * 3600))?;
    let seconds = until(HEAL_LIMIT, "the other clocks to outvote it", || async {
        let offset = node.metric("borough_clock_offset_seconds").await?;
        offset.filter(|&seconds| seconds > 3600.0).with_context(|| format!("{offset:?}"))
    });
    Ok(Duration::from_secs_f64(Box::pin(seconds).await?).as_nanos().try_into()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn a_stuck_build_an_overdue_scrub_and_a_filling_disk() -> Result<()> {
    let mut untested = KINDS.to_vec();
    let mut trial =
        Trial::led_by_last(3, 3, &[("BOROUGH_LOG__FLUSH_DEADLINE", "1000h")], &mut untested).await?;
    let http = trial.cluster.http();
    for path in ["/v1/users/1", "/v1/users/2"] {
        http.put(path, &json!({"email": "same"})).expect(201).await?;
    }
    let unique = json!({"fields": [{"field": "email"}], "unique": true});
    http.put("/admin/v1/collections/users/indexes/main", &unique).expect(202).await?;

    // The restart begins the disk's trend with this.
    trial.first()?.shim()?.set(Word::FreeBytes, 20 << 30)?;
    Box::pin(miss_comparisons(&mut trial)).await?;
    trial.promised(&[Kind::SCRUB_OVERDUE], 1..=1).await?;
    let ahead_ns = fill_disk(trial.first()?).await?;
    trial.set_clocks(STUCK_AFTER_NS)?;
    trial.first()?.shim()?.set(Word::WallOffsetNs, STUCK_AFTER_NS.wrapping_sub(ahead_ns))?;
    trial.survives(KINDS, 1..=1).await?;
    trial.finish()
}
