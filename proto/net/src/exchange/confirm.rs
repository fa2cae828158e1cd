//! Asks the shards' leaders to catch up with the cluster map.

use borough_proto::wire::subscription_call::Call;
use borough_proto::{ClusterMap, ShardId, wire};
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::exchange::{ForwardError, Forwarder};

/// Shards that are asked at the same time.
pub const SHARDS_AT_ONCE_MAX: usize = 64;

/// Returns once every shard's leader has `map` or a newer one. No log records that, so a later leader may lack it.
///
/// # Errors
/// The first error of a shard.
pub async fn ask_leaders(
    forwarder: &Forwarder,
    map: &ClusterMap,
    deadline: Instant,
) -> Result<(), ForwardError> {
    // A leader confirms its quorum and checks the revision against its map before it finds no such subscription.
    let none = wire::SubscriptionInfo { revision: map.epoch(), ..Default::default() };
    for shards in map.shards().chunks(SHARDS_AT_ONCE_MAX) {
        let ask = |id| forwarder.subscription(ShardId(id), &none, Call::Peek(0), deadline);
        let calls: Vec<_> = shards.iter().map(|shard| ask(shard.id)).collect();
        try_join_all(calls).await?;
    }
    Ok(())
}
