//! The conditions of single nodes: their starts, engines, disks and idempotency keys.

use borough_proto::conditions::{self, Condition, Kind};
use borough_proto::diagnostics::NodeDiagnostics;
use borough_proto::http_api::NodeStatus;
use borough_proto::{NodeId, wire};

use super::Facts;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let of_report = |report: &wire::NodeReport| {
        // An older node reports only whether its disk is full.
        let mut node: NodeDiagnostics = serde_json::from_str(&report.diagnostics).unwrap_or_default();
        (node.id, node.disk_full) = (report.node, report.disk_full);
        let data = report.replicas.iter().filter(|replica| !replica.meta);
        conditions::of_node(&node, data.map(|replica| replica.bytes).sum())
    };
    facts.reports().flat_map(of_report).collect()
}

pub(super) fn starting(facts: &Facts<'_>) -> Vec<Condition> {
    let of_node = |NodeStatus { id, addr, .. }: &NodeStatus| {
        let message = format!("node {id} ({addr}) is starting: {}", facts.observed.starting(NodeId(*id))?);
        let remedy = "wait, and stop no other node; its replicas are rebuilt elsewhere only if it stops making progress";
        Some(Kind::NODE_STARTING.warning(format!("node {id}"), message, remedy))
    };
    facts.status.nodes.iter().filter(|node| node.state == "starting").filter_map(of_node).collect()
}
