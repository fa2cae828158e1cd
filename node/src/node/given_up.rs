//! What the node does with its replicas of shards that a revival has given up (I21): it sets them aside, and deletes them
//! once their successors serve. The stored cluster map keeps them from running after a restart.

use borough_proto::{ClusterMap, GroupId, ReplicaId};

use super::Node;

pub(crate) fn is_given_up(map: &ClusterMap, group: GroupId) -> bool {
    group.shard().is_some_and(|shard| map.is_given_up(shard))
}

impl Node {
    /// Part of [`Self::reconcile`]. `is_wanted` says whether `map` still gives this node a replica.
    pub(super) async fn leave_given_up(
        &self,
        map: &ClusterMap,
        is_wanted: impl Fn(ReplicaId) -> bool,
    ) -> Result<(), String> {
        if map.wire().revived().is_empty() {
            return Ok(());
        }
        for running in self.groups.all() {
            if is_given_up(map, running.group) {
                tracing::info!(group = %running.group, "leaving a group that is given up for a revival");
                self.forget_shard(running.group);
                self.groups.set_aside(running.replica).await;
            }
        }
        for replica in self.disk.registry.held() {
            if self.groups.is_set_aside(replica)
                && !self.disk.registry.is_damaged(replica)
                && !is_wanted(replica)
            {
                self.disk.registry.removed(&self.disk.dir, replica).map_err(|error| error.to_string())?;
                self.groups.delete(replica).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }
}
