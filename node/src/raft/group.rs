//! One Raft group's replica on this node: proposing, reading, membership, and messages from peers.
//!
//! Never borrow Raft's metrics while they are borrowed already. If Raft updates them in between, both wait for ever.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::cluster::membership::LAG_TARGET;
use borough_proto::text::units;
use borough_proto::{GroupId, NodeId, ReplicaId};
use openraft::alias::InstantOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Raft, ServerState};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::barrier::WriteBarrier;
use super::leadership::check_quorum::CheckQuorum;
use super::leadership::confirm::{Confirmer, Round};
use super::leadership::contact::{Contact, rank};
use super::state_machine::{Progress, ReplicaState, SnapshotData, StateMachine};
use super::transport::peers::Peers;
use super::types::{Member, Proposal, Reply, SnapshotMeta, TypeConfig, Vote, parts};

mod health;
mod members;
mod messages;
mod purge;
mod reads;
mod seed;
mod shortcuts;

#[cfg(test)]
pub(super) use reads::holds;
pub(crate) use shortcuts::Shortcuts;

type GroupRaft = Raft<TypeConfig, StateMachine>;

const NO_QUORUM: &str = "the leader lost contact with its quorum";
/// About how many proposals the commit latency follows.
const COMMIT_SAMPLES: u64 = 8;

/// A running replica.
pub struct Group {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub state: Arc<ReplicaState>,
    pub barrier: WriteBarrier,
    /// Called with the target node of each leadership transfer.
    pub before_transfer: OnceLock<Box<dyn Fn(NodeId) + Send + Sync>>,
    raft: GroupRaft,
    peers: Arc<Peers>,
    confirmer: Arc<Confirmer>,
    pub(super) clock: Arc<crate::base::clock::Standing>,
    /// The latest round of leadership confirmation. Reads join it until it is sent.
    round: Mutex<Option<Arc<Round>>>,
    /// The latest freshness bound: a time at which this replica was current, and the index that proves it.
    /// The monotonic clock can stop while the machine is suspended. After resuming, the replica can then
    /// exceed a read's `max-stale=N` for up to N seconds.
    proven: Mutex<Option<(Instant, u64)>>,
    contact: Contact,
    /// Whether a quorum answers, while this replica leads.
    check_quorum: Mutex<CheckQuorum<InstantOf<TypeConfig>>>,
    /// Held by `reconfigure`, so that one membership change runs at a time.
    reconfiguring: tokio::sync::Mutex<()>,
    /// The latest transfer of leadership that this replica has started.
    transfer: Mutex<Option<members::Transfer>>,
    apply_delay: Mutex<health::ApplyDelay>,
    /// The moving average of the time from proposing an entry to having applied it.
    commit_micros: AtomicU64,
}

/// Why a command was not applied here.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was appended.
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<NodeId> },
    /// The entry may be committed by another leader (I9).
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// Why a read cannot be served with the requested consistency.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<NodeId> },
    /// No quorum or leader confirmed the read in time.
    #[error("{0}")]
    NotFresh(String),
}

/// What a replica knows of its group.
#[derive(Debug, Clone)]
pub struct GroupView {
    pub leader: Option<ReplicaId>,
    pub leader_node: Option<NodeId>,
    pub is_leader: bool,
    pub term: u64,
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
    pub joint: bool,
    /// Whether this membership is committed. The next leader may not know of an uncommitted one.
    pub committed: bool,
}

impl Group {
    pub fn new(
        raft: GroupRaft,
        state: Arc<ReplicaState>,
        peers: Arc<Peers>,
        confirmer: Arc<Confirmer>,
    ) -> Self {
        Self {
            group: state.group,
            replica: state.id,
            state,
            barrier: WriteBarrier::default(),
            before_transfer: OnceLock::new(),
            raft,
            peers,
            confirmer,
            clock: Arc::default(),
            round: Mutex::new(None),
            proven: Mutex::new(None),
            contact: Contact::new(Instant::now()),
            check_quorum: Mutex::default(),
            reconfiguring: tokio::sync::Mutex::default(),
            transfer: Mutex::new(None),
            apply_delay: Mutex::default(),
            commit_micros: AtomicU64::new(0),
        }
    }

