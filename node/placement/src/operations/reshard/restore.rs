//! Which shard must split before a restore. None can during it, and an empty one splits at no cost.

use borough_proto::cluster::shard_count::room_to_grow;
use borough_proto::limits::SHARDS_MAX;
use borough_proto::{NodeId, ShardId, wire};

use super::{Observed, bytes_of, disk_per_byte, is_automatic, room, rules};
use crate::PlacementConfig;
use crate::catalog::reshard::TARGETS_MAX;

/// A split that a restore needs.
#[derive(Debug, Clone, Copy)]
pub struct Split {
    pub shard: u32,
    /// If the split is local: as many as repeated halving would make, within the catalog's limits.
    pub local_targets: u32,
}

/// The next shard that would split by itself once the cluster has got `incoming_bytes` of documents.
///
/// What the shards hold already does not count: the restore may replace it, and must not wait for a split that is due
/// without it.
pub fn due(
    map: &wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    incoming_bytes: u64,
) -> Option<Split> {
    if !is_automatic(map, settings.auto_split) {
        return None;
    }
    let rules = rules(map, observed, settings);
    let widest = map.shards.iter().max_by_key(|info| info.last - info.first)?;
    let part = |of: u128, all: u128| u64::try_from(u128::from(incoming_bytes) * of / all).unwrap_or(u64::MAX);
    let span = widest.last - widest.first;
    let shard_bytes = part(u128::from(span) + 1, 1 << u64::BITS);
    let node_bytes = part(rules.replicas.min(rules.nodes) as u128, rules.nodes.max(1) as u128);
    let least_room = room::least(map, observed, &[widest]);
    let has_room = |bytes: u64| {
        least_room.as_ref().is_none_or(|room| {
            let per_byte = observed.latest(NodeId(room.node)).map_or(1, disk_per_byte);
            room.spare_bytes().saturating_sub(node_bytes) >= room_to_grow(bytes.saturating_mul(per_byte))
        })
    };
    let grows = shard_bytes > bytes_of(ShardId(widest.id), observed);
    let shards_with = |pieces: u32| map.shards.len() + pieces as usize - 1;
    let are_too_few = |pieces: u32| {
        let bytes = shard_bytes / u64::from(pieces);
        let is_too_large = bytes > rules.bytes_max(shards_with(pieces), has_room(bytes));
        // Its nodes have only just joined.
        let is_too_wide = grows && rules.is_too_wide(0, span / u64::from(pieces));
        is_too_large || is_too_wide
    };
    let are_allowed = |pieces: u32| {
        pieces <= TARGETS_MAX && shards_with(pieces) <= SHARDS_MAX as usize && u64::from(pieces - 1) <= span
    };
    let mut local_targets = 2;
    while are_too_few(local_targets) && are_allowed(local_targets * 2) {
        local_targets *= 2;
    }
    are_too_few(1).then_some(Split { shard: widest.id, local_targets })
}
