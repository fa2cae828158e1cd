//! The conditions of single nodes: their engines, disks and idempotency keys.

use borough_proto::conditions::{self, Condition};
use borough_proto::diagnostics::NodeDiagnostics;
use borough_proto::wire;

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