    /// Makes this replica the only voter of a new group.
    ///
    /// # Errors
    /// A message if the group already exists.
    pub async fn initialize(&self, node: NodeId) -> Result<(), String> {
        self.initialize_with([(self.replica, node)]).await
    }

    /// Makes this replica the first candidate of a new group. No other replica may do the same.
    ///
    /// # Errors
    /// A message if the group already exists.
    pub async fn initialize_with(
        &self,
        voters: impl IntoIterator<Item = (ReplicaId, NodeId)>,
    ) -> Result<(), String> {
        let members: BTreeMap<_, _> =
            voters.into_iter().map(|(id, node)| (id.get(), Member { node })).collect();
        self.raft.initialize(members).await.map_err(|error| error.to_string())
    }

    /// Whether the group was ever initialised as far as this replica knows.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Appends `proposal` and waits until it is applied here. Returns its log index and reply.
    ///
    /// # Errors
    /// [`ProposeError`], which tells whether the command may still take effect.
    pub async fn propose(&self, proposal: Proposal) -> Result<(u64, Reply), ProposeError> {
        self.propose_with(proposal, false).await
    }

    /// [`Self::propose`]. An `urgent` proposal passes the write barrier.
    pub async fn propose_with(&self, proposal: Proposal, urgent: bool) -> Result<(u64, Reply), ProposeError> {
        if !urgent && self.barrier.is_closed() {
            Box::pin(self.barrier.opened()).await;
        }
        // Without a quorum the proposal would wait until its deadline, while another replica may be leading.
        let mut quorum_lost = self.state.deaf.subscribe();
        if *quorum_lost.borrow_and_update() || self.awaits_clocks() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let started = Instant::now();
        let written = tokio::select! {
            biased;
            written = self.raft.client_write(proposal) => written,
            _ = quorum_lost.changed() => return Err(ProposeError::Unknown(NO_QUORUM.to_owned())),
        };
        match written {
            Ok(response) => {
                self.note_commit(started.elapsed());
                Ok((response.log_id.index, response.data))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_node.map(|member| member.node) })
            }
            Err(other) => Err(ProposeError::Unknown(other.to_string())),
        }
    }

    /// A concurrent sample may be lost, which an average can afford.
    fn note_commit(&self, took: Duration) {
        let mean = self.commit_micros.load(Ordering::Relaxed);
        let took = units::micros(took);
        self.commit_micros.store(mean - mean / COMMIT_SAMPLES + took / COMMIT_SAMPLES, Ordering::Relaxed);
    }

    /// How long this replica's recent proposals have taken.
    pub(crate) fn commit_latency(&self) -> Duration {
        Duration::from_micros(self.commit_micros.load(Ordering::Relaxed))
    }

    /// What this replica knows of its group now.
    pub fn view(&self) -> GroupView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let leader_node =
            metrics.current_leader.and_then(|leader| membership.get_node(&leader)).map(|member| member.node);
        GroupView {
            leader: metrics.current_leader.map(ReplicaId),
            leader_node,
            is_leader: metrics.state == ServerState::Leader
                && metrics.current_leader == Some(self.replica.get()),
            term: metrics.current_term,
            voters: membership.voter_ids().map(ReplicaId).collect(),
            learners: membership.non_write_voter_ids().map(ReplicaId).collect(),
            joint: membership.get_joint_config().len() > 1,
            committed: metrics.committed_membership_config.log_id() == metrics.membership_config.log_id(),
        }
    }

    /// Whether the node has yet to compare its clock with its peers'. Until then this replica does not act as a leader,
    /// unless it is the only voter. That costs little, because a quorum needs one of those peers too.
    fn awaits_clocks(&self) -> bool {
        self.clock.unchecked.load(Ordering::Acquire) && self.view().voters.len() > 1
    }

    pub fn is_leader(&self) -> bool {
        if self.awaits_clocks() {
            return false;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader && metrics.current_leader == Some(self.replica.get())
    }

    /// Whether all followers have the whole log. Only a leader knows, so this is true on other replicas.
    pub fn is_followed(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return true };
        replication.values().all(|matched| matched.map(|matched| matched.index) >= metrics.last_log_index)
    }

    /// The node that leads, as far as this replica knows.
    pub fn leader_node(&self) -> Option<NodeId> {
        self.view().leader_node
    }

    /// A fixed wait, lengthened by `trips` round trips of this node's slowest link.
    pub(crate) fn extend_wait(&self, wait: Duration, trips: u32) -> Duration {
        self.peers.round_trips.extend(wait, trips)
    }

    /// When this replica last accepted a message from a leader.
    pub fn leader_heard_at(&self) -> Instant {
        self.contact.last_heard()
    }

    /// The error that stopped the group, if any. Storage errors are fatal to a group.
    pub fn failure(&self) -> Option<String> {
        self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string)
    }

    /// Starts an election if no leader has been heard for `lease`. Voters take turns, `rank_pause` apart,
    /// plus the time that votes take on a slow link, which makes split votes rare.
    /// Raft's own election timer is disabled.
    /// The election begins with a pre-vote, so it has no effect if the other voters still hear the leader.
    /// A leader that is transferring its leadership is silent too, so it steps down after `lease` and takes its turn.
    pub async fn elect_if_silent(&self, lease: Duration, rank_pause: Duration, disk_full: bool) {
        // Only a silent leader makes the lag matter, and most checks end before that.
        let lags = self.contact.last_heard().elapsed() >= lease
            && (self.lag() > LAG_TARGET || self.state.log().disk_speed().is_slow);
        let is_saving_vote = self.state.log().is_saving_vote();
        let (rank, round_trip, is_alone) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state == ServerState::Leader {
                if self.is_transferring(metrics.current_term) {
                    self.step_down_if_overdue(lease);
                } else {
                    self.contact.leads(Instant::now());
                }
                return;
            }
            self.contact.follows();
            // Reset the quorum check, so that it starts afresh if this replica leads again.
            self.check_quorum.lock().reset();
            self.state.deaf.send_if_modified(std::mem::take);
            if is_saving_vote {
                return self.contact.saves_vote(Instant::now());
            }
            let membership = metrics.membership_config.membership();
            let voters = || membership.voter_ids();
            // The link to the silent leader does not matter.
            let others = voters().filter(|&voter| Some(voter) != metrics.current_leader);
            let trips =
                others.filter_map(|voter| Some(self.peers.round_trips.to(membership.get_node(&voter)?.node)));
            match voters().position(|voter| voter == self.replica.get()) {
                Some(place) if self.state.may_lead() => {
                    let rank = rank(place, voters().count(), disk_full || lags || self.state.is_witness());
                    let is_alone =
                        voters().count() == 1 && metrics.vote.leader_id.voted_for == self.replica.get();
                    (rank, trips.max().unwrap_or_default(), is_alone)
                }
                Some(_) | None => return,
            }
        };
        // A restarted sole voter that was the last to lead has no leader to wait for, and nobody else has a lease (I19).
        let (lease, pause) = if is_alone && self.contact.is_fresh() {
            (Duration::ZERO, Duration::ZERO)
        } else {
            (lease, rank_pause + round_trip * 2)
        };
        if !self.contact.is_due(Instant::now(), lease, pause, rank) {
            return;
        }
        let has_lost_leader = !self.awaits_first_leader();
        if has_lost_leader && self.contact.is_new_silence() {
            tracing::info!(group = %self.group, "no heartbeat from a leader; starting an election");
        } else {
            tracing::debug!(group = %self.group, "still no leader; repeating the election");
        }
        metrics::counter!("borough_elections_total").increment(has_lost_leader.into());
        if let Err(error) = self.raft.trigger().elect(true).await {
            tracing::debug!(group = %self.group, %error, "failed to start an election");
        }
    }

    /// How long this replica has led without a break, as far as [`Self::elect_if_silent`] has seen.
    pub fn led_for(&self) -> Option<Duration> {
        self.contact.led_for(Instant::now())
    }

    /// As leader, sends heartbeats. Raft skips followers that have had a recent message. Once a quorum has
    /// left `unanswered_max` heartbeats unanswered, the leader stops sending so that the others can elect a
    /// new one.
    pub async fn heartbeat(&self, unanswered_max: u32) {
        let suspended = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let mut check_quorum = self.check_quorum.lock();
            if metrics.state != ServerState::Leader
                || metrics.membership_config.membership().voter_ids().count() < 2
            {
                check_quorum.reset();
                false
            } else {
                let acknowledged = metrics.last_quorum_acked.map(|sent| sent.into_inner());
                let was_lost = check_quorum.has_lost_quorum(unanswered_max);
                let suspended = check_quorum.suspends_heartbeat(acknowledged, unanswered_max);
                match (was_lost, check_quorum.has_lost_quorum(unanswered_max)) {
                    (false, true) => {
                        tracing::warn!(group = %self.group, "leader lost contact with its quorum; heartbeats suspended");
                    }
                    (true, false) => tracing::info!(group = %self.group, "leader regained its quorum"),
                    (false, false) | (true, true) => {}
                }
                suspended
            }
        };
        // Raft stands still while it saves its vote for a successor, and requests must not wait for that.
        let suspended =
            (suspended || self.state.log().is_saving_vote()) && !defect::has(Defect::ReadWithoutQuorum);
        self.state.deaf.send_if_modified(|current| std::mem::replace(current, suspended) != suspended);
        if suspended {
            return;
        }
        self.renew_lease();
        self.hand_over_if_lagging().await;
        self.hand_over_if_disk_is_slow().await;
        if let Err(error) = self.raft.trigger().heartbeat().await {
            tracing::debug!(group = %self.group, %error, "failed to send heartbeats");
        }
    }

    /// As leader, the last index that each replica is known to have.
    fn followers_matched(&self) -> Vec<Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .replication
            .iter()
            .flat_map(|all| all.values())
            .map(|matched| matched.map(|id| id.index))
            .collect()
    }

    /// Goes on keeping the log for the replicas that are catching up after a snapshot.
    pub(super) fn renew_holds(&self) {
        self.state.renew_holds(|replica| {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let matched = metrics.replication.as_ref()?.get(&replica).copied().flatten()?;
            Some(Progress { matched: matched.index, last: metrics.last_log_index? })
        });
    }

    /// Flushes the engine and purges the flushed log entries, keeping about the last `keep_bytes`. A leader also keeps what
    /// its followers lack, if that is at most `lag_bytes_max`.
    ///
    /// # Errors
    /// A message if the group has stopped.
    pub(super) async fn compact(&self, keep_bytes: u64, lag_bytes_max: u64) -> Result<(), String> {
        let log = self.state.log();
        let applied = self.flush().await?;
        let (Some(first), Some((_, last))) = (log.first_index(), log.last()) else { return Ok(()) };
        let entries = last.saturating_sub(first) + 1;
        let keep = keep_bytes / (log.live_bytes() / entries).max(1);
        let through = applied.min(last.saturating_sub(keep)).min(self.state.purgeable());
        let can_catch_up =
            |&matched: &u64| matched + 1 >= first && log.bytes_behind(matched) <= lag_bytes_max;
        // A new leader does not know how far an absent follower has got.
        let matched =
            self.followers_matched().into_iter().map(|matched| matched.unwrap_or(first.saturating_sub(1)));
        let through =
            matched.filter(|&matched| matched < through).filter(can_catch_up).min().unwrap_or(through);
        if through < first {
            return Ok(());
        }
        self.raft.trigger().purge_log(through).await.map_err(|error| error.to_string())
    }

    /// Flushes the engine, and returns an index up to which the log may then be purged.
    async fn flush(&self) -> Result<u64, String> {
        let applied = self.state.applied();
        self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
        let done = |metrics: &openraft::RaftMetrics<TypeConfig>| {
            metrics.snapshot.is_some_and(|snapshot| snapshot.index >= applied)
        };
        let waiting = self.raft.wait(None);
        waiting.metrics(done, "the engine to be flushed").await.map_err(|error| error.to_string())?;
        Ok(applied)
    }

    /// Installs a staged snapshot.
    ///
    /// # Errors
    /// A message if the group has stopped.
    pub async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        data: SnapshotData,
    ) -> Result<Vote, String> {
        let snapshot = openraft::alias::SnapshotOf::<TypeConfig, SnapshotData> { meta, snapshot: data };
        let reply =
            self.raft.install_full_snapshot(vote, snapshot).await.map_err(|error| error.to_string())?;
        Ok(reply.vote)
    }

    /// Stops the replica's tasks and keeps its data.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(group = %self.group, %error, "raft group did not shut down cleanly");
        }
    }

    /// Position of the last applied entry: (term, index).
    pub fn applied(&self) -> Option<(u64, u64)> {
        self.raft.metrics().borrow_watched().last_applied.as_ref().map(parts)
    }
}

#[cfg(test)]
mod tests;
