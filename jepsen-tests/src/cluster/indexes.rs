//! Creates indexes, and checks that a quiet cluster has finished its transactions and has correct indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use borough_proto::cluster::replicas::IndexCheck;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::http::Http;
use crate::wait::until;

const LIMIT: Duration = Duration::from_secs(60);

pub fn path(collection: &str, index: &str) -> String {
    format!("/admin/v1/collections/{collection}/indexes/{index}")
}

/// Creates an index and waits until it is ready.
///
/// # Errors
/// When it is rejected or not ready in time.
pub async fn create(http: &Http, collection: &str, index: &str, definition: &Value) -> Result<()> {
    http.put(&path(collection, index), definition).expect(202).await?;
    wait_ready(http, collection, index).await
}

/// Waits until an index is ready.
///
/// # Errors
/// When it is not ready in time.
pub async fn wait_ready(http: &Http, collection: &str, index: &str) -> Result<()> {
    until(LIMIT, "the index to be ready", || async {
        let answer = http.get(&path(collection, index)).expect(200).await?;
        ensure!(answer.json()?.get("state") == Some(&json!("ready")), "{answer}");
        Ok(())
    })
    .await
}

/// Waits until no index is building and no transaction is prepared, then compares indexes with documents.
///
/// # Errors
/// What did not finish, or what differs.
pub async fn verify(cluster: &Cluster) -> Result<()> {
    until(LIMIT, "index builds and transactions to finish", || async {
        let operations = cluster.status().await?.operations;
        let build = operations.iter().find(|it| it.kind == "index" && it.ended_ms.is_none());
        ensure!(build.is_none(), "{build:?}");
        for node in cluster.nodes.iter().filter(|node| node.running()) {
            let prepared = node.metric("borough_transactions_prepared").await?;
            ensure!(prepared == Some(0.0), "{} has {prepared:?} prepared transactions", node.name());
        }
        Ok(())
    })
    .await?;
    let shards = until(LIMIT, "every shard's leader to check its indexes", || check(cluster)).await?;
    ensure!(shards.values().all(Vec::is_empty), "indexes differ from the documents: {shards:?}");
    Ok(())
}

/// The problems of each shard.
async fn check(cluster: &Cluster) -> Result<BTreeMap<u32, Vec<String>>> {
    let mut shards = BTreeMap::new();
    for node in cluster.nodes.iter().filter(|node| node.running()) {
        let answer = Http::new(&format!("http://{}", node.admin))?.get("/debug/indexes").expect(200).await?;
        let check: IndexCheck = serde_json::from_slice(&answer.body)?;
        shards.extend(check.shards.into_iter().map(|shard| (shard.shard, shard.problems)));
    }
    let expected: BTreeSet<u32> = cluster.status().await?.shards.iter().map(|shard| shard.id).collect();
    ensure!(shards.keys().eq(&expected), "only {shards:?} have a leader");
    Ok(shards)
}
