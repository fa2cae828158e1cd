//! Splits and merges on real clusters: what stays valid, late requests, operations, refusals and automatic splits.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod builds;
mod forwarding;
mod growing;
mod hot;
mod large;
mod local;
mod long;
mod many;
mod shrinking;
mod small;
mod tokens;
mod transactions;
mod unfilled;

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_proto::wire;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{self, Cluster, HEAL_LIMIT, Node, Options, Router, indexes, replicas, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const COPY_RATE: &str = "BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND";
/// On this engine, splits are local.
const FJALL: (&str, &str) = ("BOROUGH_ENGINE", "fjall");

fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// A cluster whose only shard has the id 0.
async fn one_shard(nodes: u32, settings: &[(&str, &str)]) -> Result<Cluster> {
    let (replicas, nodes) = (nodes, usize::try_from(nodes)?);
    Box::pin(Cluster::start(Options { nodes, replicas, shards: 1, env: env(settings), ..Options::default() }))
        .await
}

fn connect(cluster: &Cluster) -> Arc<Forwarder> {
    Forwarder::start(
        cluster.seeds(),
        ForwardSettings::default(),
        &TaskTracker::new(),
        &CancellationToken::new(),
    )
}

async fn collection_id(nodes: &Forwarder, name: &str) -> Result<u32> {
    until(HEAL_LIMIT, "the map", || async {
        Ok(nodes.watch().map().collection(name).context("no collection")?.id)
    })
    .await
}

async fn shards(http: &Http) -> Result<Vec<u32>> {
    Ok(cluster::status(http).await?.shards.iter().map(|shard| shard.id).collect())
}

async fn count(http: &Http, collection: &str, query: &str) -> Result<u64> {
    let answer = http.get(&format!("/v1/{collection}:count?{query}")).expect(200).await?;
    answer.json()?["count"].as_u64().context("no count")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn splits_are_refused_cancelled_paused_and_cleaned_up() -> Result<()> {
    Box::pin(control_splits(("BOROUGH_ENGINE", "sled"))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_splits_are_refused_cancelled_paused_and_cleaned_up() -> Result<()> {
    Box::pin(control_splits(FJALL)).await
}

async fn control_splits(engine: (&str, &str)) -> Result<()> {
    // At this rate, copying the large id takes a minute.
    let mut cluster =
        one_shard(1, &[engine, (COPY_RATE, "65536"), ("BOROUGH_PLACEMENT__KEEP_REPLACED", "1s")]).await?;
    hot_id(&cluster).await.context("hot id")?;
    large_id(&cluster.http()).await.context("large id")?;
    cancel(&cluster).await.context("cancel")?;
    pause(&mut cluster).await.context("pause")?;
    only_current_replicas(&cluster).await.context("replaced shard")?;
    check_eq!(count(&cluster.http(), "large", "").await?, 8);
    Ok(())
}

async fn is_refused(http: &Http, method: &str, reason: &str) -> Result<()> {
    let problem =
        http.post(&format!("/admin/v1/shards/0:{method}"), &json!({})).send().await?.problem(409)?;
    ensure!(problem.detail.contains(reason), "{problem:?}");
    Ok(())
}

async fn hot_id(cluster: &Cluster) -> Result<()> {
    let nodes = connect(cluster);
    let key = wire::DocumentKey {
        collection: collection_id(&nodes, "users").await?,
        id: "star".to_owned(),
        sort: None,
    };
    // One request in 16 is sampled, and any one of these has enough keys to make the id hot.
    let read = wire::data_request::Op::Read(wire::Read { keys: vec![key; 100], ..Default::default() });
    for _ in 0..300 {
        forwarding::send(&nodes, 0, read.clone()).await?;
    }
    is_refused(&cluster.http(), "split", r#"id "star" gets more than half of its requests"#).await
}

async fn large_id(http: &Http) -> Result<()> {
    http.create_collection("large", &json!({"sortKey": true})).await?;
    let document = json!({"text": "x".repeat(512 << 10)});
    for sort in 0..8 {
        http.put(&format!("/v1/large/whale/{sort}"), &document).expect(201).await?;
    }
    is_refused(http, "split", r#"id "whale" has more than half of its bytes"#).await?;
    is_refused(http, "merge", "only one shard").await?;
    reshard::request(http, 99, false).expect(404).await.map(drop)
}

async fn cancel(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let id = reshard::start(http, 0, false).await?;
    check_eq!(reshard::start(http, 0, false).await?, id, "a resent request");
    is_refused(http, "merge", &format!("operation {id} ")).await?;
    until(HEAL_LIMIT, "the copy to make progress", || async {
        let operation = reshard::operation(http, &id).await?;
        ensure!(operation.kind == "split" && operation.bytes_done > 0, "{operation:?}");
        Ok(())
    })
    .await?;
    reshard::control(http, &id, "cancel").await?;
    reshard::wait_for(http, &id, "cancelled").await?;
    check_eq!(shards(http).await?, [0]);
    http.put("/v1/users/after-the-cancel", &json!({})).expect(201).await?;
    only_current_replicas(cluster).await
}

async fn pause(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    let id = reshard::start(http, 0, false).await?;
    check_eq!(reshard::control(http, &id, "pause").await?.state, "paused");
    // From here on, only the pause holds the copy back.
    let node = &mut cluster.nodes[0];
    node.kill()?;
    node.launch.env.retain(|(name, _)| name != COPY_RATE);
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    http.create_collection("meanwhile", &json!({})).await?;
    indexes::create(http, "meanwhile", "email", &json!({"fields": [{"field": "email"}], "unique": true}))
        .await?;
    for round in 0..10 {
        crate::events::watch::write_round(http, "meanwhile", 20, round).await?;
    }
    let ada = json!({"email": "ada"});
    http.put("/v1/meanwhile/0", &ada).expect(200).await?;
    indexes::create(http, "meanwhile", "round", &json!({"fields": [{"field": "round", "type": "number"}]}))
        .await?;
    check_eq!(reshard::operation(http, &id).await?.state, "paused");
    reshard::control(http, &id, "resume").await?;
    let targets = reshard::wait_for(http, &id, "done").await?;
    check_eq!((targets.len(), count(http, "meanwhile", "").await?), (2, 20));
    check_eq!(shards(http).await?, targets);
    check_eq!(count(http, "meanwhile", "email=ada").await?, 1);
    http.put("/v1/meanwhile/1", &ada).expect(409).await?;
    indexes::verify(cluster).await
}

/// Waits until the only node holds nothing but the replicas in service.
async fn only_current_replicas(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0];
    until(HEAL_LIMIT, "unused replicas to be removed", || async {
        let current = replicas::lists(cluster, false).await?.remove(0).1.replicas;
        check_eq!(node.metric("borough_replicas").await?, Some(current.len() as f64));
        // sled has a directory for each replica, such as `r5-g2`.
        for entry in std::fs::read_dir(node.data_dir.join("engine"))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let is_current = current.iter().any(|it| name.starts_with(&format!("r{}-g", it.replica)));
            ensure!(is_current || !name.contains("-g"), "{name} is still there");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_shards_split_by_themselves_unless_their_number_was_chosen() -> Result<()> {
    const DOCUMENTS: u64 = 160;
    let small = [("BOROUGH_PLACEMENT__SPLIT_BYTES", "65536"), ("BOROUGH_PLACEMENT__SETTLE", "200ms")];
    let automatic = one_shard(1, &[small[0], small[1], ("BOROUGH_PLACEMENT__AUTO_SPLIT", "true")]).await?;
    let node = Node::start(automatic.dir(), "fixed", &[], &env(&small)).await?;
    cluster::init(&node.addr, 1, 1).await?;
    let fixed = Router::start(automatic.dir(), "fixed-router", std::slice::from_ref(&node.addr)).await?;
    until(HEAL_LIMIT, "the fixed cluster to serve", || fixed.http.get("/v1/users/0").expect(404)).await?;

    // The fixed cluster is too large first, and has more time than the other one needs for two splits.
    let (http, document) = (&automatic.http(), json!({"text": "x".repeat(1000)}));
    for http in [&fixed.http, http] {
        for id in 0..DOCUMENTS {
            http.put(&format!("/v1/users/{id}"), &document).expect(201).await?;
        }
    }
    until(HEAL_LIMIT, "two automatic splits", || async {
        let shards = shards(http).await?;
        ensure!(shards.len() >= 3, "{shards:?}");
        Ok(())
    })
    .await?;
    check_eq!(count(http, "users", "").await?, DOCUMENTS);
    check_eq!(shards(&fixed.http).await?, [0]);
    Ok(())
}
