//! Calls on a subscription's backlog in one shard, and waiting for it to change in any.

use std::collections::BTreeMap;

use borough_proto::wire::subscription_call::Call;
use borough_proto::wire::subscriptions_client::SubscriptionsClient;
use borough_proto::wire::{self, data_reply, data_request};
use borough_proto::{NodeId, ShardId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::{ForwardError, Forwarder, Tries};

impl Forwarder {
    /// Sends `call` to the shard's leader. Like a write, it applies once however often it is resent. The caller must
    /// have checked the subscription's consumers.
    ///
    /// # Errors
    /// [`ForwardError`].
    pub async fn subscription(
        &self,
        shard: ShardId,
        info: &wire::SubscriptionInfo,
        call: Call,
        deadline: Instant,
    ) -> Result<wire::SubscriptionReply, ForwardError> {
        let mut tries = Tries::new(self, shard, false, deadline);
        tries.writes = !matches!(call, Call::Peek(_));
        let ticket = tries.writes.then(|| self.sessions.begin(shard));
        let request = || wire::SubscriptionCall {
            subscription: info.id,
            revision: info.revision,
            session: ticket.as_ref().map(|ticket| ticket.session()),
            call: Some(call.clone()),
            checks_consumers: true,
        };
        let reply = tries.send(|| data_request::Op::Subscription(request())).await?;
        match reply.result {
            Some(data_reply::Result::Subscription(body)) => {
                Ok(tries.answer(*body, reply.node, reply.epoch, reply.index, reply.successors).body)
            }
            Some(_) | None => Err(tries.misanswered()),
        }
    }

    /// Returns once a shard's backlog may be newer than in `versions`. It never returns if no node is reachable.
    pub async fn backlog_changed(&self, subscription: u64, versions: BTreeMap<u32, u64>) {
        let map = self.watch.map();
        let mut by_node: BTreeMap<u64, BTreeMap<u32, u64>> = BTreeMap::new();
        for (shard, version) in versions {
            // Asking every replica covers a change of leader, and a leader that only other nodes can reach.
            for replica in map.shard(ShardId(shard)).iter().flat_map(|shard| &shard.replicas) {
                by_node.entry(replica.node).or_default().insert(shard, version);
            }
        }
        let mut waits = FuturesUnordered::new();
        for (node, versions) in by_node {
            let Some(channel) = self.pool.unary_channel(NodeId(node)) else { continue };
            let wait = wire::BacklogWait { subscription, versions };
            waits.push(async move { SubscriptionsClient::new(channel).wait(wait).await });
        }
        while let Some(result) = waits.next().await {
            if result.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }
}
