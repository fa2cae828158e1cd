//! A node that nears its limit on open files.

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::{Cluster, Node};
use tokio::net::TcpStream;

use super::{Operator, shown_everywhere};
use crate::operations::monitoring::metric;

/// They stand in for tables, so that a fifth of the limit is room enough for the node to work.
const CONNECTIONS: u32 = 150;

async fn set_limit(node: &Node, limit: f64) -> Result<()> {
    let args = [format!("--pid={}", node.pid().context("not running")?), format!("--nofile={limit:.0}:")];
    ensure!(tokio::process::Command::new("prlimit").args(args).status().await?.success());
    Ok(())
}

/// Keeps a node at four fifths of its limit.
pub struct Lowered {
    _idle: Vec<TcpStream>,
    limit: f64,
}

impl Lowered {
    pub async fn undo(self, node: &Node) -> Result<()> {
        set_limit(node, self.limit).await
    }
}

pub async fn lower_limit(node: &Node) -> Result<Lowered> {
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS {
        idle.push(TcpStream::connect(&node.admin).await?);
    }
    // Connections are accepted in order, so this one comes after all of them.
    let open = metric(&node.admin, "process_open_fds").await?;
    let limit = metric(&node.admin, "process_max_fds").await?;
    set_limit(node, open * 1.25).await?;
    Ok(Lowered { _idle: idle, limit })
}

/// Keeps the first node near its limit while `work` runs.
pub async fn near_limit(cluster: &Cluster, work: impl Future<Output = Result<()>>) -> Result<()> {
    let node = cluster.nodes.first().context("no node")?;
    let lowered = lower_limit(node).await?;
    let result = work.await;
    lowered.undo(node).await?;
    result
}

pub async fn remedy(cluster: &Cluster, operator: &Operator) -> Result<()> {
    let shown = async {
        ensure!(operator.finds("open files, and fails").await?.fix.starts_with("raise the hard limit"));
        shown_everywhere(cluster, Kind::OPEN_FILES_HIGH).await
    };
    near_limit(cluster, shown).await?;
    operator.passes("engines").await
}
