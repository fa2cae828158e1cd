//! Receives the nodes' reports on the meta leader and serves the cluster status from them.

use borough_proto::{NodeId, wire};
use tonic::Status;

use super::admission::REPORTS_DUE;
use super::operate::hear_all;
use super::{conditions, meta_leader};
use crate::node::Node;

/// Takes a node's report if this node leads the meta group.
pub fn take_report(node: &Node, report: wire::NodeReport) -> wire::ReportReply {
    let map = node.map.get();
    let map_epoch = map.epoch();
    let meta = node.meta();
    if let Some(view) = meta.as_ref().map(|meta| meta.view()).filter(|view| view.is_leader) {
        let mut observed = node.observed.lock();
        let remote_sizes = crate::quotas::remote_sizes(map.wire(), observed.lead(view.term), &report);
        let has_built = report.replicas.iter().flat_map(|replica| &replica.indexes).any(|index| index.built);
        observed.report(report);
        if has_built {
            node.map.reports.index_built.notify_one();
        }
        let silences = observed.silences().to_vec();
        let leader_node = node.node_id().get();
        // Without a node's first report, one full disk would look like the lack of a quorum with room.
        let full = if observed.awaits_report(map.wire()) {
            node.groups.reserve.heard()
        } else {
            crate::placement::disks::full_groups(map.wire(), &observed)
        };
        let full_groups = full.into_iter().map(|(group, level)| (group.get(), level.into())).collect();
        return wire::ReportReply {
            map_epoch,
            leader_node,
            accepted: true,
            term: view.term,
            silences,
            remote_sizes,
            full_groups,
        };
    }
    let leader = meta.and_then(|meta| meta.leader_node());
    wire::ReportReply { map_epoch, leader_node: leader.map_or(0, NodeId::get), ..Default::default() }
}

/// The status document, if this node leads the meta group.
///
/// # Errors
/// When the document cannot be serialised.
pub async fn status_local(node: &Node) -> Result<wire::StatusReply, Status> {
    let Some(meta) = meta_leader::leading(node).await else {
        let leader = node.meta().and_then(|meta| meta.leader_node());
        return Ok(wire::StatusReply {
            not_leader: true,
            leader_node: leader.map_or(0, NodeId::get),
            ..Default::default()
        });
    };
    hear_all(node, meta.view().term, REPORTS_DUE).await;
    let document = conditions::status(node, &node.catalog.catalog());
    let json = serde_json::to_string(&document).map_err(|error| Status::internal(error.to_string()))?;
    Ok(wire::StatusReply { json, ..Default::default() })
}
