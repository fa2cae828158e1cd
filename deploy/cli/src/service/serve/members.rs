//! Keeps the list of members in `certs` current, for invitations, `admin.env` and the workers' `cluster.conf`.
//!
//! A server follows its own cluster map. No server writes to a copy on the operator's computer, so `borough invite` asks
//! the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use borough_launch::init::channel;
use borough_net::exchange::channel::cluster_client;
use borough_node::InProcess;
use borough_node::cluster::map;
use borough_node_storage::identity;
use borough_proto::wire::{self, NodeInfo, NodeState};
use borough_proto::{ClusterMap, NodeId};
use borough_router::Handle;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::certs::Certs;
use super::directory::Directory;
use super::{owner, variables};

const LOOK_EVERY: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Every invitation takes this long while a machine is silent.
const ASK_MAX: Duration = Duration::from_secs(2);

pub(super) fn own_id(dir: &Directory) -> Option<NodeId> {
    identity::peek(&dir.node()).map(|identity| identity.node)
}

/// The gRPC addresses of the other members.
pub(super) fn peers(dir: &Directory, map: &ClusterMap) -> Vec<String> {
    let own = own_id(dir);
    let is_peer = |info: &&NodeInfo| info.state() != NodeState::Removed && Some(NodeId(info.id)) != own;
    map.nodes().iter().filter(is_peer).map(|info| info.addr.clone()).collect()
}

/// Records the members in the stored map, which the last run may have missed. If such a machine then moved, its old
/// address would stay on the list, like that of an unused invitation.
pub(super) fn add_stored(dir: &Directory) {
    let stored = map::peek(&dir.node()).unwrap_or_default();
    // The server can run without the list, and `follow` warns if it cannot write it.
    let _unwritable = dir.certs().add_members(peers(dir, &stored));
}

/// Follows the map of the node at the gRPC address `own`, and the URLs that its `router` learns. It never returns.
pub(super) async fn follow(local: &InProcess, router: &Handle, dir: &Directory, own: &str) {
    let mut recorded = (0, BTreeMap::new());
    loop {
        // After a move, the map has the old address until the node is admitted.
        let news =
            local.map().filter(|map| map.nodes().iter().any(|node| node.addr == own)).and_then(|map| {
                let url = |node: &NodeInfo| Some((node.addr.clone(), router.url_of(NodeId(node.id))?));
                let seen = (map.epoch(), map.nodes().iter().filter_map(url).collect::<BTreeMap<_, _>>());
                (seen != recorded).then_some((map, seen))
            });
        if let Some((map, seen)) = news {
            let (urls, dir, own) = (seen.1.clone(), dir.clone(), own.to_owned());
            let writing = tokio::task::spawn_blocking(move || -> Result<()> {
                dir.certs().remember_members(&map, &own)?;
                dir.certs().remember_urls(urls)?;
                variables::update_backup(&dir)?;
                variables::update_routers(&dir)
            });
            match writing.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => recorded = seen,
                Err(error) => {
                    tracing::warn!("failed to record the cluster's members for invitations: {error:#}");
                    sleep(RETRY_AFTER).await;
                }
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Records the members that the cluster has now. If no machine responds, the list stays as it is.
///
/// # Errors
/// When the list cannot be written. A folder that cannot be read is left to the caller to explain.
pub async fn refresh(certs: &Certs) -> Result<()> {
    let channels: Vec<Channel> = owner::act_as(&certs.0, || {
        let addresses = certs.candidates().unwrap_or_default();
        Ok(addresses.iter().filter_map(|addr| channel(addr, Some(certs.0.as_path())).ok()).collect())
    })?;
    let asking = channels.into_iter().map(|node| Box::pin(timeout(ASK_MAX, map_of(node))));
    let maps = join_all(asking).await.into_iter().filter_map(|answer| answer.ok().flatten());
    let Some(newest) = maps.max_by_key(ClusterMap::epoch) else { return Ok(()) };
    owner::act_as(&certs.0, || {
        let first = certs.cluster()?.nodes.into_iter().next().unwrap_or_default();
        certs.remember_members(&newest, &first)
    })
}

/// `None` unless the node responds and has joined.
async fn map_of(node: Channel) -> Option<ClusterMap> {
    let mut updates = cluster_client(node).watch(wire::WatchRequest::whole()).await.ok()?.into_inner();
    let full = updates.message().await.ok()??.full?;
    ClusterMap::try_from(full).ok().filter(|map| !map.nodes().is_empty())
}
