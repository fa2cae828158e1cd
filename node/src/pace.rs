//! Paces a node's background work: replica moves, splits and merges, index builds, backups and purges.
//!
//! The byte rate covers snapshots, the log entries that existed when a replica was added, and the documents
//! that a split or merge copies. Later writes are sent at once, or the copy might never catch up.
//!
//! All of it runs at one **share** of its full speed. The share halves while a timer fires late (the CPUs are saturated)
//! or requests take much longer than usual, and grows back in steps, as in LEDBAT (RFC 6817). It scales the byte rate of
//! copies between nodes, and the idle time between steps of work.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A timer that fires this late means that the CPUs are saturated.
const LATE: Duration = Duration::from_millis(5);
/// Requests are slow if they take this many times as long as usual, and at least [`SLOWED_MICROS_MIN`] longer.
const SLOWED_TIMES: u64 = 2;
const SLOWED_MICROS_MIN: u64 = 1000;
/// How often the share is adjusted during background work.
const WINDOW: Duration = Duration::from_millis(100);
/// Fewer requests in a window are ignored.
const SAMPLES_MIN: u64 = 5;
/// The inverse weight of a new sample in the usual latency.
const LEARN_PARTS: u64 = 4;
/// After this long without background work the node is at rest.
const REST: Duration = Duration::from_secs(2);
/// The lowest share, so that all work ends.
const SHARE_MIN: f64 = 1.0 / 16.0;
/// What the share regains in a window without slow requests.
const SHARE_STEP: f64 = 1.0 / 16.0;
/// The size of one piece of a log, as a time at the current rate and as a minimum.
const PIECE: Duration = Duration::from_millis(125);
const PIECE_BYTES_MIN: usize = 8 << 10;
/// Every wait takes at least one tick of the timer, to see whether that is late.
const TICK: Duration = Duration::from_millis(1);
/// The idle time after a step is at most this many times the step's own.
const IDLE_TIMES_MAX: f64 = 4.0;
/// Followers apply a step, and engines write it, after the leader has replied.
pub(crate) const IDLE_MIN: Duration = Duration::from_millis(3);
/// A longer step has waited for something other than the node's load.
const IDLE_MAX: Duration = Duration::from_millis(200);
/// How long a purge works between two rests.
const BURST: Duration = Duration::from_millis(10);
/// The same on a node with requests. It then rests at least this many times as long as it has worked.
const SHORT_BURST: Duration = Duration::from_micros(400);
const REST_TIMES: u32 = 7;

pub(crate) struct Pacer {
    bytes_per_second: f64,
    gives_way: bool,
    reads: Latency,
    writes: Latency,
    state: Mutex<State>,
}

struct State {
    share: f64,
    /// When the bytes charged so far will have been sent.
    sent_at: Instant,
    /// When the idle time of the steps so far ends.
    idle_until: Instant,
    rest_from: Instant,
    window_from: Instant,
    /// Whether a timer was late in this window.
    late: bool,
}

/// The latency of one kind of request, in microseconds.
#[derive(Default)]
struct Latency {
    sum: AtomicU64,
    count: AtomicU64,
    /// At rest, or 0 until that is known.
    usual: AtomicU64,
}

impl Latency {
    fn note(&self, took: Duration) {
        self.sum.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX >> 20), Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// The mean since the last call, if there were enough requests.
    fn take_mean(&self) -> Option<u64> {
        let (count, sum) = (self.count.swap(0, Ordering::Relaxed), self.sum.swap(0, Ordering::Relaxed));
        (count >= SAMPLES_MIN).then(|| sum / count)
    }

    fn learn(&self) {
        let Some(mean) = self.take_mean() else { return };
        let usual = self.usual.load(Ordering::Relaxed);
        let learned = if usual == 0 { mean } else { usual - usual / LEARN_PARTS + mean / LEARN_PARTS };
        self.usual.store(learned, Ordering::Relaxed);
    }

    fn slowed(&self) -> bool {
        let usual = self.usual.load(Ordering::Relaxed);
        let limit = (usual + SLOWED_MICROS_MIN).max(usual.saturating_mul(SLOWED_TIMES));
        self.take_mean().is_some_and(|mean| usual > 0 && mean > limit)
    }
}

