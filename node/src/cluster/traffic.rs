//! What a node remembers about recent requests, in memory only: load, hot keys and refresh claims.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use borough_net::exchange::trace::OPERATIONS;
use borough_net::load::admission::{Admission, Delayed};
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::config::LimitsConfig;

mod hot_keys;
pub mod warm;

pub use hot_keys::HotKeys;

const REFRESH_CLAIMS_MAX: usize = 65_536;
/// Long enough for all replies to one batch of writes to be sent.
const SHED_HOLD: Duration = Duration::from_millis(50);
/// A node without a request for this long is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// The `result` label of a data request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Ok,
    Redirected,
    Busy,
    Late,
    Failed,
}

impl Ending {
    const NAMES: [&str; 5] = ["ok", "redirected", "busy", "late", "failed"];

    pub fn name(self) -> &'static str {
        Self::NAMES.get(self as usize).unwrap_or(&"")
    }
}

pub struct Traffic {
    pub shedding: Admission,
    /// Requests received and not yet answered.
    pub in_flight: AtomicUsize,
    /// The last nonzero percentage to refuse, and when it applied. See [`Self::answering`].
    held_percent: AtomicU32,
    held_at: Mutex<Instant>,
    /// Set by each request other than a transaction step. Background work clears it, to learn whether the node is idle.
    pub requested: AtomicBool,
    idle_from: Mutex<Instant>,
    pub hot_keys: HotKeys,
    refresh_claims: Mutex<quick_cache::unsync::Cache<u64, ()>>,
    /// Latency, and counts by [`Ending`], for each of [`OPERATIONS`].
    metrics: [(Histogram, [Counter; 5]); OPERATIONS.len()],
}

impl Traffic {
    pub fn new(limits: &LimitsConfig) -> Self {
        Self {
            shedding: Admission::new(limits.queue_delay_max, limits.queue_length_min, Delayed::Some),
            in_flight: 0.into(),
            held_percent: 0.into(),
            held_at: Mutex::new(Instant::now()),
            requested: false.into(),
            idle_from: Mutex::new(Instant::now()),
            hot_keys: HotKeys::default(),
            refresh_claims: Mutex::new(quick_cache::unsync::Cache::new(REFRESH_CLAIMS_MAX)),
            metrics: OPERATIONS.map(|kind| {
                let count = |result| counter!("borough_requests_total", "kind" => kind, "result" => result);
                (histogram!("borough_request_duration_seconds", "kind" => kind), Ending::NAMES.map(count))
            }),
        }
    }

    /// Whether the node has recently had a request, so that background work should yield.
    pub(crate) fn is_serving(&self) -> bool {
        let mut idle_from = self.idle_from.lock();
        if self.requested.swap(false, Ordering::Relaxed) {
            *idle_from = Instant::now() + IDLE_AFTER;
        }
        Instant::now() < *idle_from
    }

    /// Takes `count` requests out of flight, and returns how many remain.
    ///
    /// One batch can empty the queue. Its replies must still ask for shedding, or callers would admit
    /// everything until the next batch is answered.
    pub fn answering(&self, count: usize, now: Instant) -> usize {
        let before = self.in_flight.fetch_sub(count, Ordering::Relaxed);
        let percent = self.shedding.shed_percent(before, || now);
        if percent > 0 {
            *self.held_at.lock() = now;
            self.held_percent.store(percent, Ordering::Relaxed);
        }
        before - count
    }

    /// The percentage of new requests that callers should refuse.
    pub fn shed_percent(&self) -> u32 {
        if self.held_percent.load(Ordering::Relaxed) > 0 && self.held_at.lock().elapsed() > SHED_HOLD {
            self.held_percent.store(0, Ordering::Relaxed);
        }
        let current = self.shedding.shed_percent(self.in_flight.load(Ordering::Relaxed), Instant::now);
        current.max(self.held_percent.load(Ordering::Relaxed))
    }

    /// Counts an answered request. `kind` is a position in [`OPERATIONS`].
    pub fn count(&self, kind: usize, ending: Ending, seconds: f64) {
        if let Some((latency, counts)) = self.metrics.get(kind)
            && let Some(count) = counts.get(ending as usize)
        {
            latency.record(seconds);
            count.increment(1);
        }
    }

    /// Whether this is the first claim to refresh a version of a document.
    pub fn claim_refresh(&self, fingerprint: u64) -> bool {
        let mut claims = self.refresh_claims.lock();
        let first = claims.get(&fingerprint).is_none();
        if first {
            claims.insert(fingerprint, ());
        }
        first
    }
}
