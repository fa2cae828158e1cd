//! What a replica can tell about the state of its leader and its followers, and about its own progress.

use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::health::diagnostics::APPLY_DELAY_MAX;
use borough_proto::{NodeId, wire};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::time::Instant;

use super::Group;

/// Times one committed entry after another until it is applied.
#[derive(Default)]
pub(super) struct ApplyDelay {
    /// An entry's index, and when it was seen to be committed.
    timed: Option<(u64, Instant)>,
    is_overdue: bool,
    /// It also holds while the entry after an overdue one is timed, so that a lasting delay is reported without gaps.
    is_behind: bool,
}

impl ApplyDelay {
    fn observe(&mut self, committed: u64, applied: u64, now: Instant) -> bool {
        match self.timed {
            Some((index, since)) if applied < index => {
                self.is_overdue = now.saturating_duration_since(since) >= APPLY_DELAY_MAX;
                self.is_behind |= self.is_overdue;
            }
            Some(_) | None => {
                self.timed = (applied < committed).then_some((committed, now));
                self.is_behind = std::mem::take(&mut self.is_overdue) && self.timed.is_some();
            }
        }
        self.is_behind
    }
}

impl Group {
    /// The time that this replica needs to apply all that its group has committed, as far as it has heard.
    pub(super) fn lag(&self) -> Duration {
        let own_commit = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.local_committed.filter(|_| metrics.state == ServerState::Leader)
        };
        let (mut meter, applied, now) = (self.state.lag.lock(), self.state.applied(), Instant::now());
        match own_commit {
            Some(committed) => meter.hear(committed.index, applied, now),
            None => meter.lag(applied, now),
        }
    }

    /// Whether this replica cannot take over, because it lacks its data or its lag is too long. Readiness, the status,
    /// the metrics and the planner all rest on this.
    pub(crate) fn is_behind(&self) -> bool {
        // Measuring the lag also updates `has_caught_up`.
        self.lag();
        let is_copied = self.state.copy_restarts().is_some() && self.state.is_voter(self.replica);
        if defect::has(Defect::CountEmptyReplica) && (is_copied || self.state.applied() == 0) {
            return false;
        }
        is_copied || !self.state.lag.lock().has_caught_up()
    }

    /// Whether a leader is in touch with this follower. An empty replica does not even know its group's members.
    pub(crate) fn is_led(&self) -> bool {
        !self.is_leader() && self.state.lag.lock().is_led(Instant::now())
    }

    /// As leader: whether callers must slow down, because every live follower that could succeed it lags.
    pub(crate) fn all_followers_lag(&self) -> bool {
        self.state
            .followers
            .all_lag(|follower| self.state.is_voter(follower) && !self.state.is_damaged(follower))
    }

    /// Whether committed entries wait longer than [`APPLY_DELAY_MAX`] to be applied here. It must be asked regularly.
    pub(crate) fn is_far_behind(&self) -> bool {
        let committed =
            self.raft.metrics().borrow_watched().local_committed.as_ref().map_or(0, |id| id.index);
        let applied = self.state.applied();
        self.apply_delay.lock().observe(committed, applied, Instant::now())
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_behind_from_an_overdue_entry_until_one_is_applied_in_time() {
        let (mut delay, start) = (ApplyDelay::default(), Instant::now());
        // The time in multiples of the limit, the committed and the applied index, and the verdict.
        let steps: [(u32, u64, u64, bool); 9] = [
            (0, 5, 5, false),
            (2, 9, 5, false),
            // After a pause of the process.
            (4, 20, 9, false),
            (5, 30, 19, true),
            (5, 40, 20, true),
            (5, 40, 21, true),
            (5, 50, 40, false),
            (6, 50, 41, true),
            (6, 50, 50, false),
        ];
        for (time, committed, applied, expected) in steps {
            let now = start + APPLY_DELAY_MAX * time;
            assert_eq!(delay.observe(committed, applied, now), expected, "{applied} of {committed}");
        }
    }
}