impl Pacer {
    /// Unless it `gives_way`, the share stays at 1.
    pub(crate) fn new(bytes_per_second: u64, gives_way: bool) -> Self {
        let now = Instant::now();
        let state = State {
            share: 1.0,
            sent_at: now,
            idle_until: now,
            rest_from: now,
            window_from: now,
            late: false,
        };
        Self {
            bytes_per_second: bytes_per_second.max(1) as f64,
            gives_way,
            reads: Latency::default(),
            writes: Latency::default(),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn answered(&self, write: bool, took: Duration) {
        if write { self.writes.note(took) } else { self.reads.note(took) }
    }

    /// At rest, learns the usual latency and restores the full share. Call it about once a second.
    pub(crate) fn learn(&self) {
        let mut state = self.state.lock();
        if Instant::now() >= state.rest_from {
            state.share = 1.0;
            self.reads.learn();
            self.writes.learn();
        }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn wait(&self, bytes: usize) {
        self.sleep_until(self.spend(bytes) + TICK).await;
    }

    /// Like [`Self::wait`], but whatever the share, for work that would fail if it took much longer.
    pub(crate) async fn wait_at_full_rate(&self, bytes: usize) {
        self.sleep_until(self.spend_at(1.0, bytes) + TICK).await;
    }

    /// Charges `bytes` without waiting, which delays later ones. Returns when their turn begins.
    pub(crate) fn spend(&self, bytes: usize) -> Instant {
        self.spend_at(self.share(), bytes)
    }

    fn spend_at(&self, share: f64, bytes: usize) -> Instant {
        let mut state = self.state.lock();
        let start = state.sent_at.max(Instant::now());
        state.sent_at = start + Duration::from_secs_f64(bytes as f64 / (self.bytes_per_second * share));
        start
    }

    /// Idles for as long as a step took, or longer at a lower share. The idle times of concurrent steps add up.
    pub(crate) async fn idle_after(&self, started: Instant) {
        let due = {
            let mut state = self.state.lock();
            let idle = started.elapsed().mul_f64(state.share.recip().min(IDLE_TIMES_MAX));
            state.idle_until = state.idle_until.max(Instant::now()) + idle.clamp(IDLE_MIN, IDLE_MAX);
            state.idle_until
        };
        self.sleep_until(due).await;
    }

    /// Rests after a purge has `worked`, and returns how long it may work next. Its steps occupy the disk, so they must
    /// be both short and rare to stay out of the latency of writes.
    pub(crate) async fn rest_after(&self, worked: Duration, is_serving: bool) -> Duration {
        let now = Instant::now();
        self.idle_after(now.checked_sub(worked).unwrap_or(now)).await;
        if !(is_serving && self.gives_way) {
            return BURST;
        }
        // Other background work need not wait for this part.
        tokio::time::sleep_until(now + (worked * REST_TIMES).min(IDLE_MAX)).await;
        SHORT_BURST
    }

    async fn sleep_until(&self, due: Instant) {
        {
            let mut state = self.state.lock();
            if Instant::now() >= state.rest_from {
                // Earlier requests say nothing about this work.
                state.window_from = Instant::now();
                self.reads.take_mean();
                self.writes.take_mean();
            }
            state.rest_from = state.rest_from.max(due + REST);
        }
        tokio::time::sleep_until(due).await;
        let mut state = self.state.lock();
        state.late |= due.elapsed() > LATE;
        if self.gives_way && state.window_from.elapsed() >= WINDOW {
            state.window_from = Instant::now();
            // No short circuit: all three start a new window.
            let slowed = self.reads.slowed() | self.writes.slowed() | std::mem::take(&mut state.late);
            state.share = adapted(state.share, slowed);
        }
    }

    /// The bytes to send at once: few enough that nothing waits long behind them.
    pub(crate) fn piece(&self) -> usize {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a byte rate is non-negative and fits"
        )]
        let piece = (self.bytes_per_second * self.share() * PIECE.as_secs_f64()) as usize;
        piece.max(PIECE_BYTES_MIN)
    }

    /// From a sixteenth to 1.
    pub(crate) fn share(&self) -> f64 {
        self.state.lock().share
    }
}

/// Additive increase, multiplicative decrease.
fn adapted(share: f64, slowed: bool) -> f64 {
    if slowed { (share / 2.0).max(SHARE_MIN) } else { (share + SHARE_STEP).min(1.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_transfers_together_keep_the_rate() {
        let pace = Pacer::new(1_000_000, true);
        let started = Instant::now();
        let transfer = async || {
            for _ in 0..10 {
                pace.wait(10_000).await;
            }
        };
        tokio::join!(transfer(), transfer());
        // The last chunk leaves when the nineteen before it have; a busy machine only makes that later.
        assert!(started.elapsed() >= Duration::from_millis(190), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_spent_afterwards_is_waited_for_next() {
        let pace = Pacer::new(1_000_000, false);
        assert_eq!(pace.piece(), 125_000);
        assert_eq!(Pacer::new(1_000, false).piece(), PIECE_BYTES_MIN);
        let started = Instant::now();
        for _ in 0..5 {
            pace.wait(0).await;
            // What did not arrive costs nothing.
            pace.spend(0);
        }
        assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
        for _ in 0..5 {
            pace.wait(0).await;
            pace.spend(100_000);
        }
        let (took, least) = (started.elapsed(), Duration::from_millis(400));
        assert!(took >= least && took < least + Duration::from_millis(50), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_full_rate_ignores_the_share_but_keeps_the_limit() {
        let (pace, started) = (Pacer::new(1000, false), Instant::now());
        pace.state.lock().share = SHARE_MIN;
        pace.wait_at_full_rate(1000).await;
        pace.wait(1000).await;
        assert_eq!(started.elapsed().as_secs(), 1);
        pace.wait(0).await;
        assert_eq!(started.elapsed().as_secs(), 17);
    }

    /// Chunks, while something else takes the only thread for much longer than a timer may be late.
    async fn crowded(pace: &Pacer) {
        let other = async {
            for _ in 0..40 {
                std::thread::sleep(LATE * 3);
                tokio::task::yield_now().await;
            }
        };
        let chunks = async {
            for _ in 0..40 {
                pace.wait(1).await;
            }
        };
        tokio::join!(other, chunks);
    }

    #[tokio::test]
    async fn it_gives_way_when_the_processors_are_taken_unless_told_not_to() {
        let (yielding, greedy) = (Pacer::new(u64::MAX, true), Pacer::new(u64::MAX, false));
        crowded(&yielding).await;
        crowded(&greedy).await;
        assert!(yielding.share() < 0.5, "{}", yielding.share());
        assert!((greedy.share() - 1.0).abs() < f64::EPSILON, "{}", greedy.share());
    }

    #[tokio::test]
    async fn it_gives_way_when_requests_take_longer_than_is_usual() {
        for write in [false, true] {
            let pace = Pacer::new(u64::MAX, true);
            for _ in 0..SAMPLES_MIN {
                pace.answered(write, Duration::from_millis(4));
            }
            pace.learn();
            let begun = Instant::now();
            while pace.share() > 0.6 {
                assert!(begun.elapsed() < WINDOW * 50, "write {write}: still at {}", pace.share());
                pace.answered(write, Duration::from_millis(9));
                pace.wait(1).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_lengthen_the_idle_time_and_the_share_recovers_at_rest() {
        let (pace, step) = (Pacer::new(1000, true), Duration::from_millis(20));
        let requests =
            |millis| (0..SAMPLES_MIN).for_each(|_| pace.answered(true, Duration::from_millis(millis)));
        let idle_steps = async || {
            let started = Instant::now();
            tokio::time::sleep(step).await;
            tokio::join!(pace.idle_after(started), pace.idle_after(started));
            started.elapsed().as_millis() / step.as_millis() - 1
        };
        requests(4);
        pace.learn();
        assert_eq!(idle_steps().await, 2, "concurrent steps idle one after the other");
        while pace.share() > SHARE_MIN {
            requests(9);
            pace.idle_after(Instant::now()).await;
        }
        requests(9);
        assert_eq!(idle_steps().await, 8);
        pace.spend(1000);
        let during_a_long_wait = async {
            tokio::time::sleep(REST * 2).await;
            pace.learn();
            assert!(pace.share() < 0.5, "{}", pace.share());
        };
        tokio::join!(pace.wait(0), during_a_long_wait);
        tokio::time::sleep(REST).await;
        pace.learn();
        assert!(pace.share() >= 1.0, "{}", pace.share());
    }

    #[tokio::test(start_paused = true)]
    async fn a_purge_works_less_while_there_are_requests_unless_told_not_to() {
        for (gives_way, is_serving, rests, burst) in
            [(true, false, 1, BURST), (true, true, REST_TIMES, SHORT_BURST), (false, true, 1, BURST)]
        {
            let (pace, started) = (Pacer::new(1000, gives_way), Instant::now());
            assert_eq!(pace.rest_after(BURST, is_serving).await, burst);
            assert_eq!(started.elapsed().as_millis() / BURST.as_millis(), u128::from(rests));
        }
    }

    #[test]
    fn what_is_usual_is_learned_at_rest_only() {
        let taken = Latency::default();
        let note = |millis, count| (0..count).for_each(|_| taken.note(Duration::from_millis(millis)));
        note(100, SAMPLES_MIN);
        assert!(!taken.slowed(), "nothing is usual yet");
        note(2, SAMPLES_MIN);
        taken.learn();
        note(3, SAMPLES_MIN);
        assert!(!taken.slowed());
        note(5, SAMPLES_MIN);
        assert!(taken.slowed());
        note(5, SAMPLES_MIN - 1);
        assert!(!taken.slowed(), "too few to say");
        note(10, SAMPLES_MIN);
        taken.learn();
        assert_eq!(taken.usual.load(Ordering::Relaxed), 4000, "a quarter of the way from 2 ms to 10 ms");
    }

    #[test]
    fn it_gives_way_at_once_and_comes_back_slowly() {
        let mut share = 1.0;
        for _ in 0..10 {
            share = adapted(share, true);
        }
        assert!((share - SHARE_MIN).abs() < f64::EPSILON, "{share}");
        let mut windows = 0;
        while share < 1.0 {
            share = adapted(share, false);
            windows += 1;
        }
        assert_eq!(windows, 15);
    }
}
