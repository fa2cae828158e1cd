//! Paces a node's background work: replica moves, splits and merges, index builds, bulk writes, backups, restores and purges.
//!
//! The byte rate covers snapshots, the log entries that existed when a replica was added, and the documents
//! that a split or merge copies. Later writes are sent at once, or the copy might never catch up.
//!
//! All of it runs at one **share** of its full speed. The share halves while requests take much longer than usual, and
//! grows back in steps, as in LEDBAT (RFC 6817). Nothing else lowers it: busy CPUs matter only if requests feel them.
//! If requests stay slow although the work has all but stopped, it is not the cause, and their latency becomes the usual one.
//! It scales the byte rate of copies between nodes, the length of steps of work, and the idle time between them.

mod latency;
mod step;

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use self::latency::{Latency, Verdict};
pub(crate) use self::step::StepSize;
use crate::base::pause::Pause;
use crate::base::scheduling;

/// How often the share is adjusted during background work.
const WINDOW: Duration = Duration::from_millis(100);
/// After this long without background work the node is at rest.
const REST: Duration = Duration::from_secs(2);
/// After a request, more are expected for this long.
const EXPECTED_FOR: Duration = Duration::from_secs(1);
/// The highest share while it is not known whether requests suffer.
const SHARE_UNSURE: f64 = 0.5;
/// The lowest share, so that all work ends.
const SHARE_MIN: f64 = 1.0 / 16.0;
/// The share has to stay this low for this long before the latency meanwhile is taken as usual. That lets the engine
/// finish what earlier steps left to it.
const SHARE_LOW: f64 = 2.0 * SHARE_MIN;
const RELEARN_AFTER: Duration = Duration::from_secs(5);
/// What the share regains in a window without slow requests.
const SHARE_STEP: f64 = 1.0 / 16.0;
/// The size of one piece of a log, as a time at the current rate and as a minimum.
const PIECE: Duration = Duration::from_millis(125);
const PIECE_BYTES_MIN: usize = 8 << 10;
/// A sender that falls behind the rate by no more than this, as after a late timer, may make up for it.
const CATCH_UP_MAX: Duration = Duration::from_millis(50);
/// How long a step should take without requests, and with them at the full share. They may have to wait for it.
const STEP: Duration = Duration::from_millis(25);
const SHORT_STEP: Duration = Duration::from_millis(5);
/// A step in a shard's log at the full share, unless writes are known to take longer.
const LOG_STEP_MIN: Duration = Duration::from_millis(1);
/// The idle time after a step is at most this many times the step's own.
pub(crate) const IDLE_TIMES_MAX: f64 = 4.0;
/// Followers apply a step, and engines write it, after the leader has replied.
pub(crate) const IDLE_MIN: Duration = Duration::from_millis(3);
/// A longer step has waited for something other than the node's load.
const IDLE_MAX: Duration = Duration::from_millis(200);
/// The idle times of concurrent steps add up to this at most, which is well within the time limit of a call.
const IDLE_SUM_MAX: Duration = Duration::from_secs(2);
/// How long a purge works between two rests.
const BURST: Duration = Duration::from_millis(10);
/// A purge's burst on a node with requests. A rest follows each.
const SHORT_BURST: Duration = Duration::from_micros(400);
const BURST_REST: Pause = Pause { times: 7, min: Duration::ZERO, max: IDLE_MAX };

pub(crate) struct Pacer {
    bytes_per_second: f64,
    pub gives_way: bool,
    reads: Latency,
    writes: Latency,
    queries: Latency,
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
    /// Since when the share has been at most [`SHARE_LOW`].
    low_from: Instant,
    /// Until when more requests are expected.
    requests_until: Instant,
    /// Since the last call of [`Pacer::learn`].
    requests: u64,
}

/// How much room requests leave for background work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Allowance {
    /// The share of the full speed, from a sixteenth to 1.
    pub share: f64,
    pub has_requests: bool,
}

impl Allowance {
    /// How long the next step should take.
    pub(crate) fn step(self) -> Duration {
        if self.has_requests { SHORT_STEP.mul_f64(self.share) } else { STEP }
    }

    /// The share as other nodes are told it.
    pub(crate) fn percent(self) -> u32 {
        (self.share * 100.0) as u32
    }
}

