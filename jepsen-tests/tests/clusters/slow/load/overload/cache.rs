//! The document cache is warm while the data fits, and keeps what is read when it does not.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use crate::operations::monitoring::{env, metric};

/// More than one step of warming reads.
const DOCUMENTS: u32 = 600;
const SMALL_CACHE_BYTES: f64 = 1_048_576.0;

/// Writes documents of 1 kB.
async fn write(http: &Http, ids: Range<u32>, round: u32) -> Result<()> {
    let document = json!({"round": round, "fill": "x".repeat(900)});
    for ids in ids.collect::<Vec<_>>().chunks(50) {
        let put = |id: &u32| json!({"put": {"id": id.to_string(), "document": document}});
        let batch = json!({"writes": ids.iter().map(put).collect::<Value>()});
        until(HEAL_LIMIT, "a batch to be written", || async {
            let answer = http.post("/v1/users:batchWrite", &batch).expect(200).await?.json()?;
            let results = answer.get("items").and_then(Value::as_array).context("no items")?;
            let is_written = |result: &Value| matches!(result["status"].as_u64(), Some(200 | 201));
            ensure!(results.iter().all(is_written), "{answer}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Reads each document once, checks that it is of `round`, and counts the misses.
async fn misses(http: &Http, ids: Range<u32>, round: u32) -> Result<u32> {
    let read = |id| async move {
        let path = format!("/v1/users/{id}");
        let answer = until(HEAL_LIMIT, "a read", || http.get(&path).expect(200)).await?;
        check_eq!(answer.json()?.get("round"), Some(&json!(round)), "{path}");
        anyhow::Ok(u32::from(answer.need("cache-status")? != "borough; hit"))
    };
    let missed: Vec<_> = stream::iter(ids).map(read).buffer_unordered(16).try_collect().await?;
    Ok(missed.iter().sum())
}

async fn reaches(node: &Node, series: &str, wanted: impl Fn(f64) -> bool) -> Result<()> {
    until(HEAL_LIMIT, series, || async {
        let value = metric(&node.admin, series).await?;
        ensure!(wanted(value), "{value} on {}", node.name());
        Ok(())
    })
    .await
}

/// Waits until every node caches exactly so many documents.
async fn all_hold(cluster: &Cluster, documents: u32) -> Result<()> {
    for node in &cluster.nodes {
        reaches(node, "borough_cache_entries", |entries| (entries - f64::from(documents)).abs() < 0.5)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_reads_hit_while_the_data_fits() -> Result<()> {
    let mut cluster = Cluster::start(Options { shards: 1, ..Options::default() }).await?;
    let http = cluster.http();
    write(&http, 0..DOCUMENTS + 10, 0).await?;
    for id in DOCUMENTS..DOCUMENTS + 10 {
        http.delete(&format!("/v1/users/{id}")).expect(204).await?;
    }
    check_eq!(misses(&http, 0..100, 0).await?, 0, "after writes");

    let leader = http.get("/v1/users/0").expect(200).await?.need("borough-node")?.parse()?;
    cluster.node_mut(leader)?.kill()?;
    check_eq!(misses(&http, 100..200, 0).await?, 0, "after a failover");

    cluster.node_mut(leader)?.launch().await?;
    for node in &mut cluster.nodes {
        node.kill()?;
    }
    // Twice, so that no log is left to apply the documents from.
    for node in &mut cluster.nodes {
        node.launch().await?;
        node.terminate().await?;
        node.launch().await?;
    }
    // Writes race with the warming.
    write(&http, 0..200, 1).await?;
    all_hold(&cluster, DOCUMENTS).await?;
    check_eq!(misses(&http, 0..200, 1).await?, 0, "after a restart");
    check_eq!(misses(&http, 200..DOCUMENTS, 0).await?, 0, "after a restart");

    let shard = cluster.wait_whole(HEAL_LIMIT).await?.shards.first().context("no shard")?.id;
    let split = format!("/admin/v1/shards/{shard}:split?force=true");
    until(HEAL_LIMIT, "the split to start", || http.post(&split, &json!({})).expect(202)).await?;
    until(HEAL_LIMIT, "the split to end", || async {
        check_eq!(cluster.status().await?.shards.len(), 2);
        Ok(())
    })
    .await?;
    // The source's entries must leave.
    all_hold(&cluster, DOCUMENTS).await?;
    check_eq!(misses(&http, 200..300, 0).await?, 0, "after a split");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_read_stays_when_the_data_does_not_fit() -> Result<()> {
    let env = env(&[("BOROUGH_CACHE_BYTES", "1048576"), ("BOROUGH_ENGINE", "fjall")]);
    let mut cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::default() }).await?;
    let http = cluster.http();
    write(&http, 0..2000, 0).await?;
    let node = cluster.node_mut(1)?;
    node.terminate().await?;
    node.launch().await?;
    misses(&http, 0..100, 0).await?;
    let is_full = |bytes: f64| bytes > SMALL_CACHE_BYTES * 0.95;
    reaches(node, "borough_cache_bytes", is_full).await?;
    // These find the cache full, and are read only once.
    ensure!(misses(&http, 1900..2000, 0).await? > 0, "the data fits");
    for first in [2000, 2500] {
        write(&http, first..first + 500, 0).await?;
        check_eq!(misses(&http, 0..100, 0).await? + misses(&http, 1900..2000, 0).await?, 0);
        let bytes = metric(&node.admin, "borough_cache_bytes").await?;
        ensure!(is_full(bytes) && bytes <= SMALL_CACHE_BYTES, "{bytes} bytes");
    }
    // Some of these are warm, and have no room to be replaced.
    write(&http, 100..300, 1).await?;
    misses(&http, 100..300, 1).await.map(drop)
}
