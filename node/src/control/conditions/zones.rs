//! Leader zones that no node is in.

use std::collections::BTreeSet;

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::wire::NodeState;

use super::Facts;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let members = facts.map.nodes.iter().filter(|node| node.state() != NodeState::Removed);
    let zones: BTreeSet<&String> = members.map(|node| &node.zone).collect();
    let listed: BTreeSet<&String> = facts.config.placement.leader_zones.iter().collect();
    let unknown = |zone: &&String| {
        Kind::LEADER_ZONE_UNKNOWN.warning(
            format!("zone {zone}"),
            format!("placement.leader-zones lists {zone:?}, but no node is in that zone, so it is ignored"),
            "correct placement.leader-zones on every node and restart them, or start a node in that zone",
        )
    };
    listed.difference(&zones).map(unknown).collect()
}
