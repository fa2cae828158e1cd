//! Damaged replicas, those that cannot be rebuilt, and replicas whose data differs.

use std::collections::BTreeMap;

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::{GroupId, NodeId, wire};

use super::Facts;
use crate::node::damage::SAVE_FIRST;

const RECOVER: &str = "keep every data directory; stop the nodes, run `borough recover --data-dir DIR... --to BACKUP`, \
                       and restore that or an earlier backup into a new cluster";
/// The node must stop first. As a leader, it would be the source of the backup and of its own replacement.
const COMPARE: &str = "confirm it with `borough cluster check`, and stop the node that differs from the others; then run \
                       `borough backup run --to LOCATION`, add a new node and run `borough cluster remove ID`";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let mut found: Vec<_> = facts.reports().filter_map(damaged_node).collect();
    let reports: BTreeMap<u64, _> =
        facts.reports().flat_map(|report| &report.replicas).map(|report| (report.replica, report)).collect();
    for (group, info) in facts.map.groups() {
        found.extend(blocked(facts, group, info));
        found.extend(differing(group, info, &reports));
    }
    found
}

fn damaged_node(report: &wire::NodeReport) -> Option<Condition> {
    let (id, first, count) = (report.node, report.damaged.first()?, report.damaged.len());
    let replicas =
        if count == 1 { "a damaged replica".to_owned() } else { format!("{count} damaged replicas") };
    let message = format!("node {id} has {replicas}, so its disk may be failing: {}", first.detail);
    let remedy =
        "check its disk; a replica is rebuilt from its peers unless its repair is reported as blocked";
    Some(Kind::REPLICA_DAMAGED.warning(format!("node {id}"), message, remedy))
}

fn blocked(facts: &Facts<'_>, group: GroupId, info: &wire::ShardInfo) -> Option<Condition> {
    let observed = facts.observed;
    let voters = || info.replicas.iter().filter(|replica| replica.role() != wire::ReplicaRole::Learner);
    let is_damaged = |replica: &&wire::ReplicaInfo| observed.is_damaged(NodeId(replica.node), replica.id);
    let damaged = voters().filter(is_damaged).count();
    if damaged == 0 {
        return None;
    }
    let (all, voting) = (voters().count(), voters().filter(|replica| observed.votes(replica)).count());
    let silent = voters().find(|replica| !observed.is_up(NodeId(replica.node))).map(|replica| replica.node);
    let works = voting * 2 > all && !group.shard().is_some_and(|shard| observed.is_leaderless(shard));
    let has_spare_vote = |replica| (voting - usize::from(observed.votes(replica))) * 2 > all - 1;
    let (why, remedy) = match silent {
        _ if damaged == all => {
            ("it has no intact replica".to_owned(), format!("{SAVE_FIRST}; then {RECOVER}"))
        }
        _ if works && voters().filter(is_damaged).any(has_spare_vote) => return None,
        Some(id) if works => (
            format!("it needs that replica's vote while node {id} is down"),
            format!("restart node {id}, or add a new node and run `borough cluster remove {id}`"),
        ),
        Some(id) if group != GroupId::META => (
            format!("it has no leader while node {id} is down"),
            format!(
                "start node {id} with its own data directory; if that is lost, run `borough cluster revive {id}`"
            ),
        ),
        Some(id) => (
            format!("it has no leader while node {id} is down"),
            format!("start node {id} with its own data directory; if that is lost, {RECOVER}"),
        ),
        None => {
            ("it has no leader although all its nodes are up".to_owned(), format!("if this lasts, {RECOVER}"))
        }
    };
    let message = format!("{} cannot rebuild a damaged replica: {why}", group.title());
    Some(Kind::REPAIR_BLOCKED.error(group.title(), message, remedy))
}

/// Compares the hashes that replicas took at the same index. `reports` are by replica id.
fn differing(
    group: GroupId,
    info: &wire::ShardInfo,
    reports: &BTreeMap<u64, &wire::ReplicaReport>,
) -> Option<Condition> {
    let mut nodes: BTreeMap<u64, BTreeMap<&str, Vec<String>>> = BTreeMap::new();
    for replica in &info.replicas {
        if let Some(report) = reports.get(&replica.id).filter(|report| report.scrub_index > 0) {
            let hashes = nodes.entry(report.scrub_index).or_default();
            hashes.entry(&report.scrub_hash).or_default().push(format!("node {}", replica.node));
        }
    }
    let (index, hashes) = nodes.iter().rfind(|(_, hashes)| hashes.len() > 1)?;
    let sides: Vec<_> = hashes.values().map(|nodes| nodes.join(" and ")).collect();
    let message = format!(
        "the replicas of {} differ at log index {index}, so reads may be wrong: {}",
        group.title(),
        sides.join(" against ")
    );
    Some(Kind::REPLICAS_DIFFER.error(group.title(), message, COMPARE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hashes_of_the_same_index_are_compared() {
        let replicas = (1..=3).map(|id| wire::ReplicaInfo { id, node: id, ..Default::default() }).collect();
        let info = wire::ShardInfo { replicas, ..Default::default() };
        let found = |hashes: [(u64, &str); 3]| {
            let reports = hashes.map(|(scrub_index, hash)| wire::ReplicaReport {
                scrub_index,
                scrub_hash: hash.to_owned(),
                ..Default::default()
            });
            differing(GroupId(1), &info, &(1..).zip(&reports).collect()).map(|found| found.message)
        };
        assert_eq!(found([(7, "a"), (7, "a"), (5, "b")]), None);
        assert_eq!(found([(0, ""), (7, "a"), (7, "a")]), None);
        let message = found([(7, "a"), (7, "b"), (7, "a")]).unwrap();
        assert!(message.ends_with("node 1 and node 3 against node 2"), "{message}");
    }
}
