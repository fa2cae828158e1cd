//! Joins the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::{ClusterMap, NodeId, wire};
use tokio::time::Instant;

use crate::control::meta_leader;
use crate::identity::Identity;
use crate::node::Node;

const RETRY: Duration = Duration::from_millis(200);
const CALL_MAX: Duration = Duration::from_secs(5);

/// Joins the cluster: asks for an identity when there is none, and says where this node is now.
///
/// # Errors
/// A sentence when the cluster refuses this node for good.
pub async fn join(node: Arc<Node>) -> Result<(), String> {
    let Some(advertised) = node.advertised.get() else { return Ok(()) };
    let mut waiting_told = false;
    loop {
        // The seeds first: they tell at once when the directory belongs to another cluster.
        for seed in &node.config.join {
            if seed == &advertised.addr {
                continue;
            }
            let Ok(mut client) = node.peers.cluster_client(seed) else {
                return Err(format!("join: {seed:?} is not an address such as 10.0.0.1:7070"));
            };
            let joining = tokio::time::timeout(CALL_MAX, client.join(node.join_request(advertised)));
            match joining.await {
                Ok(Ok(reply)) => return joined(&node, reply.into_inner()).await,
                Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                    return Err(status.message().to_owned());
                }
                Ok(Err(status)) => {
                    tracing::debug!(%seed, reason = status.message(), "seed does not admit this node yet")
                }
                Err(_) => tracing::debug!(%seed, "seed does not answer"),
            }
        }
        if node.identity.get().is_some_and(|_| node.map.get().epoch() > 0) {
            // A member: through the meta group, by whatever way leads there.
            let join = wire::CatalogCommand {
                change: Some(wire::catalog_command::Change::Join(node.join_request(advertised))),
            };
            match meta_leader::propose(&node, join, Instant::now() + CALL_MAX).await {
                Ok(reply) if reply.refused.is_empty() => return Ok(()),
                Ok(reply) => return Err(reply.refused),
                Err(error) => tracing::debug!(%error, "the meta group does not answer yet"),
            }
        }
        if node.identity.get().is_none() && !std::mem::replace(&mut waiting_told, true) {
            tracing::info!(
                "waiting for an initialised cluster among the seeds, or for `borough cluster init`"
            );
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY) => {}
            () = node.stop.cancelled() => return Ok(()),
        }
    }
}

async fn joined(node: &Arc<Node>, reply: wire::JoinReply) -> Result<(), String> {
    let identity = Identity { cluster_id: reply.cluster_id, node: NodeId(reply.node) };
    {
        let _not_while_initialising = node.initialising.lock().await;
        match node.identity.get() {
            Some(kept) if *kept == identity => {}
            Some(kept) => {
                return Err(format!(
                    "the data directory belongs to node {} of cluster {}, the seeds to cluster {}",
                    kept.node.get(),
                    kept.cluster_id,
                    identity.cluster_id
                ));
            }
            None => {
                node.dir.keep_identity(&identity).map_err(|error| error.to_string())?;
                tracing::info!(node = %identity.node, cluster = %identity.cluster_id, "joined");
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

/// Once the map names this node's own address, another one there means that a second process has this node's identity.
pub(crate) fn taken_over(node: &Node, registered: &mut bool) -> Result<(), String> {
    let map = node.map.get();
    let (Some(named), Some(own)) = (map.node(node.node_id()), node.advertised.get()) else { return Ok(()) };
    if named.addr == own.addr {
        *registered = true;
    } else if *registered && !node.leaving.load(Ordering::Relaxed) {
        // Both would vote as one replica: this one, whose data is no copy, must not go on beside the other.
        return Err(format!(
            "another process has joined at {} as node {}, which is this one at {}: was the data directory copied? Stop that \
             process for good before this node is started again",
            named.addr,
            node.node_id().get(),
            own.addr
        ));
    }
    Ok(())
}
