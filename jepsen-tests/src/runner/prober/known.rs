//! The newest map that any node has told.

use std::sync::Arc;

use borough_proto::{ClusterMap, ShardId, wire};
use tokio::sync::watch;

/// What the prober knows; it only grows.
#[derive(Debug, Default)]
pub struct Known {
    map: watch::Sender<Arc<ClusterMap>>,
}

fn epoch_in(map: &ClusterMap, shard: u32) -> Option<u64> {
    map.shard(ShardId(shard)).map(|info| info.epoch)
}

impl Known {
    /// The newest map, and every later one.
    pub fn maps(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// The shard's epoch, unless it was split or merged.
    pub fn epoch(&self, shard: u32) -> Option<u64> {
        epoch_in(&self.map.borrow(), shard)
    }

    /// Waits until the shard is no longer at `epoch`.
    pub async fn passed(&self, shard: u32, epoch: u64) {
        // The sender lives as long as `self`.
        let _ = self.maps().wait_for(|map| epoch_in(map, shard) != Some(epoch)).await;
    }

    /// The collection's id.
    pub fn collection(&self, name: &str) -> Option<u32> {
        self.map.borrow().collection(name).map(|collection| collection.id)
    }

    /// Takes up what is newer in `map`.
    pub fn learn_map(&self, map: &ClusterMap) {
        self.map.send_if_modified(|held| {
            let newer = map.epoch() > held.epoch();
            if newer {
                *held = Arc::new(map.clone());
            }
            newer
        });
    }

    /// Whether the node at `address` was taken out of the cluster for good.
    pub fn is_removed(&self, address: &str) -> bool {
        let map = self.map.borrow();
        let mut here = map.nodes().iter().filter(|node| node.addr == address).peekable();
        here.peek().is_some() && here.all(|node| node.state() == wire::NodeState::Removed)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A map of one shard and of one node for each state.
    fn map(epoch: u64, shard_epoch: u64, states: &[wire::NodeState]) -> ClusterMap {
        let shard = wire::ShardInfo { last: u64::MAX, epoch: shard_epoch, ..Default::default() };
        let node = |(id, state): (usize, &wire::NodeState)| wire::NodeInfo {
            id: id as u64,
            addr: "127.0.0.1:1".to_owned(),
            state: (*state).into(),
            ..Default::default()
        };
        let nodes = states.iter().enumerate().map(node).collect();
        ClusterMap::try_from(wire::ClusterMap { epoch, shards: vec![shard], nodes, ..Default::default() })
            .unwrap()
    }

    #[test]
    fn what_is_known_only_grows() {
        let known = Known::default();
        known.learn_map(&map(7, 3, &[]));
        known.learn_map(&map(6, 2, &[]));
        assert_eq!((known.epoch(0), known.epoch(1), known.maps().borrow().epoch()), (Some(3), None, 7));
        assert!(known.passed(0, 3).now_or_never().is_none(), "nobody is woken by what is old");
        known.learn_map(&map(8, 4, &[]));
        assert!(known.passed(0, 3).now_or_never().is_some());
    }

    #[test]
    fn a_place_is_left_when_all_who_were_there_are_removed() {
        use wire::NodeState::{Member, Removed};
        for (states, removed) in
            [(&[][..], false), (&[Member], false), (&[Removed], true), (&[Removed, Member], false)]
        {
            let known = Known::default();
            known.learn_map(&map(1, 1, states));
            assert_eq!(known.is_removed("127.0.0.1:1"), removed, "{states:?}");
            assert!(!known.is_removed("127.0.0.1:2"));
        }
    }
}
