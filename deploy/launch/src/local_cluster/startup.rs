//! The order in which a cluster's servers start, for `borough dev`, tests and benchmarks alike.

use std::pin::pin;

use anyhow::{Context, Result, bail};
use borough_proto::wire;
use borough_proto::wire::cluster_client::ClusterClient;
use futures::future::try_join_all;

use super::Secure;
use super::layout::was_removed;
use super::server::{STEP_TIMEOUT, Server};
use crate::init::{admin_token, channel};
use crate::process::POLL;

/// Starts the nodes, then the routers. A new cluster is initialised with `request`.
///
/// # Errors
/// When a server fails to start; the message includes the end of its log.
pub async fn start_servers(
    nodes: Vec<&mut Server>,
    routers: Vec<&mut Server>,
    request: wire::InitRequest,
) -> Result<()> {
    let (mut members, new): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.identity().is_ok());
    let (mut new, mut started) = (new.into_iter(), Vec::new());
    if members.is_empty() {
        let first = new.next().context("a cluster needs at least one node")?;
        // There is nothing to join yet.
        let seeds = std::mem::take(&mut first.seeds);
        first.start().await?;
        first.seeds = seeds;
        let (addr, secure) = (first.addr.clone(), first.secure.clone());
        if let Err(error) = watching(&mut [&mut *first], init(&addr, secure.as_ref(), request)).await? {
            return Err(first.failure(&format!("failed to initialise the cluster: {error:#}")));
        }
        started.push(first);
    }
    // Together, because they need each other for a quorum.
    try_join_all(members.iter_mut().map(|node| restart(node))).await?;
    started.extend(members);
    // One at a time, so that node ids match directory numbers.
    for node in new {
        watching(&mut started, node.join()).await??;
        started.push(node);
    }
    watching(&mut started, try_join_all(routers.into_iter().map(Server::start))).await??;
    Ok(())
}

/// Runs `step`, unless one of the `nodes` that it waits for fails. That failure explains more than the step's own.
async fn watching<T>(nodes: &mut [&mut Server], step: impl Future<Output = Result<T>>) -> Result<Result<T>> {
    let mut step = pin!(step);
    loop {
        let result = tokio::time::timeout(POLL, &mut step).await;
        if !matches!(result, Ok(Ok(_))) {
            let mut members = nodes.iter_mut().filter(|node| !was_removed(&node.data_dir));
            members.try_for_each(|node| node.check_startup())?;
        }
        if let Ok(result) = result {
            return Ok(result);
        }
    }
}

async fn restart(node: &mut Server) -> Result<()> {
    match node.start().await {
        // It has only now learned of its removal.
        Err(_) if was_removed(&node.data_dir) => Ok(()),
        started => started,
    }
}

async fn init(addr: &str, secure: Option<&Secure>, request: wire::InitRequest) -> Result<()> {
    let call = async {
        let mut node = ClusterClient::new(channel(addr, secure.map(|secure| secure.cert_dir.as_path()))?);
        let admin_token = secure.map(|secure| admin_token(&secure.token)).transpose()?;
        match node.init(wire::InitRequest { admin_token, ..request }).await {
            Err(status) if status.code() != tonic::Code::AlreadyExists => bail!("{}", status.message()),
            Ok(_) | Err(_) => Ok(()),
        }
    };
    tokio::time::timeout(STEP_TIMEOUT, call).await.context("no response")?
}
