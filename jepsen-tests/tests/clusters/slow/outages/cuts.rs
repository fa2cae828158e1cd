//! The nodes' side of backup and restore, step by step: chains, closed collections, rights and crashes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use borough_net::exchange::backup::{BackupClient, BackupError};
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_proto::rest::error::ProblemType;
use borough_proto::wire;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const HOUR: Duration = Duration::from_secs(3600);

fn forwarder(cluster: &Cluster) -> Arc<Forwarder> {
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    Forwarder::start(cluster.seeds(), ForwardSettings::default(), &tasks, &stop)
}

fn connect(cluster: &Cluster, token: Option<&str>) -> BackupClient {
    BackupClient::new(forwarder(cluster), token.map(|token| token.to_owned().into()), HEAL_LIMIT)
}

fn named(names: &[&str]) -> Vec<wire::CollectionInfo> {
    names.iter().map(|&name| wire::CollectionInfo { name: name.to_owned(), ..Default::default() }).collect()
}

fn begin(names: &[&str], replaces: Vec<u32>) -> wire::BeginRestore {
    wire::BeginRestore { collections: named(names), replaces, ..Default::default() }
}

fn batch(fill: u64, step: u64, records: Vec<wire::CopyRecord>) -> wire::Install {
    wire::Install { fill, step, records, ..Default::default() }
}

fn records(restore: &wire::Restore) -> Vec<wire::CopyRecord> {
    let collection = restore.collections.first().copied().unwrap_or_default();
    let record = wire::CopyRecord { collection, version: 1 << 40, body: "{}".into(), ..Default::default() };
    (0..20).map(|id| wire::CopyRecord { id: id.to_string(), ..record.clone() }).collect()
}

fn is_refused<T>(result: &Result<T, BackupError>, text: &str) -> bool {
    matches!(result, Err(BackupError::Refused(reason)) if reason.contains(text))
}

#[tokio::test]
async fn chains_restores_and_rights() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, shards: 2, ..Options::default() }).await?;
    let client = connect(&cluster, None);
    Box::pin(a_chain_is_reported_and_expires(&cluster, &client)).await?;
    Box::pin(a_restoring_collection_is_closed(&cluster, &client)).await?;
    Box::pin(a_restore_replaces_all_or_nothing(&cluster, &client)).await?;
    Box::pin(only_admin_and_backup_tokens_are_accepted(&cluster)).await
}

async fn a_chain_is_reported_and_expires(cluster: &Cluster, client: &BackupClient) -> Result<()> {
    client.lease("place", "first", HOUR).await?;
    ensure!(is_refused(&client.lease("place", "second", HOUR).await, "(first)"));
    client.lease("place", "first", Duration::ZERO).await?;
    client.lease("place", "second", HOUR).await?;

    let (http, node) = (cluster.http(), cluster.nodes.first().context("node")?);
    let start = client.start_chain("chain", HOUR).await?;
    let time_ms = client.cut("chain").await?.time_ms - 5000;
    client.renew_chain("chain", &start, HOUR, Some((7, time_ms, 0))).await?;
    let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
    assert_eq!(status.get("backup"), Some(&json!({"chain": "chain", "cut": 7, "timeMs": time_ms})));
    ensure!(node.metric("borough_cluster_backup_age_seconds").await? >= Some(5.0));
    ensure!(node.metric("borough_cut_hold_duration_seconds_count").await? >= Some(2.0));
    ensure!(records_changes(cluster).await?);
    drop(client.renew_chain("chain", &start, Duration::from_millis(1), None).await);
    ends(cluster, client).await
}

async fn records_changes(cluster: &Cluster) -> Result<bool> {
    let node = cluster.nodes.first().context("node")?;
    let before = node.metric("borough_changes_bytes").await?;
    cluster.http().post("/v1/users", &json!({})).expect(201).await?;
    Ok(node.metric("borough_changes_bytes").await? > before)
}

async fn ends(cluster: &Cluster, client: &BackupClient) -> Result<()> {
    until(HEAL_LIMIT, "the chain and its recording to end", || async {
        ensure!(matches!(client.cut("chain").await, Err(BackupError::ChainLost)));
        ensure!(!records_changes(cluster).await?);
        Ok(())
    })
    .await
}

