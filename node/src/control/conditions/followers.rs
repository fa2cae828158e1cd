//! Shards whose followers all stay behind, although their leader has slowed its callers down.

use std::collections::BTreeSet;

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::{NodeId, ShardId, wire};

use super::Facts;

const REMEDY: &str =
    "stop no node; check the followers' CPU and disks, and write less until they have caught up";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let of_report = |report: &wire::NodeReport| {
        let (node, found) = (report.node, serde_json::from_str::<NodeDiagnostics>(&report.diagnostics));
        found.unwrap_or_default().shards_behind.into_iter().map(move |shard| (shard, node))
    };
    let lagging = facts.reports().filter(|report| !report.voters_behind.is_empty());
    let slow: BTreeSet<(u32, u64)> = lagging.flat_map(of_report).collect();
    let of_shard = |info: &wire::ShardInfo| {
        let leader = facts.observed.leader(ShardId(info.id)).filter(|_| !slow.is_empty())?;
        let voters = info.replicas.iter().filter(|replica| replica.role() != wire::ReplicaRole::Learner);
        let followers =
            voters.filter(|replica| NodeId(replica.node) != leader && facts.observed.is_intact(replica));
        let are_slow = followers.map(|replica| slow.contains(&(info.id, replica.node))).min()?;
        let subject = format!("shard {}", info.id);
        let message = format!(
            "no follower of {subject} keeps up, although its writes are slowed down, so the loss of node {} would \
             stop it for long",
            leader.get()
        );
        are_slow.then(|| Kind::SHARDS_BEHIND.error(subject, message, REMEDY))
    };
    facts.map.shards.iter().filter_map(of_shard).collect()
}
