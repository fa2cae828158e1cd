//! Undoing growth with `cluster merge --to`, replacing machines without a split, and what the cluster survives meanwhile.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;

use super::{COPY_RATE, count, env, shards};
use crate::slow::remedies::Operator;

const ONE_COPY: &str = "the data survives a crash or a restart, but not the loss of the disk";
const TWO_COPIES: &str = "no data is lost if one node fails, but requests can fail";
const THREE_COPIES: &str = "the cluster keeps serving and loses no data if any one node fails";

/// A cluster of one node that started small.
async fn small(replicas: u32, settings: &[(&str, &str)]) -> Result<(Cluster, Operator)> {
    let env = env(settings);
    let options = Options { nodes: 1, replicas, shards: 1, start_small: true, env, ..Options::default() };
    let cluster = Box::pin(Cluster::start(options)).await?;
    let operator = Operator::at(cluster.router.http.base());
    Ok((cluster, operator))
}

async fn fails(operator: &Operator, line: &str, reason: &str) -> Result<()> {
    let (code, _, stderr) = operator.run(line).await?;
    ensure!(code == Some(1) && stderr.contains(reason), "{line}: {code:?}: {stderr}");
    Ok(())
}

async fn survives(operator: &Operator, start: &str) -> Result<()> {
    until(HEAL_LIMIT, start, || async {
        let (_, printed, _) = operator.run("doctor").await?;
        ensure!(printed.contains(&format!("\nredundancy: {start}")), "{printed}");
        Ok(())
    })
    .await
}

/// Starts `borough LINE`, and waits until it says `text`.
async fn started(cluster: &Cluster, operator: &Operator, line: &str, text: &str) -> Result<Process> {
    let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let command = Process::start("command", cluster.dir(), &args, &operator.env)?;
    until(HEAL_LIMIT, text, || async {
        ensure!(command.stderr().contains(text), "{}", command.stderr());
        Ok(())
    })
    .await?;
    Ok(command)
}

