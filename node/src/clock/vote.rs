//! Which time the members' wall clocks vote for. Pure: no network and no clock.
//!
//! Any majority includes a right clock. So the true time is no earlier than what a majority has reached, and no later than
//! what a majority has not passed. If all members answer, that leaves the median. Only raw wall clocks set these bounds, so
//! an error in node time cannot sustain itself. Node times merely choose within them.

use std::cmp::Reverse;
use std::time::Duration;

use super::{Clock, Reading, SLEW_MAX, TOLERANCE};

/// The longest downtime that a minority believes. A clock in the wrong time zone is further off than this.
const DOWNTIME_MAX: Duration = Duration::from_secs(10 * 60);
/// A clock that is further ahead of an unconfirmed time puts that time in doubt.
const DOUBT: Duration = Duration::from_secs(60);

/// One peer's reply.
pub(crate) struct Answer {
    /// This machine's boot clock before and after the call.
    pub asked: Duration,
    pub answered: Duration,
    pub wall: Duration,
    /// Its node time, if that is confirmed.
    pub confirmed: Option<Duration>,
}

impl Answer {
    /// The peer read its clocks at some point during the round trip.
    fn error(&self) -> Duration {
        self.answered.saturating_sub(self.asked) / 2
    }

    /// What the peer's clock that showed `wall` shows `now`.
    fn aged(&self, wall: Duration, now: Reading) -> Duration {
        Reading { boot: self.asked + self.error(), wall }.wall_at(now.boot)
    }
}

/// One round of questions.
pub(crate) struct Poll {
    pub answers: Vec<Answer>,
    /// With this node, and with those that did not answer.
    pub members: usize,
    /// The latest time of this node's shards, or zero.
    pub stored: Duration,
}

pub(super) struct Outcome {
    pub time: Duration,
    pub confirmed: bool,
    /// A peer has adopted this time already, so it is no glitch.
    pub used_by_peer: bool,
}

impl Poll {
    pub(crate) fn has_majority(&self) -> bool {
        self.answers.len() >= self.members / 2
    }

    /// Whether a clock is well ahead of `time`. Until a majority has decided, that clock may be the right one.
    pub(super) fn has_clock_ahead_of(&self, now: Reading, time: Duration) -> bool {
        let mut clocks = self.answers.iter().map(|answer| answer.wall).chain([now.wall]);
        clocks.any(|wall| wall > time + DOUBT)
    }

    pub(super) fn count(&self, now: Reading, clock: &Clock, was_confirmed: bool) -> Outcome {
        let peer_times =
            || self.answers.iter().filter_map(|it| Some((it.error(), it.aged(it.confirmed?, now))));
        let known = if was_confirmed { Some(clock.time) } else { peer_times().min().map(|(_, time)| time) };
        let (time, is_narrow) = match self.bounds(now) {
            Some((earliest, latest)) => {
                let time = known.unwrap_or_else(|| self.guess(now, now.wall));
                (time.max(earliest).min(latest), latest.abs_diff(earliest) <= SLEW_MAX)
            }
            None => (known.unwrap_or_else(|| self.cautious_guess(now, clock)), false),
        };
        Outcome {
            time,
            confirmed: known.is_some() || is_narrow,
            used_by_peer: peer_times().any(|(error, used)| used.abs_diff(time) <= TOLERANCE + error),
        }
    }

    /// The earliest and the latest that the true time can be, if a majority has answered.
    fn bounds(&self, now: Reading) -> Option<(Duration, Duration)> {
        let (mut lows, mut highs) = (vec![now.wall], vec![now.wall]);
        for answer in &self.answers {
            let wall = answer.aged(answer.wall, now);
            lows.push(wall.saturating_sub(answer.error()));
            highs.push(wall + answer.error());
        }
        lows.sort_by_key(|&low| Reverse(low));
        highs.sort();
        Some((*lows.get(self.members / 2)?, *highs.get(self.members / 2)?))
    }

    /// For nodes that have all just started: the earliest time that the stored one does not rule out. A time that is too late
    /// would delete documents.
    fn guess(&self, now: Reading, own: Duration) -> Duration {
        let times = self.answers.iter().map(|answer| answer.aged(answer.wall, now)).chain([own]);
        times.min_by_key(|&time| (time + SLEW_MAX < self.stored, time)).unwrap_or(own)
    }

    /// [`Self::guess`], but a minority cannot tell a long downtime from a wrong clock, so it continues from the stored time.
    fn cautious_guess(&self, now: Reading, clock: &Clock) -> Duration {
        let (guess, uptime) = (self.guess(now, clock.time), now.boot.saturating_sub(clock.started));
        let is_plausible = self.stored.is_zero() || guess <= self.stored + DOWNTIME_MAX + uptime;
        if is_plausible { guess } else { self.stored }
    }
}
