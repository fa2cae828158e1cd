//! The gRPC adapter of splits and merges.

use std::sync::Arc;

use borough_proto::wire;
use tonic::{Request, Response, Status};

use crate::node::Node;
use crate::operations::reshard::serve::serve;

/// Serves `borough.v1.Resharder`.
pub struct ReshardService(pub Arc<Node>);

#[tonic::async_trait]
impl wire::resharder_server::Resharder for ReshardService {
    async fn call(
        &self,
        request: Request<wire::ReshardRequest>,
    ) -> Result<Response<wire::ReshardReply>, Status> {
        Ok(Response::new(serve(&self.0, request.into_inner()).await))
    }
}
