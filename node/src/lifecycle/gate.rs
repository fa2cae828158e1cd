//! The gate that holds a node back while its cluster's data format is older than [`OLDEST`].
//!
//! Only apply understands such formats. Behind the gate, a node therefore runs Raft, admission, map sync and the status,
//! and has the meta leader raise the format once every member has registered with a release that supports it.
//! `borough cluster revive` raises it without the members that are lost.

use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use borough_node_storage::fault::crash;
use borough_proto::cluster::format::{self, CURRENT, OLDEST};
use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::wire::catalog_command::Change;
use borough_proto::{ClusterMap, NodeId, wire};
use futures::FutureExt as _;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::http2::Services;
use crate::cluster::fencing::probe::Answers;
use crate::cluster::map::MapCell;
use crate::control::meta_leader;
use crate::node::Node;

const TICK: Duration = Duration::from_millis(200);
const RISE_MAX: Duration = Duration::from_secs(2);

/// The gRPC services and methods that answer behind the gate. The operator may need a token to revive.
const UNGATED: [&str; 14] = [
    "Raft/",
    "Cluster/Init",
    "Cluster/Join",
    "Cluster/Propose",
    "Cluster/Watch",
    "Cluster/Report",
    "Cluster/Status",
    "Starts/",
    "Events/",
    "Traffic/Diagnose",
    "Revivals/",
    "Access/",
    "Certificates/",
    "Renewals/",
];

/// Refuses the other calls while the gate is closed.
pub(super) fn guard(routes: Routes, map: MapCell) -> Services {
    Services::new(tower::service_fn(move |request: Request<Body>| {
        let method = request.uri().path().trim_start_matches("/borough.v1.");
        match format::check_served(&map.get()) {
            Err(why) if !UNGATED.iter().any(|open| method.starts_with(open)) => {
                std::future::ready(Ok(Status::unavailable(why).into_http())).left_future()
            }
            _ => routes.clone().oneshot(request).right_future(),
        }
    }))
}

/// Refuses to start beside a node of an older release, if the gate would be closed. That node may be serving, and would
/// lose every shard that this one came to lead.
pub(super) fn check_peers(map: &ClusterMap, answers: &Answers) -> Result<(), String> {
    let is_older = |reply: &wire::ProbeReply| {
        let (id, run) = (NodeId(reply.node), reply.runs.parse::<Lineage>().ok().map(|runs| runs.current()));
        !reply.leaving && run == Run::recorded(map, id) && runs_older_release(map, id)
    };
    // Release 0.1 answers without a probe.
    let older = answers.iter().find(|(_, answer)| {
        answer.cluster_id == map.cluster_id() && answer.probe.as_ref().is_none_or(is_older)
    });
    match older {
        Some((addr, _)) if format::check_served(map).is_err() => Err(format!(
            "the cluster has data format {}, and the node at {addr} still runs an older release; a rolling upgrade \
             needs release 0.7 at format {OLDEST}. Stop all nodes, and then start them with this release. Or start \
             this node's earlier release again, and run `borough cluster upgrade` with 0.7 first",
            format::of(map)
        )),
        _ => Ok(()),
    }
}

fn runs_older_release(map: &ClusterMap, id: NodeId) -> bool {
    map.node(id).is_some_and(|info| format::supported_by(&info.version) < CURRENT)
}

/// Returns once the node has a map with format [`OLDEST`] or later.
pub(super) async fn pass(node: &Arc<Node>) {
    let (mut maps, mut logged) = (node.map.watch(), None);
    // The node owns the sender, so the channel never closes.
    drop(maps.wait_for(|map| map.epoch() > 0).await);
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        let Err(why) = format::check_served(&map) else { break };
        if logged.as_ref() != Some(&why) {
            tracing::warn!("{why}");
            logged = Some(why);
        }
        if let Some(view) = node.meta().map(|meta| meta.view()).filter(|view| view.is_leader) {
            // Placement does this otherwise. The status and a revival need to know which nodes are silent.
            node.control.observed.lock().lead(view.term).tick(map.wire());
        }
        hand_over(node, &map).await;
        if format::check_nodes_for(map.wire(), OLDEST).is_ok() {
            crash::reached("format-rising");
            // Every node asks, because a meta leader of release 0.7 would not think of it. The next round tries again.
            let command = wire::CatalogCommand { change: Some(Change::RaiseFormat(OLDEST)) };
            let _ = Box::pin(meta_leader::propose(node, command, Instant::now() + RISE_MAX)).await;
        }
        let _ = timeout(TICK, maps.changed()).await;
    }
    if logged.is_some() {
        crash::reached("format-risen");
        tracing::info!("the data format has risen to {OLDEST}; serving data");
    }
}

/// Gives the shards that this node leads to nodes of an older release, which can serve them.
async fn hand_over(node: &Node, map: &ClusterMap) {
    for shard in node.led_shards() {
        let Some(follower) = shard.group.any_current_follower() else { continue };
        let info = shard.group.group.shard().and_then(|id| map.shard(id));
        let replica = info.and_then(|info| info.replicas.iter().find(|replica| replica.id == follower.get()));
        if replica.is_some_and(|replica| runs_older_release(map, NodeId(replica.node)))
            && let Err(error) = shard.group.transfer_leader(follower).await
        {
            tracing::debug!(group = %shard.group.group, %error, "leadership transfer failed");
        }
    }
}

#[cfg(test)]
mod tests;
