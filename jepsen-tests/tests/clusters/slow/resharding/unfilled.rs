//! Stale reads from a replica that has seen a split commit, but has not received the new shard's documents.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::reshard;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{COPY_RATE, env};

const DOCUMENTS: usize = 16;

/// A full disk keeps the third node's replicas from being filled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_of_any_age_is_never_served_by_an_unfilled_replica() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let options = Options { shards: 1, env: env(&[(COPY_RATE, "65536")]), preload, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let http = &cluster.http();
    for id in 0..DOCUMENTS {
        http.put(&format!("/v1/users/{id}"), &json!({"text": "x".repeat(20_000)})).expect(201).await?;
    }
    let split = reshard::start(http, 0, false).await?;
    reshard::control(http, &split, "pause").await?;
    let behind = &cluster.nodes[2];
    behind.shim()?.set(Word::FreeBytes, 200 << 20)?;
    until(HEAL_LIMIT, "the disk to be full", || async {
        check_eq!(behind.metric("borough_disk_full").await?, Some(1.0));
        Ok(())
    })
    .await?;
    http.put("/v1/users/late", &json!({})).header("borough-timeout-ms", "60000").expect(201).await?;
    reshard::wait_for(http, &split, "done").await?;

    let read = |path: &str| http.get(path).header("cache-control", "max-stale");
    for id in (0..DOCUMENTS).cycle().take(3 * DOCUMENTS) {
        read(&format!("/v1/users/{id}")).expect(200).await?;
    }
    cluster.nodes[..2].iter_mut().try_for_each(|node| node.kill())?;
    for path in ["/v1/users/late", "/v1/users/0", "/v1/users"] {
        let answer = read(path).header("borough-timeout-ms", "500").send().await?;
        ensure!(answer.status > 500, "{path}: {answer}");
    }
    cluster.nodes[2].shim()?.set(Word::FreeBytes, 0)?;
    cluster.nodes[0].launch().await?;
    until(HEAL_LIMIT, "a write that needs the third node", || {
        http.put("/v1/users/late", &json!({})).expect(200)
    })
    .await?;
    cluster.nodes[0].kill()?;
    until(HEAL_LIMIT, "the filled replica to serve", || read("/v1/users/late").expect(200)).await.map(drop)
}
