//! Which failures the cluster survives now, as a number and in plain words.
//!
//! It promises that a node may fail only if the rest could then serve, so it relies on no node that is in doubt.

use std::collections::{BTreeMap, BTreeSet};

use borough_placement::observe::Observed;
use borough_placement::plan::unreachable_member;
use borough_proto::NodeId;
use borough_proto::health::conditions::{Condition, Impact};
use borough_proto::wire::{self, NodeState, ReplicaRole};

#[cfg(test)]
mod tests;

pub(super) struct Survival {
    /// So many nodes may fail, whichever they are.
    pub(super) spare_nodes: usize,
    pub(super) sentence: String,
}

/// What makes the promise smaller than a count of the replicas would.
#[derive(Default)]
struct Doubts {
    /// By node, the first reason not to rely on it.
    nodes: BTreeMap<u64, String>,
    /// The first reason to promise nothing.
    cluster: Option<String>,
}

impl Doubts {
    fn new(map: &wire::ClusterMap, observed: &Observed, raised: &[Condition]) -> Self {
        let mut doubts = Self::default();
        for found in raised {
            match found.impact() {
                Impact::None => {}
                Impact::Cluster(reason) => {
                    doubts.cluster.get_or_insert_with(|| reason.to_owned());
                }
                Impact::Node(reason) => {
                    let reason = format!("{} {reason}", found.subject);
                    match found.subject.strip_prefix("node ").and_then(|id| id.parse::<u64>().ok()) {
                        Some(id) => doubts.nodes.entry(id).or_insert(reason),
                        None => doubts.cluster.get_or_insert(reason),
                    };
                }
            }
        }
        for report in map.nodes.iter().filter_map(|info| observed.latest(NodeId(info.id))) {
            if let Some(reason) = reported_doubt(report, observed) {
                doubts.nodes.entry(report.node).or_insert_with(|| format!("node {} {reason}", report.node));
            }
        }
        doubts
    }
}

/// What a node says against itself without raising a condition.
fn reported_doubt(report: &wire::NodeReport, observed: &Observed) -> Option<String> {
    // A peer that is out of service is not this node's fault.
    let cut_off = report.unreachable.iter().find(|&&peer| is_in_service(NodeId(peer), observed));
    if report.certificate_invalid {
        Some("has an expired or revoked certificate".to_owned())
    } else if report.leaving {
        Some("is stopping".to_owned())
    } else if report.catching_up {
        Some("is catching up".to_owned())
    } else {
        cut_off.map(|peer| format!("cannot reach node {peer}"))
    }
}

/// A node that cannot be reached gets no new entries.
fn is_in_service(node: NodeId, observed: &Observed) -> bool {
    observed.is_up(node) && !observed.is_unreachable(node)
}

fn groups(map: &wire::ClusterMap) -> impl Iterator<Item = &wire::ShardInfo> {
    map.shards.iter().chain(&map.meta)
}

fn voters(info: &wire::ShardInfo) -> impl Iterator<Item = &wire::ReplicaInfo> {
    info.replicas.iter().filter(|replica| replica.role() != ReplicaRole::Learner)
}

/// The weakest group decides, and the meta group counts like a shard. A replica counts once it votes.
pub(super) fn assess(map: &wire::ClusterMap, observed: &Observed, raised: &[Condition]) -> Survival {
    let doubts = Doubts::new(map, observed, raised);
    let count = |info: &wire::ShardInfo, counts: &dyn Fn(&wire::ReplicaInfo) -> bool| {
        voters(info)
            .filter(|replica| is_in_service(NodeId(replica.node), observed) && counts(replica))
            .count()
    };
    // `None` if some group has no quorum of such replicas.
    let beyond_quorum = |counts: &dyn Fn(&wire::ReplicaInfo) -> bool| {
        groups(map).map(|info| count(info, counts).checked_sub(voters(info).count() / 2 + 1)).min().flatten()
    };
    let has_quorum = beyond_quorum(&|replica| observed.votes(replica)).is_some();
    let copies =
        groups(map).map(|info| count(info, &|replica| observed.has_data(replica))).min().unwrap_or(0);
    // A witness votes, but cannot lead, and refuses its vote to a replica that has fewer entries.
    let spare = beyond_quorum(&|replica| {
        observed.can_take_over(replica) && !doubts.nodes.contains_key(&replica.node)
    });
    let spare_nodes = spare.filter(|_| doubts.cluster.is_none()).unwrap_or(0);
    let verdict = match spare_nodes {
        _ if !has_quorum => {
            "some shards have no quorum, so their requests fail until enough nodes are back".to_owned()
        }
        0 if copies < 2 => {
            "the data survives a crash or a restart, but not the loss of the disk with its only \
             copy, and requests fail while that node is down"
                .to_owned()
        }
        0 if doubts.cluster.is_some() => "the cluster cannot spare a node".to_owned(),
        0 => {
            "no data is lost if one node fails, but requests can fail until it is back or, if it is lost for \
              good, until you run `borough recover`"
                .to_owned()
        }
        1 => "the cluster keeps serving and loses no data if any one node fails".to_owned(),
        spare => format!("the cluster keeps serving and loses no data if any {spare} nodes fail"),
    };
    Survival { spare_nodes, sentence: cause(map, observed, &doubts, copies) + &verdict }
}

/// The start of the sentence: why the cluster survives less than usual. `copies` are those of its weakest group.
fn cause(map: &wire::ClusterMap, observed: &Observed, doubts: &Doubts, copies: usize) -> String {
    let holders: BTreeSet<u64> =
        groups(map).flat_map(|info| &info.replicas).map(|replica| replica.node).collect();
    let silent = holders.iter().filter(|&&id| !observed.is_up(NodeId(id)));
    let silent: Vec<_> = silent.map(|id| format!("node {id}")).collect();
    if !silent.is_empty() {
        return format!("with {} out of service, ", silent.join(" and "));
    }
    let doubted: Vec<&str> =
        holders.iter().filter_map(|id| doubts.nodes.get(id)).map(String::as_str).collect();
    let reason = unreachable_member(map, observed)
        .or_else(|| doubts.cluster.clone())
        .or_else(|| (!doubted.is_empty()).then(|| doubted.join(" and ")));
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member).count();
    match reason {
        Some(reason) => format!("while {reason}, "),
        None if copies < members.min(map.replication_factor as usize) => {
            "more copies are being made; until then, ".to_owned()
        }
        None => String::new(),
    }
}
