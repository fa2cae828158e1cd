//! Estimates the true time from the members' wall clocks. It uses no network and reads no clock.
//!
//! Any one wall clock may be wrong by any amount, and a time that is too late deletes documents before they expire. So a
//! node asks all members for their clocks, and assumes only that every majority includes a correct one.
//!
//! 1. A peer reads its clock at an unknown moment of the round trip. Its answer is therefore an interval: the reading, plus
//!    or minus half of the round trip, as in Cristian's algorithm.
//! 2. The true time is no earlier than what a majority of clocks has reached, and no later than what a majority has not
//!    passed. These are its [`Bounds`]. If three clocks show 10:00, 10:01 and 15:00, both bounds are the median, 10:01. If
//!    the first does not answer, they are 10:01 and 15:00. A minority gives no bounds.
//! 3. The result is the time within the bounds that is closest to a confirmed node time, this node's or else a peer's.
//!    After all nodes have restarted there is none, and the earliest plausible clock takes its place.
//!
//! A node time is **confirmed** once it has come from narrow bounds, or from a peer's confirmed time. Only wall clocks set
//! the bounds, so nodes cannot keep a wrong time alive by confirming it to each other.

use std::cmp::Reverse;
use std::time::Duration;

use super::{Clock, Reading, SLEW_MAX, TOLERANCE};

/// The longest downtime that is plausible without a majority. A clock in the wrong time zone is further off than this.
const DOWNTIME_MAX: Duration = Duration::from_secs(10 * 60);
/// A clock that is further ahead of an unconfirmed time puts that time in doubt.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// One peer's reply.
pub(crate) struct Answer {
    /// This machine's boot clock before the call.
    pub asked: Duration,
    /// This machine's boot clock after the call.
    pub answered: Duration,
    /// The peer's wall clock.
    pub wall: Duration,
    /// The peer's node time, if that is confirmed.
    pub confirmed: Option<Duration>,
}

/// What a peer's clock shows now: `time`, plus or minus `error`. The most precise estimate sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Estimate {
    error: Duration,
    time: Duration,
}

impl Answer {
    /// Advances `reported`, one of the two times in this answer, from the middle of the round trip to `now`.
    fn estimate(&self, reported: Duration, now: Reading) -> Estimate {
        let error = self.answered.saturating_sub(self.asked) / 2;
        let midway = Reading { boot: self.asked + error, wall: reported };
        Estimate { error, time: midway.wall_at(now.boot) }
    }
}

/// The earliest and the latest that the true time can be.
#[derive(Clone, Copy)]
struct Bounds {
    earliest: Duration,
    latest: Duration,
}

impl Bounds {
    fn closest_to(self, time: Duration) -> Duration {
        time.max(self.earliest).min(self.latest)
    }

    /// Whether the error of any time within them is small enough to slew away.
    fn are_narrow(self) -> bool {
        self.latest.abs_diff(self.earliest) <= SLEW_MAX
    }
}

/// The result of asking every peer once.
pub(crate) struct Poll {
    pub answers: Vec<Answer>,
    /// The number of members, including this node and those that did not answer.
    pub members: usize,
    /// The latest time that this node's shards have stored, or zero.
    pub stored: Duration,
}

/// The time that a poll has voted for.
pub(super) struct Outcome {
    pub time: Duration,
    pub confirmed: bool,
    /// A peer has adopted this time already, so this node need not wait to see whether it persists.
    pub used_by_peer: bool,
}

impl Poll {
    /// Whether this node and the peers that have answered are a majority.
    pub(crate) fn has_majority(&self) -> bool {
        self.answers.len() >= self.members / 2
    }

    /// Whether a clock is well ahead of `time`. Until a majority has decided, that clock may be the correct one.
    pub(super) fn has_clock_ahead_of(&self, now: Reading, time: Duration) -> bool {
        let mut clocks = self.answers.iter().map(|answer| answer.wall).chain([now.wall]);
        clocks.any(|wall| wall > time + AHEAD_MAX)
    }

    /// Counts the votes. `was_confirmed` says whether the node time of `clock` was confirmed before this poll.
    pub(super) fn count(&self, now: Reading, clock: &Clock, was_confirmed: bool) -> Outcome {
        let confirmed_time = if was_confirmed {
            Some(clock.time)
        } else {
            self.confirmed_times(now).min().map(|most_precise| most_precise.time)
        };
        let bounds = self.bounds(now);
        let time = match bounds {
            Some(bounds) => {
                let preferred = confirmed_time.unwrap_or_else(|| self.earliest_plausible(now, now.wall));
                bounds.closest_to(preferred)
            }
            None => confirmed_time.unwrap_or_else(|| self.guess_without_majority(now, clock)),
        };
        let confirmed = confirmed_time.is_some() || bounds.is_some_and(Bounds::are_narrow);
        let used_by_peer =
            self.confirmed_times(now).any(|peer| peer.time.abs_diff(time) <= TOLERANCE + peer.error);
        Outcome { time, confirmed, used_by_peer }
    }

    /// The peers' wall clocks.
    fn wall_clocks(&self, now: Reading) -> impl Iterator<Item = Estimate> {
        self.answers.iter().map(move |answer| answer.estimate(answer.wall, now))
    }

    /// The peers' node times, where those are confirmed.
    fn confirmed_times(&self, now: Reading) -> impl Iterator<Item = Estimate> {
        self.answers.iter().filter_map(move |answer| answer.confirmed.map(|time| answer.estimate(time, now)))
    }

    /// `None` unless a majority has answered.
    fn bounds(&self, now: Reading) -> Option<Bounds> {
        let mut lower_ends = vec![now.wall];
        let mut upper_ends = vec![now.wall];
        for Estimate { error, time } in self.wall_clocks(now) {
            lower_ends.push(time.saturating_sub(error));
            upper_ends.push(time + error);
        }
        lower_ends.sort_by_key(|&end| Reverse(end));
        upper_ends.sort();
        let last_of_majority = self.members / 2;
        let earliest = *lower_ends.get(last_of_majority)?;
        let latest = *upper_ends.get(last_of_majority)?;
        // Two majorities share a clock, whose interval reaches both bounds.
        debug_assert!(earliest <= latest, "{} members give {earliest:?} to {latest:?}", self.members);
        Some(Bounds { earliest, latest })
    }

    /// The earliest of `own` and the peers' wall clocks, because a late time would delete documents. A clock that is behind
    /// the stored time is wrong, and counts only if all are.
    fn earliest_plausible(&self, now: Reading, own: Duration) -> Duration {
        let times = || self.wall_clocks(now).map(|peer| peer.time).chain([own]);
        let plausible = times().filter(|&time| time + SLEW_MAX >= self.stored);
        plausible.min().or_else(|| times().min()).unwrap_or(own)
    }

    /// A minority cannot tell a long downtime from a wrong clock, so after either it continues from the stored time.
    fn guess_without_majority(&self, now: Reading, clock: &Clock) -> Duration {
        let guess = self.earliest_plausible(now, clock.time);
        let uptime = now.boot.saturating_sub(clock.started);
        let is_plausible = self.stored.is_zero() || guess <= self.stored + DOWNTIME_MAX + uptime;
        if is_plausible { guess } else { self.stored }
    }
}
