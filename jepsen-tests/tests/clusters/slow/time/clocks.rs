//! Wrong clocks on a minority of the nodes, and on a router, change no expiry.

#![cfg(target_os = "linux")]

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{self, Cluster, HEAL_LIMIT, Node, Options, Preload, Router};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::http::Http;
use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::wait::until;
use jepsen_tests::workload::Workload;
use serde_json::json;

use crate::operations::monitoring::env;
use crate::slow::chaos::passes;
use crate::slow::remedies::{Operator, shown_everywhere};

const DAY: i64 = 86_400;
const YEAR: i64 = 365 * DAY;
/// Enough to have some in every shard.
const DOCUMENTS: u32 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_expire_on_time_while_a_minority_has_wrong_clocks() -> Result<()> {
    passes(Workload::Ttl, &[Nemesis::WrongClock], 7).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_wrong_clock_cannot_outvote_two() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let env = env(&[("BOROUGH_PLACEMENT__SETTLE", "1s")]);
    let mut cluster = Cluster::start(Options { shards: 3, preload, env, ..Options::default() }).await?;
    for id in 0..DOCUMENTS {
        cluster.http().put(&format!("/v1/users/day-{id}?ttl=86400s"), &json!({})).expect(201).await?;
    }
    let mut cases = Cases::new();
    cases.run("a node boots a year ahead", boots_ahead(&mut cluster)).await;
    cases.run("a router's clock is wrong", wrong_router(&cluster)).await;
    cases.run("the wrong node starts first, and one stays down", starts_first(&mut cluster)).await;
    cases.run("the node that creates a cluster is wrong", creates_cluster(cluster.dir())).await;
    cases.run("all nodes were down for a month", long_downtime(&mut cluster)).await;
    cases.finish().with_context(|| cluster.logs(15))
}

fn set_clock(shim: &Shim, seconds: i64) -> Result<()> {
    shim.set(Word::WallOffsetNs, (seconds * 1_000_000_000).cast_unsigned())
}

/// Waits until the node's clock is this many days ahead of the time that it uses.
async fn ignores_days(node: &Node, days: f64) -> Result<()> {
    until(HEAL_LIMIT, "the clock's offset", || async {
        let offset = node.metric("borough_clock_offset_seconds").await?.context("no gauge")?;
        check_eq!((offset / DAY as f64).round(), days);
        Ok(())
    })
    .await
}

async fn all_have_status(http: &Http, prefix: &str, status: u16) -> Result<()> {
    for id in 0..DOCUMENTS {
        let path = format!("/v1/users/{prefix}-{id}");
        until(HEAL_LIMIT, &path, || http.get(&path).expect(status)).await?;
    }
    Ok(())
}

/// Expiry neither stands still nor comes early.
async fn expiry_works(http: &Http) -> Result<()> {
    short_lives_end(http).await?;
    all_have_status(http, "day", 200).await
}

async fn short_lives_end(http: &Http) -> Result<()> {
    for id in 0..DOCUMENTS {
        let path = format!("/v1/users/second-{id}?ttl=1s");
        until(HEAL_LIMIT, "a write", || async {
            let status = http.put(&path, &json!({})).send().await?.status;
            ensure!(status == 200 || status == 201, "{status}");
            Ok(())
        })
        .await?;
    }
    all_have_status(http, "second", 404).await
}

async fn boots_ahead(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.node_mut(3)?;
    node.terminate().await?;
    set_clock(node.shim()?, YEAR + 3600)?;
    node.launch().await?;
    until(HEAL_LIMIT, "node 3 to lead", || async {
        ensure!(cluster.status().await?.shards.iter().any(|shard| shard.leader == Some(3)), "it does not");
        Ok(())
    })
    .await?;
    expiry_works(&cluster.http()).await?;
    let operator = Operator::at(cluster.router.http.base());
    operator.finds("the clock of node 3 is 365 days ahead of the cluster's time").await?;
    shown_everywhere(cluster, Kind::CLOCK_WRONG).await?;
    ignores_days(cluster.node_mut(3)?, 365.0).await?;
    set_clock(cluster.node_mut(3)?.shim()?, 0)?;
    operator.passes("clocks").await?;
    expiry_works(&cluster.http()).await
}

async fn wrong_router(cluster: &Cluster) -> Result<()> {
    let (http, shim) = (cluster.http(), cluster.router.shim()?);
    // A token that is created at a time in the past would have expired for everybody else.
    set_clock(shim, -YEAR)?;
    let request = json!({"name": "hour", "rights": ["read"], "ttl": "1h"});
    let created = http.post("/admin/v1/tokens", &request).expect(201).await?.json()?;
    let bearer =
        format!("Bearer {}", created.get("token").and_then(serde_json::Value::as_str).context("no token")?);
    for seconds in [YEAR, 0] {
        set_clock(shim, seconds)?;
        http.get("/v1/users/day-0").header("authorization", &bearer).expect(200).await?;
    }
    Ok(())
}

async fn starts_first(cluster: &mut Cluster) -> Result<()> {
    // A killed leader resumes its term, and could append entries before any peer is up.
    cluster.nodes.iter_mut().try_for_each(|node| node.kill())?;
    let wrong = cluster.node_mut(1)?;
    set_clock(wrong.shim()?, 2 * DAY)?;
    wrong.launch().await?;
    ignores_days(wrong, 2.0).await?;
    cluster.node_mut(2)?.launch().await?;
    let http = cluster.http();
    all_have_status(&http, "day", 200).await?;
    // Either clock could be the right one. Only a TTL depends on which.
    let document = json!({});
    until(HEAL_LIMIT, "a write", || http.put("/v1/users/lasting", &document).expect(200)).await?;
    until(HEAL_LIMIT, "the refusal of a TTL", || async {
        let refusal = http.put("/v1/users/doubted?ttl=1s", &document).expect(503).await?.json()?;
        ensure!(refusal.to_string().contains("a TTL needs the time"), "{refusal}");
        Ok(())
    })
    .await?;
    set_clock(cluster.node_mut(1)?.shim()?, 0)?;
    expiry_works(&http).await?;
    cluster.node_mut(3)?.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

/// Makes a second cluster in `dir`.
async fn creates_cluster(dir: &Path) -> Result<()> {
    let shim = Shim::create(preload::library()?, &dir.join("first-faults"), &dir.join("first"), false)?;
    set_clock(&shim, YEAR)?;
    let mut first = Node::prepare(dir, "first", &[], &[], None, Some(shim))?;
    let join = [first.addr.clone()];
    let others =
        [Node::start(dir, "second", &join, &[]).await?, Node::start(dir, "third", &join, &[]).await?];
    first.seeds = others.iter().map(|node| node.addr.clone()).collect();
    first.launch().await?;
    cluster::init(&first.addr, 1, 3).await?;
    let router = Router::start(dir, "second-router", &join).await?;
    router.http.create_collection("users", &json!({})).await?;
    short_lives_end(&router.http).await?;
    ignores_days(&first, 365.0).await
}

async fn long_downtime(cluster: &mut Cluster) -> Result<()> {
    for node in &mut cluster.nodes {
        node.kill()?;
        set_clock(node.shim()?, 30 * DAY)?;
    }
    let first = cluster.node_mut(1)?;
    first.launch().await?;
    ignores_days(first, 30.0).await.context("one node alone must adopt no large step")?;
    cluster.node_mut(2)?.launch().await?;
    all_have_status(&cluster.http(), "day", 404).await?;
    ignores_days(cluster.node_mut(1)?, 0.0).await
}
