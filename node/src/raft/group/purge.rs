//! Purges a log through a given entry, for `borough cluster purge`.

use std::time::Duration;

use borough_proto::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;

use super::Group;
use crate::raft::types::TypeConfig;

/// How long one attempt waits for the flush, and then for the purge.
const STEP_MAX: Duration = Duration::from_secs(2);

impl Group {
    /// As leader, the nodes whose replicas lack entry `index`. A follower does not know, and returns none.
    pub(crate) fn nodes_lacking(&self, index: u64) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return Vec::new() };
        let membership = metrics.membership_config.membership();
        let lacking = replication.iter().filter(|(_, matched)| matched.is_none_or(|id| id.index < index));
        lacking.filter_map(|(replica, _)| Some(membership.get_node(replica)?.node)).collect()
    }

    /// Flushes the engine, and then purges the log through the applied entry `index`. In the other order, a crash would
    /// lose entries that neither the log nor the engine has (I2).
    ///
    /// # Errors
    /// What the replica still waits for, in words for an operator. The call may be repeated.
    pub(crate) async fn purge_through(&self, index: u64) -> Result<(), String> {
        if self.is_log_purged_through(index) {
            return Ok(());
        }
        // The receiver of a snapshot needs the entries that follow it. Without them the transfer would start again.
        if self.state.purgeable() != u64::MAX {
            return Err("a snapshot is being sent".to_owned());
        }
        let is_flushed =
            |metrics: &RaftMetrics<TypeConfig>| metrics.snapshot.is_some_and(|id| id.index >= index);
        let is_purged =
            |metrics: &RaftMetrics<TypeConfig>| metrics.purged.is_some_and(|id| id.index >= index);
        let waiting = self.raft.wait(Some(STEP_MAX));
        if self.state.flushed_index() < index {
            // Raft's own snapshot is a flush of the engine.
            self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
        }
        waiting.metrics(is_flushed, "the flush").await.map_err(|_| "the engine is being flushed")?;
        self.raft.trigger().purge_log(index).await.map_err(|error| error.to_string())?;
        let raft_has_purged = waiting.metrics(is_purged, "the purge").await.is_ok();
        // Raft's metrics may show the purge before the log has carried it out.
        if raft_has_purged && self.is_log_purged_through(index) {
            Ok(())
        } else {
            Err("the log is being purged".to_owned())
        }
    }

    fn is_log_purged_through(&self, index: u64) -> bool {
        self.state.log().state().purged.is_some_and(|(_, purged)| purged >= index)
    }
}
