//! The gRPC adapter of the event log.

use std::sync::Arc;

use borough_proto::wire;
use tonic::{Request, Response, Status};

use crate::node::Node;

/// Serves `borough.v1.Events`.
pub(crate) struct EventsService(pub(crate) Arc<Node>);

#[tonic::async_trait]
impl wire::events_server::Events for EventsService {
    async fn list(&self, _: Request<wire::ListEventsRequest>) -> Result<Response<wire::EventLog>, Status> {
        Ok(Response::new(self.0.control.observed.lock().events.to_wire(None)))
    }

    async fn exchange(&self, request: Request<wire::EventLog>) -> Result<Response<wire::EventLog>, Status> {
        let (theirs, mut observed) = (request.into_inner(), self.0.control.observed.lock());
        observed.events.merge(&theirs);
        Ok(Response::new(observed.events.to_wire(Some(theirs.digest))))
    }
}
