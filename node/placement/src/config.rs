//! The settings under `placement`.

use std::time::Duration;

use garde::Validate;
use serde::{Deserialize, Serialize};

/// Where replicas go. The settings of the node that leads the meta group count, so give all nodes the same.
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct PlacementConfig {
    /// Whether replicas are spread evenly by themselves when nodes have come or gone.
    #[garde(skip)]
    pub rebalance: bool,
    /// For how long no node may have come, gone or fallen silent before a rebalance starts by itself.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub settle: Duration,
    /// Concurrent moves in the cluster, at most two per node. Adding a replica to an unwritten shard does not count.
    /// Unset, only the limit for each node applies.
    #[garde(range(min = 1, max = 64))]
    pub moves_max: Option<usize>,
    /// Leaders move to the first of these zones that has a healthy, caught-up voter, and shards keep a replica in each.
    #[garde(length(max = 16), inner(length(min = 1, max = 64)))]
    pub leader_zones: Vec<String>,
    /// If `false`, one node leads all shards while every node has every shard, until it is busy. Unset: `true`.
    #[garde(skip)]
    pub spread_leaders: Option<bool>,
    /// Whether shards split by themselves. Unset: only in clusters that were created without a number of shards.
    #[garde(skip)]
    pub auto_split: Option<bool>,
    /// Bytes of documents above which a shard splits by itself.
    #[garde(range(min = 1 << 16))]
    pub split_bytes: u64,
    /// The same for the only shard of a cluster that started small, whose later shards get at least as much. Unset: a
    /// quarter of `split_bytes`.
    #[garde(range(min = 1 << 16))]
    pub first_split_bytes: Option<u64>,
    /// How long a shard that was split or merged keeps its data and forwards late requests.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub keep_replaced: Duration,
}

impl Default for PlacementConfig {
    fn default() -> Self {
        Self {
            rebalance: true,
            settle: Duration::from_secs(10),
            moves_max: None,
            leader_zones: Vec::new(),
            spread_leaders: None,
            auto_split: None,
            split_bytes: 4 << 30,
            first_split_bytes: None,
            keep_replaced: Duration::from_secs(120),
        }
    }
}