async fn a_restoring_collection_is_closed(cluster: &Cluster, client: &BackupClient) -> Result<()> {
    let http = cluster.http();
    client.start_chain("chain", HOUR).await?;
    let restore = client.begin_restore("copy", begin(&["copy"], Vec::new())).await?;
    assert_eq!(client.begin_restore("copy", begin(&["copy"], Vec::new())).await?, restore);
    client.install(batch(restore.id, 5, records(&restore))).await?;
    assert_eq!(client.progress(restore.id, 0).await?, 5);
    let foreign = records(&wire::Restore { collections: vec![1], ..restore.clone() });
    ensure!(is_refused(&client.install(batch(restore.id, 6, foreign)).await, "another shard or collection"));
    assert_eq!(client.cut("chain").await?.definitions.unwrap_or_default().collections.len(), 1);

    until(HEAL_LIMIT, "the router's map", || http.get("/v1/copy/1").refused(ProblemType::Restoring)).await?;
    let ops = ["users", "copy"].map(|name| json!({"collection": name, "id": name, "put": {}}));
    for call in [
        http.get("/v1/copy"),
        http.get("/v1/copy:count"),
        http.get("/v1/copy/1").header("cache-control", "max-stale=60"),
        http.put("/v1/copy/1", &json!({})),
        http.post("/v1/copy", &json!({})).key("key"),
        http.post("/v1:transact", &json!({"ops": ops})),
    ] {
        call.refused(ProblemType::Restoring).await?;
    }
    let direct = Client::builder().direct(cluster.seeds()).deadline(Duration::from_secs(3)).build()?;
    let error = direct.collection::<Value>("copy").get("1").await.err().context("a direct read succeeded")?;
    assert_eq!(error.problem().and_then(ProblemType::of), Some(ProblemType::Restoring), "{error}");

    ensure!(is_refused(&client.raise(restore.id, u64::MAX, 0).await, "out of range"));
    http.put("/v1/users/expiring?ttl=3600s", &json!({})).expect(201).await?;
    client.raise(restore.id, 1 << 40, u64::MAX).await?;
    client.finish_restore(restore.id, false).await?;
    http.get("/v1/users/expiring").expect(200).await?;
    http.put("/v1/copy/1", &json!({})).header("if-match", "\"10000000000\"").expect(200).await?;
    // The chain outlives the restore, and its next cut must copy the restored documents.
    let cut = client.cut("chain").await?;
    ensure!(
        cut.closed_ms.is_some() && cut.installed == restore.collections && cut.left_out.is_empty(),
        "{cut:?}"
    );
    ensure!(records_changes(cluster).await?);
    client.end_chain("chain").await?;
    ends(cluster, client).await
}

async fn a_restore_replaces_all_or_nothing(cluster: &Cluster, client: &BackupClient) -> Result<()> {
    for (other, reason) in [("copy", "exists"), ("users", "same name"), ("No name", "not a valid")] {
        ensure!(is_refused(&client.begin_restore("all", begin(&["users", other], vec![1])).await, reason));
        ensure!(client.map().await?.collection("users").is_some_and(|info| info.id == 1));
    }
    ensure!(client.has_documents(1).await?);
    let first = client.begin_restore("all", begin(&["users", "new"], vec![1])).await?;
    cluster.http().delete("/admin/v1/collections/new").send().await?;
    ensure!(is_refused(&client.finish_restore(first.id, false).await, "was deleted"));
    ensure!(client.begin_restore("all", begin(&["users", "new"], Vec::new())).await?.id > first.id);
    ensure!(is_refused(&client.install(batch(first.id, 1, records(&first))).await, "has ended"));
    Ok(())
}

