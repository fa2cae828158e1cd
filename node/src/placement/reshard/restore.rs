//! Which shard must split before a restore. None can during it, and an empty one splits at no cost.

use borough_proto::shard_count::room_to_grow;
use borough_proto::{NodeId, ShardId, wire};

use super::{Observed, bytes_of, disk_per_byte, is_automatic, room, rules};
use crate::config::PlacementConfig;

/// The next shard that would split by itself once the cluster has got `incoming_bytes` of documents.
///
/// What the shards hold already does not count: the restore may replace it, and must not wait for a split that is due
/// without it.
pub(crate) fn due<'a>(
    map: &'a wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    incoming_bytes: u64,
) -> Option<&'a wire::ShardInfo> {
    if !is_automatic(map, settings.auto_split) {
        return None;
    }
    let rules = rules(map, settings);
    let widest = map.shards.iter().max_by_key(|info| info.last - info.first)?;
    let part = |of: u128, all: u128| u64::try_from(u128::from(incoming_bytes) * of / all).unwrap_or(u64::MAX);
    let shard_bytes = part(u128::from(widest.last - widest.first) + 1, 1 << u64::BITS);
    let node_bytes = part(rules.replicas.min(rules.nodes) as u128, rules.nodes.max(1) as u128);
    let has_room = room::least(map, observed, &[widest]).is_none_or(|room| {
        let per_byte = observed.latest(NodeId(room.node)).map_or(1, |report| disk_per_byte(map, report));
        room.spare_bytes().saturating_sub(node_bytes) >= room_to_grow(shard_bytes.saturating_mul(per_byte))
    });
    let is_too_large = shard_bytes > rules.bytes_max(map.shards.len(), has_room);
    // Its nodes have only just joined.
    let is_too_wide =
        rules.is_too_wide(widest.first, widest.last) && shard_bytes > bytes_of(ShardId(widest.id), observed);
    (is_too_large || is_too_wide).then_some(widest)
}
