//! Node time: the wall time used for command timestamps and expiry. Timeouts use Tokio's monotonic clock instead.
//!
//! A shard's time never goes back (I5) and expired documents are deleted, so trusting one wall clock would do permanent
//! damage. Node time therefore advances with the boot clock, which includes suspends, and slews small errors away by at most
//! 10 %. It steps only in `follow`, to the time that the members' clocks `vote` for, once that has persisted.
//!
//! A node whose clock is outvoted keeps leading, because refusing to lead would turn a clock fault into an
//! outage. If most clocks are wrong, they overrule a right one.

pub(crate) mod vote;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use borough_proto::limits::IDEMPOTENCY_RETENTION;
use nix::time::ClockId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{info, warn};

use vote::Poll;

/// Node time gains or loses at most one part in this many.
const SLEW_PARTS: u32 = 10;
/// Larger errors are stepped over, because slewing would take ten times as long as they are.
const SLEW_MAX: Duration = Duration::from_secs(2);
/// Clocks that differ by no more than this agree.
const TOLERANCE: Duration = Duration::from_secs(1);
/// How long a step must persist before it is adopted.
const HOLD: Duration = Duration::from_secs(10);
/// A forward step above this size is less plausible and more destructive, so it must persist for [`LARGE_HOLD`].
const LARGE_STEP: Duration = Duration::from_secs(7 * 24 * 3600);
const LARGE_HOLD: Duration = Duration::from_secs(60);
/// A longer gap between two readings means that the process was not running.
const GAP_MAX: Duration = Duration::from_secs(30);

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(|| Mutex::new(Clock::new(Reading::now())));

/// The best estimate of the true time, in milliseconds since the Unix epoch. It decreases when a wrong clock is corrected.
pub fn now_ms() -> u64 {
    borough_proto::text::units::millis(CLOCK.lock().advance(Reading::now()))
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

/// How far the wall clock is ahead of node time.
pub(crate) fn offset_seconds() -> f64 {
    let mut clock = CLOCK.lock();
    let now = Reading::now();
    now.wall.as_secs_f64() - clock.advance(now).as_secs_f64()
}

/// Reads the clocks and reports their offset. Call it every second, so that a quiet time is not taken for a suspend.
pub fn monitor() {
    let offset_seconds = offset_seconds();
    let differs = offset_seconds.abs() > SLEW_MAX.as_secs_f64();
    let differed = std::mem::replace(&mut CLOCK.lock().offset_logged, differs);
    metrics::gauge!("borough_clock_offset_seconds").set(offset_seconds);
    if differs && !differed {
        warn!(offset_seconds, "ignoring the system clock until most nodes' clocks have confirmed it");
    } else if differed && !differs {
        info!("node time agrees with the system clock again");
    }
}

/// What comparisons have shown about node time. Each node has its own, because simulated nodes share a process.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// From the start of the node until enough peers have answered. Meanwhile it leads no group that has other voters.
    pub unchecked: AtomicBool,
    /// A majority of clocks has confirmed it, directly or through a peer.
    pub confirmed: AtomicBool,
    /// It may step far forward once a majority answers, which would end every TTL that was counted from it.
    pub in_doubt: AtomicBool,
    /// Wakes its waiters when it steps.
    pub stepped: Notify,
}

impl Standing {
    /// Node time, if others may rely on it.
    pub(crate) fn confirmed_ms(&self) -> Option<u64> {
        self.confirmed.load(Ordering::Acquire).then(now_ms)
    }
}

/// Moves node time toward the result of `poll`.
pub(crate) fn follow(poll: &Poll, standing: &Standing) {
    let mut clock = CLOCK.lock();
    let now = Reading::now();
    let before = clock.advance(now);
    let confirmed = clock.follow(now, poll, standing.confirmed.load(Ordering::Acquire));
    let step_seconds = clock.time.as_secs_f64() - before.as_secs_f64();
    let in_doubt = !confirmed && poll.has_clock_ahead_of(now, clock.time);
    standing.in_doubt.store(in_doubt, Ordering::Release);
    drop(clock);
    standing.confirmed.fetch_or(confirmed, Ordering::AcqRel);
    if step_seconds.abs() > 0.0 {
        standing.stepped.notify_waiters();
        warn!(step_seconds, "node time stepped; expiry now uses the new time");
    }
}

/// A wall time and the boot clock at one moment.
#[derive(Clone, Copy)]
struct Reading {
    boot: Duration,
    wall: Duration,
}

impl Reading {
    fn now() -> Self {
        Self { boot: boot(), wall: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() }
    }

    /// What the same clock shows later, unless it steps.
    fn wall_at(self, boot: Duration) -> Duration {
        self.wall + boot.saturating_sub(self.boot)
    }
}

#[derive(Default)]
struct Clock {
    /// Node time and boot time at the last reading.
    time: Duration,
    boot: Duration,
    /// The boot time at the first reading.
    started: Duration,
    /// The result of the last vote, if the wall clock disagreed with it.
    voted: Option<Reading>,
    /// The first reading of a step that is not adopted yet.
    pending: Option<Reading>,
    /// The sum of recent forward steps and suspends, and the boot time of the last one.
    skipped: Duration,
    skipped_at: Duration,
    offset_logged: bool,
}

impl Clock {
    fn new(now: Reading) -> Self {
        Self { time: now.wall, boot: now.boot, started: now.boot, ..Self::default() }
    }

    fn advance(&mut self, now: Reading) -> Duration {
        let elapsed = now.boot.saturating_sub(self.boot);
        // Simulated nodes share this state, but their boot clocks drift apart.
        self.boot = self.boot.max(now.boot);
        if elapsed > GAP_MAX {
            self.skip(elapsed);
        }
        self.time += elapsed;
        let goal = self.voted.map_or(now.wall, |voted| voted.wall_at(now.boot));
        if goal.abs_diff(self.time) <= SLEW_MAX {
            let slew = elapsed / SLEW_PARTS;
            self.time = goal.clamp(self.time - slew, self.time + slew);
        }
        self.time
    }

    /// Call it after [`Self::advance`]. Returns whether node time is confirmed.
    fn follow(&mut self, now: Reading, poll: &Poll, was_confirmed: bool) -> bool {
        let result = poll.count(now, self, was_confirmed);
        let voted = Reading { boot: now.boot, wall: result.time };
        self.voted = (now.wall.abs_diff(result.time) > TOLERANCE).then_some(voted);
        let goal = self.voted.unwrap_or(now);
        let forward = goal.wall.saturating_sub(self.time);
        let hold = if forward > LARGE_STEP { LARGE_HOLD } else { HOLD };
        if goal.wall.abs_diff(self.time) <= SLEW_MAX {
            self.pending = None;
        } else if !was_confirmed {
            // The time that is skipped never passed: the clock was wrong from the start.
            self.time = goal.wall;
        } else if result.used_by_peer || self.held_for(goal) >= hold {
            (self.time, self.pending) = (goal.wall, None);
            if !forward.is_zero() {
                self.skip(forward);
            }
        }
        result.confirmed
    }

    /// How long the voted time has run steadily since it stepped. Another jump restarts the count.
    fn held_for(&mut self, now: Reading) -> Duration {
        let first = self.pending.get_or_insert(now);
        if now.wall.abs_diff(first.wall_at(now.boot)) > SLEW_MAX {
            *first = now;
        }
        now.boot.saturating_sub(first.boot)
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
mod tests;
