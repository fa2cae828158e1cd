//! Finds the nodes, and explains a wrong address or certificate before any work starts.

use std::error::Error as _;
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_backup::Connection;
use borough_net::exchange::cause::Cause;
use borough_net::exchange::channel::{BadAddr, cluster_client};
use borough_net::tls::TlsError;
use borough_proto::wire;
use futures::future::select_ok;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::cli::NodeAccess;
use crate::commands::client;
use crate::commands::cluster::{cause, channel};
use crate::renewal;

/// How long each call retries, for example through a failover.
const PATIENCE: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Nothing listens at a node's address, or its name does not resolve.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unreachable(String);

/// A node has refused this command's certificate as revoked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Revoked(String);

/// A connection whose certificate is renewed for as long as it lives.
pub struct Nodes {
    connection: Connection,
    _renewals: DropGuard,
}

impl Deref for Nodes {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

pub async fn connect(args: &NodeAccess) -> Result<Nodes> {
    let bare =
        |addr: &String| addr.rsplit("://").next().unwrap_or(addr).trim().trim_end_matches('/').to_owned();
    let given = args.addresses();
    let mut nodes: Vec<_> = given.iter().map(bare).filter(|addr| !addr.is_empty()).collect();
    if given.is_empty() {
        let status = client(&args.target)?.admin().status().await?;
        nodes.extend(status.nodes.into_iter().filter(|node| node.state != "removed").map(|node| node.addr));
    }
    ensure!(!nodes.is_empty(), "no node addresses; check --nodes");
    renewal::take(args.certs.path(), &nodes).await;
    let probes = nodes.iter().map(|addr| Box::pin(probe(addr, args.certs.path())));
    select_ok(probes).await.map(drop).map_err(|error| anyhow!("{error:#}\nhint: {}", hint(&error)))?;
    let token = args.target.token.as_ref().map(|token| token.reveal().trim().to_owned());
    let token = token.filter(|token| !token.is_empty()).map(Into::into);
    let connection = borough_backup::connect(nodes.clone(), args.certs.path(), token, PATIENCE)?;
    let stop = CancellationToken::new();
    if let Some(dir) = args.certs.path() {
        let taking = Box::pin(renewal::keep_taking(dir.to_owned(), nodes));
        TaskTracker::new().spawn(stop.clone().run_until_cancelled_owned(taking));
    }
    Ok(Nodes { connection, _renewals: stop.drop_guard() })
}

/// The remedy for a failed [`probe`].
fn hint(error: &anyhow::Error) -> &'static str {
    if error.is::<TlsError>() {
        "--cert-dir or BOROUGH_CERT_DIR needs ca.crt with admin.crt and admin.key, or for a backup with backup.crt \
         and backup.key"
    } else if error.is::<Revoked>() {
        "issue a new certificate on the machine that has the CA, with `borough cert backup --force` or `borough \
         cert admin --force`"
    } else if error.is::<BadAddr>() || error.is::<Unreachable>() {
        "this command connects to the nodes' gRPC ports; check that they are reachable, or name them with --nodes"
    } else {
        "this command connects to the nodes' gRPC ports; if they use TLS, pass the admin certificate, or for a \
         backup the backup certificate, with --cert-dir or BOROUGH_CERT_DIR"
    }
}

/// Whether the cluster knows of an earlier backup, to any location.
pub async fn records_backup(connection: &Connection, args: &NodeAccess) -> bool {
    let Ok(map) = connection.client.map().await else { return false };
    // The map lists only chains that still record changes. The status also has one-off and expired ones.
    if !map.wire().backup_chains.is_empty() {
        return true;
    }
    let calls: Vec<_> =
        map.wire().nodes.iter().map(|node| Box::pin(status(&node.addr, args.certs.path()))).collect();
    !calls.is_empty()
        && select_ok(calls)
            .await
            .is_ok_and(|(status, _)| status.get("backup").is_some_and(serde_json::Value::is_object))
}

async fn status(addr: &str, cert_dir: Option<&Path>) -> Result<serde_json::Value> {
    let mut node = cluster_client(channel(addr, cert_dir)?);
    let reply = tokio::time::timeout(PROBE_TIMEOUT, node.status(wire::StatusRequest::default())).await??;
    Ok(serde_json::from_str(&reply.into_inner().json)?)
}

async fn probe(addr: &str, cert_dir: Option<&Path>) -> Result<()> {
    let mut node = cluster_client(channel(addr, cert_dir)?);
    let reply = tokio::time::timeout(PROBE_TIMEOUT, node.watch(wire::WatchRequest::whole())).await;
    let reply = reply.with_context(|| format!("no response from node {addr}"))?;
    let Err(status) = reply else { return Ok(()) };
    let message = format!("cannot connect to node {addr}: {}", cause(&status));
    if Cause::CallerRevoked.explains(&status) {
        return Err(Revoked(message).into());
    }
    if is_connection_refused(&status) || !resolves(addr).await {
        return Err(Unreachable(message).into());
    }
    Err(anyhow!(message))
}

fn is_connection_refused(status: &tonic::Status) -> bool {
    std::iter::successors(status.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Looks the name up again, because the standard library has no kind of error for a name that does not resolve.
async fn resolves(addr: &str) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, tokio::net::lookup_host(addr)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::{Revoked, hint, probe};

    #[tokio::test]
    async fn the_hint_fits_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!hint(&probe("bad:addr:x", None).await.unwrap_err()).contains("TLS"));
        assert!(hint(&probe("bad:addr:x", Some(dir.path())).await.unwrap_err()).contains("backup.crt"));
        assert!(hint(&Revoked(String::new()).into()).starts_with("issue a new"));
    }
}
