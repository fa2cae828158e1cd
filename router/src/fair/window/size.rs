//! Sizes the window from the latency of forwarded requests.
//!
//! Behind a queue, latency is proportional to the size (Little's law), so each round scales the size towards a target:
//! twice `limits.queue-delay-max`, or twice the base latency if that is more. The base is what distance and disks cost.
//! It can be told from a queue only while little is in flight, so it is measured at the smallest size.

use std::time::Duration;

use tokio::time::Instant;

pub const SIZE_MIN: usize = 16;
/// A round also lasts twice its mean latency, so that it sees the last change's effect.
const ROUND_MIN: Duration = Duration::from_millis(50);
/// A base that raises the target is measured again after this many rounds with a full window.
const PROBE_ROUNDS: u32 = 128;
/// A request is stuck after this multiple of the mean latency.
const PATIENCE_FACTOR: u32 = 4;
pub const PATIENCE_MIN: Duration = Duration::from_millis(100);

pub struct Size {
    weight: usize,
    delay_max: Duration,
    base: Duration,
    patience: Duration,
    /// Since the base was measured.
    full_rounds: u32,
    /// The round still sees the queue of a larger window.
    is_draining: bool,
    round: Round,
}

#[derive(Default)]
struct Round {
    started: Option<Instant>,
    used_max: usize,
    /// Served requests that were stuck. They are left out of the mean, or one slow shard would close the window.
    late: u32,
    timely: u32,
    timely_sum: Duration,
}

impl Round {
    fn mean(&self) -> Duration {
        self.timely_sum / self.timely.max(1)
    }
}

impl Size {
    pub fn new(delay_max: Duration) -> Self {
        Self {
            weight: SIZE_MIN,
            delay_max,
            base: Duration::ZERO,
            patience: PATIENCE_MIN,
            full_rounds: 0,
            is_draining: true,
            round: Round::default(),
        }
    }

    pub fn get(&self) -> usize {
        self.weight
    }

    /// After how long a forwarded request is stuck.
    pub fn patience(&self) -> Duration {
        self.patience
    }

    /// Records a request that was served `latency` after it was forwarded, while `used` of the window was in use.
    pub fn record(&mut self, latency: Duration, used: usize, now: Instant) {
        let round = &mut self.round;
        round.used_max = round.used_max.max(used);
        if latency > self.patience {
            round.late += 1;
        } else {
            round.timely += 1;
            round.timely_sum += latency;
        }
        let started = *round.started.get_or_insert(now);
        if now - started >= ROUND_MIN.max(round.mean() * 2) {
            self.close_round();
        }
    }

    fn close_round(&mut self) {
        let round = std::mem::take(&mut self.round);
        if round.late > round.timely {
            self.patience *= 2;
            return;
        }
        let mean = round.mean();
        self.patience = PATIENCE_MIN.max(mean * PATIENCE_FACTOR);
        if std::mem::take(&mut self.is_draining) {
            return;
        }
        let used = round.used_max.min(self.weight);
        if used <= SIZE_MIN {
            (self.base, self.full_rounds) = (mean, 0);
        }
        self.base = self.base.min(mean);
        self.full_rounds = self.full_rounds.saturating_add(u32::from(used == self.weight));
        let target = self.base.max(self.delay_max).saturating_mul(2);
        let scaled = used as u128 * target.as_micros() / mean.as_micros().max(1);
        let scaled = usize::try_from(scaled).unwrap_or(usize::MAX).clamp(used / 2, used * 2);
        self.weight = if self.base > self.delay_max && self.full_rounds >= PROBE_ROUNDS {
            SIZE_MIN
        } else if mean <= target {
            // A quiet moment must not cost the next burst its room.
            scaled.max(self.weight)
        } else {
            scaled.max(SIZE_MIN)
        };
        self.is_draining = self.weight == SIZE_MIN;
    }
}