async fn has_shards(cluster: &Cluster, wanted: usize) -> Result<()> {
    until(HEAL_LIMIT, "automatic splits", || async {
        check_eq!(shards(&cluster.http()).await?.len(), wanted);
        Ok(())
    })
    .await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_advises_a_merge_and_nodes_have_addresses() -> Result<()> {
    let (cluster, operator) = small(1, &[]).await?;
    survives(&operator, ONE_COPY).await?;
    check_eq!(
        operator.ok("cluster merge --to 1").await?,
        "the cluster has 1 shard; there is nothing to merge\n"
    );
    cluster.http().put("/v1/users/a", &json!({})).expect(201).await?;
    for shard in [0, 1] {
        operator.ok(&format!("cluster split {shard} --wait")).await?;
    }
    let advice = operator.finds("has 3 shards, but its nodes, data and current load need only 1").await?;
    let printed = operator.follow(&advice.fix, "cluster merge --to 1", &[]).await?;
    ensure!(printed.ends_with("the cluster has 1 shard\n"), "{printed}");
    operator.passes("shards").await?;
    check_eq!(count(&cluster.http(), "users", "").await?, 1);

    let addr = &cluster.nodes[0].addr;
    check_eq!(operator.ok(&format!("cluster undrain {addr}")).await?, "node 1 is a member\n");
    let host = addr.rsplit_once(':').context("no port")?.0;
    fails(&operator, &format!("cluster drain {host}"), "Removing node 1 would leave too few nodes").await?;
    fails(&operator, "cluster remove elsewhere", &format!("the cluster has node 1 ({addr}, up)")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_merge_continues() -> Result<()> {
    let (mut cluster, operator) = small(1, &[]).await?;
    for id in 0..32 {
        let document = json!({"text": "x".repeat(100_000)});
        cluster.http().put(&format!("/v1/users/{id}"), &document).expect(201).await?;
    }
    for shard in [0, 1, 2] {
        operator.ok(&format!("cluster split {shard} --wait")).await?;
    }
    restart(&mut cluster, &[(COPY_RATE, "65536"), ("BOROUGH_PLACEMENT__SPLIT_BYTES", "8000000")]).await?;
    fails(&operator, "cluster merge --to 1", "splits above 1.91 MiB; merge to 2 instead").await?;

    let mut merge =
        started(&cluster, &operator, "cluster merge --to 2", "merging 4 shards down to 2").await?;
    merge.signal(Signal::SIGINT)?;
    check_eq!(merge.wait_end(HEAL_LIMIT).await?.code(), Some(1));
    let said = merge.stderr();
    ensure!(said.contains("stopped at 4 shards; `borough cluster merge --to 2` continues"), "{said}");

    let mut merge = started(&cluster, &operator, "cluster merge --to 2", "0 of 1 shards").await?;
    restart(&mut cluster, &[]).await?;
    ensure!(merge.wait_end(HEAL_LIMIT).await?.success(), "{}", merge.stderr());
    let starts: Vec<_> = cluster.status().await?.shards.into_iter().map(|it| it.range[0].clone()).collect();
    check_eq!(starts, ["0x0000000000000000", "0x8000000000000000"]);
    check_eq!(count(&cluster.http(), "users", "").await?, 32);
    Ok(())
}

/// Restarts the only node with `settings` in place of the earlier copy rate, and waits for the shards' sizes.
async fn restart(cluster: &mut Cluster, settings: &[(&str, &str)]) -> Result<()> {
    let node = &mut cluster.nodes[0];
    node.kill()?;
    node.launch.env.retain(|(name, _)| name != COPY_RATE);
    node.launch.env.extend(env(settings));
    node.launch().await?;
    until(HEAL_LIMIT, "the shards to report", || async {
        ensure!(cluster.status().await?.shards.iter().all(|it| it.leader.is_some() && it.bytes > 0));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_replaces_machines_grows_and_shrinks() -> Result<()> {
    let (mut cluster, operator) = small(3, &[("BOROUGH_PLACEMENT__SETTLE", "2s")]).await?;
    let result = async {
        for copies in [TWO_COPIES, THREE_COPIES] {
            cluster.add_node().await?;
            survives(&operator, copies).await?;
        }
        let load = Load::start(&cluster.http(), cluster.ids_by_shard("key", 8).await?, Shape::default());
        replace_healthy(&mut cluster, &operator).await.context("a healthy node")?;
        replace_dead(&mut cluster, &operator).await.context("a dead node")?;
        check_eq!(shards(&cluster.http()).await?, [0]);
        grow_and_shrink(&mut cluster, &operator).await?;
        load.stop(10).await?;
        // A merged shard is otherwise left alone for an hour.
        cluster.add_node().await?;
        has_shards(&cluster, 4).await
    };
    Box::pin(result).await.with_context(|| cluster.logs(10))
}

async fn replace_healthy(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let line = format!("cluster remove {} --when-replaced --wait", cluster.node_mut(1)?.addr);
    let mut remove = started(cluster, operator, &line, "waiting for a new node").await?;
    cluster.node_mut(1)?.leaving = true;
    cluster.add_node().await?;
    ensure!(remove.wait_end(HEAL_LIMIT).await?.success(), "{}", remove.stderr());
    retire(cluster, 1).await?;
    survives(operator, THREE_COPIES).await
}

/// The new node has the address of the old one, and joins first.
async fn replace_dead(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let node = cluster.node_mut(2)?;
    node.kill()?;
    survives(operator, &format!("with node 2 out of service, {TWO_COPIES}")).await?;
    std::fs::remove_dir_all(&node.data_dir)?;
    let (addr, seeds) = (node.addr.clone(), cluster.seeds());
    cluster.nodes[1].seeds = seeds;
    cluster.nodes[1].launch().await?;
    until(HEAL_LIMIT, "the new node", || async {
        check_eq!(cluster.status().await?.nodes.len(), 5);
        Ok(())
    })
    .await?;
    fails(operator, &format!("cluster remove {addr}"), &format!("give the id of one: node 2 ({addr}, "))
        .await?;
    operator.ok("cluster remove 2 --wait").await?;
    survives(operator, THREE_COPIES).await
}

async fn grow_and_shrink(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    cluster.add_node().await?;
    has_shards(cluster, 4).await?;
    fails(operator, "cluster merge --to 1", "its 4 nodes need 4 shards").await?;
    operator.passes("shards").await?;
    let node = cluster.node_mut(6)?;
    node.leaving = true;
    operator.ok(&format!("cluster remove {} --wait", node.addr)).await?;
    retire(cluster, 6).await?;
    operator.finds("the cluster has 4 shards").await?;
    operator.ok("cluster merge --to 1").await?;
    check_eq!(shards(&cluster.http()).await?.len(), 1);
    survives(operator, THREE_COPIES).await
}

async fn retire(cluster: &mut Cluster, id: u64) -> Result<()> {
    let node = cluster.node_mut(id)?;
    node.retired = true;
    node.wait_end(HEAL_LIMIT).await.map(drop)
}
