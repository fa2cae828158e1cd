//! A malformed message from a peer is refused and leaves the replica running (I10).

use wire::append_reply::Kind;
use wire::raft_frame::Body;

use super::quorum::Five;
use super::*;
use crate::raft::transport::validate;
use crate::raft::types::{encode_payload, vote_to_wire};

const FOLLOWER: u64 = 2;

#[test]
fn requests_that_contradict_themselves_are_refused() {
    runtime().block_on(async {
        let five = Five::start().await;
        let follower = five.group(FOLLOWER);
        let caught_up = async || five.metrics(FOLLOWER).last_log_index == Some(1);
        growth::until("the follower has the leader's blank entry", caught_up).await;
        let (term, last) = (vote_to_wire(&five.metrics(FOLLOWER).vote).term, 1);
        let leader = wire::Vote { term: term + 1, voted_for: 3, committed: true };
        let (candidate, itself) =
            (wire::Vote { committed: false, ..leader }, wire::Vote { voted_for: FOLLOWER, ..leader });
        let append = |vote, entry_term, commit| {
            let payload = encode_payload(&EntryPayload::Blank);
            Body::Append(wire::AppendRequest {
                vote: Some(vote),
                previous: Some(wire::LogId { term, index: last }),
                entries: vec![wire::LogEntry { term: entry_term, index: last + 1, payload }],
                commit,
            })
        };
        let vote = |vote| Body::Vote(wire::VoteRequest { vote: Some(vote), ..Default::default() });
        let send =
            async |body| follower.handle(wire::RaftFrame { body: Some(body), ..Default::default() }).await;
        for (body, expected) in [
            (append(candidate, term + 1, None), "not a leader"),
            (append(itself, term + 1, None), "not a leader"),
            (append(leader, term - 1, None), "not consecutive"),
            (append(leader, term + 2, None), "cannot have written"),
            (append(leader, term + 1, Some(wire::LogId { term, index: last + 9 })), "contradicts"),
            (vote(leader), "not a candidate"),
            (vote(wire::Vote { committed: false, ..itself }), "not a candidate"),
        ] {
            let reply = send(body.clone()).await;
            assert!(matches!(&reply, Body::Refused(why) if why.contains(expected)), "{body:?}: {reply:?}");
        }
        // A commit position beyond the entries is normal for a follower that is catching up.
        let reply =
            send(append(leader, term + 1, Some(wire::LogId { term: term + 1, index: last + 9 }))).await;
        assert!(matches!(&reply, Body::AppendReply(reply) if reply.kind() == Kind::Success), "{reply:?}");
        growth::until("the entry is applied", async || follower.state.applied() == last + 1).await;
        five.stop().await;
    });
}

#[test]
fn a_reply_must_fit_its_append() {
    let entries = [normal(2, 5, &wire::Command::default())];
    let accepted = |kind: Kind, matching: Option<(u64, u64)>, previous| {
        let matching = matching.map(|(term, index)| wire::LogId { term, index });
        let reply = wire::AppendReply { kind: kind.into(), matching, ..Default::default() };
        validate::append_reply(&reply, previous, &entries).is_ok()
    };
    let previous = Some(log_id(1, 4));
    assert!(accepted(Kind::Conflict, None, previous));
    assert!(!accepted(Kind::Conflict, None, None));
    for matching in [(1, 4), (2, 5)] {
        assert!(accepted(Kind::Partial, Some(matching), previous));
    }
    for matching in [None, Some((1, 3)), Some((1, 5)), Some((2, 6))] {
        assert!(!accepted(Kind::Partial, matching, previous), "{matching:?}");
    }
}
