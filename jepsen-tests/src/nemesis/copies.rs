//! The nemesis `copied-directory`: nodes start from copies of live data directories and must be refused.
//!
//! It runs without other nemeses, because a copy may rightly replace a node that another fault has killed or cut off.
//! The director notices if a live node exits, and the workload's checker notices lost writes.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use borough_launch::local_cluster::Port;
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::ProductFailure;
use super::field::Field;
use super::processes::{kill, launch};
use crate::cluster::{HEAL_LIMIT, Node, REFUSED};
use crate::http::Http;
use crate::wait::until;

/// A copy must exit within this time.
const EXIT_LIMIT: Duration = Duration::from_secs(30);
const ALREADY_RUNNING: &str = "is already running at";
const OUTDATED: &str = "is an outdated copy";

/// Makes each of the usual mistakes once.
pub async fn start_copies(field: &Field<'_>, fault: usize, rng: &mut StdRng) -> anyhow::Result<Value> {
    let all = field.running();
    let at = *all.choose(rng).context("no node is running")?;

    let snapshot = copy(field, at, &format!("snapshot-{fault}")).await?;
    expect_refusal(field, snapshot, &[ALREADY_RUNNING])
        .await
        .context("a snapshot beside the running node")?;

    let suffix = format!("staging-{fault}");
    let mut staging = try_join_all(all.iter().map(|&at| copy(field, at, &suffix))).await?;
    let seeds: Vec<String> = staging.iter().map(|node| node.addr.clone()).collect();
    staging.iter_mut().for_each(|node| node.seeds.clone_from(&seeds));
    let refusals = staging.into_iter().map(|node| expect_refusal(field, node, &[ALREADY_RUNNING]));
    try_join_all(refusals).await.context("snapshots of all nodes as a second cluster")?;

    kill(field, &[at])?;
    let backup = copy(field, at, &format!("backup-{fault}")).await?;
    let mut restored = copy(field, at, &format!("restored-{fault}")).await?;
    restart(field, at).await?;
    expect_refusal(field, backup, &[ALREADY_RUNNING, OUTDATED])
        .await
        .context("a backup beside the restarted node")?;

    kill(field, &[at])?;
    (restored.port, restored.addr) =
        with_node(field, at, |node| Ok((Port::fixed(node.port.number()), node.addr.clone())))?;
    expect_refusal(field, restored, &[OUTDATED]).await.context("an outdated backup in place of the node")?;
    restart(field, at).await?;
    Ok(json!(field.name(at)))
}

fn with_node<T>(
    field: &Field<'_>,
    at: usize,
    work: impl FnOnce(&Node) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    field.with(|cluster| work(cluster.nodes.get(at).context("no such node")?))
}

/// A stopped node with a copy of the directory of node `at`. A running original is paused, as for a disk snapshot.
async fn copy(field: &Field<'_>, at: usize, suffix: &str) -> anyhow::Result<Node> {
    let seeds = field.with(|cluster| cluster.seeds());
    let (from, copy) = with_node(field, at, |node| {
        let name = format!("{}-{suffix}", node.name());
        Ok((
            node.data_dir.clone(),
            Node::prepare(&node.launch.dir, &name, &seeds, &node.launch.env, None, None)?,
        ))
    })?;
    let signal =
        |signal| with_node(field, at, |node| if node.running() { node.signal(signal) } else { Ok(()) });
    let to = copy.data_dir.clone();
    signal(Signal::SIGSTOP)?;
    let copied = tokio::task::spawn_blocking(move || copy_tree(&from, &to)).await;
    signal(Signal::SIGCONT)?;
    copied?.context("copy the data directory")?;
    Ok(copy)
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_tree(&from, &to)?;
        } else {
            std::fs::copy(&from, &to)?;
        }
    }
    Ok(())
}

/// Starts the original and waits until the cluster has admitted it, which makes earlier copies outdated.
async fn restart(field: &Field<'_>, at: usize) -> anyhow::Result<()> {
    launch(field, at).await?;
    let admin = with_node(field, at, |node| Http::new(&format!("http://{}", node.admin)))?;
    let ready = until(HEAL_LIMIT, "the node to be ready", || admin.get("/readyz").expect(200)).await;
    ready.map(drop).with_context(|| ProductFailure(format!("the original {} did not rejoin", field.name(at))))
}

/// Starts a copy, which must exit with code 74 and give one of `reasons`.
async fn expect_refusal(field: &Field<'_>, mut copy: Node, reasons: &[&str]) -> anyhow::Result<()> {
    copy.spawn()?;
    let addr = copy.addr.clone();
    let process = copy.process()?;
    let ended = tokio::select! {
        ended = process.wait_end(EXIT_LIMIT) => ended,
        () = admitted(field, &addr) => Err(anyhow::anyhow!("it replaced the live node in the cluster map")),
    };
    let (log, tail) = (process.stderr(), process.log_tail(10));
    let outcome = match ended {
        Ok(status) if status.code() == Some(REFUSED) && reasons.iter().any(|reason| log.contains(reason)) => {
            return std::fs::remove_dir_all(&copy.data_dir).context("delete the copy");
        }
        Ok(status) => format!("expected exit code {REFUSED} and one of {reasons:?}, got {status}"),
        Err(error) => format!("{error:#}"),
    };
    Err(ProductFailure(format!("the copy was not refused: {outcome}\n{tail}")).into())
}

/// Returns once the cluster lists `addr` although no genuine node has that address.
async fn admitted(field: &Field<'_>, addr: &str) {
    let genuine = field.with(|cluster| cluster.seeds()).iter().any(|seed| seed == addr);
    while genuine
        || !field.status().await.is_ok_and(|status| status.nodes.iter().any(|node| node.addr == addr))
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
