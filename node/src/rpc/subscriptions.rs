//! Serves changes of subscriptions, and routers that wait for events.

use std::sync::Arc;

use borough_proto::limits::DEADLINE_MAX;
use borough_proto::wire::catalog_command::Change;
use borough_proto::{ShardId, wire};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tonic::{Code, Request, Response, Status};

use super::cluster::ClusterService;
use crate::node::Node;

/// Serves `borough.v1.Subscriptions`.
pub struct SubscriptionService(pub Arc<Node>);

#[tonic::async_trait]
impl wire::subscriptions_server::Subscriptions for SubscriptionService {
    async fn change(
        &self,
        request: Request<wire::SubscriptionChange>,
    ) -> Result<Response<wire::CatalogReply>, Status> {
        match ClusterService(Arc::clone(&self.0))
            .propose(Change::Subscription(request.into_inner()), None)
            .await
        {
            // The command may still commit (I9).
            Err(status) if status.code() == Code::Unavailable => {
                Err(Status::deadline_exceeded(status.message()))
            }
            result => result.map(Response::new),
        }
    }

    /// A router has at most one of these open per subscription.
    async fn wait(
        &self,
        request: Request<wire::BacklogWait>,
    ) -> Result<Response<wire::BacklogWaitReply>, Status> {
        let wire::BacklogWait { subscription, versions } = request.into_inner();
        let mut changes = FuturesUnordered::new();
        for (shard, seen) in versions {
            let Some(shard) = self.0.shard(ShardId(shard)) else { continue };
            let mut queues = shard.machine.queues.subscribe();
            changes.push(async move {
                // A replica that closes ends the wait too.
                let _ = queues
                    .wait_for(|queues| queues.get(subscription).is_some_and(|queue| queue.version > seen))
                    .await;
            });
        }
        tokio::select! {
            Some(()) = changes.next() => {}
            () = tokio::time::sleep(DEADLINE_MAX) => {}
            () = self.0.stop.cancelled() => return Err(Status::unavailable("the node is shutting down")),
        }
        Ok(Response::new(wire::BacklogWaitReply {}))
    }
}
