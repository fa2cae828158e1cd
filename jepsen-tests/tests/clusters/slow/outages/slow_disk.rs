//! One of three nodes has fsyncs that outlast an election timeout and a router's attempt.

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::json;

use crate::slow::remedies::shown_everywhere;

async fn write(cluster: &Cluster) -> Result<()> {
    let (http, document) = (cluster.http(), json!({}));
    let writing = until(HEAL_LIMIT, "a write", || async {
        let answer = http.put("/v1/users/1", &document).send().await?;
        ensure!(answer.status < 300, "{answer}");
        Ok(())
    });
    Box::pin(writing).await.with_context(|| cluster.logs(20))
}

/// Waits until another node than `former` leads the shard, and returns it.
async fn successor(cluster: &Cluster, former: u64) -> Result<u64> {
    let waiting = until(HEAL_LIMIT, "another leader", || async {
        let leader = cluster.status().await?.shards.first().and_then(|shard| shard.leader);
        leader.filter(|&leader| leader != former).context("there is none")
    });
    Box::pin(waiting).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_leader_hands_over_and_then_helps_to_replace_its_successor() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let mut cluster = Cluster::start(Options { shards: 1, preload, ..Options::default() }).await?;
    let slow = successor(&cluster, 0).await?;
    cluster.node_mut(slow)?.shim()?.set(Word::SyncDelayMs, 2200)?;
    write(&cluster).await?;
    Box::pin(shown_everywhere(&cluster, Kind::DISK_SLOW)).await?;
    let leader = successor(&cluster, slow).await?;
    write(&cluster).await?;
    cluster.node_mut(leader)?.kill()?;
    write(&cluster).await?;
    cluster.node_mut(slow)?.shim()?.set(Word::SyncDelayMs, 0)
}
