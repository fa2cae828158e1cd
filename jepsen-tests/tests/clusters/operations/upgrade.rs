//! A rolling upgrade from the previous release, and its rollback.

mod command;
mod features;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Member, Options, REFUSED, Router};
use jepsen_tests::cluster::{binary, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(90);
const ACCOUNTS: usize = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
async fn an_upgraded_cluster_splits_and_merges_behind_a_released_router() -> Result<()> {
    let binary = Some(binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?);
    let mut cluster = Cluster::start(Options { shards: 2, binary, ..Options::default() }).await?;
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    let (old, new) = (&cluster.http(), &router.http);
    old.create_collection("accounts", &json!({})).await?;
    crate::events::watch::write_round(old, "accounts", ACCOUNTS, 0).await?;
    let before = old.document("/v1/accounts?pageSize=100").await?;
    let shape = Shape { pace: Duration::from_millis(20), ..Shape::default() };
    let load = Load::start(old, cluster.ids_by_shard("load", 8).await?, shape);

    for node in cluster.members(LIMIT).await? {
        switch(&mut cluster, &load, node, None).await?;
    }

    let upgraded = load.history.now();
    // The first merge crosses the boundary between the two original shards.
    for (shard, merge) in [(0, false), (1, true), (4, false), (2, true)] {
        reshard::run(new, shard, merge).await?;
        load.progress(20, LIMIT).await?;
        check_eq!(old.document("/v1/accounts?pageSize=100").await?, before);
    }
    let mut failures = load.history.failures(upgraded, load.history.now());
    failures.retain(|failure| failure.start > upgraded);
    ensure!(failures.is_empty(), "{failures:?}");
    load.stop(50).await?;
    check_eq!(new.document("/v1/accounts:count").await?, Some(json!({"count": ACCOUNTS})));
    Ok(())
}

async fn rollback_is_refused(cluster: &mut Cluster, node: u64, released: Option<PathBuf>) -> Result<()> {
    let node = cluster.node_mut(node)?;
    node.terminate().await?;
    node.binary = released;
    node.spawn()?;
    check_eq!(node.process()?.wait_end(LIMIT).await?.code(), Some(REFUSED));
    let log = node.process.take().context("no process")?.stderr();
    ensure!(log.to_lowercase().contains("format"), "{log}");
    node.binary = None;
    node.launch().await?;
    cluster.wait_whole(LIMIT).await.map(drop)
}

async fn data_format(http: &Http) -> Result<Value> {
    let diagnostics = http.get("/admin/v1/diagnostics").expect(200).await?.json()?;
    diagnostics.get("dataFormat").cloned().context("no data format")
}

async fn restart(server: &mut Member, binary: Option<PathBuf>) -> Result<()> {
    ensure!(server.terminate().await?.success(), "{} did not stop cleanly", server.name());
    server.binary = binary;
    server.launch().await
}

/// One step of a rolling upgrade or rollback.
async fn switch(cluster: &mut Cluster, load: &Load, node: u64, binary: Option<PathBuf>) -> Result<()> {
    let node = cluster.node_mut(node)?;
    restart(node, binary).await?;
    let admin = Http::new(&format!("http://{}", node.admin))?;
    until(LIMIT, "the node to be ready", || admin.get("/readyz").expect(200)).await?;
    cluster.wait_whole(LIMIT).await?;
    load.progress(5, LIMIT).await
}
