//! Serves changes of tokens and of the cluster's security state.

use std::sync::Arc;

use borough_proto::{token, wire};
use futures::future::join_all;
use tonic::{Code, Request, Response, Status};
use wire::catalog_command::Change;
use wire::security_change::Action;

use super::authorize::Peer;
use super::cluster::ClusterService;
use crate::fencing::probe;
use crate::node::Node;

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
        let change = request.into_inner();
        let mut existed = false;
        let (action, object) = match &change.action {
            Some(Action::CreateToken(info)) => {
                token::check(info).map_err(|error| Status::invalid_argument(error.to_string()))?;
                ("create token", info.name.clone())
            }
            Some(Action::RevokeToken(name)) => {
                // After a failover, the resent command finds nothing to revoke.
                existed = self.0.map.get().security().tokens.iter().any(|token| token.name == *name);
                ("revoke token", name.clone())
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
        match ClusterService(Arc::clone(&self.0)).propose(Change::Security(change)).await {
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

async fn all_require_tls(node: &Node) -> Result<(), Status> {
    let map = node.map.get();
    let mut checks = Vec::new();
    for info in map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed) {
        checks.push(async move {
            let problem = match probe::ask(&node.peers, &info.addr, &wire::Probe::default()).await {
                Some(reply) if reply.requires_tls => return None,
                Some(_) => "accepts connections without TLS",
                None => "did not respond",
            };
            Some(format!("node {} ({}) {problem}", info.id, info.addr))
        });
    }
    let problems: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "every node must run with cluster-tls.mode = \"require\": {}",
        problems.join(", ")
    )))
}
