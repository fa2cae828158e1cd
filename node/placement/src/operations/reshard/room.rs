//! Whether the disks can still hold the copy that the split of a large shard needs.

use std::collections::BTreeSet;

use borough_proto::cluster::shard_count::room_to_grow;
use borough_proto::{NodeId, ShardId, wire};

use super::{Cause, Observed, bytes_of, copy_bytes, disk_per_byte, due, is_on_fjall, lacks_shards, rules};
use crate::PlacementConfig;
use crate::observe::size_of_replica;

/// The warning of an early split begins once less than this many copies fit.
const WARNING_COPIES: u64 = 2;

/// A node's free disk space, and what a copy needs there.
#[derive(Debug, Clone, Copy)]
pub struct DiskRoom {
    pub node: u64,
    pub free_bytes: u64,
    pub copy_bytes: u64,
    /// The part of the free space that no copy may use.
    pub reserve_bytes: u64,
}

impl DiskRoom {
    /// Whether a shard of this many times the size would not split early.
    pub(super) fn allows(self, times: u64) -> bool {
        self.spare_bytes() >= room_to_grow(self.copy_bytes.saturating_mul(times))
    }

    pub fn spare_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve_bytes)
    }
}

/// The node of `shards` that has the least to spare after a copy of them all.
pub(super) fn least(
    map: &wire::ClusterMap,
    observed: &Observed,
    shards: &[&wire::ShardInfo],
) -> Option<DiskRoom> {
    let mut nodes: Vec<_> =
        shards.iter().flat_map(|info| &info.replicas).map(|replica| replica.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let rooms = nodes.into_iter().filter_map(|node| {
        let report = observed.latest(NodeId(node))?;
        let copy_bytes = copy_bytes(observed, report, shards.iter().copied());
        // A purge gives the space of its rewrite back. On fjall, the rewrite needs no room for compactions.
        let rewrite_bytes = if is_on_fjall(report) { copy_bytes / disk_per_byte(report) } else { copy_bytes };
        let borrowed_bytes = if is_rewriting(map, report) { rewrite_bytes } else { 0 };
        let free_bytes = report.disk_free_bytes.saturating_add(borrowed_bytes);
        Some(DiskRoom { node, free_bytes, copy_bytes, reserve_bytes: observed.reserve_bytes(report) })
    });
    rooms.min_by_key(|room| i128::from(room.spare_bytes()) - i128::from(room.copy_bytes))
}

/// Whether the node is working on its part of a purge. A purge that waits or is paused holds no copy, and can stay open
/// for days while the disks fill.
fn is_rewriting(map: &wire::ClusterMap, report: &wire::NodeReport) -> bool {
    let has_task = map.purging.as_ref().is_some_and(|purging| purging.left.contains_key(&report.node));
    has_task && report.purge.as_ref().is_some_and(|purge| purge.waits.is_empty())
}

/// Tells whether a disk of a shard holds a copy that will be gone soon. Its free space is then no reason to split.
pub(super) fn borrowed(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
) -> impl Fn(&wire::ShardInfo) -> bool + use<> {
    let is_converting = catalog.operations.iter().any(|operation| {
        operation.conversion.is_some() && operation.state() == wire::OperationState::Running
    });
    let replaced = map.finished_reshards().iter().flat_map(|finished| &finished.sources);
    let copies = map.all_targets().chain(replaced).flat_map(|info| &info.replicas);
    let nodes: BTreeSet<u64> = copies.map(|replica| replica.node).collect();
    move |shard| is_converting || shard.replicas.iter().any(|replica| nodes.contains(&replica.node))
}

/// Fails if the copy in `targets` has to be given up: it has filled a disk, or a target has no quorum without a full one.
/// A minority of disks that are full for other reasons would gain nothing by that.
pub fn check_disks(observed: &Observed, targets: &[wire::ShardInfo]) -> Result<(), String> {
    let is_copy =
        |replica: &&wire::ReplicaReport| !replica.meta && targets.iter().any(|info| info.id == replica.shard);
    let is_filled_by_copy = |report: &wire::NodeReport| {
        let copied = report.replicas.iter().filter(is_copy).map(size_of_replica);
        let passes = report.replicas.iter().filter_map(|replica| replica.pass.as_ref());
        let copied = copied.chain(passes.map(|pass| pass.other_bytes)).fold(0, u64::saturating_add);
        let lacking = observed.reserve_bytes(report).saturating_sub(report.disk_free_bytes);
        (1..=copied.saturating_mul(disk_per_byte(report))).contains(&lacking)
    };
    for info in targets {
        let nodes = info.replicas.iter().map(|replica| NodeId(replica.node));
        let full: Vec<_> = nodes.filter(|&node| observed.is_up(node) && observed.is_full(node)).collect();
        let lacks_quorum = full.len() * 2 >= info.replicas.len();
        for report in full.into_iter().filter_map(|node| observed.latest(node)) {
            if lacks_quorum || is_filled_by_copy(report) {
                let node = report.node;
                return Err(format!("the disk of node {node} became full; grow its volume, and try again"));
            }
        }
    }
    Ok(())
}

/// A shard that will split before it has `bytes_max`, or cannot split at all.
pub struct Shortage {
    pub shard: u32,
    /// The size of the shard's documents, and of all else that it stores.
    pub bytes: u64,
    pub other_bytes: u64,
    pub bytes_max: u64,
    pub room: DiskRoom,
    /// The free space with which it could grow to its limit, and then split.
    pub wanted_bytes: u64,
}

/// The largest shard whose disks are getting too full, among those above the usual limit or due to split for new nodes.
pub fn shortage(
    catalog: &wire::Catalog,
    observed: &Observed,
    settings: &PlacementConfig,
) -> Option<Shortage> {
    let map = catalog.map.as_ref()?;
    let (rules, is_borrowed) = (rules(map, observed, settings), borrowed(catalog, map));
    let [usual, bytes_max] = [false, true].map(|has_room| rules.bytes_max(map.shards.len(), has_room));
    let due =
        lacks_shards(map, &rules).then(|| due(catalog, observed, settings, u64::MAX, |_| false)).flatten();
    let for_nodes = due.filter(|&(_, cause)| cause == Cause::IdleNodes).map(|(info, _)| info.id);
    let shortages = map.shards.iter().filter(|info| !is_borrowed(info)).filter_map(|info| {
        let (bytes, is_for_nodes) = (bytes_of(ShardId(info.id), observed), for_nodes == Some(info.id));
        let room = (bytes > usual || is_for_nodes).then(|| least(map, observed, &[info]))??;
        // Only the documents are expected to grow.
        let (other_bytes, last_bytes) =
            (observed.other_bytes(ShardId(info.id)), if is_for_nodes { bytes } else { bytes_max.max(bytes) });
        let last_copy = u128::from(room.copy_bytes)
            * u128::from(last_bytes.saturating_add(other_bytes).max(1))
            / u128::from(bytes.saturating_add(other_bytes).max(1));
        let last_copy = u64::try_from(last_copy).unwrap_or(u64::MAX);
        let wanted_bytes = room_to_grow(last_copy).saturating_add(last_copy - room.copy_bytes);
        let warning_bytes = if bytes > bytes_max || is_for_nodes {
            room.copy_bytes
        } else {
            wanted_bytes.min(room.copy_bytes.saturating_mul(WARNING_COPIES))
        };
        (room.spare_bytes() < warning_bytes).then_some(Shortage {
            shard: info.id,
            bytes,
            other_bytes,
            bytes_max,
            room,
            wanted_bytes: wanted_bytes.saturating_add(room.reserve_bytes),
        })
    });
    shortages.max_by_key(|shortage| shortage.bytes)
}
