//! Cases that need much data or a long wait.

use std::cell::Cell;

use anyhow::Result;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use serde_json::json;

use super::{index_path, indexed, load, members, read, unique_email, wait_for};
use crate::commands::transfer::borough;

async fn single_shard() -> Result<Cluster> {
    Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, ..Options::default() }).await
}

/// A shard counts at most 50,000 entries in one request.
#[tokio::test]
#[ignore = "slow: writes 50,002 documents"]
async fn a_large_count_resumes_where_it_stopped() -> Result<()> {
    let cluster = single_shard().await?;
    let http = &cluster.http();
    indexed(http, "many", &json!({"fields": [{"field": "n", "type": "number"}]})).await?;
    load(http, "many", (0..50_002).map(|n| json!({"n": n}))).await?;
    for (query, count) in [("?filter=n>=2", 50_000), ("?filter=n<50001", 50_001), ("", 50_002)] {
        check_eq!(read(http, &format!("/v1/many:count{query}"), "count").await?, count, "{query}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: the import waits for 30 s"]
async fn an_import_names_the_duplicate_that_blocks_its_index() -> Result<()> {
    let cluster = single_shard().await?;
    let http = &cluster.http();
    indexed(http, "source", &unique_email()).await?;
    http.put("/v1/source/twin1", &json!({"email": "same"})).expect(201).await?;
    http.put("/v1/users/twin2", &json!({"email": "same"})).expect(201).await?;
    let export = borough(http, "export source --full", "", 0).await?.out;
    let failed = borough(http, "import users -", &export, 1).await?;
    failed.says("index main of users is not ready")?.says("twin")?;
    http.delete("/v1/users/twin2").expect(204).await?;
    wait_for(http, &index_path("users"), "state", "ready").await?;
    borough(http, "import users - --verify", &export, 0).await.map(drop)
}

/// The counter changes in every log entry, so most of its versions are never visible to a plain read. With 100 keys,
/// the large one exceeds its share of a locked read.
#[tokio::test]
#[ignore = "slow: saturates a shard"]
async fn consistent_reads_do_not_starve_on_a_hot_document() -> Result<()> {
    let cluster = single_shard().await?;
    let http = &cluster.http();
    for (writers, reads, bytes) in [(64, 30, 0), (3, 3, 600_000)] {
        let (id, reading) = (format!("hot{bytes}"), Cell::new(true));
        http.put(&format!("/v1/users/{id}"), &json!({"text": "x".repeat(bytes)})).expect(201).await?;
        let writers = (0..writers).map(async |_| {
            while reading.get() {
                http.post(&format!("/v1/users/{id}:add"), &json!({"add": {"n": 1}})).send().await?;
            }
            anyhow::Ok(())
        });
        let reader = async {
            let ids = [id.clone()].into_iter().chain((1..100).map(|absent| absent.to_string()));
            let ops: Vec<_> = ids.map(|id| json!({"collection": "users", "id": id, "get": true})).collect();
            for _ in 0..reads {
                let reply = http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?.json()?;
                check_eq!(members(&reply, "document")[0]["text"].as_str().map(str::len), Some(bytes));
            }
            reading.set(false);
            anyhow::Ok(())
        };
        tokio::try_join!(try_join_all(writers), reader)?;
    }
    Ok(())
}
