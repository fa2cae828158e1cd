//! Raft's network over the peers' streams.
//!
//! A dead peer is reported as *unreachable*, which makes Raft back off. Every message names its target
//! replica, and the receiver checks it. Replica ids are never reused.
//!
//! A new replica's initial backlog of log entries is throttled like a snapshot, because it is the same kind
//! of traffic.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::{GroupId, NodeId, ReplicaId, wire};
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, EntryPayload, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::time::Instant;
use wire::raft_frame::Body;

use super::peers::{Peers, STALL};
use super::pipeline::{self, Append, Follower, Response};
use super::validate;
use crate::raft::leadership::contact::VOTE_MAX;
use crate::raft::snapshot::{MOVED_BYTES, SendError, SnapshotSender};
use crate::raft::state_machine::{ReplicaState, SnapshotData};
use crate::raft::types::{
    LogId, Member, TypeConfig, Vote, encode_payload, log_id_from_wire, log_id_to_wire, parts, vote_from_wire,
    vote_to_wire,
};

/// The delay between attempts to send a snapshot.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
/// How many appends a follower with a slow disk gets during one flush. With one, it would fall ever further behind.
const APPENDS_PER_SLOW_FLUSH: u32 = 16;

/// The leader's term and the highest index that a follower has acknowledged in it.
type HighWaterMark = Arc<Mutex<Option<(u64, u64)>>>;

/// Makes the connections of one replica.
pub struct NetworkFactory {
    pub peers: Arc<Peers>,
    pub state: Arc<ReplicaState>,
    pub snapshots: Arc<SnapshotSender>,
    /// By follower; shared by its replication and heartbeat connections.
    pub acknowledged: HashMap<u64, HighWaterMark>,
}

