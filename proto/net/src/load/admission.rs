//! Admission control: detects a standing queue and computes the share of new requests to refuse.
//!
//! Requests wait in socket buffers, the scheduler and Raft's channels, so no single queue can be measured.
//! Its length is derived instead from the latency of served requests (Little's law). Light traffic on a slow
//! machine is then a short queue, and requests stuck behind a pause or an election count only once, when
//! they finish. Neither is overload.
//!
//! Latency lags behind the queue, so the current number of requests in flight is used as well: to notice a
//! growing queue early, and to cap the queue while the share adjusts.
//!
//! Admission control does not prevent every election. If overload stalls a node for an election timeout,
//! throughput drops and some admitted requests time out.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::time::Duration;

use borough_proto::text::units::micros;
use parking_lot::Mutex;
use tokio::time::Instant;

#[cfg(test)]
mod tests;

/// The default of `limits.queue-delay-max`.
pub const QUEUE_DELAY_MAX: Duration = Duration::from_millis(20);
/// The default of `limits.queue-length-min`.
pub const QUEUE_LENGTH_MIN: usize = 1024;

/// A window lasts as long as its mean latency, within these bounds, so that it sees the last change's effect.
const WINDOW_MIN_US: u64 = 50_000;
const WINDOW_MAX_US: u64 = 500_000;
/// The upper bound while nothing is shed, when there is no effect to wait for.
const WINDOW_ADMITTING_MAX_US: u64 = 100_000;
/// A queue is standing after this many congested windows in a row that together last this long.
const STANDING_WINDOWS: u32 = 3;
const STANDING_US: u64 = 500_000;
/// When served requests are delayed by this multiple of the limit, all requests in flight count as queued.
const LONG_DELAY_FACTOR: u64 = 10;
/// The last verdict expires when, for this long, no window has ended and no request has met a long queue.
const EXPIRY_US: u64 = 2_000_000;
const ADMITTED_PERCENT_MIN: u32 = 5;

/// Which requests must be delayed for a long queue to count as overload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delayed {
    /// Enough to raise the mean. On a node, writes can queue while reads stay fast.
    Some,
    /// The majority. A router must not refuse requests for healthy nodes because one node is slow.
    Most,
}

/// The admission controller of one process. Times are microseconds since `created`.
pub struct Admission {
    delay_max_us: u64,
    length_min: usize,
    delayed: Delayed,
    created: Instant,
    window_start_us: AtomicU64,
    /// When the verdict was last made or applied. It must outlast a stall that the overload itself causes.
    confirmed_us: AtomicU64,
    served: AtomicU64,
    served_late: AtomicU64,
    latency_sum_us: AtomicU64,
    /// Latency under light load: the time that disks and the network need.
    baseline_us: AtomicU64,
    delay_us: AtomicU64,
    shed_percent: AtomicU32,
    /// During overload, nearly all requests are refused while more than this many are in flight.
    in_flight_max: AtomicUsize,
    congestion: Mutex<Option<Congestion>>,
}

/// Consecutive congested windows. The first only marks the start, because it may contain a pause.
#[derive(Clone, Copy)]
struct Congestion {
    in_flight_at_start: usize,
    windows: u32,
    duration_us: u64,
}

impl Congestion {
    /// Adds a window, or starts over if the queue has shrunk by a quarter: a backlog that drains is not overload.
    fn after(earlier: Option<Self>, window_us: u64, in_flight: usize) -> Self {
        match earlier.filter(|earlier| in_flight >= earlier.in_flight_at_start / 4 * 3) {
            Some(earlier) => {
                Self { windows: earlier.windows + 1, duration_us: earlier.duration_us + window_us, ..earlier }
            }
            None => Self { in_flight_at_start: in_flight, windows: 1, duration_us: 0 },
        }
    }

    fn is_standing(self) -> bool {
        self.windows >= STANDING_WINDOWS && self.duration_us >= STANDING_US
    }
}

impl Admission {
    /// A zero `delay_max` admits everything.
    pub fn new(delay_max: Duration, length_min: usize, delayed: Delayed) -> Self {
        Self {
            delay_max_us: micros(delay_max),
            length_min,
            delayed,
            created: Instant::now(),
            window_start_us: 0.into(),
            confirmed_us: 0.into(),
            served: 0.into(),
            served_late: 0.into(),
            latency_sum_us: 0.into(),
            baseline_us: 0.into(),
            delay_us: 0.into(),
            shed_percent: 0.into(),
            in_flight_max: usize::MAX.into(),
            congestion: Mutex::default(),
        }
    }

