//! A replica's **lag**: the time that it needs to apply all that its group has committed, and so to take over.
//!
//! Each replica estimates its own lag from its backlog and its recent speed, and tells its leader in every reply to an
//! append. The age of the backlog would not do: after one second at a tenth of the leader's speed, it takes nine to clear.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::ReplicaId;
use borough_proto::cluster::membership::{LAG_MAX, LAG_TARGET};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time over which the speed is measured. A replica has caught up once it has applied what was committed this
/// long ago, and needs no longer for the rest.
pub(crate) const WINDOW: Duration = Duration::from_millis(2500);
const SAMPLE_EVERY: Duration = Duration::from_millis(50);
/// A younger backlog is the ordinary delay of a batch, and says nothing about the speed.
const AGE_MIN: Duration = Duration::from_millis(250);
/// A follower that has not replied for this long counts as dead.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The commit index and the applied index at one moment.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    committed: u64,
    applied: u64,
}

/// Estimates one replica's lag.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Oldest first. Only the first can be older than [`WINDOW`]. Empty until the replica has heard of a commit.
    samples: VecDeque<Sample>,
    /// The latest indexes, and when the replica last applied an entry or had none to apply.
    latest: Option<Sample>,
    leader_heard: Option<Instant>,
    /// A replica starts as behind, because it cannot know what it has missed.
    has_caught_up: bool,
}

impl Meter {
    /// Records the commit index that a leader has sent, or has itself, and returns the lag.
    pub fn hear(&mut self, committed: u64, applied: u64, now: Instant) -> Duration {
        self.leader_heard = Some(now);
        let committed = if defect::has(Defect::IgnoreBacklog) { applied } else { committed };
        self.observe(committed, applied, now)
    }

    /// The lag, measured against the last known commit index.
    pub fn lag(&mut self, applied: u64, now: Instant) -> Duration {
        self.latest.map_or(Duration::ZERO, |latest| self.observe(latest.committed, applied, now))
    }

    /// Whether the replica could take over, as of the last measurement.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Whether a leader is in touch, although the replica may have none of its entries yet.
    pub fn is_led(&self, now: Instant) -> bool {
        self.leader_heard.is_some_and(|at| now.saturating_duration_since(at) < SILENCE_MAX)
    }

    /// Records a sample, updates `has_caught_up`, and returns the lag: the backlog divided by the recent speed.
    fn observe(&mut self, committed: u64, applied: u64, now: Instant) -> Duration {
        let age = |sample: &Sample| now.saturating_duration_since(sample.at);
        let committed = self.latest.map_or(committed, |latest| latest.committed.max(committed));
        let stalled = self.latest.filter(|latest| latest.applied == applied && applied < latest.committed);
        let latest = Sample { at: stalled.map_or(now, |stalled| stalled.at), committed, applied };
        self.latest = Some(latest);
        if self.samples.back().is_none_or(|last| age(last) >= SAMPLE_EVERY) {
            // Idle time says nothing about the speed.
            if self.samples.back().is_some_and(|last| last.applied == applied && applied >= last.committed) {
                self.samples.clear();
            }
            self.samples.push_back(Sample { at: now, ..latest });
        }
        while self.samples.get(1).is_some_and(|second| age(second) >= WINDOW) {
            self.samples.pop_front();
        }
        let first = self.samples.front().unwrap_or(&latest);
        // Search from the end, because a replica that keeps up has applied all but the last samples.
        let waiting = self.samples.iter().rev().take_while(|sample| sample.committed > applied);
        let waited = waiting.last().map_or(Duration::ZERO, age);
        let lag = match applied.saturating_sub(first.applied) {
            done if done == 0 || waited < AGE_MIN => waited.max(age(&latest)),
            done => {
                let windows = committed.saturating_sub(applied) as f64 / done as f64;
                let estimate = Duration::try_from_secs_f64(age(first).as_secs_f64() * windows);
                estimate.unwrap_or(Duration::MAX).max(age(&latest))
            }
        };
        // The two thresholds differ, so that a replica near one of them does not flap.
        if waited >= WINDOW && lag > LAG_MAX {
            self.has_caught_up = false;
        } else if applied > 0 && applied >= first.committed && lag <= WINDOW {
            self.has_caught_up = true;
        }
        lag
    }
}

/// What each follower last reported to this leader.
#[derive(Debug, Default)]
pub(crate) struct Followers(Mutex<BTreeMap<ReplicaId, Told>>);

#[derive(Debug, Clone, Copy)]
struct Told {
    at: Instant,
    lag: Duration,
    disk_delay: Duration,
}

