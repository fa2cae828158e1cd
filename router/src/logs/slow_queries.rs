//! Hands this router's costly queries to a node, so that every router can list those of the whole cluster.

use std::time::Duration;

use borough_net::exchange::Forwarder;
use borough_net::query_costs::QueryCosts;
use borough_proto::wire::traffic_client::TrafficClient;
use borough_proto::{NodeId, wire};
use tokio::time::{Instant, timeout};

/// How long other routers may be unaware of a query.
pub const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A node that answers later may count a report that the next node counts too.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const NODES_TRIED_MAX: usize = 5;

#[derive(Default)]
pub struct SlowQueries {
    /// What no node has taken yet.
    pub unreported: QueryCosts,
    /// Held during a report, so that a listing misses nothing that is on its way.
    reporting: tokio::sync::Mutex<()>,
}

impl SlowQueries {
    /// All routers try the nodes in the same order, so one node usually has the newest advice for a shape.
    pub async fn report(&self, forwarder: &Forwarder) {
        let _turn = self.reporting.lock().await;
        let Some(costs) = self.unreported.take(Instant::now()) else { return };
        let map = forwarder.watch().map();
        let channels = map.nodes().iter().filter_map(|node| forwarder.pool().unary_channel(NodeId(node.id)));
        for channel in Vec::from_iter(channels.take(NODES_TRIED_MAX)) {
            let mut client = TrafficClient::new(channel);
            if let Ok(Ok(_)) =
                timeout(NODE_TIMEOUT, client.add_query_costs(wire::QueryCosts::clone(&costs))).await
            {
                return;
            }
        }
        self.unreported.merge(&costs, Instant::now());
    }
}
