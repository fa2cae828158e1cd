//! Node time: the wall time used for command timestamps and expiry. Timeouts use Tokio's monotonic clock instead.
//!
//! A shard's time never goes back (I5) and expired documents are deleted, so trusting a brief jump of the wall clock would do
//! permanent damage. Node time therefore advances with the boot clock, which includes suspends, and slews toward the wall clock
//! by at most 10 %. A forward step that persists, as after a paused VM or a late NTP sync, is adopted in full. A backward step is
//! only slewed: shard time would otherwise stand still, and nothing would expire until the wall clock had caught up.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use borough_proto::limits::IDEMPOTENCY_RETENTION;
use nix::time::ClockId;
use parking_lot::Mutex;
use tracing::{info, warn};

/// Node time gains or loses at most one part in this many.
const SLEW_PARTS: u32 = 10;
/// Smaller offsets from the wall clock are slewed away without a warning.
const TOLERANCE: Duration = Duration::from_secs(1);
/// How long a forward step must persist before it is adopted.
const HOLD: Duration = Duration::from_secs(10);
/// A step above this size is less plausible and more destructive, so it must persist for [`LARGE_HOLD`].
const LARGE_STEP: Duration = Duration::from_secs(7 * 24 * 3600);
const LARGE_HOLD: Duration = Duration::from_secs(60);
/// A longer gap between two readings means that the process was not running.
const GAP_MAX: Duration = Duration::from_secs(30);

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(|| Mutex::new(Clock::new(Reading::now())));

