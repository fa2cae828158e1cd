//! Handles a peer's Raft messages for one replica.

use std::time::Duration;

use borough_proto::wire;
use borough_proto::wire::append_reply::Kind;
use borough_proto::wire::raft_frame::Body;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use tokio::time::Instant;

use super::Group;
use crate::raft::transport::validate;
use crate::raft::types::{
    TypeConfig, Vote, entry, is_blank, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

/// How long the target of a leadership transfer waits for the rest of the log, and how often it checks.
pub(super) const TAKE_OVER_MAX: Duration = Duration::from_millis(500);
const TAKE_OVER_RETRY: Duration = Duration::from_millis(2);

impl Group {
    /// Answers a peer's message.
    pub async fn handle(&self, frame: wire::RaftFrame) -> Body {
        let Some(body) = frame.body else { return refused("empty frame") };
        match body {
            Body::Append(request) => self.handle_append(request).await,
            other => Box::pin(self.handle_rare(other)).await,
        }
    }

    /// Answers a peer's message while the disk is full. The log refuses new writes, but accepts entries that it already
    /// has and a new leader's blank entry. Until that entry is committed the shard may be unreadable, so the log also accepts
    /// the missed writes that precede it, as long as `has_reserve` says that they fit.
    pub async fn handle_on_full_disk(
        &self,
        mut frame: wire::RaftFrame,
        has_reserve: impl FnOnce() -> bool,
    ) -> Body {
        let Some(Body::Append(request)) = &mut frame.body else { return self.handle(frame).await };
        let last = self.raft.metrics().borrow_watched().last_log_index;
        let term = request.vote.unwrap_or_default().term;
        let catches_up = request.commit.is_none_or(|commit| commit.term < term) && has_reserve();
        let accepts = |entry: &wire::LogEntry| {
            Some(entry.index) <= last || is_blank(&entry.payload) || (catches_up && entry.term < term)
        };
        let Some(accepted) = request.entries.iter().position(|entry| !accepts(entry)) else {
            return self.handle(frame).await;
        };
        request.entries.truncate(accepted);
        // The leader sends the rest again when there is free space.
        let Some(kept) = request.entries.last() else { return refused("the disk is full") };
        let matching = Some(wire::LogId { term: kept.term, index: kept.index });
        match self.handle(frame).await {
            // Acknowledge only the entries that were stored (I1).
            Body::AppendReply(reply) if reply.kind() == Kind::Success => {
                Body::AppendReply(wire::AppendReply { kind: Kind::Partial.into(), matching, ..reply })
            }
            other => other,
        }
    }

    async fn handle_rare(&self, body: Body) -> Body {
        if let Body::Vote(request) | Body::PreVote(request) = &body
            && let Err(reason) = validate::vote(request, self.replica)
        {
            return refused(reason);
        }
        if matches!(body, Body::ReadIndex(_)) {
            // The follower will wait until it has applied the index.
            self.state.notices.release();
        }
        if let Some(term) = transferred_term(&body) {
            self.state.promise.release(term);
        }
        match body {
            Body::Vote(request) => {
                let voting = self.contact.asked();
                // Raft lets a candidate pass a leader's lease if it names that leader's vote.
                let leadership_transfer_from = if request.transfer {
                    Some(self.raft.metrics().borrow_watched().vote)
                } else {
                    self.unheard_leader()
                };
                match self.raft.vote(VoteRequest { leadership_transfer_from, ..vote_request(&request) }).await
                {
                    Ok(response) => {
                        if response.vote_granted {
                            voting.granted(Instant::now());
                        }
                        vote_reply(&response)
                    }
                    Err(error) => refused(error),
                }
            }
            // A vote that is on its way to the disk may still elect its candidate, whom a new term would depose.
            Body::PreVote(_) if self.contact.is_voting() || self.state.log().is_saving_vote() => {
                refused("a vote is being saved")
            }
            Body::PreVote(request) => match self.raft.pre_vote(vote_request(&request)).await {
                Ok(mut response) => {
                    let asked = vote_request(&request);
                    response.vote_granted |= self.unheard_leader().is_some()
                        && asked.vote >= response.vote
                        && asked.last_log_id >= response.last_log_id;
                    vote_reply(&response)
                }
                Err(error) => refused(error),
            },
            Body::Transfer(request) if request.to == self.replica.get() && !self.may_take_over() => {
                Body::TransferReply(wire::TransferReply { accepted: false })
            }
            Body::Transfer(request) => {
                let transfer = TransferLeaderRequest::new(
                    vote_from_wire(&request.from.unwrap_or_default()),
                    request.to,
                    request.last.as_ref().map(log_id_from_wire),
                );
                self.take_over(transfer).await
            }
            Body::ReadIndex(request) if request.standing => {
                let proof = self.standing_proof();
                // Round up, so that the age is never understated.
                let age_ms =
                    proof.map_or(0, |(_, age)| borough_proto::text::units::millis(age).saturating_add(1));
                Body::ReadIndexReply(wire::ReadIndexReply { index: proof.map(|(index, _)| index), age_ms })
            }
            Body::ReadIndex(_) => {
                let index = self.confirmed_index().await.ok();
                Body::ReadIndexReply(wire::ReadIndexReply { index, age_ms: 0 })
            }
            // This message is not for a single group, so the node handles it.
            Body::Confirm(_) => refused("leadership confirmation must be addressed to the node"),
            Body::Append(_)
            | Body::AppendReply(_)
            | Body::VoteReply(_)
            | Body::TransferReply(_)
            | Body::ReadIndexReply(_)
            | Body::ConfirmReply(_)
            | Body::Acknowledged(_)
            | Body::Refused(_) => refused("expected a request, got a reply"),
        }
    }

    /// The vote for the leader that this replica followed before it opened, until that leader is heard again.
    ///
    /// Raft assumes that such a leader has a lease, and would refuse other candidates for a whole election timeout.
    /// No read relies on Raft's leases (I19), so that would only delay a failover.
    fn unheard_leader(&self) -> Option<Vote> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let follows = metrics.vote.committed && metrics.vote.leader_id.voted_for != self.replica.get();
        (follows && metrics.last_leader_contact.is_none()).then_some(metrics.vote)
    }

    /// A witness that could not read its position may not know the members, and so whose votes it needs.
    fn may_take_over(&self) -> bool {
        self.state.may_lead() && (!self.state.is_witness() || self.view().voters.contains(&self.replica))
    }

    /// Takes over the leadership. The old leader has stopped proposing but still replicates, so any missing
    /// entries arrive shortly. Refusing at once would leave the group waiting for an election.
    async fn take_over(&self, transfer: TransferLeaderRequest<TypeConfig>) -> Body {
        let deadline = Instant::now() + self.extend_wait(TAKE_OVER_MAX, 2);
        loop {
            match self.raft.handle_transfer_leader(transfer.clone()).await {
                Ok(Err(TransferLeaderError::LogNotFlushed { .. })) if Instant::now() < deadline => {
                    tokio::time::sleep(TAKE_OVER_RETRY).await;
                }
                Ok(result) => return Body::TransferReply(wire::TransferReply { accepted: result.is_ok() }),
                Err(error) => return refused(error),
            }
        }
    }

    async fn handle_append(&self, request: wire::AppendRequest) -> Body {
        let entries: Result<Vec<_>, _> =
            request.entries.iter().map(|wire| entry(wire.term, wire.index, &wire.payload)).collect();
        let entries = match entries {
            Ok(entries) => entries,
            Err(error) => return refused(error),
        };
        if let Err(reason) = validate::append(&request, self.replica) {
            return refused(reason);
        }
        let rpc = AppendEntriesRequest {
            vote: vote_from_wire(&request.vote.unwrap_or_default()),
            prev_log_id: request.previous.as_ref().map(log_id_from_wire),
            entries,
            leader_commit: request.commit.as_ref().map(log_id_from_wire),
        };
        let (kind, vote) = match self.raft.append_entries(rpc).await {
            Ok(Ok(_)) => {
                self.contact.heard(Instant::now());
                (Kind::Success, None)
            }
            Ok(Err(AppendError::Conflict { .. })) => (Kind::Conflict, None),
            Ok(Err(AppendError::HigherVote(vote))) => (Kind::HigherVote, Some(vote)),
            Err(error) => return refused(error),
        };
        let committed = request.commit.map_or(0, |commit| commit.index);
        let lag = match kind {
            Kind::HigherVote => Duration::ZERO,
            _ => self.state.lag.lock().hear(committed, self.state.applied(), Instant::now()),
        };
        Body::AppendReply(wire::AppendReply {
            lag_ms: borough_proto::text::units::millis_u32(lag),
            disk_delay_ms: borough_proto::text::units::millis_u32(self.state.log().disk_speed().delay),
            kind: kind.into(),
            matching: None,
            vote: vote.as_ref().map(vote_to_wire),
            damaged: self.state.is_damaged(self.replica),
            // Every node acts on the catalog.
            notice_may_wait: self.group.shard().is_some() && self.state.notices.may_wait(),
        })
    }
}

/// The term whose leader is transferring its leadership, if the message proves that.
fn transferred_term(body: &Body) -> Option<u64> {
    match body {
        Body::Transfer(request) => Some(request.from?.term),
        // The successor campaigns in the next term.
        Body::Vote(request) if request.transfer => request.vote?.term.checked_sub(1),
        _ => None,
    }
}

fn refused(reason: impl ToString) -> Body {
    Body::Refused(reason.to_string())
}

fn vote_request(request: &wire::VoteRequest) -> VoteRequest<TypeConfig> {
    VoteRequest::new(
        vote_from_wire(&request.vote.unwrap_or_default()),
        request.last.as_ref().map(log_id_from_wire),
    )
}

fn vote_reply(response: &VoteResponse<TypeConfig>) -> Body {
    Body::VoteReply(wire::VoteReply {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_to_wire),
    })
}
