//! Refuses a peer's messages that contradict themselves or the request that they answer (I10).
//!
//! openraft, the log and `invariants` all assert these rules, so such a message must not reach them.

use borough_proto::wire::append_reply::Kind;
use borough_proto::{ReplicaId, wire};

use crate::raft::types::{Entry, LogId, log_id_from_wire};

/// Checks a request to append entries to the replica `to`.
pub(crate) fn append(request: &wire::AppendRequest, to: ReplicaId) -> Result<(), &'static str> {
    let term = leader_term(request.vote, to)?;
    let mut last = request.previous;
    for entry in &request.entries {
        let next = last.map_or(Some(0), |last| last.index.checked_add(1));
        if next != Some(entry.index) || last.is_some_and(|last| entry.term < last.term) {
            return Err("log entries are not consecutive");
        }
        last = Some(wire::LogId { term: entry.term, index: entry.index });
    }
    let Some(last) = last else { return Ok(()) };
    if last.term > term || last.index == u64::MAX {
        return Err("the leader cannot have written the last entry");
    }
    // Raft commits the lesser of the two, and compares their terms first.
    if request.commit.is_some_and(|commit| !fit_one_log(commit, last)) {
        return Err("the commit position contradicts the entries");
    }
    Ok(())
}

/// Checks the reply to an append of `entries` after `previous`.
pub(crate) fn append_reply(
    reply: &wire::AppendReply,
    previous: Option<LogId>,
    entries: &[Entry],
) -> Result<(), &'static str> {
    let matching = reply.matching.as_ref().map(log_id_from_wire);
    let was_sent = || matching == previous || entries.iter().any(|entry| Some(entry.log_id) == matching);
    match reply.kind() {
        Kind::Conflict if previous.is_none() => Err("the reply reports a conflict before the first entry"),
        Kind::Partial if !was_sent() => Err("the reply acknowledges an entry that was not sent"),
        Kind::Success | Kind::Partial | Kind::Conflict | Kind::HigherVote | Kind::Unspecified => Ok(()),
    }
}

/// Checks a request for the vote of the replica `to`.
pub(crate) fn vote(request: &wire::VoteRequest, to: ReplicaId) -> Result<(), &'static str> {
    match request.vote {
        Some(vote) if !vote.committed && vote.voted_for != to.get() => Ok(()),
        Some(_) | None => Err("the sender is not a candidate"),
    }
}

/// Checks the header of a snapshot for the replica `to`. A leader that was deposed while its transfer waited
/// for its turn fails this too, if it has applied its successor's entries since.
pub(crate) fn snapshot(header: &wire::SnapshotHeader, to: ReplicaId) -> Result<(), &'static str> {
    let term = leader_term(header.vote, to)?;
    if header.last.is_some_and(|last| last.term > term || last.index == u64::MAX) {
        return Err("the leader cannot have written the snapshot's last entry");
    }
    Ok(())
}

/// The sender's term, if its vote shows that it is an elected leader other than `to`.
fn leader_term(vote: Option<wire::Vote>, to: ReplicaId) -> Result<u64, &'static str> {
    match vote {
        Some(vote) if vote.committed && vote.voted_for != to.get() => Ok(vote.term),
        Some(_) | None => Err("the sender is not a leader"),
    }
}

/// Whether one log can hold both positions. Its terms never decrease.
fn fit_one_log(a: wire::LogId, b: wire::LogId) -> bool {
    a.term == b.term || a.term.cmp(&b.term) == a.index.cmp(&b.index)
}
