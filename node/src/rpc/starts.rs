//! Receives the reports of nodes that are opening their data directories.

use std::sync::Arc;

use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::{ClusterMap, NodeId, wire};
use tonic::{Request, Response, Status};

use crate::node::Node;

/// Serves `borough.v1.Starts`.
pub(crate) struct StartsService(pub(crate) Arc<Node>);

#[tonic::async_trait]
impl wire::starts_server::Starts for StartsService {
    async fn report(
        &self,
        request: Request<wire::StartReport>,
    ) -> Result<Response<wire::StartReply>, Status> {
        let (report, map) = (request.into_inner(), self.0.map.get());
        if !speaks_for_node(&report, &map) {
            return Err(Status::failed_precondition("the cluster has another process as this node"));
        }
        let progress = serde_json::from_str(&report.progress)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.0.control.observed.lock().report_start(NodeId(report.node), progress);
        let members = map.meta().into_iter().flat_map(|meta| &meta.replicas);
        let meta = members.filter_map(|member| Some(map.node(NodeId(member.node))?.addr.clone())).collect();
        Ok(Response::new(wire::StartReply { meta }))
    }
}

/// A process at another address or from an outdated directory may be a copy (I11), and must not delay repairs.
fn speaks_for_node(report: &wire::StartReport, map: &ClusterMap) -> bool {
    let node = NodeId(report.node);
    report.cluster_id == map.cluster_id()
        && map
            .node(node)
            .is_some_and(|info| info.addr == report.addr && info.state() != wire::NodeState::Removed)
        && report.runs.parse::<Lineage>().is_ok_and(|runs| runs.descends_from(Run::recorded(map, node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_directory_at_the_recorded_address_speaks_for_a_node() {
        let node = |id, state: wire::NodeState| wire::NodeInfo {
            id,
            addr: "here".to_owned(),
            version: "0.4.0+f4.2-a".to_owned(),
            state: state.into(),
            ..Default::default()
        };
        let nodes = vec![node(1, wire::NodeState::Member), node(2, wire::NodeState::Removed)];
        let map = wire::ClusterMap { cluster_id: "c".to_owned(), epoch: 1, nodes, ..Default::default() };
        let map = ClusterMap::try_from(map).unwrap();
        for (case, cluster, node, addr, runs, speaks) in [
            ("the node", "c", 1, "here", "1-1,2-a,3-b", true),
            ("a copy elsewhere", "c", 1, "there", "1-1,2-a,3-b", false),
            ("an outdated copy", "c", 1, "here", "1-1,2-f", false),
            ("another cluster", "d", 1, "here", "1-1,2-a,3-b", false),
            ("a removed node", "c", 2, "here", "1-1,2-a,3-b", false),
            ("an unknown node", "c", 3, "here", "1-1", false),
        ] {
            let (cluster_id, addr, runs) = (cluster.to_owned(), addr.to_owned(), runs.to_owned());
            let report = wire::StartReport { cluster_id, node, addr, runs, ..Default::default() };
            assert_eq!(speaks_for_node(&report, &map), speaks, "{case}");
        }
    }
}