impl Followers {
    pub fn record(&self, follower: ReplicaId, lag: Duration, disk_delay: Duration) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        if all.insert(follower, Told { at: now, lag, disk_delay }).is_none() {
            all.retain(|_, told| now.saturating_duration_since(told.at) < SILENCE_MAX);
        }
    }

    /// Whether the follower's lag is within [`LAG_TARGET`]. `None` if it is dead.
    pub fn keeps_up(&self, follower: ReplicaId) -> Option<bool> {
        let told = *self.0.lock().get(&follower)?;
        (told.at.elapsed() < SILENCE_MAX).then_some(told.lag <= LAG_TARGET)
    }

    /// How long the follower's slow flushes take. Zero if it has had none lately.
    pub fn disk_delay(&self, follower: ReplicaId) -> Duration {
        self.0.lock().get(&follower).map_or(Duration::ZERO, |told| told.disk_delay)
    }

    /// Whether some followers that `count` are alive, and none of those keeps up.
    pub fn all_lag(&self, count: impl Fn(ReplicaId) -> bool) -> bool {
        let all = self.0.lock();
        // Every write asks, so the usual case reads no clock.
        if all.values().all(|told| told.lag <= LAG_TARGET) {
            return false;
        }
        let live = all.iter().filter(|&(&follower, told)| told.at.elapsed() < SILENCE_MAX && count(follower));
        live.map(|(_, told)| told.lag).min().is_some_and(|least| least > LAG_TARGET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    struct Replica {
        meter: Meter,
        now: Instant,
        committed: u64,
        applied: u64,
    }

    impl Replica {
        fn new(committed: u64, applied: u64) -> Self {
            Self { meter: Meter::default(), now: Instant::now(), committed, applied }
        }

        /// Commits and applies so many entries in each tick. Returns the lag in seconds, and whether it has caught up.
        fn run(&mut self, ticks: u32, commits: u64, applies: u64) -> (u64, bool) {
            let mut lag = Duration::ZERO;
            for _ in 0..ticks {
                self.applied = self.committed.min(self.applied + applies);
                self.committed += commits;
                self.now += TICK;
                lag = self.meter.hear(self.committed, self.applied, self.now);
            }
            (lag.as_secs_f64().round() as u64, self.meter.has_caught_up())
        }
    }

    #[test]
    fn the_lag_is_the_time_that_the_backlog_needs() {
        let mut replica = Replica::new(1, 1);
        assert_eq!(replica.run(6000, 0, 0), (0, true));
        assert_eq!(replica.run(100, 100, 10), (9, true), "one slow second raises no alarm");
        assert_eq!(replica.run(300, 100, 10), (36, false));
        assert_eq!(replica.run(3200, 0, 10), (4, false));
        assert_eq!(replica.run(200, 0, 10), (2, false), "it lacks what was committed long ago");
        assert_eq!(replica.run(250, 0, 10), (0, true));
    }

    #[test]
    fn a_short_stall_under_load_is_a_short_lag() {
        let mut replica = Replica::new(1, 1);
        assert_eq!(replica.run(500, 100, 200), (0, true));
        assert_eq!(replica.run(60, 100, 0), (1, true));
        assert_eq!(replica.run(100, 100, 200), (0, true));
        assert_eq!(replica.run(600, 1, 0), (6, false));
    }

    #[test]
    fn a_replica_is_behind_until_it_has_what_it_missed() {
        assert!(!Meter::default().has_caught_up());
        assert_eq!(Replica::new(0, 0).run(1, 0, 0), (0, false), "its new leader knows no commit yet");
        for applied in [0, 500] {
            let mut replica = Replica::new(1000, applied);
            assert_eq!(replica.run(1, 0, 0), (0, false));
            assert_eq!(replica.run(3000, 0, 0), (30, false));
            assert_eq!(replica.run(1, 0, 1000), (0, true), "a snapshot has arrived");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_wait_only_while_all_live_followers_lag() {
        let (followers, [first, second]) = (Followers::default(), [1, 2].map(ReplicaId));
        assert!(!followers.all_lag(|_| true));
        followers.record(first, LAG_MAX, Duration::ZERO);
        followers.record(second, Duration::ZERO, Duration::ZERO);
        assert!(!followers.all_lag(|_| true));
        assert!(followers.all_lag(|follower| follower != second), "a learner cannot take over");
        tokio::time::advance(SILENCE_MAX).await;
        assert!(!followers.all_lag(|_| true), "both are dead");
        followers.record(first, LAG_MAX, Duration::ZERO);
        assert!(followers.all_lag(|_| true));
        assert_eq!([first, second].map(|follower| followers.keeps_up(follower)), [Some(false), None]);
    }
}
