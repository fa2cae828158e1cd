//! A split of a shard that gains replicas meanwhile.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::reshard;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{COPY_RATE, env};

const DOCUMENTS: usize = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_never_leaves_documents_with_fewer_replicas() -> Result<()> {
    // Copies that give way might get a sixteenth of this rate.
    let env = env(&[(COPY_RATE, "65536"), ("BOROUGH_LIMITS__SNAPSHOTS_GIVE_WAY", "false")]);
    let options = Options { nodes: 1, shards: 1, env, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let http = &cluster.http();
    for id in 0..DOCUMENTS {
        http.put(&format!("/v1/users/{id}"), &json!({"text": "x".repeat(20_000)})).expect(201).await?;
    }
    let split = reshard::start(http, 0, false).await?;
    reshard::control(http, &split, "pause").await?;
    cluster.add_node().await?;
    cluster.add_node().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;

    reshard::wait_for(http, &split, "failed").await?;
    let failed = http.get(&format!("/admin/v1/operations/{split}")).expect(200).await?;
    ensure!(failed.to_string().contains("would have only 1"), "{failed}");

    let shards = until(HEAL_LIMIT, "the split to start again by itself, and end", || async {
        let shards = cluster.status().await?.shards;
        ensure!(shards.len() == 2, "{shards:?}");
        Ok(shards)
    })
    .await?;
    ensure!(shards.iter().all(|shard| shard.replicas.len() == 3), "{shards:?}");
    check_eq!(http.get("/v1/users:count").expect(200).await?.json()?["count"], DOCUMENTS);
    Ok(())
}
