//! Joins the cluster: a new node gets an identity from its seeds, and a member registers its run and address.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::cause::Cause;
use borough_node_storage::identity::Identity;
use borough_proto::{ClusterMap, NodeId, wire};
use tokio::time::Instant;

use crate::cluster::fencing::survey::Survey;
use crate::cluster::fencing::{self, probe, seeds};
use crate::control::meta_leader;
use crate::node::{Advertised, Node};

const RETRY: Duration = Duration::from_millis(100);
/// A cluster that is created at once, as by `borough serve`, is not worth a word.
const QUIET_FOR: Duration = Duration::from_secs(2);
const CALL_MAX: Duration = Duration::from_secs(5);

/// Why a node can never join.
pub(crate) enum Refusal {
    /// A seed requires TLS, or another certificate.
    Tls(String),
    Other(String),
}

/// Returns once the cluster has admitted this process, or has refused it permanently.
pub(crate) async fn until_admitted(node: &Arc<Node>) -> Result<(), Refusal> {
    let Some(advertised) = node.membership.advertised.get() else { return Ok(()) };
    let (started, mut logged) = (Instant::now(), false);
    if let Some(identity) = node.membership.identity.get().filter(|_| fencing::is_enabled()) {
        Box::pin(check_log(node, identity)).await;
    }
    loop {
        if node.membership.identity.get().is_some() {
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
    seeds::store(&node.disk.dir, &node.config.join);
    Ok(())
}

/// Returns once the peers have had their chance to prove that the log lacks acknowledged entries, and never if one does.
///
/// A registration supersedes every other copy of the directory (I11). An outdated copy must therefore be found out
/// before it, or the current directory would be refused too. The check at the start is not enough: it accepts silence.
async fn check_log(node: &Node, identity: &Identity) {
    // A leader that is silent for so long is replaced, and its successor has no proof. At the recorded address, a node
    // with a dead peer must not restart so slowly. Nor would waiting protect the current directory: the other leaders
    // already replicate to this one, and what it acknowledges outdates every other copy.
    let patience = if node.has_moved() { node.config.raft.election_timeout_max * 2 } else { Duration::ZERO };
    let mut answered: BTreeSet<NodeId> = BTreeSet::new();
    let mut last_round_at: Option<Instant> = None;
    loop {
        let is_last_round = last_round_at.is_some_and(|at| Instant::now() >= at);
        let answers = probe::ask_all(&node.peers, node.peer_addresses(), &identity.probe()).await;
        let map = node.map.get();
        let survey = Survey::new(identity, &node.membership.lineage, &map, &answers);
        survey.acknowledged.iter().for_each(|acknowledged| node.check_acknowledged(acknowledged));
        if node.membership.lost_writes.is_cancelled() {
            // The supervisor ends the node.
            return std::future::pending().await;
        }
        answered.extend(survey.found.into_keys());
        if could_register(node, &map, &answered) {
            let all_answered =
                probe::peers_of(&map, identity.node).all(|peer| answered.contains(&NodeId(peer.id)));
            if all_answered || is_last_round {
                return;
            }
            last_round_at.get_or_insert(Instant::now() + patience);
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether this node and those that have `answered` may be a quorum of the meta group. Until then, a registration
/// would wait at the silent nodes, and overtake the check when they return.
fn could_register(node: &Node, map: &ClusterMap, answered: &BTreeSet<NodeId>) -> bool {
    if answered.is_empty() {
        return node.meta().is_some_and(|meta| meta.view().voters == [meta.replica]);
    }
    let is_there = |id: NodeId| id == node.node_id() || answered.contains(&id);
    // Half is enough, because during a move the map lists a replica more than the group has voters.
    map.meta().is_some_and(|meta| {
        meta.replicas.iter().filter(|replica| is_there(NodeId(replica.node))).count() * 2
            >= meta.replicas.len()
    })
}

async fn ask_seeds(node: &Node, advertised: &Advertised) -> Result<Option<wire::JoinReply>, Refusal> {
    for seed in node.config.seeds_besides(&advertised.addr) {
        let Ok(mut client) = node.peers.cluster_client(&seed) else {
            return Err(Refusal::Other(format!("{seed:?} is not an address such as 10.0.0.1:7070")));
        };
        match tokio::time::timeout(CALL_MAX, client.join(node.join_request(advertised))).await {
            Ok(Ok(reply)) => return Ok(Some(reply.into_inner())),
            Ok(Err(status))
                if node.membership.identity.get().is_none() && Cause::CallerRevoked.explains(&status) =>
            {
                return Err(Refusal::Tls(format!(
                    "cannot join: {}; make a new invitation with `borough invite`, or issue a new certificate if you \
                     run `borough node`",
                    status.message()
                )));
            }
            Ok(Err(status)) if status.code() == tonic::Code::Unauthenticated => {
                return Err(Refusal::Tls(status.message().to_owned()));
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                return Err(Refusal::Other(status.message().to_owned()));
            }
            Ok(Err(status)) => {
                tracing::debug!(%seed, reason = status.message(), "cannot join through this seed yet");
                node.membership.not_admitted.lock().insert(seed.clone(), status.message().to_owned());
            }
            Err(_) => {
                tracing::debug!(%seed, "the seed timed out");
                node.membership.not_admitted.lock().remove(seed.as_str());
            }
        }
    }
    Ok(None)
}

async fn joined(node: &Arc<Node>, reply: wire::JoinReply) -> Result<(), String> {
    let engine = reply.engine();
    let identity = Identity { cluster_id: reply.cluster_id, node: NodeId(reply.node) };
    {
        let _not_while_initialising = node.control.initialising.lock().await;
        match node.membership.identity.get() {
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
                node.disk.dir.keep_identity(&identity).map_err(|error| error.to_string())?;
                tracing::info!(node = %identity.node, cluster = %identity.cluster_id, "joined the cluster");
                // Only here and in init, both under the same lock.
                let _ = node.membership.identity.set(identity);
            }
        }
    }
    let map = reply.map.map(ClusterMap::try_from).transpose().map_err(|error| error.to_string())?;
    if let Some(map) = map {
        node.map.offer(Arc::new(map));
    }
    Ok(())
}
