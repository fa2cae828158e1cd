//! What a replica can tell about the state of its leader and its followers.

use std::time::Duration;

use borough_proto::{NodeId, wire};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};

use super::Group;

impl Group {
    /// Whether this voter has heard from no leader, or as leader from no quorum, for `limit`.
    pub fn is_leaderless(&self, limit: Duration) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().voter_ids();
        if metrics.state == ServerState::Leader {
            let silence =
                metrics.last_quorum_acked.map(|at| at.into_inner().elapsed()).or_else(|| self.led_for());
            voters.count() > 1 && silence > Some(limit)
        } else {
            voters.any(|voter| voter == self.replica.get()) && self.contact.last_heard().elapsed() > limit
        }
    }

    /// As leader: how much of the log the replica on `node` has acknowledged in this term.
    pub fn acknowledged_by(&self, node: NodeId) -> Option<wire::Acknowledged> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (&replica, _) = metrics.membership_config.nodes().find(|(_, member)| member.node == node)?;
        let index = (*metrics.replication.as_ref()?.get(&replica)?)?.index;
        let leads =
            metrics.state == ServerState::Leader && metrics.current_leader == Some(self.replica.get());
        leads.then_some(wire::Acknowledged { replica, term: metrics.current_term, index })
    }
}
