//! Appends the markers at which `borough cluster check` compares replicas.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_proto::{ReplicaId, wire};
use tonic::{Request, Response, Status};

use crate::background::disk::scrub::compare;
use crate::node::Node;

/// Serves `borough.v1.Markers`.
pub(crate) struct MarkersService(pub(crate) Arc<Node>);

#[tonic::async_trait]
impl wire::markers_server::Markers for MarkersService {
    async fn append(
        &self,
        request: Request<wire::AppendMarker>,
    ) -> Result<Response<wire::AppendedMarker>, Status> {
        let (node, replica) = (&self.0, ReplicaId(request.into_inner().replica));
        let group = node.groups.replica(replica).ok_or_else(|| Status::not_found("no such replica"))?;
        if node.disk.full.load(Ordering::Relaxed) {
            return Err(Status::resource_exhausted("the disk is full"));
        }
        let index = Box::pin(compare::mark(&group)).await.map_err(Status::unavailable)?;
        Ok(Response::new(wire::AppendedMarker { index }))
    }
}
