//! Damage that takes many restarts to arrange: while the replica count is lowered, and in a shard without a leader.

use anyhow::{Context as _, Result, ensure};
use borough_client::{Admin, Client};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::{held, lists};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{DAMAGED, FOUND, Marked, Operator, age, break_log, heals, options, recovers, reports, restart};

const LEADERS: &str = "borough_leaders";

/// The nodes of the only shard, once all nodes are in the meta group and nothing moves.
async fn holders(cluster: &Cluster) -> Result<Vec<u64>> {
    let nodes = cluster.members(HEAL_LIMIT).await?;
    until(HEAL_LIMIT, "the meta group", || async { held(&lists(cluster, false).await?, 0..0, nodes.len()) })
        .await?;
    let status = cluster.wait_placed(&nodes, HEAL_LIMIT).await?;
    Ok(status.shards.first().context("no shard")?.replicas.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: five nodes and four restarts"]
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
    ends_on(cluster, &admin, &operation, leaves).await?;
    reports(cluster.node_mut(stays)?, DAMAGED, |damaged| damaged < 1.0).await?;
    marked.is_read(cluster).await
}

/// Waits until the operation is done and has left the shard on `node`.
async fn ends_on(cluster: &Cluster, admin: &Admin, operation: &str, node: u64) -> Result<()> {
    until(HEAL_LIMIT, "the operation to end", || async {
        let found = admin.operation(operation).await?;
        check_eq!(found.state, "done", "{found:?}");
        let status = cluster.status().await?;
        check_eq!(status.shards.first().context("no shard")?.replicas, [node]);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts every node"]
async fn a_damaged_last_voter_serves_until_the_departed_replica_is_back() -> Result<()> {
    let mut cluster = Cluster::start(Options { replicas: 2, ..options("sled", 3) }).await?;
    Box::pin(lower_while_running(&mut cluster)).await.with_context(|| cluster.logs(30))
}

async fn lower_while_running(cluster: &mut Cluster) -> Result<()> {
    let (holders, marked) = (holders(cluster).await?, Marked::write(cluster).await?);
    for &id in &holders {
        age(cluster.node_mut(id)?, &marked, "200ms").await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
    }
    let (driver, breakpoint) = stop_before_recording(cluster, &holders).await?;
    let admin = Client::builder().router(cluster.router.http.base()).build()?.admin();
    let operation = until(HEAL_LIMIT, "the call", || async { Ok(admin.set_replicas(1).await?) }).await?.id;
    ensure!(breakpoint.hit_during(tokio::time::sleep(HEAL_LIMIT)).await, "the members did not change");
    // Without a quorum of the meta group, the move waits for the scrub.
    cluster.node_mut(driver)?.kill()?;
    let mut leads = Vec::new();
    for &id in &holders {
        leads.push((cluster.node_mut(id)?.metric(LEADERS).await? > Some(0.0), id));
    }
    leads.sort_unstable();
    let &[(false, leaves), (true, stays)] = leads.as_slice() else { anyhow::bail!("leaders: {leads:?}") };
    cluster.node_mut(leaves)?.kill()?;
    marked.flip(cluster.node_mut(stays)?, "log")?;
    reports(cluster.node_mut(stays)?, FOUND, |found| found > 0.0).await?;

    cluster.node_mut(driver)?.launch().await?;
    until(HEAL_LIMIT, "the leader to refuse the move", || async {
        let moves = admin.operation(&operation).await?.moves.unwrap_or_default();
        ensure!(
            moves.iter().filter_map(|step| step.waits.as_ref()).any(|why| why.contains("damaged")),
            "{moves:?}"
        );
        Ok(())
    })
    .await?;
    marked.is_read(cluster).await?;
    let (http, meanwhile) = (cluster.http(), json!({"v": "meanwhile"}));
    until(HEAL_LIMIT, "a write", || http.put("/v1/users/later", &meanwhile).expect(200)).await?;

    cluster.node_mut(leaves)?.launch().await?;
    ends_on(cluster, &admin, &operation, leaves).await?;
    reports(cluster.node_mut(stays)?, DAMAGED, |damaged| damaged < 1.0).await?;
    marked.is_read(cluster).await?;
    check_eq!(http.document("/v1/users/later").await?, Some(json!({"id": "later", "v": "meanwhile"})));
    Ok(())
}

/// Has the node without a replica lead the meta group, and stop before it records a change of members.
async fn stop_before_recording(cluster: &mut Cluster, holders: &[u64]) -> Result<(u64, Breakpoint)> {
    for _ in 0..20 {
        let leader = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
        if !holders.contains(&leader) {
            return Ok((leader, Breakpoint::set(cluster.node_mut(leader)?, "members-changed")?));
        }
        restart(cluster.node_mut(leader)?, "200ms").await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
    }
    anyhow::bail!("the meta group is always led by one of {holders:?}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: five nodes, a repair and a recovery"]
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
