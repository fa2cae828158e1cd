//! Leader leases: while a quorum has promised to vote for nobody else, a leader needs no confirmation.
//!
//! A voter keeps its [`Promise`] where every vote and campaign passes, on the way into the log. So nothing depends on
//! why Raft wants to vote. The leader's [`Lease`] begins before the promises and is shorter, which allows for clocks
//! whose rates differ by 10 %. "Leader leases" in `docs/internals/protocols.md` has the proof.
//!
//! A lease is not stored in the log, because each renewal would cost an fsync, even in a shard that is only
//! read.

use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::wal::VoteRecord;
use borough_proto::ReplicaId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::types::LogId;

/// How long a promise lasts. A replica that opens may wait this long too, so no later release may promise more.
pub(crate) const PROMISE_MS: u32 = 500;
const PROMISE: Duration = Duration::from_millis(PROMISE_MS as u64);
/// How long a leader relies on the promises. Voters keep their promises whatever the election timeout is, so
/// with leases a shorter timeout cannot bring a failover below the length of a promise.
const LEASE: Duration = Duration::from_millis(450);
/// A read or a heartbeat renews a lease of this age, which leaves the rest for the round trip.
const RENEW_AFTER: Duration = Duration::from_millis(150);

/// What a voter has promised. It uses the monotonic clock: if that stops during a suspend, the promise only lasts longer.
#[derive(Debug)]
pub(crate) struct Promise(Mutex<Promised>);

#[derive(Debug)]
struct Promised {
    /// The durable vote, whose leader may get promises. `None` while it is being replaced.
    vote: Option<VoteRecord>,
    /// The term of the latest promise, and its end.
    until: Option<(u64, Instant)>,
}

impl Promise {
    /// For a replica that opens with `vote` in its log.
    pub(crate) fn new(vote: Option<VoteRecord>) -> Self {
        Self(Mutex::new(Promised { vote, until: None }))
    }

    /// Assumes that the replica `own` made a promise just before it stopped. Call it before Raft starts.
    pub(crate) fn assume_made(&self, own: ReplicaId) {
        let mut promised = self.0.lock();
        let followed =
            promised.vote.filter(|vote| vote.voted_for != own.get() && !defect::has(Defect::ForgetPromise));
        promised.until = followed.map(|vote| (vote.term, Instant::now() + PROMISE));
    }

    /// Whether there is a promise, also one that has ended.
    #[cfg(test)]
    pub(crate) fn was_made(&self) -> bool {
        self.0.lock().until.is_some()
    }

    /// Promises to cast no other vote for `ms`, if the durable vote is for `leader` in `term`.
    pub(crate) fn make(&self, leader: ReplicaId, term: u64, ms: u32) -> bool {
        let mut promised = self.0.lock();
        let follows = promised.vote.is_some_and(|vote| vote.term == term && vote.voted_for == leader.get());
        let makes = follows && (1..=PROMISE_MS).contains(&ms);
        if makes && !defect::has(Defect::BreakPromise) {
            promised.until = Some((term, Instant::now() + PROMISE));
        }
        makes
    }

    /// The leader of `term` is transferring its leadership, so it has dropped its lease. A late message of an earlier
    /// transfer changes nothing.
    pub(crate) fn release(&self, term: u64) {
        let mut promised = self.0.lock();
        promised.vote.take_if(|vote| vote.term <= term);
        promised.until.take_if(|(of, _)| *of <= term);
    }

    /// Stops making promises, and waits until `vote` breaks none. A committed vote elects nobody: its leader has won.
    ///
    /// The voter delays its vote instead of refusing it. This one place then covers both votes and campaigns,
    /// and a leader cannot renew its lease for ever against a candidate. The replica's Raft task stands still
    /// meanwhile. Pre-votes change no vote, so they are not delayed.
    pub(crate) async fn before_vote(&self, vote: VoteRecord) {
        let until = {
            let mut promised = self.0.lock();
            promised.vote = None;
            promised.until
        };
        if let Some((_, until)) = until.filter(|(_, until)| !vote.committed && Instant::now() < *until) {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Call once `vote` is durable.
    pub(crate) fn after_vote(&self, vote: VoteRecord) {
        self.0.lock().vote = Some(vote);
    }
}

/// Whose promises a lease rests on: the voters of one membership, to the leader of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Grant {
    pub term: u64,
    pub membership: Option<LogId>,
}

/// What a leader was promised. Times are those of the boot clock, which keeps running during a suspend.
#[derive(Debug, Default)]
pub(crate) struct Lease(Mutex<Held>);

#[derive(Debug, Default)]
struct Held {
    /// The latest grant, and when it was asked for.
    latest: Option<(Grant, Duration)>,
    /// When promises were last asked for.
    renewed: Duration,
    /// The last term in which this replica has transferred its leadership.
    given_up: Option<u64>,
}

impl Held {
    fn renews(&mut self, now: Duration) -> bool {
        let is_due = now >= self.renewed + RENEW_AFTER;
        if is_due {
            self.renewed = now;
        }
        is_due
    }
}

impl Lease {
    /// Records the promises of a quorum, none of which was made before `asked`.
    pub(crate) fn grant(&self, grant: Grant, asked: Duration) {
        let mut held = self.0.lock();
        if held.latest.is_none_or(|(_, before)| before <= asked) {
            held.latest = Some((grant, asked));
            held.renewed = held.renewed.max(asked);
        }
    }

