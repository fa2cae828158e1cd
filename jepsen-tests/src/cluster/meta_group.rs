//! Whether the meta group has grown after nodes joined. The status document does not list its members, so this reads the map.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, bail, ensure};
use borough_net::exchange::channel::{ChannelSettings, cluster_client};
use borough_proto::rest::http_api::ClusterStatus;
use borough_proto::{ClusterMap, wire};

use super::Cluster;

impl Cluster {
    /// Whether the meta group has its full size and the repair that adds replicas has ended.
    ///
    /// It is checked once after nodes have joined. A node that is not up, or a paused repair, may keep the group small
    /// for good, so they put the check off.
    pub(super) async fn ensure_grown(&self, status: &ClusterStatus) -> anyhow::Result<()> {
        let up = status.nodes.iter().filter(|node| node.state == "up").count();
        let members = status.nodes.iter().filter(|node| node.state != "removed").count();
        let repair = status.operations.iter().find(|it| it.kind == "repair" && it.ended_ms.is_none());
        if self.grown_for.load(Ordering::Relaxed) == status.nodes.len()
            || up < members
            || repair.is_some_and(|repair| repair.state == "paused")
        {
            return Ok(());
        }
        ensure!(repair.is_none(), "operation in progress: {repair:?}");
        // Right after a join, the repair is not planned yet.
        let wanted = if members == 4 { 3 } else { members.min(5) };
        let mut seen = Vec::new();
        // A node's map may lag, so one that shows enough voters will do.
        for node in &self.nodes {
            if node.running() {
                let found = voters(&node.port.addr()).await;
                if found.as_ref().is_ok_and(|&count| count >= wanted) {
                    self.grown_for.store(status.nodes.len(), Ordering::Relaxed);
                    return Ok(());
                }
                seen.push(found.map_err(|error| format!("{error:#}")));
            }
        }
        bail!("the meta group needs {wanted} voters, and the nodes' maps show {seen:?}")
    }
}

/// How many voters the meta group has in the map of the node at `address`.
async fn voters(address: &str) -> anyhow::Result<usize> {
    let channel = ChannelSettings::default().lazy(address)?;
    let mut client = cluster_client(channel);
    let mut updates = client.watch(wire::WatchRequest::whole()).await?.into_inner();
    let update = updates.message().await?.context("the node sent no map")?;
    let map = ClusterMap::default().updated(update)?;
    let meta = map.meta().context("the map has no meta group")?;
    Ok(meta.replicas.iter().filter(|replica| replica.role() != wire::ReplicaRole::Learner).count())
}
