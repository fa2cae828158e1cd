//! Whether a shard's leader is saturated in a way that a split or another leader would relieve.
//!
//! Saturation is judged by CPU time. Request rates would mislead, because a single shard's leader always has
//! more requests than the average node. Latency would mislead too, because it also rises on a busy machine.

use borough_proto::wire::{self, ReplicaRole};
use borough_proto::{NodeId, ShardId};

use super::Observed;

/// A node is saturated from this [`wire::NodeReport::busy`] on, and has room for more work up to the next.
pub(super) const BUSY_MIN: f64 = 0.85;
const SPARE_MAX: f64 = 0.6;
/// One task applies a shard's log, so it can use only one CPU. This much of that is saturation.
pub(super) const APPLYING_MIN: f64 = 0.75;
/// A shard with fewer requests a second is not why its node is busy.
const REQUESTS_MIN: f64 = 100.0;
/// Nor is one with less than this share of the requests to the shards that its node leads.
const SHARE_MIN: f64 = 0.3;

/// After a split, the halves apply their logs in parallel and can have different leaders. That helps only if there is
/// an idle CPU to take the work.
pub(super) fn is_saturated(map: &wire::ClusterMap, observed: &Observed, shard: &wire::ShardInfo) -> bool {
    let Some((leader, own)) = observed.leading(ShardId(shard.id).into()) else { return false };
    let Some(report) = observed.latest(leader) else { return false };
    if own.applying >= APPLYING_MIN && report.busy <= SPARE_MAX {
        return true;
    }
    let zone = |id: u64| map.nodes.iter().find(|node| node.id == id).map(|node| node.zone.as_str());
    let could_lead = |replica: &wire::ReplicaInfo| {
        replica.role() == ReplicaRole::Voter
            && (observed.leader_zones().is_empty() || zone(replica.node) == zone(leader.get()))
            && observed.latest(NodeId(replica.node)).is_some_and(|other| other.busy <= SPARE_MAX)
    };
    let led = report.replicas.iter().filter(|replica| replica.leader);
    let requests: f64 = led.map(|replica| replica.mean_requests_per_second).sum();
    report.busy >= BUSY_MIN
        && own.mean_requests_per_second >= REQUESTS_MIN.max(SHARE_MIN * requests)
        && shard.replicas.iter().any(could_lead)
}

/// Whether requests saturate `leader`, while one of `nodes` has room for more work.
pub(crate) fn needs_relief(observed: &Observed, leader: NodeId, nodes: &[NodeId]) -> bool {
    let Some(report) = observed.latest(leader) else { return false };
    let led = report.replicas.iter().filter(|replica| replica.leader);
    let requests: f64 = led.map(|replica| replica.mean_requests_per_second).sum();
    let has_room =
        |&node: &NodeId| observed.is_up(node) && observed.latest(node).is_some_and(|it| it.busy <= SPARE_MAX);
    report.busy >= BUSY_MIN && requests >= REQUESTS_MIN && nodes.iter().any(has_room)
}

/// Whether one node would have room to spare even if it did all the work of `nodes`.
pub(crate) fn fits_one_node(observed: &Observed, nodes: &[NodeId]) -> bool {
    let up = nodes.iter().filter(|&&node| observed.is_up(node));
    up.filter_map(|&node| observed.latest(node)).map(|report| report.busy).sum::<f64>() <= SPARE_MAX
}