    /// Drops the lease for the rest of `term`.
    pub(crate) fn give_up(&self, term: u64) {
        let mut held = self.0.lock();
        held.given_up = held.given_up.max(Some(term));
    }

    /// The grant that lasts at `now`, and whether the caller should renew it.
    pub(crate) fn at(&self, now: Duration) -> Option<(Grant, bool)> {
        let length = if defect::has(Defect::LongLease) { PROMISE * 8 } else { LEASE };
        let mut held = self.0.lock();
        let (grant, asked) = held.latest?;
        if now >= asked + length || Some(grant.term) <= held.given_up {
            return None;
        }
        Some((grant, held.renews(now)))
    }

    /// Whether the caller should ask for promises, with or without a lease that lasts.
    pub(crate) fn renews(&self, now: Duration) -> bool {
        self.0.lock().renews(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: ReplicaId = ReplicaId(1);
    const LEADER: ReplicaId = ReplicaId(2);
    const FOLLOWING: VoteRecord = VoteRecord { term: 7, voted_for: 2, committed: true };
    const CAMPAIGN: VoteRecord = VoteRecord { term: 8, voted_for: 1, committed: false };

    async fn delay(promise: &Promise, vote: VoteRecord) -> Duration {
        let begun = Instant::now();
        promise.before_vote(vote).await;
        begun.elapsed()
    }

    /// A voter that has just promised.
    fn promised() -> Promise {
        let promise = Promise::new(None);
        assert!(!promise.make(LEADER, 7, PROMISE_MS), "the vote is not durable yet");
        promise.after_vote(FOLLOWING);
        assert!(promise.make(LEADER, 7, PROMISE_MS));
        promise
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_waits_for_the_promise_and_no_other_is_made_meanwhile() {
        let promise = promised();
        let mut voting = Box::pin(delay(&promise, CAMPAIGN));
        assert!(futures::poll!(&mut voting).is_pending());
        assert!(!promise.make(LEADER, 7, PROMISE_MS));
        assert!(voting.await >= PROMISE);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_leader_gets_a_promise_and_none_that_would_outlast_a_restart() {
        let promise = promised();
        for (leader, term, ms) in [(3, 7, 500), (2, 6, 500), (2, 8, 500), (2, 7, 0), (2, 7, 501)] {
            assert!(!promise.make(ReplicaId(leader), term, ms), "r{leader} in term {term} for {ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn following_an_elected_leader_does_not_wait_and_keeps_the_promise() {
        let promise = promised();
        assert_eq!(delay(&promise, FOLLOWING).await, Duration::ZERO);
        promise.after_vote(FOLLOWING);
        assert!(delay(&promise, CAMPAIGN).await >= PROMISE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_opens_waits_only_if_it_may_have_promised() {
        let assumed = |vote| {
            let promise = Promise::new(vote);
            promise.assume_made(OWN);
            promise
        };
        assert_eq!(delay(&Promise::new(Some(FOLLOWING)), CAMPAIGN).await, Duration::ZERO);
        assert!(delay(&assumed(Some(FOLLOWING)), CAMPAIGN).await >= PROMISE);
        for vote in [None, Some(VoteRecord { voted_for: OWN.get(), ..FOLLOWING })] {
            assert_eq!(delay(&assumed(vote), CAMPAIGN).await, Duration::ZERO);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_releases_no_promise_of_a_later_term() {
        let promise = promised();
        promise.release(6);
        assert!(delay(&promise, CAMPAIGN).await >= PROMISE);

        let promise = promised();
        promise.release(7);
        assert!(!promise.make(LEADER, 7, PROMISE_MS), "a late request would delay the transfer");
        assert_eq!(delay(&promise, CAMPAIGN).await, Duration::ZERO);
    }

    #[test]
    fn a_lease_counts_from_the_request_and_one_read_renews_it() {
        let (lease, grant, ms) =
            (Lease::default(), Grant { term: 7, membership: None }, Duration::from_millis);
        assert_eq!(lease.at(ms(0)), None);
        lease.grant(grant, ms(1000));
        // The reply to an earlier request.
        lease.grant(grant, ms(900));
        let renews = [1149, 1150, 1151, 1449, 1450].map(|now| lease.at(ms(now)).map(|(_, renew)| renew));
        assert_eq!(renews, [Some(false), Some(true), Some(false), Some(true), None]);
        assert!(LEASE.mul_f64(1.1) < PROMISE, "the manual allows for 10 %");
    }

    #[test]
    fn a_transfer_ends_the_lease_for_the_rest_of_its_term() {
        let (lease, ms) = (Lease::default(), Duration::from_millis);
        lease.give_up(7);
        lease.give_up(6);
        lease.grant(Grant { term: 7, membership: None }, ms(1000));
        assert_eq!(lease.at(ms(1001)), None);
        lease.grant(Grant { term: 8, membership: None }, ms(1002));
        assert!(lease.at(ms(1003)).is_some());
    }
}
