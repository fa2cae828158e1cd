//! Writes by filter whose steps are repeated across splits, merges and the death of leaders.

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::SORT_BYTES_MAX;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, indexes, reshard};
use jepsen_tests::http::Http;
use serde_json::json;

use super::{one_shard, shards};
use crate::api::indexes::many::{Job, matches};

/// Creates `items`, with an index on `n`, which counts from 0.
async fn fill(http: &Http, count: u64, sort: &str) -> Result<()> {
    http.create_collection("items", &json!({"sortKey": true})).await?;
    let index = json!({"fields": [{"field": "n", "type": "number"}], "scope": "collection"});
    indexes::create(http, "items", "byNumber", &index).await?;
    let put = |n: u64| json!({"put": {"id": n.to_string(), "sort": sort, "document": {"n": n}}});
    for writes in (0..count).map(put).collect::<Vec<_>>().chunks(100) {
        http.post("/v1/items:batchWrite", &json!({"writes": writes})).expect(200).await?;
    }
    Ok(())
}

fn raise(http: &Http) -> Job<'_> {
    Job::new(http, "items", json!({"filter": "n >= 0", "update": {"add": {"n": 100_000}}}))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_document_changes_twice_across_splits_and_kills() -> Result<()> {
    let mut cluster = Box::pin(Cluster::start(Options { shards: 1, ..Options::failover() })).await?;
    let http = &cluster.http();
    fill(http, 2100, "a").await?;
    let mut job = raise(http).begun().await?;
    // The first step is applied before the split and repeated after it. The second has batches that span the split.
    job.request().send().await?;
    reshard::run(http, 0, false).await?;
    check_eq!(job.step().await?, Ok(()));
    for _ in 0..2 {
        let status = cluster.wait_whole(HEAL_LIMIT).await?;
        let leader = status.shards.first().and_then(|shard| shard.leader).context("no leader")?;
        let node = cluster.node_mut(leader)?;
        let kill = async {
            tokio::task::yield_now().await;
            node.kill()
        };
        let (_lost, killed) = tokio::join!(job.request().send(), kill);
        killed?;
        check_eq!(job.step().await?, Ok(()));
        node.launch().await?;
    }
    check_eq!(job.finish().await?, 2100);
    check_eq!(matches(http, "items", "n >= 100000 AND n < 102100").await?, 2100);

    cluster.wait_whole(HEAL_LIMIT).await?;
    let job = Job::new(http, "items", json!({"filter": "n >= 100100"})).begun().await?;
    job.request().send().await?;
    reshard::run(http, shards(http).await?[0], true).await?;
    check_eq!(job.finish().await?, 2000);
    check_eq!(matches(http, "items", "n >= 0").await?, 100);
    indexes::verify(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matches_that_exceed_a_window_change_once() -> Result<()> {
    const COUNT: u64 = 9100;
    let cluster = one_shard(1, &[]).await?;
    let http = &cluster.http();
    fill(http, COUNT, &"s".repeat(SORT_BYTES_MAX)).await?;
    let mut job = raise(http).begun().await?;
    ensure!(job.steps.len() < 7, "the first window has {} steps", job.steps.len());
    while job.count == 0 {
        check_eq!(job.step().await?, Ok(()));
    }
    reshard::run(http, 0, false).await?;
    while !job.steps.is_empty() {
        check_eq!(job.step().await?, Ok(()));
    }
    check_eq!(job.count, COUNT);
    check_eq!(matches(http, "items", "n >= 100000 AND n < 200000").await?, COUNT);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_spans_a_split_ends_early_in_both_shards() -> Result<()> {
    let cluster = one_shard(1, &[]).await?;
    let http = &cluster.http();
    fill(http, 40, "a").await?;
    let grow = json!({"scan": true, "update": {"set": {"text": "x".repeat(100 << 10)}}});
    check_eq!(Job::new(http, "items", grow).finish().await?, 40);
    let job = raise(http).begun().await?;
    reshard::run(http, 0, false).await?;
    check_eq!(job.finish().await?, 40);
    check_eq!(matches(http, "items", "n >= 100000 AND n < 200000").await?, 40);
    Ok(())
}
