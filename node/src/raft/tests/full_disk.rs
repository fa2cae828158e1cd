//! Which entries a replica's log accepts while the disk is full.

use wire::append_reply::Kind;
use wire::raft_frame::Body;

use super::quorum::Five;
use super::*;
use crate::raft::types::{encode_payload, vote_to_wire};

const FOLLOWER: u64 = 2;

/// A new leader's first entry is sent together with earlier entries, which probe the follower's position, and
/// with the first writes.
#[test]
fn a_new_leaders_first_entry_is_taken_and_the_writes_behind_it_are_not() {
    runtime().block_on(async {
        let five = Five::start().await;
        let follower = five.group(FOLLOWER);
        let last_index = || five.metrics(FOLLOWER).last_log_index;
        growth::until("the follower has it all", async || last_index() == Some(five.last())).await;
        let term = vote_to_wire(&five.metrics(FOLLOWER).vote).term;
        let last = wire::LogId { term, index: five.last() };
        let vote = wire::Vote { term: term + 1, voted_for: 3, committed: true };
        let entry = |index, payload: &EntryPayload<_, _>| wire::LogEntry {
            term: vote.term,
            index,
            payload: encode_payload(payload),
        };
        let write = EntryPayload::Normal(proposal(&wire::Command::default()));
        let blank = entry(last.index + 1, &EntryPayload::Blank);
        let writes = [entry(last.index + 2, &write), entry(last.index + 3, &write)];
        let append = |previous, entries| wire::RaftFrame {
            body: Some(Body::Append(wire::AppendRequest {
                vote: Some(vote),
                previous: Some(previous),
                commit: None,
                entries,
            })),
            ..Default::default()
        };
        let [first, second] = writes;
        let all = append(last, vec![blank, first.clone(), second.clone()]);
        let taken = wire::LogId { term: vote.term, index: last.index + 1 };
        // The second time, the entry is already in the log.
        for _ in 0..2 {
            let Body::AppendReply(reply) = follower.handle_on_full_disk(all.clone(), || true).await else {
                panic!()
            };
            assert_eq!((reply.kind(), reply.matching), (Kind::Partial, Some(taken)));
        }
        let rest = append(taken, vec![first, second]);
        let refused = follower.handle_on_full_disk(rest.clone(), || true).await;
        assert!(matches!(&refused, Body::Refused(why) if why.contains("full")), "{refused:?}");
        assert_eq!(last_index(), Some(taken.index));
        let Body::AppendReply(reply) = follower.handle(rest).await else { panic!() };
        assert_eq!(reply.kind(), Kind::Success);
        five.stop().await;
    });
}

#[test]
fn missed_writes_are_accepted_only_while_a_new_leader_needs_them_and_they_fit() {
    runtime().block_on(async {
        let five = Five::start().await;
        let follower = five.group(FOLLOWER);
        let in_step = async || five.metrics(FOLLOWER).last_log_index == Some(five.last());
        growth::until("the follower has the whole log", in_step).await;
        let last = wire::LogId { term: vote_to_wire(&five.metrics(FOLLOWER).vote).term, index: five.last() };
        let blank = wire::LogId { term: last.term + 1, index: last.index + 2 };
        let write = encode_payload(&EntryPayload::Normal(proposal(&wire::Command::default())));
        let entry = |term, index, payload| wire::LogEntry { term, index, payload };
        let append = |commit| wire::RaftFrame {
            body: Some(Body::Append(wire::AppendRequest {
                vote: Some(wire::Vote { term: blank.term, voted_for: 3, committed: true }),
                previous: Some(last),
                commit: Some(commit),
                entries: vec![
                    entry(last.term, last.index + 1, write.clone()),
                    entry(blank.term, blank.index, encode_payload(&EntryPayload::Blank)),
                    entry(blank.term, blank.index + 1, write.clone()),
                ],
            })),
            ..Default::default()
        };
        for (commit, fits) in [(blank, true), (last, false)] {
            let reply = follower.handle_on_full_disk(append(commit), || fits).await;
            assert!(matches!(reply, Body::Refused(_)), "{reply:?}");
        }
        let reply = follower.handle_on_full_disk(append(last), || true).await;
        let Body::AppendReply(reply) = reply else { panic!("{reply:?}") };
        assert_eq!((reply.kind(), reply.matching), (Kind::Partial, Some(blank)));
        five.stop().await;
    });
}
