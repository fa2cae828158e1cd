//! The conditions of single nodes: their starts, engines, disks and idempotency keys.

use borough_placement::catalog::engines;
use borough_placement::observe::size_of_replica;
use borough_proto::health::conditions::{self, Condition, Kind};
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::rest::http_api::NodeStatus;
use borough_proto::{NodeId, wire};

use super::Facts;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let of_report = |report: &wire::NodeReport| {
        let mut node: NodeDiagnostics = serde_json::from_str(&report.diagnostics).unwrap_or_default();
        (node.id, node.disk_full) = (report.node, report.disk_full);
        let data = report.replicas.iter().filter(|replica| !replica.meta);
        conditions::of_node(&node, data.map(size_of_replica).fold(0, u64::saturating_add))
    };
    let is_converting = engines::active_conversion(facts.catalog).is_some();
    let unfinished = facts.reports().filter(|_| !is_converting).filter_map(half_converted);
    facts.reports().flat_map(of_report).chain(unfinished).collect()
}

fn half_converted(report: &wire::NodeReport) -> Option<Condition> {
    let first = report.replicas.first()?.engine;
    report.replicas.iter().any(|replica| replica.engine != first).then(|| {
        let subject = format!("node {}", report.node);
        let message = format!("{subject} has replicas on both engines, so it needs the memory of both");
        let remedy = "run `borough cluster set-engine fjall` or `borough cluster set-engine sled`";
        Kind::CONVERSION_UNFINISHED.warning(subject, message, remedy)
    })
}

pub(super) fn starting(facts: &Facts<'_>) -> Vec<Condition> {
    let of_node = |NodeStatus { id, addr, .. }: &NodeStatus| {
        let message = format!("node {id} ({addr}) is starting: {}", facts.observed.starting(NodeId(*id))?);
        let remedy = "wait, and stop no other node; its replicas are rebuilt elsewhere only if it stops making progress";
        Some(Kind::NODE_STARTING.warning(format!("node {id}"), message, remedy))
    };
    facts.status.nodes.iter().filter(|node| node.state == "starting").filter_map(of_node).collect()
}

pub(super) fn unreachable(facts: &Facts<'_>) -> Vec<Condition> {
    let of_node = |NodeStatus { id, addr, .. }: &NodeStatus| {
        let message = format!("node {id} runs, but cannot be reached at {addr}, so it gets no data");
        let remedy = format!(
            "check that address and open its port in the firewall, or run `borough cluster remove {id}`"
        );
        Kind::NODE_DOWN.error(format!("node {id}"), message, remedy)
    };
    let members = facts.status.nodes.iter().filter(|node| node.state != "removed");
    members.filter(|node| facts.observed.is_unreachable(NodeId(node.id))).map(of_node).collect()
}
