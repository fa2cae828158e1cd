//! What a leader reports about membership, and which voters confirm reads, during a membership change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::{self, raft_frame::Body};
use borough_proto::{NodeId, ReplicaId};
use openraft::storage::RaftLogStorage as _;
use tokio::time::Instant;

use super::{Group, ProposeError};
use crate::raft::log_storage::LogStorage;
use crate::raft::proposal;
use crate::raft::tests::growth::until;
use crate::raft::tests::quorum::{Five, LEADER};
use crate::raft::tests::runtime;
use crate::raft::types::{Vote, log_id};

/// How long to wait for something that must not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

fn members(voters: impl IntoIterator<Item = u64>) -> BTreeMap<ReplicaId, NodeId> {
    voters.into_iter().map(|voter| (ReplicaId(voter), NodeId(0))).collect()
}

async fn until_voters_are(group: &Group, voters: &BTreeMap<ReplicaId, NodeId>) {
    until("the members have changed", async || group.reconfigure(voters).await.is_ok()).await;
}

#[test]
fn an_uncommitted_membership_does_not_complete_the_change() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until_voters_are(&group, &members(1..=5)).await;
        let wanted = members(1..=3);
        // The joint membership commits, but the final one does not.
        let joint = five.last() + 1;
        five.hold_followers_at(joint);
        tokio::select! {
            done = group.reconfigure(&wanted) => panic!("a quorum lacks the members: {done:?}"),
            () = until("they are in the leader's log", async || five.last() > joint) => {}
        }
        let view = group.view();
        assert!(view.voters.len() == 3 && !view.joint, "{view:?}");
        // A repeated call must not succeed where the cancelled one was still waiting.
        assert!(group.reconfigure(&wanted).await.is_err());
        five.hold_followers_at(u64::MAX);
        until_voters_are(&group, &wanted).await;
        drop(group);
        five.stop().await;
    });
}

#[test]
fn one_voter_leaves_without_a_joint_membership() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until_voters_are(&group, &members(1..=5)).await;
        let before = five.last();
        until_voters_are(&group, &members(1..=4)).await;
        assert_eq!(five.last(), before + 1);
        drop(group);
        five.stop().await;
    });
}

/// Raft's lease lasts for minutes here.
#[test]
fn only_a_transfer_or_a_restart_lets_a_candidate_pass_the_leaders_lease() {
    runtime().block_on(async {
        let five = Five::start().await;
        let last = wire::LogId { term: 1, index: 1 };
        for voter in 2..=3 {
            five.let_have(voter, last.index).await;
        }
        five.cut_off(LEADER);
        let grants = async |group: &Group, ask: fn(wire::VoteRequest) -> Body, last, transfer| {
            let vote = Some(wire::Vote { term: 2, voted_for: 5, committed: false });
            let body = Some(ask(wire::VoteRequest { vote, last, transfer }));
            match group.handle(wire::RaftFrame { body, ..Default::default() }).await {
                Body::VoteReply(reply) => reply.granted,
                other => panic!("{other:?}"),
            }
        };
        let (following, restarted) = (five.group(2), five.restart(3).await);
        until("it has started", async || restarted.view().term == 1).await;
        for ask in [Body::PreVote, Body::Vote] {
            assert!(!grants(&following, ask, Some(last), false).await);
            assert!(!grants(&restarted, ask, None, false).await, "the candidate lacks entries");
            assert!(grants(&restarted, ask, Some(last), false).await);
        }
        assert!(grants(&following, Body::Vote, Some(last), true).await);
        drop((following, restarted));
        five.stop().await;
    });
}

#[test]
fn a_partitioned_leader_does_not_confirm_the_membership() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        let all = members(1..=5);
        until_voters_are(&group, &all).await;
        five.elect_without_the_leader(2).await;
        until("it notices that nobody answers", async || {
            group.heartbeat(1).await;
            *group.state.deaf.borrow()
        })
        .await;
        assert!(group.is_leader(), "it has not heard of the other one");
        assert!(group.reconfigure(&all).await.is_err());
        drop(group);
        five.stop().await;
    });
}

/// Another leader may have continued from the same joint membership differently. Its entries must commit
/// first or never.
#[test]
fn a_leader_changes_no_members_before_it_has_committed_anything() {
    runtime().block_on(async {
        let five = Five::start().await;
        until_voters_are(&five.group(LEADER), &members(1..=5)).await;
        five.hold_followers_at(five.last());
        five.elect_without_the_leader(2).await;
        let (group, wanted) = (five.group(2), members(2..=5));
        assert!(tokio::time::timeout(QUIET_PERIOD, group.reconfigure(&wanted)).await.is_err(), "it waits");
        let view = group.view();
        assert!(view.is_leader && !view.joint && view.voters.len() == 5, "{view:?}");
        five.hold_followers_at(u64::MAX);
        until_voters_are(&group, &wanted).await;
        drop(group);
        five.stop().await;
    });
}

