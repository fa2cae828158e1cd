//! Keeps all leaders on one node while every node has every shard, until that node is busy.
//!
//! The shards' messages then share batches, and transactions and queries reach the other shards without the network.
//! Leaders spread at a high load of one node, and gather only after a long time at a lower load of all nodes together.
//! That prevents flapping.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use borough_proto::wire::{self, NodeState};
use borough_proto::{NodeId, ShardId};
use tokio::time::Instant;

use crate::balance::{Cluster, Standing};
use crate::observe::Observed;
use crate::operations::reshard::{fits_one_node, needs_relief};

/// How long all work must fit on one node before leaders that were spread gather again.
const CALM_FOR: Duration = Duration::from_secs(600);

/// What a meta leader remembers of the load.
#[derive(Debug, Default)]
pub struct Gathering {
    has_looked: bool,
    /// While the leaders are spread for their load: when that was last too much for one node.
    needed_at: Option<Instant>,
}

impl Gathering {
    /// Whether the leaders belong on one node now. Call it regularly, once the nodes have reported.
    pub fn is_wanted(&mut self, map: &wire::ClusterMap, observed: &Observed, now: Instant) -> bool {
        let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member);
        let members: Vec<NodeId> = members.map(|node| NodeId(node.id)).collect();
        if members.len() > map.replication_factor as usize || !observed.leader_zones().is_empty() {
            *self = Self::default();
            return false;
        }
        let leaders: BTreeSet<NodeId> =
            map.shards.iter().filter_map(|info| observed.leader(ShardId(info.id))).collect();
        // The previous meta leader may have spread them for their load.
        let is_spread = self.needed_at.is_some() || (!self.has_looked && leaders.len() > 1);
        self.has_looked = true;
        if leaders.iter().any(|&leader| needs_relief(observed, leader, &members))
            || (is_spread && !fits_one_node(observed, &members))
        {
            self.needed_at = Some(now);
        }
        self.needed_at.take_if(|at| now.duration_since(*at) >= CALM_FOR);
        self.needed_at.is_none()
    }
}

/// The node that is to lead every shard, if one is: the open node that leads the most already.
pub(crate) fn leader_host(cluster: &Cluster, observed: &Observed) -> Option<NodeId> {
    if !observed.keeps_leaders_together {
        return None;
    }
    let led = |node: NodeId| cluster.groups.iter().filter(|group| group.leader == Some(node)).count();
    let open = cluster.nodes.iter().filter(|node| node.standing == Standing::Open);
    open.map(|node| node.id).min_by_key(|&node| (Reverse(led(node)), node))
}
