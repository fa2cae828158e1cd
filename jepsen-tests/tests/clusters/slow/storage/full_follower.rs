//! A shard stays readable when its leader dies while one follower is full and has missed writes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::wait::until;
use serde_json::json;

const DOCUMENTS: usize = 40;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_follower_does_not_block_reads_under_a_new_leader() -> anyhow::Result<()> {
    // The missed writes are purged from the log, so the follower cannot catch up without a snapshot.
    let env = vec![("BOROUGH_LOG__PURGE_AFTER_BYTES".to_owned(), "65536".to_owned())];
    let mut cluster = Cluster::start(Options { shards: 1, env, ..Options::default() }).await?;
    let leader = cluster.status().await?.shards[0].leader.context("no leader")?;
    let (full, survivor) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let seeds = [cluster.node_mut(survivor)?.addr.clone()];
    let name = cluster.node_mut(full)?.name().to_owned();
    cluster.node_mut(full)?.kill()?;

    let http = cluster.http();
    let document = json!({ "text": "x".repeat(10_000) });
    for number in 0..DOCUMENTS {
        http.put(&format!("/v1/users/{number}"), &document).expect(201).await?;
    }
    let limit = [("BOROUGH_LIMITS__DISK_FREE_BYTES_MIN".to_owned(), (1_u64 << 60).to_string())];
    let full = Node::start(cluster.dir(), &name, &seeds, &limit).await?;
    until(HEAL_LIMIT, "the full follower refuses a snapshot", || async {
        let logs = cluster.logs(200);
        ensure!(logs.contains("the disk is full"), "{logs}");
        Ok(())
    })
    .await?;

    cluster.node_mut(leader)?.kill()?;
    let path = format!("/v1/users/{}", DOCUMENTS - 1);
    let found = until(Duration::from_secs(30), "the shard is readable", || http.document(&path)).await?;
    check_eq!(&found.context("not found")?["text"], &document["text"]);
    drop(full);
    Ok(())
}