async fn only_admin_and_backup_tokens_are_accepted(cluster: &Cluster) -> Result<()> {
    let http = cluster.http();
    let create = async |right: &str| {
        let answer =
            http.post("/admin/v1/tokens", &json!({"name": right, "rights": [right]})).expect(201).await?;
        answer.json()?.get("token").and_then(Value::as_str).map(str::to_owned).context("no token")
    };
    let (admin, read) = (create("admin").await?, create("read").await?);
    let (backup, monitor, schema) =
        (create("backup").await?, create("monitor").await?, create("schema").await?);
    let require = http.call(jepsen_tests::http::Method::POST, "/admin/v1/auth:require");
    ensure!(require.header("authorization", &format!("Bearer {admin}")).send().await?.status < 300);
    for token in [None, Some("wrong\n"), Some(read.as_str()), Some(monitor.as_str()), Some(schema.as_str())] {
        ensure!(matches!(connect(cluster, token).has_documents(1).await, Err(BackupError::Denied(_))));
    }
    let narrow = connect(cluster, Some(&backup));
    narrow.has_documents(1).await?;
    narrow.lease("narrow", "job", HOUR).await?;
    for result in [
        narrow.begin_restore("narrow", begin(&["narrow"], Vec::new())).await.map(drop),
        narrow.finish_restore(1, false).await,
        narrow.force_promotion(1).await,
        narrow.create_index(wire::IndexInfo::default()).await,
        narrow.set_changes(1, wire::Images::default()).await,
        narrow.raise(1, 1, 1).await,
    ] {
        ensure!(matches!(&result, Err(BackupError::Denied(why)) if why.contains("admin")), "{result:?}");
    }
    Ok(connect(cluster, Some(&admin)).has_documents(1).await.map(drop)?)
}

/// Kills the node that leads a shard when `work` brings it to `point`. The work must finish without it.
async fn survives<T>(
    cluster: &mut Cluster,
    point: &str,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T> {
    cluster.wait_whole(HEAL_LIMIT).await?;
    // After a quick restart the status can still name the old leader.
    let http = cluster.http();
    let read = until(HEAL_LIMIT, "the leader", || http.get("/v1/users/1").expect(200)).await?;
    let leader: u64 = read.need("borough-node")?.parse()?;
    let (node, mut work) = (cluster.node_mut(leader)?, Box::pin(work));
    ensure!(Breakpoint::set(node, point)?.hit_during(&mut work).await, "{point} was not reached");
    node.kill()?;
    let result = work.await?;
    node.launch().await?;
    node.wait_ready().await?;
    Ok(result)
}

#[tokio::test]
async fn a_cut_and_a_restore_survive_the_crash_of_a_leader() -> Result<()> {
    // One shard, so that balancing never moves its leader.
    let mut cluster = Cluster::start(Options { shards: 1, ..Options::default() }).await?;
    let (client, http) = (connect(&cluster, None), cluster.http());
    let start = client.start_chain("chain", HOUR).await?;
    http.put("/v1/users/1", &json!({})).expect(201).await?;
    let cut = survives(&mut cluster, "gate-closed", client.cut("chain")).await?;
    http.put("/v1/users/2", &json!({})).expect(201).await?;
    let through = cut.positions.unwrap_or_default().try_into()?;
    let changes = client.changes("chain", 0..=u64::MAX, &start, &through).next_batch().await?;
    assert_eq!(changes.into_iter().flatten().map(|record| record.id).collect::<Vec<_>>(), ["1"]);

    let restore = client.begin_restore("copy", begin(&["copy"], Vec::new())).await?;
    survives(&mut cluster, "page-installed", client.install(batch(restore.id, 1, records(&restore)))).await?;
    assert_eq!(client.progress(restore.id, 0).await?, 1);
    client.raise(restore.id, 1 << 40, cut.time_ms).await?;
    client.finish_restore(restore.id, false).await?;
    let count = until(HEAL_LIMIT, "the collection", || http.get("/v1/copy:count").expect(200)).await?;
    assert_eq!(count.json()?.get("count"), Some(&json!(20)));
    Ok(())
}

#[tokio::test]
async fn a_failed_cut_names_its_cause_and_not_just_a_dead_node() -> Result<()> {
    let mut cluster = Cluster::start(Options { shards: 3, replicas: 1, ..Options::default() }).await?;
    cluster.wait_placed(&[1, 2, 3], HEAL_LIMIT).await?;
    let forwarder = forwarder(&cluster);
    BackupClient::new(Arc::clone(&forwarder), None, HEAL_LIMIT).start_chain("chain", HOUR).await?;
    for (node, cause) in [(1, "has no reachable leader"), (2, "meta group: no leader")] {
        cluster.node_mut(node)?.kill()?;
        // Calls of different lengths end at different nodes.
        let cut = async |tenths: u64| {
            let patience = Duration::from_millis(500 + tenths * 100);
            BackupClient::new(Arc::clone(&forwarder), None, patience).cut("chain").await
        };
        until(HEAL_LIMIT, cause, || async {
            for result in futures::future::join_all((0..20).map(cut)).await {
                let error = result.err().context("the cut succeeded")?;
                ensure!(error.to_string().contains(cause), "{error}");
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
