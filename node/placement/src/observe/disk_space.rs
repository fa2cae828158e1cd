//! Which nodes have room on their disks for more replicas.
//!
//! A node that is short of space stays marked until it has twice what it needs. Otherwise the space freed by
//! a failed copy or a log purge would attract the next copy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use borough_proto::cluster::shard_count;
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::{NodeId, wire};
use tokio::time::Instant;

use super::size_of_replica;
use crate::plan::MOVES_PER_NODE_MAX;

/// A new replica on sled takes about this many times its data.
const SLED_PER_BYTE: u64 = 2;

#[derive(Debug, Clone, Default)]
pub(super) struct DiskSpace {
    /// The free space below which a node refuses new data.
    pub(super) free_bytes_min: u64,
    shortages: BTreeMap<NodeId, Shortage>,
}

/// What is known of a node without room.
#[derive(Debug, Clone, Copy, Default)]
struct Shortage {
    /// When the disk became full, if it did.
    full_since: Option<Instant>,
    /// The most free bytes that the node reported while full. Its own limit is at least this.
    free_bytes_when_full: u64,
}

/// The disk space that a new copy of `replica` takes.
fn arriving_bytes(replica: &wire::ReplicaReport) -> u64 {
    let per_byte = if replica.engine() == wire::StorageEngine::Sled { SLED_PER_BYTE } else { 1 };
    shard_count::stored_bytes(size_of_replica(replica), replica.keys).saturating_mul(per_byte)
}

impl DiskSpace {
    /// Updates the state from the latest reports of the nodes that are up.
    pub(super) fn update(&mut self, now: Instant, reports: &[&wire::NodeReport]) {
        let replicas = reports.iter().flat_map(|report| &report.replicas);
        let led = replicas.filter(|replica| replica.leader && !replica.meta);
        let mut sizes: Vec<u64> = led.map(arriving_bytes).collect();
        sizes.sort_unstable_by_key(|bytes| Reverse(*bytes));
        // In the worst case the largest replicas arrive at the same time.
        let arriving =
            sizes.iter().take(MOVES_PER_NODE_MAX).fold(0, |all: u64, one| all.saturating_add(*one));
        let needed = arriving.saturating_add(self.free_bytes_min);
        for report in reports {
            let (node, free, full) = (NodeId(report.node), report.disk_free_bytes, self.is_full(report));
            if free < needed || full || report.replicas.iter().any(|replica| replica.copy_filled_disk) {
                // Such a node only acts as if it were full, so its free space says nothing about its limit.
                let lacks_files = serde_json::from_str::<NodeDiagnostics>(&report.diagnostics)
                    .is_ok_and(|node| node.lacks_files());
                let shortage = self.shortages.entry(node).or_insert_with(|| {
                    if !lacks_files {
                        tracing::warn!(%node, free, needed, "node has too little disk space for more replicas");
                    }
                    Shortage::default()
                });
                if full {
                    shortage.full_since.get_or_insert(now);
                }
                if full && !lacks_files {
                    shortage.free_bytes_when_full = shortage.free_bytes_when_full.max(free);
                }
            } else if let Some(shortage) = self.shortages.get_mut(&node) {
                if free <= shortage.free_bytes_when_full {
                    // The node's limit has been lowered.
                    shortage.free_bytes_when_full = 0;
                }
                if free >= needed.max(shortage.free_bytes_when_full).saturating_mul(2) {
                    self.shortages.remove(&node);
                    tracing::info!(%node, free, "node has enough disk space for more replicas again");
                }
            }
        }
    }

    pub(super) fn forget(&mut self) {
        self.shortages.clear();
    }

    pub(super) fn has_room(&self, node: NodeId) -> bool {
        !self.shortages.contains_key(&node)
    }

    pub(super) fn is_full(&self, report: &wire::NodeReport) -> bool {
        report.disk_full || report.disk_free_bytes < self.free_bytes_min
    }

    /// When the node's disk became full. Brief recoveries do not reset this, because a failed copy frees its
    /// space.
    pub(super) fn full_since(&self, node: NodeId) -> Option<Instant> {
        self.shortages.get(&node)?.full_since
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::health::diagnostics::LostFiles;

    use super::*;

    #[test]
    fn a_node_needs_room_for_all_that_a_replica_stores() {
        use wire::StorageEngine::{Fjall, Sled};
        let has_room = |engine: wire::StorageEngine, disk_free_bytes| {
            let engine = engine.into();
            let replica = wire::ReplicaReport {
                leader: true,
                bytes: 10,
                other_bytes: 990,
                engine,
                ..Default::default()
            };
            let report =
                wire::NodeReport { node: 1, disk_free_bytes, replicas: vec![replica], ..Default::default() };
            let mut space = DiskSpace::default();
            space.update(Instant::now(), &[&report]);
            space.has_room(NodeId(1))
        };
        assert_eq!([999, 1000].map(|free| has_room(Fjall, free)), [false, true]);
        assert_eq!([1999, 2000].map(|free| has_room(Sled, free)), [false, true]);
    }

    #[test]
    fn a_node_has_room_again_once_it_has_restored_its_files() {
        let diagnostics = NodeDiagnostics { lost_files: Some(LostFiles::default()), ..Default::default() };
        let diagnostics = serde_json::to_string(&diagnostics).unwrap();
        let restored = wire::NodeReport { node: 1, disk_free_bytes: 1001, ..Default::default() };
        let lacking =
            wire::NodeReport { disk_full: true, disk_free_bytes: 1000, diagnostics, ..restored.clone() };
        let mut space = DiskSpace::default();
        for (report, has_room) in [(lacking, false), (restored, true)] {
            space.update(Instant::now(), &[&report]);
            assert_eq!(space.has_room(NodeId(1)), has_room);
        }
    }
}
