//! The sizes of the collections that have quotas, summed over the shards of a map.
//!
//! Every reply to a report has such a sum. It is kept up to date, because adding up all shards for every node would be
//! quadratic in the cluster's size.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::{ShardId, wire};

use super::Observed;

/// Bytes by collection, in the order of their ids.
type Sizes = Vec<(u32, u64)>;

#[derive(Debug, Clone, Default)]
pub(super) struct Sums {
    /// The epoch of the map that has these shards.
    epoch: Option<u64>,
    /// What each shard adds to `bytes`, if one of its replicas has said.
    shards: BTreeMap<u32, Option<Sizes>>,
    known: usize,
    bytes: BTreeMap<u32, u128>,
}

impl Sums {
    /// Makes the sums those of the shards in `map`.
    fn follow(&mut self, map: &wire::ClusterMap, observed: &Observed) {
        if self.epoch.replace(map.epoch) == Some(map.epoch) {
            return;
        }
        let ids = || map.shards.iter().map(|info| info.id);
        if self.shards.len() != map.shards.len() || !ids().all(|id| self.shards.contains_key(&id)) {
            *self =
                Self { epoch: self.epoch, shards: ids().map(|id| (id, None)).collect(), ..Self::default() };
            ids().for_each(|id| self.count(id, observed));
        }
    }

    /// Counts a shard anew, according to its most advanced replica.
    pub(super) fn count(&mut self, shard: u32, observed: &Observed) {
        let Some(counted) = self.shards.get_mut(&shard) else { return };
        let replicas = observed.replicas(ShardId(shard)).map(|(_, replica)| replica);
        let newest =
            replicas.filter(|replica| replica.sizes.is_some()).max_by_key(|replica| replica.applied_index);
        let sizes = newest.and_then(|replica| replica.sizes.as_ref());
        let sizes: Option<Sizes> =
            sizes.map(|sizes| sizes.bytes.iter().map(|(&id, &bytes)| (id, bytes)).collect());
        if *counted == sizes {
            return;
        }
        self.known = self.known + usize::from(sizes.is_some()) - usize::from(counted.is_some());
        for &(id, bytes) in sizes.iter().flatten() {
            *self.bytes.entry(id).or_default() += u128::from(bytes);
        }
        for (id, bytes) in std::mem::replace(counted, sizes).into_iter().flatten() {
            *self.bytes.entry(id).or_default() -= u128::from(bytes);
        }
        self.bytes.retain(|_, sum| *sum > 0);
    }

    fn without<'a>(&self, shards: impl Iterator<Item = &'a Sizes>) -> BTreeMap<u32, u64> {
        let mut sums: Vec<(u32, u128)> = self.bytes.iter().map(|(&id, &sum)| (id, sum)).collect();
        for sizes in shards {
            let mut later = sums.iter_mut();
            for &(id, bytes) in sizes.iter().filter(|(_, bytes)| *bytes > 0) {
                if let Some((_, sum)) = later.find(|(of, _)| *of == id) {
                    *sum -= u128::from(bytes);
                }
            }
        }
        let sums = sums.into_iter().filter(|(_, sum)| *sum > 0);
        sums.map(|(id, sum)| (id, u64::try_from(sum).unwrap_or(u64::MAX))).collect()
    }
}

impl Observed {
    pub(super) fn update_sums(&mut self, update: impl FnOnce(&mut Sums, &Self)) {
        let mut sums = std::mem::take(&mut self.sums);
        update(&mut sums, self);
        self.sums = sums;
    }

    /// The sizes in the shards that the node of `report` lacks. `None` while one of them is unknown, or the node has
    /// other shards in its map.
    pub fn remote_sizes(
        &mut self,
        map: &wire::ClusterMap,
        report: &wire::NodeReport,
    ) -> Option<wire::RemoteSizes> {
        self.update_sums(|sums, observed| sums.follow(map, observed));
        let local = report.replicas.iter().filter(|replica| replica.sizes.is_some());
        let local_shards: BTreeSet<u32> = local.map(|replica| replica.shard).collect();
        let local: Vec<_> = local_shards.iter().map(|id| self.sums.shards.get(id)).collect::<Option<_>>()?;
        let is_known =
            self.sums.known + local.iter().filter(|sizes| sizes.is_none()).count() == map.shards.len();
        is_known.then(|| wire::RemoteSizes {
            local_shards: local_shards.into_iter().collect(),
            bytes: self.sums.without(local.into_iter().flatten()),
        })
    }

    /// The sizes by collection, in the shards that have reported.
    pub fn collection_sizes(&self, map: &wire::ClusterMap) -> BTreeMap<u32, u64> {
        if self.sums.epoch == Some(map.epoch) {
            return self.sums.without(std::iter::empty());
        }
        let mut sums = self.sums.clone();
        sums.follow(map, self);
        sums.without(std::iter::empty())
    }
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

    fn map(epoch: u64, shards: &[u32]) -> wire::ClusterMap {
        let shards = shards.iter().map(|&id| wire::ShardInfo { id, ..Default::default() }).collect();
        wire::ClusterMap { epoch, shards, ..Default::default() }
    }

    #[test]
    fn a_node_is_told_each_shard_that_it_lacks_once() {
        let (before, after) = (map(1, &[0, 1, 2]), map(2, &[0, 1, 3, 4]));
        let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(900));
        let own = report(1, &[(0, 5, 1)]);
        observed.report(own.clone());
        observed.report(report(2, &[(0, 5, 1), (1, 7, 20)]));
        assert_eq!(observed.remote_sizes(&before, &own), None, "shard 2 is unknown");
        observed.report(report(3, &[(1, 6, 10), (2, 1, 300)]));
        let remote = observed.remote_sizes(&before, &own).unwrap();
        assert_eq!((remote.local_shards, remote.bytes), (vec![0], [(1, 320)].into()));
        assert_eq!(observed.collection_sizes(&before), [(1, 321)].into());
        assert_eq!(observed.remote_sizes(&before, &report(1, &[(7, 5, 1)])), None, "shard 7 was split");

        observed.report(report(2, &[(0, 5, 1)]));
        assert_eq!(observed.collection_sizes(&before), [(1, 311)].into(), "the newest replica has left");
        observed.report(report(3, &[(1, 8, 0), (2, 1, 300)]));
        assert_eq!(observed.collection_sizes(&before), [(1, 301)].into(), "it was emptied");
        observed.report(report(4, &[(3, 1, 100), (4, 1, 150)]));
        assert_eq!(observed.collection_sizes(&after), [(1, 251)].into(), "a replaced shard does not count");
        assert_eq!(observed.remote_sizes(&after, &own).unwrap().bytes, [(1, 250)].into());
        assert_eq!(observed.lead(1).remote_sizes(&after, &own), None, "a new term starts without reports");
    }
}
