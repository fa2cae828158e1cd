//! The node's side of quotas: the limits that leaders put into log entries, and the sizes of collections across shards.
//!
//! A node reads the sizes of its own replicas directly. The meta leader adds up the other shards from the nodes'
//! reports, and sends the sum in its reply to each report.
//!
//! A collection can therefore pass `maxBytes` by the writes in flight, including unfinished transactions. If
//! the leader's node lacks some shards, the collection can also pass it by what those shards accept between
//! reports. Without a meta leader, a node keeps the last sizes that it was told, and a restarted node knows
//! only its own replicas. Even then, a shard refuses growth once it holds `maxBytes` by itself.
//!
//! Shards do not get fixed parts of a quota, because a busy partition would then be refused while its
//! collection still has room.

use borough_placement::observe::Observed;
use borough_proto::wire::subscription_task::Task;
use borough_proto::{ClusterMap, CollectionId, ShardId, wire};

use crate::node::Node;
use crate::shard::ShardMachine;

/// The quotas of the collections that `command` writes to in `shard`.
pub(crate) fn of_command(
    node: &Node,
    map: &ClusterMap,
    shard: ShardId,
    command: &wire::Command,
) -> Vec<wire::Quota> {
    let dead_letters = match command.subscription_task.as_ref().and_then(|task| task.task.as_ref()) {
        Some(Task::DeadLetters(letters)) => Some(letters.collection),
        _ => None,
    };
    let written = command.units.iter().flat_map(|unit| &unit.ops).map(|op| op.collection);
    let mut quotas = Vec::<wire::Quota>::new();
    for collection in written.chain(dead_letters) {
        let Some(info) = map.collection_by_id(CollectionId(collection)) else { continue };
        let (max_bytes, max_partition_bytes) = (info.max_bytes, info.max_partition_bytes);
        if max_bytes.or(max_partition_bytes).is_some()
            && quotas.iter().all(|quota| quota.collection != collection)
        {
            let other_bytes = max_bytes.map_or(0, |_| other_bytes(node, map, shard, collection));
            quotas.push(wire::Quota { collection, max_bytes, max_partition_bytes, other_bytes });
        }
    }
    quotas
}

/// The size of a collection outside the shard `own`.
fn other_bytes(node: &Node, map: &ClusterMap, own: ShardId, collection: u32) -> u64 {
    let (shards, remote) = (node.shards.load(), node.reports.remote_sizes.load());
    let size = |id: u32| shards.get(&ShardId(id)).map_or(0, |shard| shard.machine.size(collection));
    let Some(remote) = remote.as_ref() else {
        return map.shards().iter().filter(|shard| shard.id != own.get()).map(|shard| size(shard.id)).sum();
    };
    let local: u64 = remote.local_shards.iter().filter(|&&id| id != own.get()).map(|&id| size(id)).sum();
    let total = local.saturating_add(remote.bytes.get(&collection).copied().unwrap_or(0));
    // A replica that is newer than the last report is counted under another node, or as the source of its split.
    if remote.local_shards.contains(&own.get()) { total } else { total.saturating_sub(size(own.get())) }
}

/// The collections that have `maxBytes`, in ascending order.
pub(crate) fn limited(map: &ClusterMap) -> Vec<u32> {
    let limited = map.wire().collections.iter().filter(|info| info.max_bytes.is_some());
    let mut ids: Vec<u32> = limited.map(|info| info.id).collect();
    ids.sort_unstable();
    ids
}

/// What a replica reports of the [`limited`] collections.
pub(crate) fn sizes(machine: &ShardMachine, limited: &[u32]) -> wire::CollectionSizes {
    wire::CollectionSizes { bytes: machine.sizes_of(limited) }
}

/// Each collection that has `maxBytes`, with that quota and its size in the shards that have reported.
pub(crate) fn usage<'m>(
    map: &'m wire::ClusterMap,
    observed: &Observed,
) -> impl Iterator<Item = (&'m wire::CollectionInfo, u64, u64)> + use<'m> {
    let sizes = observed.collection_sizes(map);
    map.collections
        .iter()
        .filter_map(move |info| Some((info, info.max_bytes?, sizes.get(&info.id).copied().unwrap_or(0))))
}
