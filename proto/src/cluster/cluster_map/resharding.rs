//! Shards that are not in service: the targets of running splits and merges, and the sources of finished ones.
//!
//! A shard's range never changes. A split or merge replaces whole shards with new ones, which get higher ids.

use super::ClusterMap;
use crate::cluster::id::{GroupId, NodeId, ShardId};
use crate::wire;

impl wire::Reshard {
    /// Whether it is a local split whose targets have no contents yet, and therefore no leaders.
    pub fn awaits_seeds(&self) -> bool {
        self.local && self.seeds.is_none()
    }

    /// The nodes that write its targets. All targets have the same ones.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.targets.iter().take(1).flat_map(|info| &info.replicas).map(|replica| replica.node)
    }

    /// Whether it replaces `shard`.
    pub fn has_source(&self, shard: u32) -> bool {
        self.sources.iter().any(|info| info.id == shard)
    }
}

impl wire::ClusterMap {
    /// Whether the cluster was created with `--start-small`, however many shards it has now.
    pub fn started_small(&self) -> bool {
        self.resharding.as_ref().is_some_and(|resharding| resharding.started_small)
    }

    /// The split or merge that is copying its sources. From data format 7 there may be several, and this is the oldest.
    pub fn running_reshard(&self) -> Option<&wire::Reshard> {
        self.resharding.as_ref()?.running.as_ref()
    }

    /// All splits and merges that are copying their sources, the oldest first.
    pub fn running_reshards(&self) -> impl Iterator<Item = &wire::Reshard> + Clone {
        self.resharding.iter().flat_map(|all| all.running.iter().chain(&all.also_running))
    }

    /// The running split or merge with this id.
    pub fn reshard(&self, id: u64) -> Option<&wire::Reshard> {
        self.running_reshards().find(|running| running.id == id)
    }

    /// A running split or merge that keeps index builds from ending, because its targets would lack the index.
    pub fn reshard_holding_builds(&self) -> Option<&wire::Reshard> {
        self.running_reshards().find(|running| !running.inherits_indexes)
    }

    /// The splits and merges whose sources still forward requests.
    pub fn finished_reshards(&self) -> &[wire::Reshard] {
        self.resharding.as_ref().map_or(&[], |resharding| &resharding.finished)
    }

    /// The shards that are being filled, by any split or merge.
    pub fn all_targets(&self) -> impl Iterator<Item = &wire::ShardInfo> + Clone {
        self.running_reshards().flat_map(|reshard| &reshard.targets)
    }

    /// The shards that [`Self::running_reshard`] is filling.
    pub fn targets(&self) -> &[wire::ShardInfo] {
        self.running_reshard().map_or(&[], |reshard| &reshard.targets)
    }

    /// The running revival.
    pub fn reviving(&self) -> Option<&wire::Reviving> {
        self.resharding.as_ref()?.reviving.as_deref()
    }

    /// The shards of the running revival whose successors do not serve yet.
    pub fn lost_shards(&self) -> impl Iterator<Item = &wire::LostShard> {
        self.reviving().into_iter().flat_map(|reviving| &reviving.shards).filter(|lost| !lost.serves)
    }

    /// The successors of those shards, as far as they are chosen.
    pub fn successors(&self) -> impl Iterator<Item = &wire::ShardInfo> {
        self.lost_shards().filter_map(|lost| lost.successor.as_ref())
    }

    /// The shards that were given up for a revival. None of their replicas runs again.
    pub fn revived(&self) -> &[wire::ShardInfo] {
        self.resharding.as_ref().map_or(&[], |resharding| &resharding.revived)
    }

    /// Every Raft group that has replicas.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, &wire::ShardInfo)> {
        let replaced = self.finished_reshards().iter().flat_map(|reshard| &reshard.sources);
        let shards = self.shards.iter().chain(self.all_targets()).chain(self.successors()).chain(replaced);
        let meta = self.meta.iter().map(|info| (GroupId::META, info));
        meta.chain(shards.map(|info| (ShardId(info.id).into(), info)))
    }
}

impl ClusterMap {
    /// The highest id of a shard in service.
    pub fn newest_shard(&self) -> ShardId {
        self.newest_shard
    }

    /// Whether `shard` is being filled.
    pub fn is_target(&self, shard: ShardId) -> bool {
        self.wire.all_targets().chain(self.wire.successors()).any(|info| info.id == shard.get())
    }

    /// Whether `shard` was given up for a revival.
    pub fn is_given_up(&self, shard: ShardId) -> bool {
        self.wire.revived().iter().any(|info| info.id == shard.get())
    }

    /// Whether a revival has removed `node`.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|info| info.lost)
    }

    /// Whether `group` is a target of a running local split. None of its replicas may create it empty.
    pub fn starts_from_seed(&self, group: GroupId) -> bool {
        let local = self.wire.running_reshards().filter(|running| running.local);
        local.flat_map(|running| &running.targets).any(|info| group.shard() == Some(ShardId(info.id)))
    }

    /// Whether `shard` was created by a split or merge, so that an empty replica of it lacks data.
    pub fn was_target(&self, shard: ShardId) -> bool {
        self.wire
            .resharding
            .as_ref()
            .is_some_and(|all| (all.first_target..all.next_shard).contains(&shard.get()))
    }

    /// Whether `shard` was replaced or abandoned. It never serves again.
    pub fn is_gone(&self, shard: ShardId) -> bool {
        self.wire.resharding.as_ref().is_some_and(|all| shard.get() < all.next_shard)
            && self.shard(shard).is_none()
            && !self.is_target(shard)
    }

    /// Whether `shard` is neither being filled nor gone.
    pub fn is_in_service(&self, shard: ShardId) -> bool {
        !self.is_target(shard) && !self.is_gone(shard)
    }

    /// The split or merge that replaced `shard`, and the shard, while it forwards requests.
    pub fn replaced(&self, shard: ShardId) -> Option<(&wire::Reshard, &wire::ShardInfo)> {
        self.wire
            .finished_reshards()
            .iter()
            .find_map(|reshard| Some((reshard, reshard.sources.iter().find(|info| info.id == shard.get())?)))
    }
}
