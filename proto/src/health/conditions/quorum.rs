//! The condition of a meta group without a quorum.

use super::cluster::is_silent;
use super::{Condition, Kind};
use crate::rest::http_api::ClusterStatus;

/// What to do when only shards have lost the majority of their replicas.
pub const LOST_SHARD_REMEDY: &str = "start the stopped nodes with their own data directories, and wait for those \
     whose /readyz says that they are starting. If the directories are lost, run `borough cluster revive NODE...` \
     with their ids, which shows what may be lost and asks first";

/// What to do when the meta group has lost the majority of its replicas.
pub const LOST_QUORUM_REMEDY: &str = "start the stopped nodes with their own data directories, and wait for those \
     whose /readyz says that they are starting. If the directories are lost, stop the others, run \
     `borough recover --data-dir DIR... --to BACKUP`, and `borough restore --from BACKUP` into a new cluster";

/// Raised when too few voters of the meta group are up in `status`.
pub fn lost_quorum(meta: Option<&crate::wire::ShardInfo>, status: &ClusterStatus) -> Option<Condition> {
    let voters = meta?.replicas.iter().filter(|replica| replica.role() != crate::wire::ReplicaRole::Learner);
    let is_lost = |id| status.nodes.iter().any(|node| node.id == id && is_silent(node));
    let (all, lost) = (voters.clone().count(), voters.filter(|voter| is_lost(voter.node)).count());
    (lost > 0 && lost * 2 >= all).then(|| {
        let message = format!(
            "the meta group has no quorum, so the cluster cannot repair itself: {lost} of its {all} nodes do not respond"
        );
        Kind::NO_QUORUM.error("cluster", message, LOST_QUORUM_REMEDY)
    })
}
