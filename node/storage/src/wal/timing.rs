//! Times the log's flushes, and decides whether the disk is slow.
//!
//! Slow flushes add to a **debt**, and the rest of the time pays it off at half the rate. A disk is slow from when its
//! debt is high until it has none, so the verdict does not flap.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::fault::defect::{self, Defect};

/// A flush that takes this long is slow.
const FLUSH_SLOW: Duration = Duration::from_millis(500);
const DEBT_HIGH: Duration = Duration::from_secs(3);
const DEBT_MAX: Duration = Duration::from_secs(5);
/// The most that a finished flush adds. One alone may only mean that the process was paused.
const DEBT_PER_FLUSH_MAX: Duration = Duration::from_secs(2);

/// How the disk has behaved in the last seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpeed {
    /// About how long its slow flushes take. Zero if it has had none.
    pub delay: Duration,
    /// Whether they have lasted, or one hangs.
    pub is_slow: bool,
}

#[derive(Debug, Default)]
pub(super) struct FlushClock(Mutex<Flushes>);

#[derive(Debug, Default)]
struct Flushes {
    /// When the running flush began.
    began: Option<Instant>,
    last_slow: Option<Debt>,
}

#[derive(Debug, Clone, Copy)]
struct Debt {
    as_of: Instant,
    amount: Duration,
    speed: DiskSpeed,
}

impl FlushClock {
    /// Starts to time a flush, unless one is being timed.
    pub fn begin(&self) {
        self.0.lock().began.get_or_insert_with(Instant::now);
    }

    pub fn end(&self) {
        self.0.lock().end(Instant::now());
    }

    /// How long the running flush has taken so far.
    pub fn running(&self) -> Option<Duration> {
        self.0.lock().began.map(|began| began.elapsed())
    }

    pub fn speed(&self) -> DiskSpeed {
        if defect::has(Defect::IgnoreSlowDisk) {
            return DiskSpeed::default();
        }
        self.0.lock().speed(Instant::now())
    }
}

impl Flushes {
    fn debt_at(&self, at: Instant) -> Option<Debt> {
        let debt = self.last_slow?;
        let amount = debt.amount.saturating_sub(at.saturating_duration_since(debt.as_of) / 2);
        (!amount.is_zero()).then_some(Debt { as_of: at, amount, ..debt })
    }

    fn end(&mut self, now: Instant) {
        let Some(began) = self.began.take().filter(|&began| now >= began + FLUSH_SLOW) else { return };
        let took = now.saturating_duration_since(began);
        let first = (Duration::ZERO, DiskSpeed { delay: took, is_slow: false });
        let (owed, before) = self.debt_at(began).map_or(first, |debt| (debt.amount, debt.speed));
        let amount = DEBT_MAX.min(owed + took.min(DEBT_PER_FLUSH_MAX));
        let speed = DiskSpeed {
            delay: (before.delay * 3 + took) / 4,
            is_slow: before.is_slow || amount >= DEBT_HIGH,
        };
        self.last_slow = Some(Debt { as_of: now, amount, speed });
    }

    fn speed(&self, now: Instant) -> DiskSpeed {
        let since = self.began.filter(|&began| now >= began + FLUSH_SLOW).unwrap_or(now);
        let running = now.saturating_duration_since(since);
        let (owed, before) = self.debt_at(since).map(|debt| (debt.amount, debt.speed)).unwrap_or_default();
        DiskSpeed { delay: before.delay.max(running), is_slow: before.is_slow || owed + running >= DEBT_HIGH }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a pause and then a flush, in milliseconds, and the verdicts just before and after its end.
    fn check(steps: &[(u64, u64, [bool; 2])]) -> DiskSpeed {
        let (mut flushes, mut now) = (Flushes::default(), Instant::now());
        for (step, &(pause, flush, expected)) in steps.iter().enumerate() {
            now += Duration::from_millis(pause);
            flushes.began = Some(now);
            now += Duration::from_millis(flush);
            let during = flushes.speed(now).is_slow;
            flushes.end(now);
            assert_eq!([during, flushes.speed(now).is_slow], expected, "step {step}");
        }
        flushes.speed(now)
    }

    #[test]
    fn a_disk_is_slow_from_a_run_of_slow_flushes_until_well_after_it() {
        let run = [(0, 1200, [false; 2]), (0, 1200, [false; 2]), (0, 1200, [true; 2]), (7000, 1, [true; 2])];
        assert_eq!(check(&run).delay, Duration::from_millis(1200));
        assert_eq!(check(&[&run[..], &[(300, 1, [false; 2])]].concat()), DiskSpeed::default());
    }

    #[test]
    fn a_hanging_flush_counts_only_while_it_hangs() {
        assert_eq!(check(&[(0, 15_000, [true, false]), (4000, 1, [false; 2])]), DiskSpeed::default());
    }

    #[test]
    fn a_busy_disk_with_occasional_stalls_is_not_slow() {
        assert_eq!(check(&[(0, 499, [false; 2]); 100]), DiskSpeed::default());
        check(&[(4000, 2000, [false; 2]); 100]);
    }
}
