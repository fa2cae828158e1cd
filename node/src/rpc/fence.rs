//! The receiving side of identity fencing (I11): checks the headers of each call and answers probes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_net::exchange::fence::{check_recipient, check_sender};
use borough_proto::cluster::run::Run;
use borough_proto::{NodeId, wire};
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::cluster::fencing;
use crate::node::Node;

/// Refuses calls that are meant for another process or that come from a copy.
#[derive(Clone)]
pub struct Fence(pub Arc<Node>);

impl Interceptor for Fence {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let node = &self.0;
        if fencing::is_enabled() {
            let identity =
                node.membership.identity.get().map(|identity| (identity.cluster_id.as_str(), identity.node));
            check_recipient(request.metadata(), identity, &node.membership.lineage)?;
            check_sender(request.metadata(), &node.map.get())?;
        }
        Ok(request)
    }
}

/// Returns when the map records another process in place of the one that opened a stream.
pub(super) async fn sender_superseded(node: &Node, metadata: &MetadataMap) {
    let mut maps = node.map.watch();
    // The node owns the sender, so the channel never closes.
    drop(maps.wait_for(|map| fencing::is_enabled() && check_sender(metadata, map).is_err()).await);
}

/// Says who this process is and, within one cluster, what it knows about the node that asks.
pub(super) fn answer_probe(node: &Node, probe: &wire::Probe) -> wire::ProbeReply {
    let mut reply = wire::ProbeReply {
        node: node.node_id().get(),
        runs: node.membership.lineage.to_string(),
        leaving: node.membership.leaving.load(Ordering::Relaxed),
        ..Default::default()
    };
    if node.membership.identity.get().is_none_or(|identity| identity.cluster_id != probe.cluster_id) {
        return reply;
    }
    let asking = NodeId(probe.node);
    reply.recorded_run =
        Run::recorded(&node.map.get(), asking).map(|run| run.to_string()).unwrap_or_default();
    reply.lost = node.map.get().is_lost(asking);
    reply.hints = node.membership.addresses.hints();
    if probe.addr.is_empty() {
        reply.acknowledged =
            node.groups.all().iter().filter_map(|group| group.acknowledged_by(asking)).collect();
    } else {
        node.membership.addresses.claimed(asking, &probe.addr);
    }
    reply
}
