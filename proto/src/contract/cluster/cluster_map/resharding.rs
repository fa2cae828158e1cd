//! Shards that are not in service: the targets of a running split or merge, and the sources of finished ones.
//!
//! A shard's range never changes. A split or merge replaces whole shards with new ones, which get higher ids.

use super::ClusterMap;
use crate::id::{GroupId, ShardId};
use crate::wire;

impl wire::Reshard {
    /// Whether it is a local split whose targets have no contents yet, and therefore no leaders.
    #[doc(hidden)]
    pub fn awaits_seeds(&self) -> bool {
        self.local && self.seeds.is_none()
    }
}

impl wire::ClusterMap {
    /// Whether the cluster was created with `--start-small`, however many shards it has now.
    pub fn started_small(&self) -> bool {
        self.resharding.as_ref().is_some_and(|resharding| resharding.started_small)
    }

    /// The split or merge that is copying its sources.
    pub fn running_reshard(&self) -> Option<&wire::Reshard> {
        self.resharding.as_ref()?.running.as_ref()
    }

    /// The splits and merges whose sources still forward requests.
    pub fn finished_reshards(&self) -> &[wire::Reshard] {
        self.resharding.as_ref().map_or(&[], |resharding| &resharding.finished)
    }

    /// The shards that are being filled.
    pub fn targets(&self) -> &[wire::ShardInfo] {
        self.running_reshard().map_or(&[], |reshard| &reshard.targets)
    }

    /// Every Raft group that has replicas.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, &wire::ShardInfo)> {
        let replaced = self.finished_reshards().iter().flat_map(|reshard| &reshard.sources);
        let shards = self.shards.iter().chain(self.targets()).chain(replaced);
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
        self.wire.targets().iter().any(|info| info.id == shard.get())
    }

    /// Whether `group` is a target of the running local split. None of its replicas may create it empty.
    #[doc(hidden)]
    pub fn starts_from_seed(&self, group: GroupId) -> bool {
        self.wire.running_reshard().is_some_and(|running| running.local)
            && group.shard().is_some_and(|shard| self.is_target(shard))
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
