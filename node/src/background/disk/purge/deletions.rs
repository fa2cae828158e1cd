//! The first stage of a purge: the shards finish their deletions.
//!
//! Some data is removed in the background, long after its deletion was acknowledged, and that removal can reach other
//! shards. A shard is **settled** once it has no such removal left that the purge must cover. No node cleans its files
//! until all shards are settled, because a rewrite would copy the data that is still to be removed.

use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::ClusterMap;
use borough_state::collections_held;
use borough_state::maintenance::leftovers;

use super::{StageWork, check_released_claims, describe_wait, read_storage};
use crate::node::Node;
use crate::shard::Shard;

impl StageWork {
    /// Adds to the report the shards that this node leads and that are settled. An error is about the first shard that
    /// is not settled. Documents count as deleted if they had expired by `through_ms`.
    pub(super) async fn settle_led_shards(
        &mut self,
        node: &Node,
        map: &Arc<ClusterMap>,
        through_ms: u64,
    ) -> Result<(), String> {
        let mut first_wait: Option<String> = None;
        let mut led = node.led_shards();
        // In a fixed order, successive passes name the same shard to the operator.
        led.sort_by_key(|shard| shard.group.group);
        for shard in led {
            let Some(id) = shard.group.group.shard() else { continue };
            if self.report.settled.contains(&id.get()) {
                continue;
            }
            if let Err(why) = self.check_settled(node, &shard, map, through_ms).await {
                first_wait.get_or_insert(describe_wait(&shard.group, &why));
            } else if shard.group.is_leader() {
                // Only a leader's finding counts, because every later barrier includes what a leader has applied.
                self.report.settled.push(id.get());
            }
        }
        first_wait.map_or(Ok(()), Err)
    }

    async fn check_settled(
        &mut self,
        node: &Node,
        shard: &Shard,
        map: &Arc<ClusterMap>,
        through_ms: u64,
    ) -> Result<(), String> {
        let progress = self.reach_barrier(node, &shard.group).await?;
        if progress.is_barrier_provisional() {
            // A step of an index build that read a document before its deletion could log the document's key after
            // every barrier. The lock waits for the running steps.
            let _no_index_steps = shard.machine.index_steps.write().await;
            let find_pending = {
                let shard = shard.clone();
                let map = Arc::clone(map);
                move || pending_removal(&shard, &map, through_ms)
            };
            if let Some(why) = read_storage(find_pending).await? {
                return Err(why.to_owned());
            }
            // The background removals may have released claims after the provisional barrier.
            let applied = shard.group.state.settle().await;
            progress.finalize_barrier(applied);
        }
        check_released_claims(shard, progress.barrier()).await
    }
}

/// Describes the first background removal that the shard has yet to finish, if there is one. Blocks.
fn pending_removal(
    shard: &Shard,
    map: &ClusterMap,
    through_ms: u64,
) -> Result<Option<&'static str>, StoreError> {
    let storage = shard.group.state.space();
    // The cursor of a time repair can hold the key of a deleted document.
    if shard.machine.header().repairing {
        return Ok(Some("its time is being repaired"));
    }
    // A subscription's id is the epoch of its creation, so a higher id is newer than the map and not deleted.
    let is_deleted_subscription = |id: u64| id <= map.epoch() && map.subscription_by_id(id).is_none();
    if shard.machine.queues.borrow().all().any(|queue| is_deleted_subscription(queue.info.id)) {
        return Ok(Some("the events of a deleted subscription are being removed"));
    }
    if shard.machine.indexes.load().all().any(|index| map.is_deleted(index.info.id))
        || collections_held(&storage.space)?.into_iter().any(|id| map.is_deleted(id))
    {
        return Ok(Some("a deleted collection or index is being removed"));
    }
    if leftovers::has_deleted_key(&storage.space)? {
        return Ok(Some("an index build or a count has yet to pass a deleted document; resume it if paused"));
    }
    // A standby keeps expired documents until its primary removes them, so a standby's purge does not wait for them.
    if map.standby().is_none() && leftovers::has_expired(&storage.space, through_ms)? {
        return Ok(Some("expired documents are being removed"));
    }
    Ok(None)
}
