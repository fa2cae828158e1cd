//! Read barriers: confirming leadership, waiting for an applied index, and bounding staleness.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::{GroupId, ReplicaId, wire};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{Instant as _, RaftMetrics, ReadPolicy, ServerState};
use tokio::sync::oneshot;
use tokio::time::Instant;
use wire::raft_frame::Body;

use super::{Group, ReadError};
use crate::base::clock;
use crate::raft::leadership::confirm::{Electorate, Leadership, Round};
use crate::raft::leadership::lease::Grant;
use crate::raft::state_machine::ReplicaState;
use crate::raft::transport::peers::STALL;
use crate::raft::types::{TypeConfig, is_blank, parts};

/// How much of its unapplied log a new leader inspects for writes of earlier terms. Blank entries are tiny.
const INSPECTED_BYTES_MAX: u64 = 4096;

impl Group {
    /// Returns a locally applied index that includes every write acknowledged before the call. Concurrent
    /// reads share one quorum confirmation. Works only on the leader, and never relies on a lease.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        if let Some(applied) = self.confirmed_by_round().await {
            return Ok(applied);
        }
        self.read_index_by_heartbeat().await
    }

    /// [`read_index`](Self::read_index) using Raft's own heartbeats. The fallback when a confirmation round
    /// fails.
    pub async fn read_index_by_heartbeat(&self) -> Result<u64, ReadError> {
        // Rare paths are boxed, because they would otherwise enlarge the future of every call.
        let index = Box::pin(self.confirmed_by_heartbeat()).await?;
        self.wait_applied(index).await?;
        Ok(index)
    }

    pub(super) async fn confirmed_index(&self) -> Result<u64, ReadError> {
        match self.confirmed_by_round().await {
            Some(applied) => Ok(applied),
            None => Box::pin(self.confirmed_by_heartbeat()).await,
        }
    }

    /// Returns a locally applied index that includes every write acknowledged before the call, if a quorum
    /// confirms that it has elected no other leader.
    async fn confirmed_by_round(&self) -> Option<u64> {
        if defect::has(Defect::ReadWithoutQuorum) && self.is_leader() {
            return Some(self.state.applied());
        }
        let outcome = self.ask_whether_it_leads()?;
        // No other replica has led, so every write acknowledged before the call was already applied here.
        outcome.await.unwrap_or(false).then(|| self.state.applied())
    }

    /// Joins or starts a round that asks a quorum whether it has elected another leader. If the outcome is
    /// `true`, the applied state includes every write acknowledged before the call. Returns `None` if this
    /// replica cannot start a round.
    pub fn ask_whether_it_leads(&self) -> Option<oneshot::Receiver<bool>> {
        // The leader has lost its quorum, so the round would only time out.
        if *self.state.deaf.borrow() || self.awaits_clocks() {
            return None;
        }
        let mut current = self.round.lock();
        if let Some(outcome) = current.as_ref().and_then(|round| round.join()) {
            return Some(outcome);
        }
        let round = Arc::new(self.new_round()?);
        let outcome = round.join()?;
        self.confirmer.start(&round);
        *current = Some(round);
        Some(outcome)
    }

    /// Whether the leader of `term` has applied every write of earlier terms in its log, which holds all
    /// acknowledged ones. It can then serve reads even if a follower's full disk keeps it from committing an
    /// entry of its own.
    fn has_applied_earlier_terms(&self, term: u64, (applied_term, applied): (u64, u64)) -> bool {
        applied_term == term
            || self.state.log().read(applied + 1..u64::MAX, INSPECTED_BYTES_MAX).is_ok_and(|unapplied| {
                let first = unapplied.iter().find(|record| record.term == term || !is_blank(&record.payload));
                first.is_some_and(|record| record.term == term)
            })
    }

    /// The claim to prove for a read; `None` unless this replica leads and has applied all earlier terms.
    pub(super) fn leadership(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Leadership> {
        let leads =
            metrics.state == ServerState::Leader && metrics.current_leader == Some(self.replica.get());
        if !leads
            || !self.has_applied_earlier_terms(metrics.current_term, parts(metrics.last_applied.as_ref()?))
        {
            return None;
        }
        Some(Leadership { group: self.group, replica: self.replica, term: metrics.current_term })
    }

    /// A new round of leadership confirmation, if there is a [`Self::leadership`] to confirm.
    pub(super) fn new_round(&self) -> Option<Round> {
        let watched = self.raft.metrics();
        let metrics = watched.borrow_watched();
        let leadership = self.leadership(&metrics)?;
        let asked = *metrics.membership_config.log_id();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config().iter();
        let configs = configs.map(|voters| voters.iter().copied().map(ReplicaId).collect()).collect();
        let own = membership.get_node(&self.replica.get())?.node;
        let voters = membership.voter_ids().filter(|&voter| voter != self.replica.get());
        let placed = voters.map(|voter| Some((membership.get_node(&voter)?.node, ReplicaId(voter))));
        let mut others = placed.collect::<Option<Vec<_>>>()?;
        drop(metrics);
        self.confirmer.prefer(own, &mut others);
        let state = Arc::clone(&self.state);
        // Reads can join long after the voters were listed. If the membership has changed since, other voters
        // may have elected a leader: quorums of consecutive memberships overlap, but those of the first and
        // third need not.
        let own = move || {
            holds(&state, leadership) && *watched.borrow_watched().membership_config.log_id() == asked
        };
        let round = Round::new(leadership, Electorate { configs, others }, own);
        // No caller reads from the meta group.
        if !self.confirmer.allows_leases() || self.group.shard().is_none() {
            return Some(round);
        }
        let (state, now) = (Arc::clone(&self.state), clock::boot());
        let grant = Grant { term: leadership.term, membership: asked };
        Some(round.asking_for_promises(move || state.lease.grant(grant, now)))
    }

    /// Whether this replica's current vote is for this leader and term. It promises nothing about later
    /// votes.
    pub fn holds(&self, leadership: &wire::Leadership) -> bool {
        let claimed = Leadership {
            group: GroupId(leadership.group),
            replica: ReplicaId(leadership.leader),
            term: leadership.term,
        };
        self.group == claimed.group && holds(&self.state, claimed)
    }

    async fn confirmed_by_heartbeat(&self) -> Result<u64, ReadError> {
        let mut deaf = self.state.deaf.subscribe();
        if *deaf.borrow_and_update() || self.awaits_clocks() {
            return Err(ReadError::NotLeader { leader: None });
        }
        let confirmed = tokio::select! {
            biased;
            confirmed = self.raft.get_read_linearizer(ReadPolicy::ReadIndex) => confirmed,
            _ = deaf.changed() => return Err(ReadError::NotLeader { leader: None }),
        };
        match confirmed {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NotLeader { leader: forward.leader_node.map(|member| member.node) })
            }
            Err(other) => Err(ReadError::NotFresh(other.to_string())),
        }
    }

    /// Announces a read that a follower may serve and that lasts up to `wait`, so that the leader reports its commits at once.
    pub(crate) fn expect_reads(&self, wait: Duration) {
        if self.state.notices.want(wait) && !self.is_leader() {
            // The reply does not matter. If the request is lost, the notice is only late.
            self.peers.tasks().spawn(self.ask_leader(true, Instant::now() + STALL));
        }
    }

    /// Waits until entry `index` is applied here. The caller bounds the time.
    ///
    /// # Errors
    /// [`ReadError::NotFresh`] when the replica goes away.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.state.applied_index();
        let gone = |_| ReadError::NotFresh("the replica is closing".to_owned());
        applied.wait_for(|&applied| applied >= index).await.map_err(gone)?;
        Ok(())
    }

    /// Returns an index at which this replica, leader or not, was current at most `max_stale` ago. One round
    /// trip to the leader serves all reads until its result is too old.
    ///
    /// # Errors
    /// [`ReadError::NotFresh`] when no leader confirms until `deadline`.
    pub async fn fresh_within(&self, max_stale: Duration, deadline: Instant) -> Result<u64, ReadError> {
        if let Some((index, age)) = self.standing_proof()
            && age <= max_stale
        {
            return Ok(index);
        }
        let proven = *self.proven.lock();
        if let Some((at, index)) = proven
            && at.elapsed() <= max_stale
        {
            return Ok(index);
        }
        // The bound dates from the request, because the index includes every write acknowledged before then.
        let asked = Instant::now();
        let index = self.current_index(deadline).await?;
        self.wait_applied(index).await?;
        self.prove(asked, index);
        Ok(index)
    }

    /// Returns an index that includes every write acknowledged before the call, asking the leader if this
    /// replica is not the leader. The index may not be applied here yet.
    pub(crate) async fn current_index(&self, deadline: Instant) -> Result<u64, ReadError> {
        match self.confirmed_index().await {
            Err(ReadError::NotLeader { .. }) => Ok(self.ask_leader(false, deadline).await?.0),
            confirmed => confirmed,
        }
    }

    /// Whether this replica could serve in a quorum without delay: its leader reaches it, and it applies
    /// every write acknowledged before the call within `lag_max`. `None` if no leader supplies that index in
    /// time.
    pub async fn is_in_step(&self, lag_max: Duration) -> Option<bool> {
        let deadline = Instant::now() + lag_max;
        let index = tokio::time::timeout_at(deadline, self.current_index(deadline)).await.ok()?.ok()?;
        // Use Raft's applied index, because a snapshot becomes readable shortly before Raft resumes after it.
        let waiting = self.raft.wait(None);
        let applied = waiting.applied_index_at_least(Some(index), "what was acknowledged");
        let applied = tokio::time::timeout_at(deadline, applied).await;
        Some(matches!(applied, Ok(Ok(_))) && self.contact.has_heard())
    }

    /// As follower, fetches the freshness bound that the leader already has from its replication messages.
    /// `max-stale` reads then need no round trip, and keep working for a while without a quorum.
    ///
    /// # Errors
    /// [`ReadError::NotFresh`] if no bound is obtained by `deadline`.
    pub async fn refresh_proof(&self, deadline: Instant) -> Result<(), ReadError> {
        // The leader replies after this instant, so subtracting the age from it gives a safe bound.
        let asked = Instant::now();
        let (index, age) = self.ask_leader(true, deadline).await?;
        let late = |_| ReadError::NotFresh(format!("entry {index} is not applied here yet"));
        tokio::time::timeout_at(deadline, self.wait_applied(index)).await.map_err(late)??;
        if let Some(at) = asked.checked_sub(age) {
            self.prove(at, index);
        }
        Ok(())
    }

    fn prove(&self, at: Instant, index: u64) {
        let mut proven = self.proven.lock();
        if proven.is_none_or(|(before, _)| before < at) {
            *proven = Some((at, index));
        }
    }

    /// As leader, returns an index that includes every write acknowledged up to some instant, and that
    /// instant's age.
    ///
    /// The instant is when the last messages that a quorum acknowledged were sent. No other replica led then,
    /// so no other acknowledged writes, and this leader applies writes before it acknowledges them.
    pub(super) fn standing_proof(&self) -> Option<(u64, Duration)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader || metrics.current_leader != Some(self.replica.get()) {
            return None;
        }
        // Until it applies an entry of its own term, a leader may not have applied what earlier leaders
        // acknowledged.
        let of_term = metrics.last_applied.as_ref().is_some_and(|id| parts(id).0 == metrics.current_term);
        let sent = metrics.last_quorum_acked.filter(|_| of_term)?.into_inner();
        Some((self.state.applied(), sent.elapsed()))
    }

    /// Asks the leader for a read index. Returns it with its age at the time of the reply.
    fn ask_leader(
        &self,
        standing: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<(u64, Duration), ReadError>> + use<> {
        let (view, peers, group, from) =
            (self.view(), Arc::clone(&self.peers), self.group.get(), self.replica.get());
        async move {
            let (Some(leader), Some(node)) = (view.leader, view.leader_node) else {
                return Err(ReadError::NotFresh("the shard has no leader".to_owned()));
            };
            let body = Some(Body::ReadIndex(wire::ReadIndexRequest { standing }));
            let frame = wire::RaftFrame { call: 0, group, from, to: leader.get(), body };
            let answer = peers.call(node, frame, deadline).await;
            match answer.map(|frame| frame.body) {
                Ok(Some(Body::ReadIndexReply(wire::ReadIndexReply { index: Some(index), age_ms }))) => {
                    Ok((index, Duration::from_millis(age_ms)))
                }
                Ok(_) => Err(ReadError::NotFresh("the leader could not confirm its leadership".to_owned())),
                Err(error) => Err(ReadError::NotFresh(error.to_string())),
            }
        }
    }
}

/// Whether the vote in the replica's log is for `leadership`. The log has a vote before any peer learns of
/// it.
pub fn holds(state: &ReplicaState, leadership: Leadership) -> bool {
    state
        .log()
        .vote()
        .is_some_and(|vote| vote.term == leadership.term && vote.voted_for == leadership.replica.get())
}