/// A leader accepts no writes while it waits for its successor.
#[test]
fn leadership_is_not_handed_to_a_voter_that_lags() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until_voters_are(&group, &members(1..=5)).await;
        five.hold_followers_at(five.last());
        five.propose(1_000).await;
        let waits = group.hand_over(ReplicaId(2)).await.unwrap_err();
        assert!(waits.contains("replica r2"), "{waits}");
        five.propose(1).await;
        five.hold_followers_at(u64::MAX);
        until("it has caught up", async || group.hand_over(ReplicaId(2)).await.is_ok()).await;
        drop(group);
        five.stop().await;
    });
}

#[test]
fn a_slow_commit_raises_the_commit_latency() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until("all have the log", async || group.applied().is_some() && group.is_followed()).await;
        five.hold_followers_at(five.last());
        let mut writing = Box::pin(group.propose(proposal(&wire::Command::default())));
        assert!(tokio::time::timeout(QUIET_PERIOD, &mut writing).await.is_err(), "it waits");
        five.hold_followers_at(u64::MAX);
        writing.await.unwrap();
        assert!(group.commit_latency() >= QUIET_PERIOD / 10, "{:?}", group.commit_latency());
        drop(group);
        five.stop().await;
    });
}

/// No other voter campaigns here, as when they all lack an entry.
#[test]
fn a_leader_accepts_writes_again_after_a_transfer_that_failed() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        let write = async || group.propose(proposal(&wire::Command::default())).await;
        until("all have the log", async || group.applied().is_some() && group.is_followed()).await;
        let term = group.view().term;
        five.cut_off(2);
        group.hand_over(ReplicaId(2)).await.unwrap();
        assert!(matches!(write().await, Err(ProposeError::NotLeader { .. })));
        until("it accepts a write", async || {
            // The meta leader and a node that stops keep asking.
            if group.view().term == term {
                group.transfer_leader(ReplicaId(2)).await.unwrap();
            }
            group.elect_if_silent(Duration::from_secs(1), Duration::ZERO, false).await;
            write().await.is_ok()
        })
        .await;
        drop(group);
        five.stop().await;
    });
}

#[test]
fn voters_that_were_asked_before_the_members_changed_confirm_nothing() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until_voters_are(&group, &members([LEADER])).await;
        // A single voter is its own quorum, so each round completes as soon as it starts.
        let ask = || {
            let round = Arc::new(group.new_round().unwrap());
            let outcome = round.join().unwrap();
            (round, outcome)
        };
        let (same, outcome) = ask();
        group.confirmer.start(&same);
        assert_eq!(outcome.await, Ok(true));
        let (older, outcome) = ask();
        until_voters_are(&group, &members([LEADER, 2])).await;
        group.confirmer.start(&older);
        assert_eq!(outcome.await, Ok(false));
        drop(group);
        five.stop().await;
    });
}

#[test]
fn a_new_leader_reads_before_its_first_commit_only_if_it_has_applied_all_earlier_writes() {
    for unapplied_write in [false, true] {
        runtime().block_on(async {
            let five = Five::start().await;
            until_voters_are(&five.group(LEADER), &members(1..=5)).await;
            let next = five.group(2);
            five.propose(1).await;
            let last = five.last();
            until("the write is applied", async || next.applied().is_some_and(|(_, index)| index == last))
                .await;
            five.hold_followers_at(last);
            if unapplied_write {
                five.propose(1).await;
                five.let_have(2, last + 1).await;
            }
            five.elect_without_the_leader(2).await;
            let has_blank =
                async || next.state.log().last().is_some_and(|(term, _)| term == next.view().term);
            until("the new leader has appended its blank entry", has_blank).await;
            assert_eq!(next.new_round().is_none(), unapplied_write);
            five.hold_followers_at(u64::MAX);
            drop(next);
            five.stop().await;
        });
    }
}

#[test]
fn a_damaged_follower_is_not_asked_to_lead() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until("all have the log", async || group.applied().is_some() && group.is_followed()).await;
        (3..=5).for_each(|voter| group.state.record_damaged_peer(ReplicaId(voter)));
        assert_eq!(group.best_follower(), Some(ReplicaId(2)));
        assert_eq!(group.any_current_follower(), Some(ReplicaId(2)));
        assert!(group.hand_over(ReplicaId(5)).await.unwrap_err().contains("damaged"));
        group.state.record_damaged_peer(ReplicaId(2));
        assert_eq!(group.best_follower(), None);
        until("the leader refuses to leave", async || {
            group.reconfigure(&members(2..=5)).await.unwrap_err().reason.contains("can lead")
        })
        .await;
        drop(group);
        five.stop().await;
    });
}

