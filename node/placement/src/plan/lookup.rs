//! Finds the groups and nodes of a map by their ids. A search for each move would be quadratic in the cluster's size.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use borough_proto::{GroupId, wire};

use super::groups_of;

pub(super) struct Lookup<'a> {
    pub(super) map: &'a wire::ClusterMap,
    /// Both are built on first use, because most rounds have no moves.
    groups: OnceCell<BTreeMap<GroupId, &'a wire::ShardInfo>>,
    nodes: OnceCell<BTreeMap<u64, &'a wire::NodeInfo>>,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(map: &'a wire::ClusterMap) -> Self {
        Self { map, groups: OnceCell::new(), nodes: OnceCell::new() }
    }

    pub(super) fn group(&self, group: GroupId) -> Option<&'a wire::ShardInfo> {
        let all = || groups_of(self.map).zip(self.map.shards.iter().chain(&self.map.meta)).collect();
        self.groups.get_or_init(all).get(&group).copied()
    }

    /// Like [`Self::group`], but never the meta group.
    pub(super) fn shard(&self, group: GroupId) -> Option<&'a wire::ShardInfo> {
        group.shard().and_then(|_| self.group(group))
    }

    pub(super) fn node(&self, id: u64) -> Option<&'a wire::NodeInfo> {
        let all = || self.map.nodes.iter().map(|info| (info.id, info)).collect();
        self.nodes.get_or_init(all).get(&id).copied()
    }
}
