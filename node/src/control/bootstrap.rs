//! `borough cluster init`: creates a cluster, at most once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::identity::Identity;
use borough_proto::{GroupId, NodeId, ReplicaId, limits, wire};
use tokio::time::Instant;
use tonic::Status;
use wire::catalog_command::Change;

use super::meta_leader;
use crate::node::Node;

/// How long to wait for the seeds, and then for the first election.
const PATIENCE: Duration = Duration::from_secs(10);
/// One seed's time to say whether it has a cluster.
const SEED_MAX: Duration = Duration::from_secs(1);
/// Between two questions to a seed that must answer.
const SEED_RETRY: Duration = Duration::from_millis(200);
/// Replica id of the meta group's first member.
const FIRST_META_REPLICA: ReplicaId = ReplicaId(1);

/// Says that this node is creating a cluster, until it is dropped.
struct Creating<'a>(&'a Node);

impl<'a> Creating<'a> {
    fn announce(node: &'a Node) -> Self {
        node.control.creating.store(true, Ordering::SeqCst);
        Self(node)
    }
}

impl Drop for Creating<'_> {
    fn drop(&mut self) {
        self.0.control.creating.store(false, Ordering::SeqCst);
    }
}

/// Makes sure that no seed that answers belongs to a cluster or makes one. This node has announced itself before it asks:
/// of two that do so at once each sees the other, or one sees that the other has done it. The lower address goes on.
/// One that does not answer has not been started yet, unless this is to be `sure`.
async fn check_seeds(node: &Node, sure: bool) -> Result<(), Status> {
    let own = node
        .membership
        .advertised
        .get()
        .ok_or_else(|| Status::unavailable("the node is starting"))?
        .addr
        .clone();
    let deadline = Instant::now() + PATIENCE;
    for seed in node.config.join.iter().filter(|&seed| *seed != own) {
        loop {
            let Some(wire::InitReply { cluster_id, creating, .. }) = ask_seed(node, seed, &own).await else {
                if !sure {
                    break;
                }
                if Instant::now() >= deadline {
                    return Err(Status::unavailable(format!(
                        "no response from {seed} (in --join); cannot confirm that no cluster exists"
                    )));
                }
                tokio::time::sleep(SEED_RETRY).await;
                continue;
            };
            if !cluster_id.is_empty() {
                return Err(Status::already_exists(format!(
                    "{seed} already belongs to cluster {cluster_id}; this node will join it"
                )));
            }
            // It may be this node by another name.
            if creating.is_empty() || creating == own {
                break;
            }
            if creating < own || Instant::now() >= deadline {
                return Err(Status::already_exists(format!(
                    "a cluster is already being created at {creating}; this node will join it"
                )));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

async fn ask_seed(node: &Node, seed: &str, own: &str) -> Option<wire::InitReply> {
    let mut client = node.peers.cluster_client(seed).ok()?;
    let request = wire::InitRequest { asking: own.to_owned(), ..Default::default() };
    let reply = tokio::time::timeout(SEED_MAX, client.init(request)).await.ok()?.ok()?;
    Some(reply.into_inner())
}

/// The security state of a cluster that is created guarded.
fn guarded(request: &wire::InitRequest) -> Result<wire::Security, Status> {
    let token =
        request.admin_token.clone().ok_or_else(|| Status::invalid_argument("an admin token is missing"))?;
    borough_proto::cluster::token::check(&token)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(wire::Security { tokens_required: true, guarded: true, tokens: vec![token], revoked: Vec::new() })
}

fn first_shards(request: &wire::InitRequest) -> Result<u32, Status> {
    match (request.start_small, request.shards) {
        (true, 0) => Ok(1),
        (true, _) => {
            Err(Status::invalid_argument("shards: cannot be chosen for a cluster that starts small"))
        }
        (false, shards @ 1..=limits::SHARDS_MAX) => Ok(shards),
        (false, _) => Err(Status::invalid_argument(format!("shards: must be 1 to {}", limits::SHARDS_MAX))),
    }
}

/// Creates the cluster with this node as node 1 and returns the cluster id.
///
/// # Errors
/// `AlreadyExists` when this node or one of its seeds belongs to a cluster.
pub async fn init(node: &Arc<Node>, request: &wire::InitRequest) -> Result<String, Status> {
    let exists =
        |cluster: &str| Status::already_exists(format!("this node already belongs to cluster {cluster}"));
    let shards = first_shards(request)?;
    if !(1..=limits::REPLICAS_MAX).contains(&request.replicas) {
        return Err(Status::invalid_argument(format!("replicas: must be 1 to {}", limits::REPLICAS_MAX)));
    }
    let security = node.config.requires_tls().then(|| guarded(request)).transpose()?;
    let _one_at_a_time = node.control.initialising.lock().await;
    let _creating = Creating::announce(node);
    if node.membership.identity.get().is_none() {
        check_seeds(node, request.sure).await?;
        super::clocks::poll_seeds(node).await;
    }
    let cluster_id = match node.membership.identity.get() {
        // An earlier attempt that died between identity and catalog is finished here.
        Some(identity) if identity.node == NodeId(1) && node.map.get().epoch() == 0 => {
            identity.cluster_id.clone()
        }
        Some(identity) => return Err(exists(&identity.cluster_id)),
        None => uuid::Uuid::new_v4().to_string(),
    };
    let identity = Identity { cluster_id: cluster_id.clone(), node: NodeId(1) };
    let engine = match request.engine() {
        wire::StorageEngine::Unspecified => node.engine_kind().to_wire(),
        engine => engine,
    };
    node.adopt_engine(engine).map_err(|error| Status::internal(error.to_string()))?;
    node.disk.dir.keep_identity(&identity).map_err(|error| Status::internal(error.to_string()))?;
    let kept = node.membership.identity.get_or_init(|| identity);
    if kept.cluster_id != cluster_id {
        return Err(exists(&kept.cluster_id));
    }
    if let Some(meta) = node.meta() {
        node.finish_creating(&meta, NodeId(1)).await.map_err(Status::internal)?;
    } else {
        let opened = node.open(GroupId::META, FIRST_META_REPLICA, Some(NodeId(1)), 0).await;
        opened.map_err(|error| Status::internal(error.to_string()))?;
    }
    let advertised =
        node.membership.advertised.get().ok_or_else(|| Status::unavailable("the node is starting"))?;
    let command = wire::CatalogCommand {
        change: Some(Change::Init(wire::InitCatalog {
            cluster_id: cluster_id.clone(),
            security,
            shards,
            replicas: request.replicas,
            node: Some(wire::JoinRequest { runs: String::new(), ..node.join_request(advertised) }),
            meta_replica: FIRST_META_REPLICA.get(),
            format: borough_proto::cluster::format::CURRENT,
            auto_split: request.auto_split,
            start_small: request.start_small,
            engine: engine.into(),
        })),
    };
    let deadline = Instant::now() + PATIENCE;
    loop {
        let reply = meta_leader::propose_local(node, &command).await;
        match reply.reply {
            Some(done) if done.refused.is_empty() => return Ok(cluster_id),
            Some(_) => return Err(exists(&cluster_id)),
            // The group's first election is under way.
            None if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(20)).await,
            None => return Err(Status::unavailable("the meta group elected no leader in time; try again")),
        }
    }
}
