//! `borough cluster upgrade` on a cluster that the previous release has created.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::format::CURRENT;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, Options, Router, binary};
use jepsen_tests::http::Http;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{LIMIT, data_format, rollback_is_refused, switch};
use crate::slow::remedies::Operator;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
async fn the_command_waits_for_every_node_and_ends_rollback() -> Result<()> {
    let released = Some(binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?);
    let mut cluster =
        Cluster::start(Options { shards: 2, binary: released.clone(), ..Options::default() }).await?;
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    let (old, new) = (&cluster.http(), &router.http);
    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(40), ..Shape::default() };
    let load = Load::start(old, cluster.ids_by_shard("load", 4).await?, shape);
    let created_with = data_format(new).await?;
    check_eq!(created_with, json!(7));

    // All nodes are old, including the meta leader.
    borough(new, "cluster upgrade", 1, &format!("is too old for data format {CURRENT}")).await?;
    until(LIMIT, "the old router's answer", || borough(old, "cluster upgrade", 1, "cannot raise the data"))
        .await?;
    for router in [old, new] {
        until(LIMIT, "a healthy cluster", || borough(router, "doctor", 0, "warning")).await?;
    }
    let nodes = cluster.members(LIMIT).await?;
    let last = cluster.meta_leader().await?;
    for &node in nodes.iter().filter(|&&node| node != last) {
        switch(&mut cluster, &load, node, None).await?;
    }
    let operator = Operator::at(new.base());
    operator.follow(&operator.finds("versions are mixed").await?.fix, "cluster status", &[]).await?;
    refused_because(new, last, "too old").await?;

    // A node that is down may be in the middle of a rollback, which is still possible.
    switch(&mut cluster, &load, last, None).await?;
    cluster.node_mut(last)?.terminate().await?;
    until(LIMIT, "the node to be missed", || async {
        let status = cluster.status().await?;
        ensure!(status.nodes.iter().any(|node| node.id == last && node.state != "up"), "{status:?}");
        Ok(())
    })
    .await?;
    refused_because(new, last, "is down").await?;
    let node = cluster.node_mut(last)?;
    node.binary.clone_from(&released);
    node.launch().await?;
    cluster.wait_whole(LIMIT).await?;
    refused_because(new, last, "too old").await?;
    switch(&mut cluster, &load, last, None).await?;
    operator.passes("versions").await?;
    check_eq!(data_format(new).await?, created_with);
    until(LIMIT, "the doctor's advice", || borough(new, "doctor", 0, "run `borough cluster upgrade`"))
        .await?;

    let raised = format!("from {created_with} to {CURRENT}; nodes can no longer be rolled back");
    until(LIMIT, "the upgrade", || borough(new, "cluster upgrade", 0, &raised)).await?;
    has_nothing_to_raise(new).await?;
    borough(new, "cluster set-replicas 3 --wait", 0, "(replicas) done").await?;
    borough(old, "cluster status", 0, "replicas").await?;
    let advice = until(LIMIT, "a healthy cluster", || borough(new, "doctor", 0, "data format")).await?;
    ensure!(!advice.contains("cluster upgrade"), "{advice}");
    load.progress(20, LIMIT).await?;
    rollback_is_refused(&mut cluster, last, released).await?;
    load.stop(50).await?;
    until(LIMIT, "equal replicas", || borough(new, "cluster check", 0, "")).await.map(drop)
}

async fn has_nothing_to_raise(http: &Http) -> Result<()> {
    let printed = borough(http, "cluster upgrade", 0, &format!("already {CURRENT}")).await?;
    ensure!(!printed.contains("warning"), "{printed}");
    Ok(())
}

async fn refused_because(http: &Http, node: u64, reason: &str) -> Result<()> {
    until(LIMIT, "a refusal that names the node", || async {
        let problem = http.post("/admin/v1/cluster:upgrade", &json!({})).send().await?.problem(409)?;
        ensure!(problem.kind.ends_with(":outdated-node"), "{problem:?}");
        ensure!(problem.detail.contains(&format!("node {node} ")), "{problem:?}");
        ensure!(problem.detail.contains(reason), "{problem:?}");
        Ok(())
    })
    .await
}

/// All output of a command that must exit with `code` and print `text`.
async fn borough(http: &Http, line: &str, code: i32, text: &str) -> Result<String> {
    let output = run_plain(&line.split(' ').chain(["--router", http.base()]).collect::<Vec<_>>()).await?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.code() == Some(code) && printed.contains(text),
        "{line}: {}: {printed}",
        output.status
    );
    Ok(printed)
}
