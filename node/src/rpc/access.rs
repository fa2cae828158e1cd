//! Serves changes of tokens, of revoked certificates and of the cluster's security state.

use std::sync::Arc;

use borough_net::exchange::cause::Cause;
use borough_net::exchange::guard;
use borough_net::tls::renewal::RENEWAL_MS;
use borough_proto::cluster::token;
use borough_proto::wire;
use futures::future::join_all;
use tonic::{Code, Request, Response, Status};
use wire::catalog_command::Change;
use wire::security_change::Action;

use super::authorize::Peer;
use super::cluster::ClusterService;
use crate::base::clock::now_ms;
use crate::cluster::fencing::probe;
use crate::node::Node;

/// Revoked certificates travel with the cluster map.
const SUBJECT_BYTES_MAX: usize = 256;

/// Serves `borough.v1.Access`.
pub struct AccessService(pub Arc<Node>);

#[tonic::async_trait]
impl wire::access_server::Access for AccessService {
    async fn change(
        &self,
        request: Request<wire::SecurityChange>,
    ) -> Result<Response<wire::SecurityReply>, Status> {
        let caller = request.extensions().get::<Arc<Peer>>().cloned();
        let peer =
            caller.as_ref().map(|peer| peer.addr).or(request.remote_addr()).map(tracing::field::display);
        let (mut change, guard) = guard::split(request)?;
        let mut existed = false;
        let (action, object) = match &mut change.action {
            Some(Action::CreateToken(info)) => {
                token::check(info).map_err(|error| Status::invalid_argument(error.to_string()))?;
                ("create token", info.name.clone())
            }
            Some(Action::RevokeToken(name)) => {
                // After a failover, the resent command finds nothing to revoke.
                existed = self.0.map.get().security().tokens.iter().any(|token| token.name == *name);
                ("revoke token", name.clone())
            }
            Some(Action::RevokeCertificate(revoked)) => {
                if !caller.as_ref().is_some_and(|peer| peer.is_admin()) {
                    return Err(Status::permission_denied(
                        "revoking a certificate needs the admin certificate",
                    ));
                }
                prepare_revocation(&self.0, revoked).await?;
                ("revoke certificate", revoked.subject.clone())
            }
            Some(Action::RequireTokens(require)) if require.guard => {
                all_require_tls(&self.0).await?;
                ("secure", "cluster".to_owned())
            }
            Some(Action::RequireTokens(_)) => ("require tokens", "cluster".to_owned()),
            None => return Err(Status::invalid_argument("this version does not support the call")),
        };
        // Logged first, because the caller may disconnect. A call with `--node` is in no router's audit log.
        let actor = caller.as_ref().map_or("anonymous", |peer| peer.name());
        tracing::info!(target: "audit", actor, action, object, peer, "security change requested");
        match ClusterService(Arc::clone(&self.0)).propose(Change::Security(change), guard).await {
            Ok(reply) if reply.refused.is_empty() => Ok(Response::new(wire::SecurityReply {
                epoch: reply.epoch,
                existed: existed || reply.changed,
            })),
            Ok(reply) => Err(Status::failed_precondition(reply.refused)),
            // The command may still commit (I9).
            Err(status) if status.code() == Code::Unavailable => {
                Err(Status::deadline_exceeded(status.message()))
            }
            Err(status) => Err(status),
        }
    }
}

async fn prepare_revocation(node: &Node, revoked: &mut wire::RevokedCertificate) -> Result<(), Status> {
    if revoked.key_sha256.len() != size_of::<token::Digest>() || revoked.subject.len() > SUBJECT_BYTES_MAX {
        return Err(Status::invalid_argument("the key's digest or the subject has a wrong length"));
    }
    revoked.revoked_ms = now_ms();
    // The catalog may drop a revocation that has expired, so it must outlast every renewal, also one on its way here.
    let key = token::Digest::try_from(&*revoked.key_sha256).unwrap_or_default();
    let newest_ms = node.membership.certificates.lock().newest(&key).map_or(0, |newest| newest.not_after_ms);
    revoked.expires_ms = revoked.expires_ms.max(newest_ms).max(revoked.revoked_ms + RENEWAL_MS);
    if !std::mem::take(&mut revoked.spare_nodes) {
        return Ok(());
    }
    let key = revoked.key_sha256.clone();
    let rule = "give every node another certificate first, or pass --force to cut these off";
    let obstacles =
        obstacles(node, |reply| (reply.key_sha256 == key).then_some("uses this certificate")).await;
    let is_in_use = obstacles.iter().any(|obstacle| obstacle.problem.is_some());
    refuse_for(rule, &obstacles)
        .map_err(|status| if is_in_use { Cause::CertificateInUse.mark(status) } else { status })
}

async fn all_require_tls(node: &Node) -> Result<(), Status> {
    let rule = "every node must run with cluster-tls.mode = \"require\"";
    let lacks_tls =
        |reply: &wire::InitReply| (!reply.requires_tls).then_some("accepts connections without TLS");
    refuse_for(rule, &obstacles(node, lacks_tls).await)
}

/// A node that prevents a change.
struct Obstacle {
    /// The node's id and address.
    node: String,
    /// `None` if the node did not respond.
    problem: Option<&'static str>,
}

/// The nodes that have a `problem`, or do not respond.
async fn obstacles(
    node: &Node,
    problem: impl Fn(&wire::InitReply) -> Option<&'static str> + Send + Sync,
) -> Vec<Obstacle> {
    let (map, problem) = (node.map.get(), &problem);
    let mut checks = Vec::new();
    for info in map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed) {
        checks.push(async move {
            let problem = match probe::ask(&node.peers, &info.addr, &wire::Probe::default()).await {
                Some(reply) => Some(problem(&reply)?),
                None => None,
            };
            Some(Obstacle { node: format!("node {} ({})", info.id, info.addr), problem })
        });
    }
    join_all(checks).await.into_iter().flatten().collect()
}

/// Fails with `rule` if there are any `obstacles`.
fn refuse_for(rule: &str, obstacles: &[Obstacle]) -> Result<(), Status> {
    if obstacles.is_empty() {
        return Ok(());
    }
    let describe =
        |found: &Obstacle| format!("{} {}", found.node, found.problem.unwrap_or("did not respond"));
    let problems: Vec<_> = obstacles.iter().map(describe).collect();
    Err(Status::failed_precondition(format!("{rule}: {}", problems.join(", "))))
}
