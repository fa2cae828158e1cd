//! Certificates that expire soon: the nodes', their CA's, and those of admins and backup jobs.

use borough_proto::health::conditions::Condition;
use borough_proto::health::conditions::certificate::{add_missing, of_process};
use borough_proto::health::diagnostics::NodeDiagnostics;

use super::Facts;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let mut raised = Vec::new();
    for report in facts.reports() {
        let node: NodeDiagnostics = serde_json::from_str(&report.diagnostics).unwrap_or_default();
        add_missing(&mut raised, of_process(&format!("node {}", report.node), &node.tls, facts.now_ms));
    }
    raised
}
