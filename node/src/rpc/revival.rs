//! The gRPC adapter of revivals.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::cluster::meta_status;
use crate::control::meta_leader::{self, Asked};
use crate::node::Node;
use crate::operations::revive::{self, command};

/// How long a call looks for the meta leader.
const PATIENCE: Duration = Duration::from_secs(10);

/// Serves `borough.v1.Revivals`.
pub(crate) struct RevivalsService(pub(crate) Arc<Node>);

#[tonic::async_trait]
impl wire::revivals_server::Revivals for RevivalsService {
    async fn revive(
        &self,
        request: Request<wire::ReviveRequest>,
    ) -> Result<Response<wire::OperateReply>, Status> {
        let (node, request) = (&self.0, request.into_inner());
        if let Some(reason) = node.disk.catalog_lacks_space().filter(|_| !request.validate_only) {
            return Err(Status::resource_exhausted(reason));
        }
        if request.forwarded {
            return Ok(Response::new(command::answer(node, &request).await));
        }
        let request = &wire::ReviveRequest { forwarded: true, ..request };
        let reply = meta_leader::ask_nodes(node, Instant::now() + PATIENCE, |member| async move {
            let reply = if member == node.node_id() {
                command::answer(node, request).await
            } else {
                node.peers.revivals_client(member).ok()?.revive(request.clone()).await.ok()?.into_inner()
            };
            Some(Asked::of(reply.not_leader, reply.leader_node, reply))
        });
        reply.await.map(Response::new).map_err(|error| meta_status(&error))
    }

    async fn step(
        &self,
        request: Request<wire::RevivalStep>,
    ) -> Result<Response<wire::RevivalStepReply>, Status> {
        let reply = self.0.stop.run_until_cancelled(revive::serve(&self.0, request.into_inner())).await;
        reply.map(Response::new).ok_or_else(|| Status::unavailable("the node is shutting down"))
    }
}
