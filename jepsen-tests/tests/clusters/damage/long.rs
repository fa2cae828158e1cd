//! Damage in a cluster of five nodes, whose meta group keeps its quorum when two of them fail.

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use jepsen_tests::breakpoint::Breakpoint;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::replicas::{held, lists};
use jepsen_tests::wait::until;

use super::{DAMAGED, FOUND, Marked, Operator, break_log, heals, options, recovers, reports, restart};

/// The nodes of the only shard, once all five are in the meta group and nothing moves.
async fn holders(cluster: &Cluster) -> Result<Vec<u64>> {
    until(HEAL_LIMIT, "five members", || async { held(&lists(cluster, false).await?, 0..0, 5) }).await?;
    let status = cluster.wait_placed(&[1, 2, 3, 4, 5], HEAL_LIMIT).await?;
    Ok(status.shards.first().context("no shard")?.replicas.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: five nodes and four restarts"]
async fn a_departed_replica_returns_if_the_last_voter_is_damaged() -> Result<()> {
    let mut cluster = Cluster::start(Options { replicas: 2, ..options("sled", 5) }).await?;
    Box::pin(lower(&mut cluster)).await.with_context(|| cluster.logs(30))
}

async fn lower(cluster: &mut Cluster) -> Result<()> {
    let (holders, marked) = (holders(cluster).await?, Marked::write(cluster).await?);
    for &id in &holders {
        restart(cluster.node_mut(id)?, "0s").await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
    }
    let mut breakpoints = Vec::new();
    for &id in &holders {
        breakpoints.push((id, Breakpoint::set(cluster.node_mut(id)?, "members-applied")?));
    }
    let admin = Client::builder().router(cluster.router.http.base()).build()?.admin();
    let operation = until(HEAL_LIMIT, "the call", || async { Ok(admin.set_replicas(1).await?) }).await?.id;
    let leaves = until(HEAL_LIMIT, "the move", || async {
        let moves = admin.operation(&operation).await?.moves.unwrap_or_default();
        moves.first().and_then(|step| step.from).context("none is planned")
    });
    let leaves = leaves.await?;
    let stays = *holders.iter().find(|&&id| id != leaves).context("no replica stays")?;
    breakpoints.sort_by_key(|(id, _)| *id == leaves);
    for (id, breakpoint) in breakpoints {
        let wait = tokio::time::sleep(if id == stays { HEAL_LIMIT } else { std::time::Duration::ZERO });
        ensure!(breakpoint.hit_during(wait).await || id == leaves, "the members did not change");
        cluster.node_mut(id)?.kill()?;
    }
    marked.flip(cluster.node_mut(stays)?, "log")?;
    for &id in &holders {
        cluster.node_mut(id)?.launch().await?;
    }
    reports(cluster.node_mut(stays)?, FOUND, |found| found > 0.0).await?;
    reports(cluster.node_mut(stays)?, DAMAGED, |damaged| damaged < 1.0).await?;
    until(HEAL_LIMIT, "the operation to end", || async {
        check_eq!(admin.operation(&operation).await?.state, "done");
        Ok(())
    })
    .await?;
    marked.is_read(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: five nodes, a repair and a recovery"]
async fn the_remedies_for_a_shard_without_a_leader_work() -> Result<()> {
    let mut cluster = Cluster::start(options("sled", 5)).await?;
    Box::pin(leaderless(&mut cluster)).await.with_context(|| cluster.logs(30))
}

async fn leaderless(cluster: &mut Cluster) -> Result<()> {
    let operator = Operator::at(cluster.router.http.base());
    let &[damaged, down, _] = holders(cluster).await?.as_slice() else { anyhow::bail!("not three replicas") };
    break_log(cluster.node_mut(damaged)?).await?;
    cluster.node_mut(down)?.kill()?;
    cluster.node_mut(damaged)?.launch().await?;
    let fix = operator.finds(&format!("it has no leader while node {down} is down")).await?.fix;
    ensure!(fix.starts_with(&format!("start node {down} with its own data directory")), "{fix}");
    cluster.node_mut(down)?.launch().await?;
    heals(cluster, &[damaged]).await?;

    let holders = holders(cluster).await?;
    let marked = Marked::write(cluster).await?;
    for &id in holders.iter().skip(1) {
        break_log(cluster.node_mut(id)?).await?;
    }
    for &id in holders.iter().skip(1) {
        cluster.node_mut(id)?.launch().await?;
    }
    let fix = operator.finds("no leader although all its nodes are up").await?.fix;
    recovers(cluster, &fix, &marked).await
}