impl Pacer {
    /// Unless the pacer `gives_way`, its share stays at 1.
    pub(crate) fn new(bytes_per_second: u64, gives_way: bool) -> Self {
        let now = Instant::now();
        let state = State {
            share: 1.0,
            sent_at: now,
            idle_until: now,
            rest_from: now,
            window_from: now,
            low_from: now,
            requests_until: now,
            requests: 0,
        };
        Self {
            bytes_per_second: bytes_per_second.max(1) as f64,
            gives_way,
            reads: Latency::default(),
            writes: Latency::default(),
            queries: Latency::default(),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn answered(&self, write: bool, took: Duration) {
        if write { self.writes.note(took) } else { self.reads.note(took) }
    }

    /// Records a query or a listing.
    pub(crate) fn answered_query(&self, took: Duration) {
        self.queries.note(took);
    }

    fn latencies(&self) -> [&Latency; 3] {
        [&self.reads, &self.writes, &self.queries]
    }

    /// Returns whether the node has requests.
    fn collect(&self, state: &mut State) -> bool {
        let requests: u64 = self.latencies().into_iter().map(Latency::collect).sum();
        state.requests += requests;
        if requests > 0 {
            state.requests_until = Instant::now() + EXPECTED_FOR;
        }
        Instant::now() < state.requests_until
    }

    /// At rest, learns the usual latency and restores the full share. Call it about once a second.
    pub(crate) fn learn(&self) {
        let mut state = self.state.lock();
        self.collect(&mut state);
        scheduling::tick(std::mem::take(&mut state.requests));
        if Instant::now() >= state.rest_from {
            state.share = 1.0;
            self.latencies().into_iter().for_each(Latency::learn);
        }
    }

    /// What this node allows now. Asking does not count as work.
    pub(crate) fn allowance(&self) -> Allowance {
        let mut state = self.state.lock();
        let has_requests = self.collect(&mut state);
        Allowance { share: state.share, has_requests }
    }

    /// How long applying a step of work may take while there are requests. All of a shard's requests wait for it, so it
    /// takes at most as long as a write usually does.
    pub(crate) fn log_step(&self) -> Duration {
        self.writes.usual_mean().unwrap_or_default().clamp(LOG_STEP_MIN, SHORT_STEP).mul_f64(self.share())
    }

    /// Notes that background work runs on this node, and adjusts the share. Every wait does this too.
    pub(crate) fn note_work(&self) -> Allowance {
        self.note_work_until(Instant::now())
    }

    /// [`Self::note_work`] for work that also loads another node, which has told its own allowance.
    pub(crate) fn note_work_with(&self, percent: u32, has_requests: bool) -> Allowance {
        let share = (f64::from(percent) / 100.0).max(SHARE_MIN);
        let own = self.note_work();
        Allowance {
            share: if self.gives_way { own.share.min(share) } else { own.share },
            has_requests: own.has_requests || has_requests,
        }
    }

    fn note_work_until(&self, until: Instant) -> Allowance {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let has_requests = self.collect(&mut state);
        if has_requests {
            scheduling::note_job();
        }
        if now >= state.rest_from {
            // Earlier requests say nothing about this work.
            (state.window_from, state.low_from) = (now, now);
            self.latencies().into_iter().for_each(Latency::forget_recent);
        }
        state.rest_from = state.rest_from.max(until + REST);
        if self.gives_way && now >= state.window_from + WINDOW {
            state.window_from = now;
            let [reads, writes, queries] = self.latencies().map(Latency::judge);
            // A query's latency depends on its size, so a slow one proves little.
            let verdict = reads.max(writes).max(queries.min(Verdict::Unsure));
            if state.share > SHARE_LOW {
                state.low_from = now;
                self.latencies().into_iter().for_each(Latency::forget_judged);
            } else if now >= state.low_from + RELEARN_AFTER {
                state.low_from = now;
                self.latencies().into_iter().for_each(Latency::take_judged_as_usual);
            }
            state.share = if has_requests { adapted(state.share, verdict) } else { 1.0 };
        }
        Allowance { share: state.share, has_requests }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn wait(&self, bytes: usize) {
        self.sleep_until(self.spend(bytes)).await;
    }

    /// Like [`Self::wait`], but whatever the share, for work that would fail if it took much longer.
    pub(crate) async fn wait_at_full_rate(&self, bytes: usize) {
        self.sleep_until(self.spend_at(1.0, bytes)).await;
    }

    /// Charges `bytes` without waiting, which delays later ones. Returns when their turn begins.
    pub(crate) fn spend(&self, bytes: usize) -> Instant {
        self.spend_at(self.share(), bytes)
    }

    fn spend_at(&self, share: f64, bytes: usize) -> Instant {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let start = if now > state.sent_at + CATCH_UP_MAX { now } else { state.sent_at };
        state.sent_at = start + Duration::from_secs_f64(bytes as f64 / (self.bytes_per_second * share));
        start
    }

    /// Idles after a step while requests suffer, and otherwise not at all. The idle times of concurrent steps add up.
    pub(crate) async fn idle_after(&self, started: Instant) {
        self.idle_within(self.note_work(), started).await;
    }

    /// [`Self::idle_after`] for a given allowance.
    pub(crate) async fn idle_within(&self, allowance: Allowance, started: Instant) {
        if allowance.share < 1.0 {
            self.idle(started, allowance.share.recip() - 1.0).await;
        }
    }

    /// Idles after a step of work that has time: for as long as the step took, and longer while requests suffer.
    pub(crate) async fn idle_after_chore(&self, started: Instant) {
        self.idle(started, self.share().recip()).await;
    }

    async fn idle(&self, started: Instant, times: f64) {
        let due = {
            let (mut state, now) = (self.state.lock(), Instant::now());
            let idle = started.elapsed().mul_f64(times.min(IDLE_TIMES_MAX)).clamp(IDLE_MIN, IDLE_MAX);
            state.idle_until = (state.idle_until.max(now) + idle).min(now + IDLE_SUM_MAX);
            state.idle_until
        };
        self.sleep_until(due).await;
    }

    /// Rests after a purge has `worked`, and returns how long it may work next. Its steps occupy the disk, so they must
    /// be both short and rare to stay out of the latency of writes.
    pub(crate) async fn rest_after(&self, worked: Duration, is_serving: bool) -> Duration {
        let now = Instant::now();
        self.idle_after_chore(now.checked_sub(worked).unwrap_or(now)).await;
        if !(is_serving && self.gives_way) {
            return BURST;
        }
        // Other background work need not wait for this part.
        tokio::time::sleep_until(now + BURST_REST.after(worked)).await;
        SHORT_BURST
    }

    async fn sleep_until(&self, due: Instant) {
        self.note_work_until(due.max(Instant::now()));
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        } else {
            // Even a timer that is due would wait for its next tick.
            tokio::task::yield_now().await;
        }
    }

    /// The bytes to send at once: few enough that nothing waits long behind them.
    pub(crate) fn piece(&self) -> usize {
        ((self.bytes_per_second * self.share() * PIECE.as_secs_f64()) as usize).max(PIECE_BYTES_MIN)
    }

    /// The share of the full speed, from a sixteenth to 1.
    pub(crate) fn share(&self) -> f64 {
        self.state.lock().share
    }
}

/// Additive increase, multiplicative decrease.
fn adapted(share: f64, verdict: Verdict) -> f64 {
    match verdict {
        Verdict::Fine => (share + SHARE_STEP).min(1.0),
        Verdict::Unsure => (share + SHARE_STEP).min(SHARE_UNSURE),
        Verdict::Slow => (share / 2.0).max(SHARE_MIN),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::latency::SAMPLES_MIN;
    use super::*;

    const USUAL: Duration = Duration::from_millis(4);

    /// Ten windows of work, each with some requests. Returns the share after them.
    async fn work_beside(pace: &Pacer, request: impl Fn()) -> f64 {
        pace.note_work();
        for _ in 0..10 {
            tokio::time::sleep(WINDOW).await;
            (0..SAMPLES_MIN).for_each(|_| request());
            pace.note_work();
        }
        pace.share()
    }

    /// Takes a pacer from rest to its lowest share.
    pub(crate) async fn make_writes_suffer(pace: &Pacer) {
        (0..SAMPLES_MIN).for_each(|_| pace.answered(true, USUAL));
        pace.learn();
        assert_eq!(work_beside(pace, || pace.answered(true, USUAL * 5)).await, SHARE_MIN);
    }

    #[tokio::test]
    async fn all_transfers_together_keep_the_rate() {
        let started = Instant::now();
        let pace = Pacer::new(1_000_000, true);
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

    #[tokio::test(start_paused = true)]
    async fn without_requests_late_timers_cost_neither_share_nor_rate() {
        let (pace, started) = (Pacer::new(1_000_000, true), Instant::now());
        for chunk in 0..1000 {
            let step = Instant::now();
            if chunk % 50 == 0 {
                tokio::time::advance(Duration::from_millis(20)).await;
            }
            pace.idle_after(step).await;
            pace.wait(1000).await;
        }
        assert_eq!(pace.share(), 1.0);
        assert!((999..1010).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        assert_eq!(pace.allowance().step(), STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn the_share_follows_the_latency_of_requests_unless_told_not_to() {
        let read: fn(&Pacer, Duration) = |pace, took| pace.answered(false, took);
        let write: fn(&Pacer, Duration) = |pace, took| pace.answered(true, took);
        let query: fn(&Pacer, Duration) = Pacer::answered_query;
        for (request, lowest) in [(read, SHARE_MIN), (write, SHARE_MIN), (query, SHARE_UNSURE)] {
            let (pace, greedy) = (Pacer::new(1000, true), Pacer::new(1000, false));
            assert_eq!(work_beside(&pace, || request(&pace, USUAL)).await, SHARE_UNSURE, "nothing is usual");
            tokio::time::sleep(REST).await;
            for (pace, lowest) in [(&pace, lowest), (&greedy, 1.0)] {
                (0..SAMPLES_MIN).for_each(|_| request(pace, USUAL));
                pace.learn();
                assert_eq!(work_beside(pace, || request(pace, USUAL)).await, 1.0);
                assert_eq!(work_beside(pace, || request(pace, USUAL * 5)).await, lowest);
                assert!(pace.allowance().step() <= SHORT_STEP);
                assert_eq!(work_beside(pace, || {}).await, 1.0, "the requests have ended");
            }
        }
    }

    /// Writes take longer once a shard has a second replica, for example.
    #[tokio::test(start_paused = true)]
    async fn requests_that_are_slow_for_another_reason_hold_work_back_only_for_a_while() {
        for is_caused_by_work in [false, true] {
            let (pace, mut shares) = (Pacer::new(1000, true), Vec::new());
            make_writes_suffer(&pace).await;
            let write = || {
                let is_hurt = is_caused_by_work && pace.share() > SHARE_LOW;
                pace.answered(true, if is_hurt { USUAL * 25 } else { USUAL * 5 });
            };
            for _ in 0..60 {
                shares.push(work_beside(&pace, write).await);
            }
            let full = shares.iter().position(|&share| share == 1.0);
            assert_eq!(full.is_some_and(|second| (4..8).contains(&second)), !is_caused_by_work, "{shares:?}");
            assert_eq!(shares.iter().all(|&share| share < 0.25), is_caused_by_work, "{shares:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_bring_idle_time_and_the_share_recovers_at_rest() {
        let (pace, step) = (Pacer::new(1000, true), Duration::from_millis(20));
        let idle_steps = async || {
            let started = Instant::now();
            tokio::time::sleep(step).await;
            tokio::join!(pace.idle_after(started), pace.idle_after(started));
            started.elapsed().as_millis() / step.as_millis() - 1
        };
        assert_eq!(idle_steps().await, 0);
        tokio::time::sleep(REST).await;
        make_writes_suffer(&pace).await;
        assert_eq!(idle_steps().await, 8, "concurrent steps idle one after the other");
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
            [(true, false, 1, BURST), (true, true, BURST_REST.times, SHORT_BURST), (false, true, 1, BURST)]
        {
            let (pace, started) = (Pacer::new(1000, gives_way), Instant::now());
            assert_eq!(pace.rest_after(BURST, is_serving).await, burst);
            assert_eq!(started.elapsed().as_millis() / BURST.as_millis(), u128::from(rests));
        }
    }

    #[test]
    fn it_gives_way_at_once_and_comes_back_slowly() {
        let mut share = 1.0;
        for _ in 0..10 {
            share = adapted(share, Verdict::Slow);
        }
        assert!((share - SHARE_MIN).abs() < f64::EPSILON, "{share}");
        let mut windows = 0;
        while share < 1.0 {
            share = adapted(share, Verdict::Fine);
            windows += 1;
        }
        assert_eq!(windows, 15);
    }
}
