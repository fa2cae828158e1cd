//! One shard that outgrows the usual limit, at a small scale.

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::lists;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{count, env, shards};
use crate::slow::remedies::{Operator, shown_everywhere};

const MB: u64 = 1_000_000;

/// Writes documents of 100 kB.
async fn write(cluster: &Cluster, ids: std::ops::Range<u64>) -> Result<()> {
    let (http, document) = (cluster.http(), json!({"text": "x".repeat(100_000)}));
    for id in ids {
        until(HEAL_LIMIT, "a write", || async {
            let answer = http.put(&format!("/v1/users/{id}"), &document).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn caught_up(cluster: &Cluster) -> Result<()> {
    until(HEAL_LIMIT, "every follower to catch up", || async {
        let all = lists(cluster, false).await?.into_iter().flat_map(|(_, list)| list.replicas);
        let applied: Vec<_> = all.filter(|it| it.shard.is_some()).map(|it| it.applied_index).collect();
        ensure!(applied.len() == 3 && applied.iter().all(|&index| index == applied[0]), "{applied:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_shard_stays_until_its_copy_would_soon_not_fit() -> Result<()> {
    let env = env(&[
        ("BOROUGH_ENGINE", "fjall"),
        ("BOROUGH_PLACEMENT__SETTLE", "200ms"),
        ("BOROUGH_PLACEMENT__SPLIT_BYTES", "4000000"),
        ("BOROUGH_PLACEMENT__FIRST_SPLIT_BYTES", "16000000"),
        ("BOROUGH_LIMITS__DISK_FREE_BYTES_MIN", "1048576"),
    ]);
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let options =
        Options { nodes: 1, replicas: 1, shards: 1, start_small: true, env, preload, ..Options::default() };
    let cluster = Box::pin(Cluster::start(options)).await?;
    let (http, operator) = (cluster.http(), Operator::at(cluster.router.http.base()));
    let leave_free = |bytes| cluster.nodes[0].shim()?.set(Word::FreeBytes, bytes);
    // A copy of these needs 10 MB.
    write(&cluster, 0..50).await?;

    leave_free(18 * MB)?;
    operator.finds("will split before it has 15.26 MiB").await?;
    shown_everywhere(&cluster, Kind::SPLIT_LACKS_ROOM).await?;
    check_eq!(shards(&http).await?, [0]);

    leave_free(12 * MB)?;
    until(HEAL_LIMIT, "an early split", || async {
        let shards = cluster.status().await?.shards;
        check_eq!(shards.len(), 2);
        // The merge below is judged by the reported sizes, and the latest report may be from the middle of the copy.
        let bytes: u64 = shards.iter().map(|shard| shard.bytes).sum();
        ensure!(bytes >= 5 * MB, "only {bytes} bytes are reported");
        Ok(())
    })
    .await?;
    check_eq!(count(&http, "users", "").await?, 50);
    let (code, _, said) = operator.run("cluster merge --to 1").await?;
    ensure!(code == Some(1) && said.contains("splits above 976.56 KiB on disks this full"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_away_briefly_needs_no_snapshot() -> Result<()> {
    // The only shard's log is purged above 512 KiB.
    let env = env(&[("BOROUGH_ENGINE", "fjall"), ("BOROUGH_LOG__PURGE_AFTER_BYTES", "65536")]);
    let options = Options { nodes: 3, replicas: 3, shards: 1, start_small: true, env, ..Options::default() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    // A sixteenth of these is more than the follower will miss.
    write(&cluster, 0..200).await?;
    caught_up(&cluster).await?;
    let leader = cluster.status().await?.shards[0].leader.context("no leader")?;
    let meta_leader = cluster.meta_leader().await?;
    let follower = (1..=3).find(|id| ![leader, meta_leader].contains(id)).context("no follower")?;
    let sent = |cluster: &Cluster| cluster.logs(100_000).matches("snapshot installed group=g1 ").count();
    let before = sent(&cluster);

    cluster.node_mut(follower)?.kill()?;
    write(&cluster, 200..211).await?;
    cluster.node_mut(follower)?.launch().await?;
    caught_up(&cluster).await?;
    check_eq!(sent(&cluster), before);
    Ok(())
}