#[test]
fn a_witness_reports_its_damage_and_does_not_take_over_without_members() {
    runtime().block_on(async {
        let five = Five::start().await;
        let witness = five.witness().await;
        let vote = Some(wire::Vote { term: 1, voted_for: LEADER, committed: true });
        let send = |body| witness.handle(wire::RaftFrame { body: Some(body), ..Default::default() });
        let reply = send(Body::Append(wire::AppendRequest { vote, ..Default::default() })).await;
        assert!(matches!(&reply, Body::AppendReply(reply) if reply.damaged), "{reply:?}");
        let reply = send(Body::Transfer(wire::TransferRequest { from: vote, to: 6, last: None })).await;
        assert_eq!(reply, Body::TransferReply(wire::TransferReply { accepted: false }));
        drop(witness);
        five.stop().await;
    });
}

#[test]
fn a_follower_that_lags_is_the_last_choice_as_leader() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until_voters_are(&group, &members(1..=5)).await;
        until("all have the log", async || group.is_followed()).await;
        let tell = |quick: Option<u64>| {
            for voter in 2..=5 {
                let lag = if Some(voter) == quick { Duration::ZERO } else { Duration::from_secs(60) };
                group.state.followers.record(ReplicaId(voter), lag, Duration::ZERO);
            }
        };
        tell(Some(3));
        assert_eq!((group.best_follower(), group.all_followers_lag()), (Some(ReplicaId(3)), false));
        assert!(group.hand_over(ReplicaId(5)).await.unwrap_err().contains("has not applied"));
        tell(None);
        assert_eq!((group.best_follower(), group.all_followers_lag()), (Some(ReplicaId(5)), true));
        assert!(group.reconfigure(&members(2..=5)).await.unwrap_err().reason.contains("has not applied"));
        drop(group);
        five.stop().await;
    });
}

#[test]
fn a_leader_whose_disk_hangs_makes_way_for_a_faster_one() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until("all have the log", async || group.applied().is_some() && group.is_followed()).await;
        let (term, minute) = (group.view().term, Duration::from_secs(60));
        let tell = |fast: Option<u64>| {
            for voter in 2..=5 {
                let delay = if Some(voter) == fast { Duration::ZERO } else { minute };
                group.state.followers.record(ReplicaId(voter), Duration::ZERO, delay);
            }
        };
        tell(Some(3));
        assert_eq!(group.best_follower(), Some(ReplicaId(3)));

        five.hang_disk();
        // Only a vote for another term or candidate waits for the disk.
        let mut log = LogStorage::new(Arc::clone(&group.state));
        log.save_vote(&Vote::new_committed(term, LEADER)).await.unwrap();
        until("the disk counts as slow", async || group.state.log().disk_speed().is_slow).await;
        group.contact.leads(Instant::now().checked_sub(minute).unwrap());
        tell(None);
        group.hand_over_if_disk_is_slow().await;
        assert!(!group.is_transferring(term), "the others are no faster");
        tell(Some(3));
        group.hand_over_if_disk_is_slow().await;
        until("the fast replica leads", async || five.group(3).is_leader()).await;

        until("the old leader saves its vote", async || group.state.log().is_saving_vote()).await;
        group.heartbeat(u32::MAX).await;
        let written = group.propose(proposal(&wire::Command::default())).await;
        assert!(matches!(written, Err(ProposeError::NotLeader { .. })));
        let vote = Some(wire::Vote { term: term + 2, voted_for: 5, committed: false });
        let body = Some(Body::PreVote(wire::VoteRequest { vote, ..Default::default() }));
        let reply = group.handle(wire::RaftFrame { body, ..Default::default() }).await;
        assert_eq!(reply, Body::Refused("a vote is being saved".to_owned()));
        drop((group, log));
        five.stop().await;
    });
}

#[test]
fn a_purge_waits_for_the_disk_only_if_it_stands_for_entries_that_the_log_lacks() {
    runtime().block_on(async {
        let five = Five::start().await;
        let group = five.group(LEADER);
        until("the log is applied", async || group.applied() == group.state.log().last()).await;
        let (term, last) = group.state.log().last().unwrap();
        until("the log is synced", async || group.state.log().has_synced(last)).await;
        group.raft.shutdown().await.unwrap();
        five.hang_disk();

        let (mut log, received) = (LogStorage::new(Arc::clone(&group.state)), log_id(term, last + 5000));
        group.state.invariants.check(|at| at.install_snapshot(Some(received)));
        log.purge(log_id(term, last)).await.unwrap();
        assert!(tokio::time::timeout(QUIET_PERIOD, log.purge(received)).await.is_err());
        drop((group, log));
        five.stop().await;
    });
}