/// A connection from one replica to another of its group.
pub struct Network {
    peers: Arc<Peers>,
    state: Arc<ReplicaState>,
    snapshots: Arc<SnapshotSender>,
    acknowledged: HighWaterMark,
    group: GroupId,
    from: ReplicaId,
    to: ReplicaId,
    node: NodeId,
    /// Whether the target was a voter when last checked. Voters are never throttled.
    to_voter: AtomicBool,
    /// The commit index when the first entries were sent. Entries up to it are throttled.
    backlog: OnceLock<u64>,
    /// Whether the commit notice after the last append may wait for the next.
    notice_may_wait: Arc<AtomicBool>,
    /// Whether Raft sends only heartbeats on this connection.
    for_heartbeats: bool,
    /// How long an append waits for its reply. A broken stream fails at once.
    append_timeout: Duration,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, member: &Member) -> Network {
        self.acknowledged.retain(|&replica, mark| replica == target || Arc::strong_count(mark) > 1);
        Network {
            acknowledged: Arc::clone(self.acknowledged.entry(target).or_default()),
            peers: Arc::clone(&self.peers),
            state: Arc::clone(&self.state),
            snapshots: Arc::clone(&self.snapshots),
            group: self.state.group,
            from: self.state.id,
            to: ReplicaId(target),
            node: member.node,
            to_voter: AtomicBool::new(false),
            backlog: OnceLock::new(),
            notice_may_wait: Arc::default(),
            for_heartbeats: false,
            append_timeout: STALL,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> Network {
        Network { for_heartbeats: true, ..self.new_client(target, member).await }
    }
}

fn unreachable(error: &(impl std::error::Error + 'static)) -> Unreachable<TypeConfig> {
    Unreachable::new(error)
}

fn unexpected(body: Option<&Body>) -> RPCError<TypeConfig> {
    let detail = match body {
        Some(Body::Refused(reason)) => format!("refused: {reason}"),
        _ => "unexpected reply type".to_owned(),
    };
    RPCError::Unreachable(Unreachable::new(&AnyError::error(detail)))
}

impl Network {
    fn frame(&self, body: Body) -> wire::RaftFrame {
        wire::RaftFrame {
            call: 0,
            group: self.group.get(),
            from: self.from.get(),
            to: self.to.get(),
            body: Some(body),
        }
    }

    async fn call(&self, body: Body, timeout: Duration) -> Result<Body, RPCError<TypeConfig>> {
        let frame = self.frame(body);
        let deadline = Instant::now() + timeout;
        let answer = self
            .peers
            .call(self.node, frame, deadline)
            .await
            .map_err(|error| RPCError::Unreachable(unreachable(&error)))?;
        answer.body.ok_or_else(|| unexpected(None))
    }

    /// Tells the follower that it rejected a position it had acknowledged (I11). This must happen before Raft
    /// sees the conflict, because Raft would resend the entries and so remove the evidence.
    async fn report_lost_entries(&self, term: u64, index: u64) -> Result<(), RPCError<TypeConfig>> {
        tracing::warn!(group = %self.group, node = self.node.get(), index, "a follower lost log entries that it had acknowledged");
        self.call(Body::Acknowledged(wire::Acknowledged { replica: self.to.get(), term, index }), STALL)
            .await?;
        *self.acknowledged.lock() = None;
        Ok(())
    }

    /// Whether the target is a new replica that does not vote yet. Meta group replicas never count as new and
    /// so are not throttled: the catalog is small, and every move waits for that group.
    fn is_new_replica(&self) -> bool {
        let votes = self.to_voter.load(Ordering::Relaxed)
            || self.group == GroupId::META
            || self.state.is_voter(self.to);
        self.to_voter.store(votes, Ordering::Relaxed);
        !votes
    }

    /// If the entries belong to a new replica's initial backlog, waits for the rate limit and truncates them
    /// to one piece. Later entries are not throttled, or the replica could never catch up with writers that
    /// exceed the rate. Returns whether the entries count against the rate limit.
    async fn throttle(&self, entries: &mut Vec<wire::LogEntry>, committed: u64) -> bool {
        let Some(first) = entries.first() else { return false };
        let backlog = *self.backlog.get_or_init(|| {
            self.state.owes(self.to, committed);
            committed
        });
        if first.index > backlog {
            return false;
        }
        self.snapshots.pacer.wait(0).await;
        let (piece, mut bytes) = (self.snapshots.pacer.piece(), 0);
        // Always send at least one entry, however large.
        let fits = entries.iter().take_while(|entry| {
            let fits = bytes == 0 || bytes + entry.payload.len() <= piece;
            bytes += entry.payload.len().max(1);
            fits
        });
        let fits = fits.count();
        entries.truncate(fits);
        true
    }

    /// Accounts for entries that reached a new replica, whether or not it accepted them.
    fn charge(&self, bytes: usize, paced: bool) {
        metrics::counter!(MOVED_BYTES, "way" => "log").increment(bytes as u64);
        if paced {
            self.snapshots.pacer.spend(bytes);
        }
    }

    /// Sends the current state, which is at or after `flushed`, the index of Raft's own snapshot.
    async fn send_snapshot(&self, vote: Vote, flushed: u64) -> Result<Vote, SendError> {
        if self.state.is_witness() {
            let (space, detail) = (self.from.to_string(), "a witness has no data to send".to_owned());
            return Err(borough_node_storage::store::StoreError::Damaged { space, detail }.into());
        }
        // Check that the peer is up first. An unreachable one must not take another's turn or hold the log,
        // which would grow for as long as the peer is down.
        self.peers.hear(self.node).await?;
        let mut hold = LogHold::new(&self.state, flushed, self.to);
        if self.state.flushed_index() > flushed {
            return Err(SendError::Outdated);
        }
        let vote = self.snapshots.send(&self.peers, &self.state, self.to, self.node, vote).await?;
        hold.installed = true;
        Ok(vote)
    }

    async fn ask_vote(
        &self,
        body: Body,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(body, timeout).await? {
            Body::VoteReply(reply) => Ok(VoteResponse {
                vote: vote_from_wire(&reply.vote.unwrap_or_default()),
                vote_granted: reply.granted,
                last_log_id: reply.last.as_ref().map(log_id_from_wire),
            }),
            other => Err(unexpected(Some(&other))),
        }
    }
}

/// Keeps the log entries that a replica needs after its snapshot, until the transfer fails or the replica has
/// caught up.
struct LogHold {
    state: Arc<ReplicaState>,
    hold: u64,
    installed: bool,
}

impl LogHold {
    fn new(state: &Arc<ReplicaState>, index: u64, to: ReplicaId) -> Self {
        Self { state: Arc::clone(state), hold: state.hold_log(index, to), installed: false }
    }
}

impl Drop for LogHold {
    fn drop(&mut self) {
        self.state.release_log(self.hold, self.installed);
    }
}

fn append_request(
    rpc: &AppendEntriesRequest<TypeConfig>,
    entries: Vec<wire::LogEntry>,
) -> wire::AppendRequest {
    wire::AppendRequest {
        vote: Some(vote_to_wire(&rpc.vote)),
        previous: rpc.prev_log_id.as_ref().map(log_id_to_wire),
        commit: rpc.leader_commit.as_ref().map(log_id_to_wire),
        entries,
    }
}

fn vote_request(rpc: &VoteRequest<TypeConfig>) -> wire::VoteRequest {
    wire::VoteRequest {
        vote: Some(vote_to_wire(&rpc.vote)),
        last: rpc.last_log_id.as_ref().map(log_id_to_wire),
        transfer: rpc.leadership_transfer_from.is_some(),
    }
}

impl Follower for Network {
    async fn send(&self, mut rpc: Append) -> Response {
        if *self.state.deaf.borrow() {
            let silent = AnyError::error("the leader lost contact with its quorum");
            return Err(RPCError::Unreachable(Unreachable::new(&silent)));
        }
        // Raft searches for the end of a new member's log by sending entries that it may already have. A witness
        // starts after those that it cannot read, which succeeds only if the member has them.
        let unreadable = rpc.entries.iter().rposition(|entry| self.state.is_unreadable(entry.log_id.index));
        if let Some(at) = unreadable {
            rpc.prev_log_id = rpc.entries.drain(..=at).next_back().map(|entry| entry.log_id);
        }
        let mut entries: Vec<_> = rpc
            .entries
            .iter()
            .map(|entry| {
                let (term, index) = parts(&entry.log_id);
                wire::LogEntry { term, index, payload: encode_payload(&entry.payload) }
            })
            .collect();
        let new_replica = !entries.is_empty() && self.is_new_replica();
        let committed = rpc.leader_commit.as_ref().map_or(0, |commit| parts(commit).1);
        let paced = new_replica && self.throttle(&mut entries, committed).await;
        let sent_entries = rpc.entries.get(..entries.len()).unwrap_or_default();
        let sent = sent_entries.last().map(|entry| entry.log_id);
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        let request = append_request(&rpc, entries);
        let term = rpc.vote.leader_id.term;
        // Read before sending: replies can overtake each other, so a later acknowledgement proves nothing.
        let acknowledged = *self.acknowledged.lock();
        // Entries wait for the running flush and for their own.
        let flushes =
            if self.for_heartbeats { Duration::ZERO } else { self.state.followers.disk_delay(self.to) * 2 };
        match self.call(Body::Append(request), self.append_timeout + flushes).await? {
            Body::AppendReply(reply) => {
                use wire::append_reply::Kind;
                validate::append_reply(&reply, rpc.prev_log_id, sent_entries)
                    .map_err(|reason| RPCError::Unreachable(unreachable(&AnyError::error(reason))))?;
                let [lag, disk_delay] =
                    [reply.lag_ms, reply.disk_delay_ms].map(|ms| Duration::from_millis(ms.into()));
                self.state.followers.record(self.to, lag, disk_delay);
                if reply.damaged {
                    self.state.record_damaged_peer(self.to);
                }
                // Followers learn of a new leader's first commit and of changed members at once.
                let commands = sent.is_some()
                    && sent_entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
                let notice_may_wait = reply.notice_may_wait && commands;
                if new_replica {
                    self.charge(bytes, paced);
                }
                if reply.kind() == Kind::Success {
                    let mut mark = self.acknowledged.lock();
                    *mark = (*mark).max(sent.or(rpc.prev_log_id).map(|last| (term, last.index)));
                } else if reply.kind() == Kind::Conflict
                    && let Some((_, index)) = acknowledged.filter(|(of, _)| *of == term)
                    && rpc.prev_log_id.is_some_and(|previous| previous.index <= index)
                {
                    Box::pin(self.report_lost_entries(term, index)).await?;
                }
                let result = match reply.kind() {
                    // If the throttle has held entries back, Raft sends them in later appends.
                    Kind::Success => Ok(sent.or(rpc.prev_log_id)),
                    Kind::Partial => Ok(reply.matching.as_ref().map(log_id_from_wire)),
                    // This says nothing about the entry that Raft asked about.
                    Kind::Conflict if unreadable.is_some() => {
                        return Err(RPCError::Unreachable(unreachable(&AnyError::error(
                            "an entry is damaged",
                        ))));
                    }
                    Kind::Conflict => {
                        let log_id = rpc.prev_log_id.ok_or_else(|| unexpected(None))?;
                        Err(AppendError::Conflict { log_id, hint: None })
                    }
                    Kind::HigherVote => {
                        Err(AppendError::HigherVote(vote_from_wire(&reply.vote.unwrap_or_default())))
                    }
                    Kind::Unspecified => return Err(unexpected(None)),
                };
                Ok((result, notice_may_wait))
            }
            other => Err(unexpected(Some(&other))),
        }
    }

    fn spacing(&self) -> Option<Duration> {
        let delay = self.state.followers.disk_delay(self.to);
        let for_disk = (!delay.is_zero()).then(|| delay / APPENDS_PER_SLOW_FLUSH);
        // The throttle may send only a part of a new replica's append.
        self.peers.round_trips.spacing(self.node).max(for_disk).filter(|_| !self.is_new_replica())
    }

    async fn has_entries_after(&self, last: Option<LogId>) {
        loop {
            let appended = self.state.appended.notified();
            if self.state.log().last().map(|(_, index)| index) > last.map(|last| last.index) {
                return;
            }
            appended.await;
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        // Raft sends no heartbeat until the last one has ended. Replication gets the same short timeout, with which it
        // would fail and start over whenever the peer is busy.
        if self.for_heartbeats {
            self.append_timeout = option.hard_ttl();
        }
        let this: &'s Self = self;
        let appends = this.state.notices.combine(appends, Arc::clone(&this.notice_may_wait));
        let replies: BoxStream<'s, _> =
            Box::pin(pipeline::replies(this, Box::pin(appends), &this.notice_may_wait));
        Box::pin(std::future::ready(Ok(replies)))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.send(rpc).await?.0)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // Raft accepts a late vote for as long as its term lasts.
        let timeout = if defect::has(Defect::IgnoreSlowDisk) { option.soft_ttl() } else { VOTE_MAX };
        self.ask_vote(Body::Vote(vote_request(&rpc)), timeout).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(Body::PreVote(vote_request(&rpc)), option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: openraft::alias::VoteOf<TypeConfig>,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let flushed = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let sending = async {
            let error = match self.send_snapshot(vote, flushed).await {
                Ok(vote) => return Ok(SnapshotResponse::new(vote)),
                Err(error) => error,
            };
            tracing::warn!(group = %self.group, to = %self.to, error = %error, "failed to send a snapshot");
            // Raft retries for as long as the peer is unreachable or refuses.
            tokio::time::sleep(SNAPSHOT_PAUSE).await;
            Err(StreamingError::Unreachable(unreachable(&error)))
        };
        tokio::select! {
            result = sending => result,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        // This message releases the voters from their promises (I19). The lease ends here and not in
        // `Group::transfer_leader`, because Raft transfers by itself when a leader is removed.
        if !defect::has(Defect::TransferWithLease) {
            self.state.lease.give_up(req.from_leader().leader_id.term);
        }
        let request = wire::TransferRequest {
            from: Some(vote_to_wire(req.from_leader())),
            to: *req.to_node_id(),
            last: req.last_log_id().map(log_id_to_wire),
        };
        match self.call(Body::Transfer(request), option.soft_ttl()).await? {
            Body::TransferReply(reply) if reply.accepted => Ok(Ok(())),
            Body::TransferReply(_) => Ok(Err(openraft::raft::TransferLeaderError::LogNotFlushed {
                expected: req.last_log_id().copied(),
                actual: None,
            })),
            other => Err(unexpected(Some(&other))),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        // Short at first: a new replica is often opened just after its leader's first message.
        let millis = [5, 5, 10, 10, 20, 50].into_iter().chain(std::iter::repeat(100));
        Some(Backoff::new(millis.map(Duration::from_millis)))
    }
}
