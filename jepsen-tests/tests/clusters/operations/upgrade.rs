//! The data format rises only after the last node of a release is upgraded.

mod command;
mod format_3;
mod rules;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, Member, Options, REFUSED, Router};
use jepsen_tests::cluster::{binary, indexes, reshard};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(90);
const ACCOUNTS: usize = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs release 0.1 in JEPSEN_BIN_0_1"]
async fn new_features_wait_for_the_last_node() -> Result<()> {
    let released = Some(binary::release("0.1")?);
    let mut cluster =
        Cluster::start(Options { shards: 4, binary: released.clone(), ..Options::default() }).await?;
    let http = &cluster.http();
    http.create_collection("accounts", &json!({})).await?;
    for id in 0..ACCOUNTS {
        http.put(&format!("/v1/accounts/{id}"), &json!({"email": format!("u{id}"), "n": 0}))
            .expect(201)
            .await?;
    }
    let before = http.document("/v1/accounts?pageSize=100").await?;
    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(40), ..Shape::default() };
    let load = Load::start(http, cluster.ids_by_shard("load", 4).await?, shape);

    restart(&mut cluster.router, None).await?;
    let nodes = cluster.members(LIMIT).await?;
    let (&last, others) = nodes.split_first().context("no nodes")?;
    for &node in others {
        switch(&mut cluster, &load, node, None).await?;
    }
    for request in new_features(http) {
        let problem = request.send().await?.problem(409)?;
        ensure!(problem.detail.contains(&format!("node {last} ")), "{problem:?}");
    }
    let location = cluster.dir().join("backups").display().to_string();
    let backup = ["backup", "run", "--to", &location, "--router", http.base()];
    let refusal = String::from_utf8(run_plain(&backup).await?.stderr)?;
    ensure!(refusal.contains(&format!("node {last} ")), "{refusal}");
    http.get(&indexes::path("accounts", "email")).expect(404).await?;
    check_eq!(http.document("/v1/accounts?pageSize=100").await?, before);
    http.post("/v1/accounts:aggregate", &json!({"groupBy": ["balance"]})).expect(409).await?;
    http.get("/v1/accounts:count").expect(409).await?;
    http.post("/v1/accounts:query", &json!({"filter": "balance < 0", "scan": true})).expect(409).await?;

    // Neither the upgrade nor a read prevents a rollback.
    switch(&mut cluster, &load, last, None).await?;
    expect_count(http, "", ACCOUNTS).await?;
    let get = |id: usize| json!({"collection": "accounts", "id": id.to_string(), "get": true});
    http.post("/v1:transact", &json!({"ops": (0..101).map(get).collect::<Value>()})).expect(409).await?;
    switch(&mut cluster, &load, last, released.clone()).await?;
    switch(&mut cluster, &load, last, None).await?;

    use_new_features(http).await?;
    rollback_is_refused(&mut cluster, last, released).await?;
    load.stop(50).await?;
    let restore = ["restore", "--from", &location, "--router", http.base(), "--replace"];
    for command in [backup, restore] {
        let output = run_plain(&command).await?;
        ensure!(output.status.success(), "{output:?}");
    }
    expect_count(http, "", ACCOUNTS - 1).await?;
    indexes::verify(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs release 0.1 in JEPSEN_BIN_0_1"]
async fn an_upgraded_cluster_splits_and_merges_behind_a_released_router() -> Result<()> {
    let binary = Some(binary::release("0.1")?);
    let mut cluster = Cluster::start(Options { shards: 2, binary, ..Options::default() }).await?;
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    let (old, new) = (&cluster.http(), &router.http);
    old.create_collection("accounts", &json!({})).await?;
    crate::events::watch::write_round(old, "accounts", ACCOUNTS, 0).await?;
    let before = old.document("/v1/accounts?pageSize=100").await?;
    let shape = Shape { pace: Duration::from_millis(20), ..Shape::default() };
    let load = Load::start(old, cluster.ids_by_shard("load", 8).await?, shape);

    // The node that stays behind created the cluster, so it probably leads the meta group.
    let nodes = cluster.members(LIMIT).await?;
    let (&last, others) = nodes.split_first().context("no nodes")?;
    for &node in others {
        switch(&mut cluster, &load, node, None).await?;
    }
    until(LIMIT, "a refusal that names the old node", || async {
        let problem = reshard::request(new, 0, false).send().await?.problem(409)?;
        ensure!(problem.detail.contains(&format!("node {last} ")), "{problem:?}");
        ensure!(problem.detail.contains("upgrade"), "{problem:?}");
        Ok(())
    })
    .await?;
    switch(&mut cluster, &load, last, None).await?;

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
    expect_count(new, "", ACCOUNTS).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
async fn features_of_format_3_end_rollback_only_to_a_release_without_them() -> Result<()> {
    let released = binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?;
    if binary::lacks_format_3(&released) {
        Box::pin(updates_wait_for_the_last_node_and_raise_the_format(Some(released))).await
    } else {
        Box::pin(format_3::features_work_through_an_upgrade_and_a_rollback(Some(released))).await
    }
}

async fn updates_wait_for_the_last_node_and_raise_the_format(released: Option<PathBuf>) -> Result<()> {
    let mut cluster =
        Cluster::start(Options { shards: 2, binary: released.clone(), ..Options::default() }).await?;
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    let (old, new) = (&cluster.http(), &router.http);
    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(40), ..Shape::default() };
    let load = Load::start(old, cluster.ids_by_shard("load", 2).await?, shape);
    old.put("/v1/users/a", &json!({"n": 1})).expect(201).await?;
    let ops = json!({"ops": [{"collection": "users", "put": {}, "if": "n = 0"}]});
    let requests = || {
        [
            new.post("/v1/partitions/a:transact", &ops),
            new.post("/v1/users/a:update", &json!({"add": {"n": 1}})),
            new.post("/v1/partitions/a:deleteAll", &json!({})),
        ]
    };
    let nodes = cluster.members(LIMIT).await?;
    for &node in &nodes {
        for request in requests() {
            request.refused(ProblemType::OutdatedNode).await?;
        }
        switch(&mut cluster, &load, node, None).await?;
    }
    check_eq!(old.document("/v1/users/a").await?, Some(json!({"id": "a", "n": 1})));
    until(LIMIT, "the first condition", || new.post("/v1/partitions/a:transact", &ops).expect(412)).await?;
    for (request, status) in requests().into_iter().zip([412, 200, 200]) {
        request.expect(status).await?;
    }
    check_eq!(old.document("/v1/users/a").await?, None::<Value>);
    rollback_is_refused(&mut cluster, *nodes.first().context("no nodes")?, released).await?;
    load.stop(50).await.map(drop)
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

fn new_features(http: &Http) -> [Call<'_>; 5] {
    let patch = |id: usize| json!({"collection": "accounts", "id": id.to_string(), "patch": {"n": 5}});
    [
        http.post("/v1:transact", &json!({"ops": (0..10).map(patch).collect::<Value>()})).key("first"),
        http.post("/v1/accounts/0:add", &json!({"add": {"n": 1}})),
        http.put(
            &indexes::path("accounts", "email"),
            &json!({"fields": [{"field": "email"}], "unique": true}),
        ),
        http.put("/admin/v1/collections/accounts", &json!({"changes": {"images": "after"}})),
        http.put("/admin/v1/subscriptions/audit", &json!({"collection": "accounts"})),
    ]
}

async fn use_new_features(http: &Http) -> Result<()> {
    for (request, status) in new_features(http).into_iter().zip([200, 200, 202, 200, 201]) {
        request.expect(status).await?;
    }
    indexes::wait_ready(http, "accounts", "email").await?;
    indexes::create(http, "accounts", "n", &json!({"fields": [{"field": "n", "type": "number"}]})).await?;
    let found = http.get("/v1/accounts?email=u0").expect(200).await?.json()?;
    check_eq!(found.get("items"), Some(&json!([{"id": "0", "email": "u0", "n": 6}])));
    http.put("/v1/accounts/new", &json!({"email": "u20"})).expect(409).await?;
    expect_count(http, "", ACCOUNTS).await?;
    http.delete("/v1/accounts/20").expect(204).await?;
    expect_count(http, "", ACCOUNTS - 1).await?;
    expect_count(http, "?filter=n%3D5", 9).await
}

async fn expect_count(http: &Http, query: &str, count: usize) -> Result<()> {
    check_eq!(http.document(&format!("/v1/accounts:count{query}")).await?, Some(json!({"count": count})));
    Ok(())
}
