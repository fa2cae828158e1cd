//! Replicas whose copy has had to start again.

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::{GroupId, ShardId, wire};

use super::Facts;

const REMEDY: &str = "if it happens again, check both nodes' disk space and the link between them, and look for \
                      \"failed to send a snapshot\" in the leader's log";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    facts.reports().filter_map(restarted).collect()
}

/// Names the node's replica with the most restarts.
fn restarted(report: &wire::NodeReport) -> Option<Condition> {
    let replicas = report.replicas.iter().filter(|replica| replica.copy_restarts > 0);
    let replica = replicas.max_by_key(|replica| replica.copy_restarts)?;
    let group = if replica.meta { GroupId::META } else { GroupId::from(ShardId(replica.shard)) };
    let (subject, attempt) = (format!("node {}", report.node), replica.copy_restarts.saturating_add(1));
    let message = format!(
        "the copy of {} to {subject} had to start again and is at attempt {attempt}, so that replica is late",
        group.title()
    );
    Some(Kind::COPY_RESTARTED.warning(subject, message, REMEDY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_a_condition_from_its_second_attempt() {
        let found = |copy_restarts| {
            let replicas = vec![wire::ReplicaReport { shard: 4, copy_restarts, ..Default::default() }];
            restarted(&wire::NodeReport { node: 2, replicas, ..Default::default() })
        };
        assert_eq!(found(0), None);
        let message = found(1).unwrap().message;
        assert!(message.contains("shard 4 to node 2") && message.contains("attempt 2"), "{message}");
    }
}
