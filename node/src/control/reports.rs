//! Receives the nodes' reports on the meta leader and serves the cluster status from them.

use borough_placement::growth;
use borough_proto::{NodeId, wire};
use tonic::Status;

use super::admission::REPORTS_DUE;
use super::operate::hear_all;
use super::{conditions, meta_leader};
use crate::base::clock::now_ms;
use crate::node::Node;

/// Takes a node's report if this node leads the meta group.
pub fn take_report(node: &Node, report: wire::NodeReport) -> wire::ReportReply {
    let map = node.map.get();
    let map_epoch = map.epoch();
    let meta = node.meta();
    if let Some(view) = meta.as_ref().map(|meta| meta.view()).filter(|view| view.is_leader) {
        let mut observed = node.control.observed.lock();
        let remote_sizes = observed.lead(view.term).remote_sizes(map.wire(), &report);
        let has_built = report.replicas.iter().flat_map(|replica| &replica.indexes).any(|index| index.built);
        observed.report(report);
        if has_built {
            node.reports.index_built.notify_one();
        }
        let silences = observed.silences().to_vec();
        let leader_node = node.node_id().get();
        let full = observed.full_groups(map.wire()).unwrap_or_else(|| node.disk.reserve.heard());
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
    let catalog = node.control.catalog.shared();
    let mut document = conditions::status(node, &catalog);
    // It takes a plan, which the events and metrics need not pay for.
    document.growth =
        growth::describe(&catalog, &node.control.observed.lock(), &node.config.placement, now_ms());
    let json = serde_json::to_string(&document).map_err(|error| Status::internal(error.to_string()))?;
    Ok(wire::StatusReply { json, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use borough_proto::wire::DiskLevel::{self, Free, Full, Low};
    use borough_proto::{ClusterMap, GroupId, ReplicaId};
    use tokio::time::sleep;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_keeps_the_list_of_full_groups_until_each_node_has_reported_or_is_silent() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let node = Arc::clone(&alone.node);
        node.open(GroupId::META, ReplicaId(2), Some(NodeId(1)), 1).await.unwrap();
        let meta = node.meta().unwrap();
        while !meta.view().is_leader || meta.read_index().await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
        let voter = |id| wire::ReplicaInfo { id, node: id, role: wire::ReplicaRole::Voter.into() };
        let replicas = (1..=3).map(voter).collect();
        let map = wire::ClusterMap {
            epoch: 1,
            nodes: (1..=3).map(|id| wire::NodeInfo { id, ..Default::default() }).collect(),
            shards: vec![wire::ShardInfo { id: 0, first: 0, last: u64::MAX, epoch: 1, replicas }],
            ..Default::default()
        };
        assert!(node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
        // Returns the level that the reply gives the shard.
        let report = |from: u64, level: DiskLevel| {
            let (disk_full, disk_level) = (level != Free, level.into());
            let reply = take_report(
                &node,
                wire::NodeReport { node: from, disk_full, disk_level, ..Default::default() },
            );
            assert!(reply.accepted);
            reply.full_groups.into_values().next().map(|level| DiskLevel::try_from(level).unwrap())
        };

        report(1, Full);
        assert_eq!(report(2, Free), None, "node 3 may have room");
        node.disk.reserve.hear([(GroupId(1), Low)].into());
        for expected in [Low, Full] {
            sleep(node.config.raft.suspect_after * 2 / 3).await;
            report(1, Full);
            assert_eq!(report(2, Free), Some(expected), "the old list holds until node 3 is suspect");
        }
        assert_eq!(report(3, Free), None);
        alone.end().await;
    }
}