/// Milliseconds since the Unix epoch. Never decreases within a process.
pub fn now_ms() -> u64 {
    let time = CLOCK.lock().advance(Reading::now());
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The CPU time that this process has used.
pub(crate) fn process_cpu_time() -> Duration {
    ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}

/// The CPU time that this thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}

/// The time since the machine started, including suspends. macOS counts those in `CLOCK_MONOTONIC`.
pub(crate) fn boot() -> Duration {
    #[expect(clippy::expect_used, reason = "as in `Instant::now`: every supported kernel has this clock")]
    let boot = BOOT_CLOCK.now().expect("read the boot clock");
    boot.into()
}

/// Extends a retention period by the time recently skipped in steps and suspends. A write from just before one can still be
/// retried just after it, so its deduplication record must not look old. Call this after [`now_ms`].
pub fn extend_retention(retention: Duration) -> Duration {
    CLOCK.lock().extend_retention(retention)
}

/// Reads the clocks and reports their offset. Call it every second, so that an idle node also notices a step.
pub fn monitor() {
    let mut clock = CLOCK.lock();
    let now = Reading::now();
    let offset_seconds = now.wall.as_secs_f64() - clock.advance(now).as_secs_f64();
    let differs = offset_seconds.abs() > TOLERANCE.as_secs_f64();
    let differed = std::mem::replace(&mut clock.offset_logged, differs);
    let step = clock.step_to_log.take();
    drop(clock);
    metrics::gauge!("borough_clock_offset_seconds").set(offset_seconds);
    if let Some(step) = step {
        warn!(step_seconds = step.as_secs_f64(), "system clock stayed ahead; expiry now uses the new time");
    } else if differs && !differed {
        warn!(offset_seconds, "system clock jumped; expiry does not use the new time yet");
    } else if differed && !differs {
        info!("node time agrees with the system clock again");
    }
}

/// Both system clocks at one moment.
#[derive(Clone, Copy)]
struct Reading {
    boot: Duration,
    wall: Duration,
}

impl Reading {
    fn now() -> Self {
        Self { boot: boot(), wall: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() }
    }
}

#[derive(Default)]
struct Clock {
    /// Node time and boot time at the last reading.
    time: Duration,
    boot: Duration,
    /// The first reading of a forward step that is not adopted yet.
    pending: Option<Reading>,
    /// The sum of recent steps and suspends, and the boot time of the last one.
    skipped: Duration,
    skipped_at: Duration,
    offset_logged: bool,
    step_to_log: Option<Duration>,
}

impl Clock {
    fn new(now: Reading) -> Self {
        Self { time: now.wall, boot: now.boot, ..Self::default() }
    }

    fn advance(&mut self, now: Reading) -> Duration {
        let elapsed = now.boot.saturating_sub(self.boot);
        // Simulated nodes share this state, but their boot clocks drift apart.
        self.boot = self.boot.max(now.boot);
        if elapsed > GAP_MAX {
            self.skip(elapsed);
        }
        let (expected, slew) = (self.time + elapsed, elapsed.min(GAP_MAX) / SLEW_PARTS);
        self.time = now.wall.clamp(expected - slew, expected + slew);
        let step = now.wall.saturating_sub(self.time);
        if step <= TOLERANCE {
            self.pending = None;
        } else if self.held_for(now) >= if step > LARGE_STEP { LARGE_HOLD } else { HOLD } {
            (self.time, self.pending, self.step_to_log) = (now.wall, None, Some(step));
            self.skip(step);
        }
        self.time
    }

    /// How long the wall clock has run steadily since it stepped. Another jump restarts the count.
    fn held_for(&mut self, now: Reading) -> Duration {
        let first = self.pending.get_or_insert(now);
        let held = now.boot.saturating_sub(first.boot);
        if now.wall.abs_diff(first.wall + held) <= TOLERANCE {
            return held;
        }
        *first = now;
        Duration::ZERO
    }

    fn skip(&mut self, time: Duration) {
        self.skipped = self.skipped_within(IDEMPOTENCY_RETENTION + time) + time;
        self.skipped_at = self.boot;
    }

    /// An upper bound on the time skipped in the last `period`.
    fn skipped_within(&self, period: Duration) -> Duration {
        if self.boot.saturating_sub(self.skipped_at) < period { self.skipped } else { Duration::ZERO }
    }

    fn extend_retention(&self, retention: Duration) -> Duration {
        retention.saturating_add(self.skipped_within(retention))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_secs(3600);

    fn start() -> (Clock, Reading) {
        let now = Reading { boot: HOUR, wall: 500_000 * HOUR };
        (Clock::new(now), now)
    }

    /// Reads the clock now and after each of `seconds`. Returns how far node time moved.
    fn run(clock: &mut Clock, now: &mut Reading, seconds: u32) -> Duration {
        let before = clock.time;
        clock.advance(*now);
        for _ in 0..seconds {
            *now = Reading { boot: now.boot + SECOND, wall: now.wall + SECOND };
            clock.advance(*now);
        }
        clock.time - before
    }

    #[test]
    fn a_suspend_counts_at_once_for_expiry_but_not_for_retention() {
        let (mut clock, now) = start();
        let now = Reading { boot: now.boot + 8 * HOUR, wall: now.wall + 8 * HOUR };
        assert_eq!(clock.advance(now), now.wall);
        assert_eq!(clock.extend_retention(HOUR), 9 * HOUR);
    }

    #[test]
    fn a_lasting_forward_step_is_adopted() {
        for (step, hold) in [(SECOND, 10), (5 * SECOND, 10), (8 * HOUR, 10), (400_000 * HOUR, 60)] {
            let (mut clock, mut now) = start();
            now.wall += step;
            assert_eq!(run(&mut clock, &mut now, hold - 1), (hold - 1) * SECOND * 11 / 10);
            run(&mut clock, &mut now, 1);
            assert_eq!(clock.time, now.wall, "{step:?}");
        }
    }

    #[test]
    fn short_jumps_are_not_adopted_however_often_they_recur() {
        let (mut clock, mut now) = start();
        for _ in 0..5 {
            now.wall += HOUR;
            assert!(run(&mut clock, &mut now, 9) < 10 * SECOND);
            now.wall -= HOUR;
            run(&mut clock, &mut now, 9);
            assert_eq!(clock.time, now.wall);
        }
        for _ in 0..5 {
            now.wall += HOUR;
            assert!(run(&mut clock, &mut now, 9) < 10 * SECOND, "the wall clock is not steady");
        }
    }

    #[test]
    fn a_wrong_reading_after_a_long_gap_moves_time_by_seconds() {
        let (mut clock, now) = start();
        let wrong = Reading { boot: now.boot + 10 * HOUR, wall: now.wall + 20 * HOUR };
        assert_eq!(clock.advance(wrong), now.wall + 10 * HOUR + 3 * SECOND);
    }

    #[test]
    fn time_keeps_advancing_after_a_backward_step() {
        let (mut clock, mut now) = start();
        now.wall -= HOUR;
        assert_eq!(run(&mut clock, &mut now, 100), 90 * SECOND);
    }

    #[test]
    fn records_from_before_a_step_are_kept_for_their_full_retention() {
        let (mut clock, mut now) = start();
        let written = clock.time;
        let kept = |clock: &Clock| written >= clock.time - clock.extend_retention(HOUR);
        for _ in 0..2 {
            now.wall += 48 * HOUR;
            run(&mut clock, &mut now, 1790);
            assert!(kept(&clock));
        }
        run(&mut clock, &mut now, 30);
        assert!(!kept(&clock));
        run(&mut clock, &mut now, 3600);
        assert_eq!(clock.extend_retention(HOUR), HOUR);
    }

    #[test]
    fn node_time_is_unix_time_and_never_decreases() {
        let first = now_ms();
        assert!(first > 1_600_000_000_000);
        assert!(now_ms() >= first);
    }
}
