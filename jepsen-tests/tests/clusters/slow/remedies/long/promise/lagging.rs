//! The promise while a running node is far behind, in applying its log or in receiving a snapshot.

use anyhow::{Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use serde_json::json;

use super::Trial;

pub const APPLY: &[Kind] = &[Kind::SHARDS_BEHIND];
pub const COPY: &[Kind] = &[Kind::COPY_RESTARTED];

/// Four healthy replicas are not enough, because the fifth could be elected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn a_node_that_does_not_apply() -> Result<()> {
    let mut untested = APPLY.to_vec();
    // The pipe holds one of the threads.
    let mut trial = Trial::led_by_last(4, 5, &[("BOROUGH_THREADS", "4")], &mut untested).await?;
    let points = trial.first()?.data_dir.join("crash-points");
    std::fs::create_dir_all(&points)?;
    nix::unistd::mkfifo(&points.join("members-applied.pipe"), Mode::S_IRWXU)?;
    Box::pin(trial.cluster.add_node()).await?;
    trial.limited_by("a node applies writes too slowly").await?;
    trial.survives(APPLY, 0..=0).await?;
    trial.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn a_voter_that_receives_a_snapshot() -> Result<()> {
    let mut untested = COPY.to_vec();
    let settings =
        [("BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND", "65536"), ("BOROUGH_LOG__PURGE_AFTER_BYTES", "65536")];
    let mut trial = Trial::led_by_last(5, 5, &settings, &mut untested).await?;
    // A node that restarts is in doubt anyway.
    trial.first()?.signal(Signal::SIGSTOP)?;
    let (http, large) = (trial.cluster.http(), json!({"text": "x".repeat(1_000_000)}));
    for id in 0..12 {
        let writing = until(HEAL_LIMIT, "a write", || async {
            let answer = http.put(&format!("/v1/users/{id}"), &large).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(())
        });
        Box::pin(writing).await?;
    }
    trial.promised(&[Kind::NODE_DOWN], 1..=1).await?;
    trial.first()?.signal(Signal::SIGCONT)?;
    trial.limited_by("node 1 is catching up").await?;
    // The next leader sends another snapshot.
    trial.holds(&[], 1..=1).await?;
    trial.survives(COPY, 1..=1).await?;
    trial.finish()
}
