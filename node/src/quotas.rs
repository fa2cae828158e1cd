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

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::subscription_task::Task;
use borough_proto::{ClusterMap, CollectionId, ShardId, wire};

use crate::node::Node;
use crate::placement::observe::Observed;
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
    let (shards, remote) = (node.shards.load(), node.reports().remote_sizes.load());
    let size = |id: u32| shards.get(&ShardId(id)).map_or(0, |shard| shard.machine.size(collection));
    let Some(remote) = remote.as_ref() else {
        return map.shards().iter().filter(|shard| shard.id != own.get()).map(|shard| size(shard.id)).sum();
    };
    let local: u64 = remote.local_shards.iter().filter(|&&id| id != own.get()).map(|&id| size(id)).sum();
    let total = local.saturating_add(remote.bytes.get(&collection).copied().unwrap_or(0));
    // A replica that is newer than the last report is counted under another node, or as the source of its split.
    if remote.local_shards.contains(&own.get()) { total } else { total.saturating_sub(size(own.get())) }
}

/// The collections that have `maxBytes`.
pub(crate) fn limited(map: &ClusterMap) -> Vec<u32> {
    map.wire().collections.iter().filter(|info| info.max_bytes.is_some()).map(|info| info.id).collect()
}

/// What a replica reports of the [`limited`] collections.
pub(crate) fn sizes(machine: &ShardMachine, limited: &[u32]) -> wire::CollectionSizes {
    let sizes = limited.iter().map(|&id| (id, machine.size(id)));
    wire::CollectionSizes { bytes: sizes.filter(|&(_, bytes)| bytes > 0).collect() }
}

/// The meta leader's reply to `report`. `None` while it lacks a shard, or the reporting node has other shards in its map.
pub(crate) fn remote_sizes(
    map: &wire::ClusterMap,
    observed: &Observed,
    report: &wire::NodeReport,
) -> Option<wire::RemoteSizes> {
    let local = report.replicas.iter().filter(|replica| replica.sizes.is_some());
    let local_shards: BTreeSet<u32> = local.map(|replica| replica.shard).collect();
    let remote: Vec<_> = map.shards.iter().filter(|shard| !local_shards.contains(&shard.id)).collect();
    if remote.len() + local_shards.len() != map.shards.len() {
        return None;
    }
    let sizes = remote.into_iter().map(|shard| reported(observed, shard)).collect::<Option<Vec<_>>>()?;
    Some(wire::RemoteSizes { local_shards: local_shards.into_iter().collect(), bytes: sum(sizes) })
}

/// Each collection that has `maxBytes`, with that quota and its size in the shards that have reported.
pub(crate) fn usage<'m>(
    map: &'m wire::ClusterMap,
    observed: &Observed,
) -> impl Iterator<Item = (&'m wire::CollectionInfo, u64, u64)> + use<'m> {
    let sizes = sum(map.shards.iter().filter_map(|shard| reported(observed, shard)));
    map.collections
        .iter()
        .filter_map(move |info| Some((info, info.max_bytes?, sizes.get(&info.id).copied().unwrap_or(0))))
}

/// According to the shard's most advanced replica.
fn reported<'o>(observed: &'o Observed, shard: &wire::ShardInfo) -> Option<&'o wire::CollectionSizes> {
    let replicas = observed.replicas(ShardId(shard.id)).map(|(_, replica)| replica);
    replicas
        .filter(|replica| replica.sizes.is_some())
        .max_by_key(|replica| replica.applied_index)?
        .sizes
        .as_ref()
}

fn sum<'a>(shards: impl IntoIterator<Item = &'a wire::CollectionSizes>) -> BTreeMap<u32, u64> {
    let mut sums = BTreeMap::<u32, u64>::new();
    for (&id, &bytes) in shards.into_iter().flat_map(|sizes| &sizes.bytes) {
        let sum = sums.entry(id).or_default();
        *sum = sum.saturating_add(bytes);
    }
    sums
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A node's report of (shard, applied index, bytes of collection 1).
    fn report(node: u64, replicas: &[(u32, u64, u64)]) -> wire::NodeReport {
        let replica = |&(shard, applied_index, bytes): &(u32, u64, u64)| wire::ReplicaReport {
            shard,
            applied_index,
            sizes: Some(wire::CollectionSizes { bytes: [(1, bytes)].into() }),
            ..Default::default()
        };
        wire::NodeReport { node, replicas: replicas.iter().map(replica).collect(), ..Default::default() }
    }

    #[tokio::test]
    async fn a_node_is_told_each_shard_that_it_lacks_once() {
        let shards = (0..3).map(|id| wire::ShardInfo { id, ..Default::default() }).collect();
        let collections = vec![wire::CollectionInfo { id: 1, max_bytes: Some(9), ..Default::default() }];
        let map = wire::ClusterMap { shards, collections, ..Default::default() };
        let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(900));
        let own = report(1, &[(0, 5, 1)]);
        observed.report(own.clone());
        observed.report(report(2, &[(0, 5, 1), (1, 7, 20)]));
        assert_eq!(remote_sizes(&map, &observed, &own), None, "shard 2 is unknown");
        observed.report(report(3, &[(1, 6, 10), (2, 1, 300)]));
        let remote = remote_sizes(&map, &observed, &own).unwrap();
        assert_eq!((remote.local_shards, remote.bytes), (vec![0], [(1, 320)].into()));
        assert_eq!(
            usage(&map, &observed).map(|(_, max, bytes)| (max, bytes)).collect::<Vec<_>>(),
            [(9, 321)]
        );
        assert_eq!(remote_sizes(&map, &observed, &report(1, &[(7, 5, 1)])), None, "shard 7 was split");
    }
}
