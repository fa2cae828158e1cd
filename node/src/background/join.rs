//! Joins the cluster: a new node gets an identity from its seeds, and a member registers its run and address.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::{ClusterMap, NodeId, wire};
use tokio::time::Instant;

use crate::control::meta_leader;
use crate::fencing::seeds;
use crate::identity::Identity;
use crate::node::{Advertised, Node};

const RETRY: Duration = Duration::from_millis(100);
/// A cluster that is created at once, as by `borough serve`, is not worth a word.
const QUIET_FOR: Duration = Duration::from_secs(2);
const CALL_MAX: Duration = Duration::from_secs(5);

/// Why a node can never join.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// A seed requires TLS, or another certificate.
    #[error("{0}")]
    Tls(String),
    #[error("{0}")]
    Other(String),
}

/// Returns once the cluster has admitted this process.
///
/// # Errors
/// The reason when the cluster refuses it permanently.
pub async fn join(node: &Arc<Node>) -> Result<(), String> {
    until_admitted(node).await.map_err(|refusal| refusal.to_string())
}

/// [`join`] with a typed error.
pub(crate) async fn until_admitted(node: &Arc<Node>) -> Result<(), Refusal> {
    let Some(advertised) = node.advertised.get() else { return Ok(()) };
    let (started, mut logged) = (Instant::now(), false);
    loop {
        if node.identity.get().is_some() {
            let change = wire::catalog_command::Change::Join(node.join_request(advertised));
            let command = wire::CatalogCommand { change: Some(change) };
            match meta_leader::propose(node, command, Instant::now() + CALL_MAX).await {
                Ok(reply) if reply.refused.is_empty() => break,
                Ok(reply) => return Err(Refusal::Other(reply.refused)),
                Err(error) => tracing::debug!(%error, "not registered yet"),
            }
        } else if let Some(reply) = ask_seeds(node, advertised).await? {
            joined(node, reply).await.map_err(Refusal::Other)?;
            break;
        } else if started.elapsed() >= QUIET_FOR && !std::mem::replace(&mut logged, true) {
            tracing::info!(
                "waiting for an initialised cluster among the seeds, or for `borough cluster init`"
            );
        }
        tokio::time::sleep(RETRY).await;
    }
    seeds::store(&node.dir, &node.config.join);
    Ok(())
}

async fn ask_seeds(node: &Node, advertised: &Advertised) -> Result<Option<wire::JoinReply>, Refusal> {
    for seed in node.config.seeds_besides(&advertised.addr) {
        let Ok(mut client) = node.peers.cluster_client(&seed) else {
            return Err(Refusal::Other(format!("{seed:?} is not an address such as 10.0.0.1:7070")));
        };
        match tokio::time::timeout(CALL_MAX, client.join(node.join_request(advertised))).await {
            Ok(Ok(reply)) => return Ok(Some(reply.into_inner())),
            Ok(Err(status)) if status.code() == tonic::Code::Unauthenticated => {
                return Err(Refusal::Tls(status.message().to_owned()));
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                return Err(Refusal::Other(status.message().to_owned()));
            }
            Ok(Err(status)) => {
                tracing::debug!(%seed, reason = status.message(), "cannot join through this seed yet");
                node.map.reports.not_admitted.lock().insert(seed.clone(), status.message().to_owned());
            }
            Err(_) => {
                tracing::debug!(%seed, "the seed timed out");
                node.map.reports.not_admitted.lock().remove(seed.as_str());
            }
        }
    }
    Ok(None)
}

async fn joined(node: &Arc<Node>, reply: wire::JoinReply) -> Result<(), String> {
    let engine = reply.engine();
    let identity = Identity { cluster_id: reply.cluster_id, node: NodeId(reply.node) };
    {
        let _not_while_initialising = node.initialising.lock().await;
        match node.identity.get() {
            Some(kept) if *kept == identity => {}
            Some(kept) => {
                return Err(format!(
                    "the data directory belongs to node {} of cluster {}, but the --join addresses belong to cluster {}",
                    kept.node.get(),
                    kept.cluster_id,
                    identity.cluster_id
                ));
            }
            None => {
                node.adopt_engine(engine).map_err(|error| error.to_string())?;
                node.dir.keep_identity(&identity).map_err(|error| error.to_string())?;
                tracing::info!(node = %identity.node, cluster = %identity.cluster_id, "joined the cluster");
                // Only here and in init, both under the same lock.
                let _ = node.identity.set(identity);
            }
        }
    }
    let map = reply.map.map(ClusterMap::try_from).transpose().map_err(|error| error.to_string())?;
    if let Some(map) = map {
        node.map.offer(Arc::new(map));
    }
    Ok(())
}
