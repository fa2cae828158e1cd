//! Admission control: detects a standing queue and computes the share of new requests to refuse.
//!
//! Requests wait in socket buffers, the scheduler and Raft's channels, so no single queue can be measured.
//! Its length is derived instead from the latency of served requests (Little's law). Light traffic on a slow
//! machine is then a short queue, and requests stuck behind a pause or an election count only once, when
//! they finish. Neither is overload.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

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
/// A queue is standing after this many congested windows in a row that together last this long.
const STANDING_WINDOWS: u32 = 3;
const STANDING_US: u64 = 500_000;
/// The last verdict expires when no request has been served for this long.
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
    served: AtomicU64,
    served_late: AtomicU64,
    latency_sum_us: AtomicU64,
    /// Latency under light load: the time that disks and the network need.
    baseline_us: AtomicU64,
    delay_us: AtomicU64,
    shed_percent: AtomicU32,
    /// The number and total length of consecutive congested windows.
    congestion: Mutex<(u32, u64)>,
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
            served: 0.into(),
            served_late: 0.into(),
            latency_sum_us: 0.into(),
            baseline_us: 0.into(),
            delay_us: 0.into(),
            shed_percent: 0.into(),
            congestion: Mutex::default(),
        }
    }

    /// Records `count` requests that were served at `now`, each after `latency`.
    pub fn served(&self, count: u64, latency: Duration, now: Instant) {
        let latency_us = micros(latency);
        let served = self.served.fetch_add(count, Relaxed) + count;
        let sum_us = self.latency_sum_us.fetch_add(latency_us * count, Relaxed) + latency_us * count;
        if latency_us.saturating_sub(self.baseline_us.load(Relaxed)) > self.delay_max_us {
            self.served_late.fetch_add(count, Relaxed);
        }
        let (start_us, now_us) = (self.window_start_us.load(Relaxed), micros(now - self.created));
        let window_us = now_us.saturating_sub(start_us);
        if window_us >= WINDOW_MIN_US
            && window_us >= (sum_us / served.max(1)).min(WINDOW_MAX_US)
            && self.window_start_us.compare_exchange(start_us, now_us, Relaxed, Relaxed).is_ok()
        {
            self.close_window(window_us);
        }
    }

    fn close_window(&self, window_us: u64) {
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
        self.delay_us.store(mean_us - baseline_us, Relaxed);
        let congested = length > self.length_min
            && self.delay_max_us > 0
            && mean_us - baseline_us > self.delay_max_us
            && (most_late || self.delayed == Delayed::Some);
        *congestion = if congested { (congestion.0 + 1, congestion.1 + window_us) } else { (0, 0) };
        let standing = congestion.0 >= STANDING_WINDOWS && congestion.1 >= STANDING_US;
        let admitted = if window_us > EXPIRY_US { 100 } else { 100 - self.shed_percent.load(Relaxed) };
        let admitted = if congested && (standing || admitted < 100) {
            if length / 2 > self.length_min { admitted / 2 } else { admitted * 4 / 5 }
        } else {
            admitted + if light { 20 } else { 2 }
        };
        self.shed_percent.store(100 - admitted.clamp(ADMITTED_PERCENT_MIN, 100), Relaxed);
    }

    /// The percentage of new requests to refuse. It is 0 whenever the queue is short, so the process never
    /// runs out of work and recovers as soon as the load ends.
    pub fn shed_percent(&self, in_flight: usize, now: impl FnOnce() -> Instant) -> u32 {
        match self.shed_percent.load(Relaxed) {
            percent if percent > 0 && in_flight > self.length_min / 2 && self.is_current(now()) => percent,
            _ => 0,
        }
    }

    fn is_current(&self, now: Instant) -> bool {
        micros(now - self.created) <= self.window_start_us.load(Relaxed) + EXPIRY_US
    }

    /// Sets the gauges.
    pub fn publish(&self) {
        let delay_us = if self.is_current(Instant::now()) { self.delay_us.load(Relaxed) } else { 0 };
        metrics::gauge!("borough_queue_delay_seconds").set(Duration::from_micros(delay_us));
        let admitted = 100 - self.shed_percent(usize::MAX, Instant::now);
        metrics::gauge!("borough_admitted_ratio").set(f64::from(admitted) / 100.0);
    }
}

/// Decides at random whether one request is among the `percent` to refuse.
pub fn sheds(percent: u32) -> bool {
    percent > 0 && rand::random_range(0..100) < percent
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
