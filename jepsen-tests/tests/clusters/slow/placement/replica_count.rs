//! `borough cluster set-replicas` under load: from one replica to three, five and three again, and a cancelled rise.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Admin, Client};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::compare;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::json;

use crate::commands::cli::bad;
use crate::slow::remedies::Operator;

const ROUTE: &str = "/admin/v1/cluster:setReplicas";
/// Little enough for a disk to count as full.
const FREE_BYTES: u64 = 200 << 20;

/// Waits until the operation is done, and checks that every shard has `count` replicas in three zones.
async fn reaches(cluster: &Cluster, operation: &str, count: usize) -> Result<()> {
    let status = until(HEAL_LIMIT, "the operation to be done", || async {
        let status = cluster.status().await?;
        let found =
            status.operations.iter().find(|found| found.id == operation).context("it is not listed")?;
        ensure!(found.kind == "replicas" && found.state == "done", "{found:?}");
        ensure!(found.moves_done == found.moves_total && found.moves_done >= 6, "{found:?}");
        Ok(status)
    })
    .await
    .with_context(|| cluster.logs(20))?;
    check_eq!(status.replication_factor as usize, count);
    for shard in &status.shards {
        let nodes = status.nodes.iter().filter(|node| shard.replicas.contains(&node.id));
        let zones: BTreeSet<_> = nodes.map(|node| &node.zone).collect();
        check_eq!((shard.replicas.len(), zones.len()), (count, 3), "{shard:?}");
    }
    Ok(())
}

/// A full disk keeps a rise from three to five from completing, so that it can be paused and cancelled partway.
async fn a_cancelled_rise_is_reversed(cluster: &Cluster, admin: &Admin) -> Result<()> {
    let status = cluster.status().await?;
    let shard = status.shards.first().context("no shard")?;
    let is_outside = |node: &&Node| node.identity().is_ok_and(|own| !shard.replicas.contains(&own.node));
    let full = cluster.nodes.iter().find(is_outside).context("the shard is on every node")?;
    full.shim()?.set(Word::FreeBytes, FREE_BYTES)?;
    until(HEAL_LIMIT, "the disk to be full", || async {
        check_eq!(full.metric("borough_disk_full").await?, Some(1.0));
        // The meta leader plans with the node's last report.
        let (own, nodes) = (full.identity()?.node, cluster.status().await?.nodes);
        let reported = nodes.iter().find(|node| node.id == own).context("it is not listed")?;
        ensure!((1..=FREE_BYTES).contains(&reported.disk_free_bytes), "{reported:?}");
        Ok(())
    })
    .await?;

    let id = until(HEAL_LIMIT, "the call", || async { Ok(admin.set_replicas(5).await?) }).await?.id;
    until(HEAL_LIMIT, "a move to be done", || async {
        let found = admin.operation(&id).await?;
        ensure!(found.moves_done > 0, "{found:?}");
        Ok(())
    })
    .await?;
    check_eq!(admin.pause(&id).await?.state, "paused");
    cluster.http().post(ROUTE, &json!({"replicas": 4})).refused(ProblemType::Conflict).await?;
    check_eq!(admin.resume(&id).await?.state, "running");
    admin.cancel(&id).await?;
    full.shim()?.set(Word::FreeBytes, 0)?;
    until(HEAL_LIMIT, "the previous count", || async {
        check_eq!(admin.operation(&id).await?.state, "cancelled");
        let status = cluster.status().await?;
        check_eq!(status.replication_factor, 3);
        ensure!(status.operations.iter().all(|it| it.ended_ms.is_some()), "{:?}", status.operations);
        ensure!(status.shards.iter().all(|shard| shard.replicas.len() == 3), "{:?}", status.shards);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_count_rises_and_falls_under_load() -> Result<()> {
    let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let options = Options { nodes: 5, shards: 3, replicas: 1, zones, preload, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let http = &cluster.http();
    let admin = Client::builder().router(http.base()).build()?.admin().deadline(Duration::from_secs(30));
    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(40), ..Shape::default() };
    let load = Load::start(http, cluster.ids_by_shard("load", 4).await?, shape);
    load.progress(20, HEAL_LIMIT).await?;

    for body in [json!({"replicas": 0}), json!({"replicas": 8}), json!({"replicas": "3"}), json!({})] {
        http.post(ROUTE, &body).send().await?.problem(400)?;
    }
    http.post(ROUTE, &json!({"replicas": 6})).refused(ProblemType::Conflict).await?;
    let told = bad(http, &["cluster", "set-replicas", "7"], 1).await?;
    ensure!(told.contains("7 replicas need 7 nodes"), "{told}");

    let operator = Operator::at(http.base());
    let remedy = operator.finds("the replication factor is 1").await?.fix;
    let printed = operator.follow(&remedy, "cluster set-replicas", &[]).await?;
    reaches(&cluster, printed.split(' ').nth(1).context("no operation")?, 3).await?;

    let raising = until(HEAL_LIMIT, "the call", || async { Ok(admin.set_replicas(5).await?) }).await?;
    let leader = cluster.meta_leader().await?;
    cluster.node_mut(leader)?.kill()?;
    load.progress(20, HEAL_LIMIT).await?;
    cluster.node_mut(leader)?.launch().await?;
    reaches(&cluster, &raising.id, 5).await?;

    let lowering = until(HEAL_LIMIT, "the call", || async { Ok(admin.set_replicas(3).await?) }).await?;
    reaches(&cluster, &lowering.id, 3).await?;
    let view = http.get("/admin/v1/cluster?source=router").expect(200).await?.json()?;
    check_eq!(view.get("replicationFactor"), Some(&json!(3)));
    let log = cluster.router.process.as_ref().context("no router")?.log_tail(100_000);
    let has_count = |line: &str| line.contains("replicas=5") || line.contains(r#""replicas":5"#);
    ensure!(log.lines().any(|line| line.contains("admin request") && has_count(line)), "{log}");

    a_cancelled_rise_is_reversed(&cluster, &admin).await.with_context(|| cluster.logs(20))?;
    load.stop(40).await?;
    let report = compare(&cluster).await?;
    ensure!(report.is_valid(), "{report}");
    Ok(())
}