    /// Records `count` requests that were served at `now`, each after `latency`, while `in_flight` remain.
    pub fn served(&self, count: u64, latency: Duration, now: Instant, in_flight: usize) {
        let latency_us = micros(latency);
        let served = self.served.fetch_add(count, Relaxed) + count;
        let sum_us = self.latency_sum_us.fetch_add(latency_us * count, Relaxed) + latency_us * count;
        if latency_us.saturating_sub(self.baseline_us.load(Relaxed)) > self.delay_max_us {
            self.served_late.fetch_add(count, Relaxed);
        }
        let (start_us, now_us) = (self.window_start_us.load(Relaxed), micros(now - self.created));
        let window_us = now_us.saturating_sub(start_us);
        let max_us =
            if self.shed_percent.load(Relaxed) > 0 { WINDOW_MAX_US } else { WINDOW_ADMITTING_MAX_US };
        if window_us >= WINDOW_MIN_US
            && window_us >= (sum_us / served.max(1)).min(max_us)
            && self.window_start_us.compare_exchange(start_us, now_us, Relaxed, Relaxed).is_ok()
        {
            if !self.is_current(now) {
                self.shed_percent.store(0, Relaxed);
            }
            self.confirmed_us.fetch_max(now_us, Relaxed);
            self.close_window(window_us, in_flight);
        }
    }

    fn close_window(&self, window_us: u64, in_flight: usize) {
        let mut congestion = self.congestion.lock();
        let served = self.served.swap(0, Relaxed).max(1);
        let most_late = self.served_late.swap(0, Relaxed) * 2 > served;
        let sum_us = self.latency_sum_us.swap(0, Relaxed);
        let (mean_us, length) = (sum_us / served, (sum_us / window_us) as usize);
        let light = length <= self.length_min / 4;
        // The baseline falls at once but rises slowly, so that one stall cannot hide a later overload.
        let baseline_us = self.baseline_us.load(Relaxed);
        let baseline_us = mean_us.min(if light { baseline_us + baseline_us / 16 + 100 } else { baseline_us });
        self.baseline_us.store(baseline_us, Relaxed);
        let delay_us = mean_us - baseline_us;
        self.delay_us.store(delay_us, Relaxed);
        // The cap leaves room for a queue that counts as congested. Otherwise shedding would end under load.
        let latency_max_us = self.delay_max_us.saturating_mul(2).saturating_add(baseline_us);
        let in_flight_max = (served.saturating_mul(latency_max_us) / window_us) as usize;
        self.in_flight_max.store(in_flight_max.max(self.length_min.saturating_mul(5) / 4), Relaxed);
        let length =
            if delay_us / LONG_DELAY_FACTOR > self.delay_max_us { length.max(in_flight) } else { length };
        let congested = length > self.length_min
            && self.delay_max_us > 0
            && delay_us > self.delay_max_us
            && (most_late || self.delayed == Delayed::Some);
        *congestion = congested.then(|| Congestion::after(*congestion, window_us, in_flight));
        let standing = congestion.is_some_and(Congestion::is_standing);
        let admitted = 100 - self.shed_percent.load(Relaxed);
        let admitted = if congested && (standing || admitted < 100) {
            if length / 2 > self.length_min && delay_us > baseline_us {
                admitted / 2
            } else {
                admitted * 4 / 5
            }
        } else {
            admitted + if light && in_flight <= self.length_min { 20 } else { 2 }
        };
        self.shed_percent.store(100 - admitted.clamp(ADMITTED_PERCENT_MIN, 100), Relaxed);
    }

    /// The percentage of new requests to refuse. It is 0 whenever the queue is short, so the process never
    /// runs out of work and recovers as soon as the load ends.
    pub fn shed_percent(&self, in_flight: usize, now: impl FnOnce() -> Instant) -> u32 {
        let percent = self.shed_percent.load(Relaxed);
        if percent == 0 || in_flight <= self.length_min / 2 {
            return 0;
        }
        let now = now();
        if !self.is_current(now) {
            return 0;
        }
        self.confirmed_us.fetch_max(micros(now - self.created), Relaxed);
        if in_flight > self.in_flight_max.load(Relaxed) { 100 - ADMITTED_PERCENT_MIN } else { percent }
    }

    fn is_current(&self, now: Instant) -> bool {
        micros(now - self.created) <= self.confirmed_us.load(Relaxed) + EXPIRY_US
    }

    /// Sets the gauges.
    pub fn publish(&self) {
        let (delay_us, admitted) = if self.is_current(Instant::now()) {
            (self.delay_us.load(Relaxed), 100 - self.shed_percent.load(Relaxed))
        } else {
            (0, 100)
        };
        metrics::gauge!("borough_queue_delay_seconds").set(Duration::from_micros(delay_us));
        metrics::gauge!("borough_admitted_ratio").set(f64::from(admitted) / 100.0);
    }
}

/// Decides at random whether one request is among the `percent` to refuse.
pub fn sheds(percent: u32) -> bool {
    percent > 0 && rand::random_range(0..100) < percent
}
