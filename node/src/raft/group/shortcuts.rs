//! Proves leadership for a caller's read without a message: by a follower's vouch, or by a lease.
//!
//! Whatever feeds a write, a cut or a split must not depend on clocks, and uses `read_index` instead.

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::{ReplicaId, wire};
use openraft::async_runtime::WatchReceiver;

use super::Group;
use super::reads::holds;
use crate::base::clock;
use crate::raft::leadership::confirm::{Leadership, Proof};

/// What may replace the confirmation of one read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shortcuts<'a> {
    /// What the node that forwarded the read said about its votes, after the read had arrived there.
    pub vouches: &'a [wire::Leadership],
    pub lease: bool,
}

impl Shortcuts<'_> {
    pub(crate) const NONE: Self = Self { vouches: &[], lease: false };
}

impl Group {
    /// Whether the applied state is known to include every write acknowledged before the read. If so, the read is
    /// counted. If not, it needs a confirmation.
    pub(crate) fn leads_by(&self, shortcuts: Shortcuts<'_>) -> bool {
        // Only the first: a node has one replica of a group.
        let vouch = shortcuts.vouches.iter().find(|vouch| vouch.group == self.group.get());
        let proof = if vouch.is_some_and(|vouch| self.is_vouched_for(vouch)) {
            Proof::Vouch
        } else if shortcuts.lease && self.has_lease() {
            Proof::Lease
        } else {
            return false;
        };
        self.confirmer.count(proof, 1);
        true
    }

    /// Counts reads that have waited for a confirmation.
    pub(crate) fn count_confirmed(&self, reads: usize) {
        self.confirmer.count(Proof::Confirmation, reads);
    }

    /// As follower, what this replica would say if its leader asked for a confirmation now.
    pub(crate) fn vouch(&self) -> Option<wire::Leadership> {
        let vote = self.state.log().vote().filter(|vote| vote.voted_for != self.replica.get())?;
        Some(wire::Leadership {
            group: self.group.get(),
            leader: vote.voted_for,
            term: vote.term,
            voter: self.replica.get(),
            ..Default::default()
        })
    }

    /// Promises the leader to cast no other vote for a while, if it asks for that and has this replica's vote.
    pub(in crate::raft) fn promise(&self, asked: &wire::Leadership) -> bool {
        self.group.get() == asked.group
            && self.state.promise.make(ReplicaId(asked.leader), asked.term, asked.promise_ms)
    }

    /// Whether the vouching voter and this replica are a quorum that had elected no later leader.
    /// With five voters they never are. The vouch is then ignored, because it cannot shorten a round that
    /// other reads share.
    fn is_vouched_for(&self, vouch: &wire::Leadership) -> bool {
        if self.awaits_clocks() {
            return false;
        }
        let watched = self.raft.metrics();
        let metrics = watched.borrow_watched();
        let Some(leadership) = self.leadership(&metrics) else { return false };
        let own = self.replica.get();
        let agrees =
            (vouch.leader, vouch.term) == (own, leadership.term) || defect::has(Defect::TrustAnyVouch);
        let is_quorum = metrics.membership_config.membership().get_joint_config().iter().all(|voters| {
            voters.iter().filter(|&&voter| voter == own || voter == vouch.voter).count() > voters.len() / 2
        });
        drop(metrics);
        agrees && (is_quorum || defect::has(Defect::VouchIsQuorum)) && holds(&self.state, leadership)
    }

    /// Call with each heartbeat, so that a read after a pause finds a lease. This is an ordinary round, so all groups
    /// share one message to each node.
    pub(super) fn renew_lease(&self) {
        let serves_callers = self.group.shard().is_some() && !self.state.is_witness();
        if self.confirmer.allows_leases()
            && serves_callers
            // New promises would only delay the next election.
            && !self.is_transferring(self.view().term)
            && self.state.lease.renews(clock::boot())
        {
            drop(self.ask_whether_it_leads());
        }
    }

    /// Whether a quorum's promises last. Renews them in the background, so that steady reads never wait.
    fn has_lease(&self) -> bool {
        if !self.confirmer.allows_leases() {
            return false;
        }
        let Some((grant, renew)) = self.state.lease.at(clock::boot()) else { return false };
        // The leader is part of the quorum and has promised nothing. Other voters have not promised either.
        let leadership = Leadership { group: self.group, replica: self.replica, term: grant.term };
        let membership = *self.raft.metrics().borrow_watched().membership_config.log_id();
        let has_same_voters = membership == grant.membership || defect::has(Defect::LeaseAcrossMembers);
        let lasts = has_same_voters && holds(&self.state, leadership);
        if lasts && renew {
            drop(self.ask_whether_it_leads());
        }
        lasts
    }
}
