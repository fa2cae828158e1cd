//! Tells whether background work is slowing one kind of request down.
//!
//! No fixed latency suits every disk and network. So the node learns a histogram of the **usual** latency while it has no
//! background work, and compares the **recent** requests with that. They are slow if their mean has risen too far, or if too
//! many lie far above the usual 99th percentile. Those outliers are added up across verdicts, as in a CUSUM control chart,
//! because one verdict sees too few requests to have a 99th percentile of its own.

use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

/// Each bucket ends √2 times as high as the one before.
const BUCKETS: usize = 32;
/// The first bucket ends at 2¹⁰ µs. No finer scale is needed, because callers would not notice the difference.
const FIRST_BUCKET_HALF_BITS: u32 = 19;
/// Requests are slow if their mean is this many times the usual one, and at least [`SLOWED_MICROS_MIN`] longer.
const SLOWED_TIMES: f64 = 2.0;
const SLOWED_MICROS_MIN: f64 = 1000.0;
/// They are also slow if more than this part of them are outliers.
const TAIL: f64 = 0.01;
/// An outlier is this many buckets above the usual 99th percentile, so it takes 2 to 2.8 times as long, or more.
const OUTLIER_BUCKETS: usize = 3;
/// This many outliers beyond [`TAIL`] may be chance.
const EXCESS_MAX: f64 = 3.0;
/// Fewer requests say nothing.
pub(super) const SAMPLES_MIN: u32 = 5;
/// After this many verdicts without enough requests, those are forgotten.
const WINDOWS_MAX: u32 = 10;
/// The weight that the usual histogram keeps when recent requests are added: an exponential moving average.
const DECAY: f64 = 0.75;

/// From best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Fine,
    /// There are requests, but nothing reliable to compare them with.
    Unsure,
    Slow,
}

#[derive(Default)]
pub(super) struct Latency {
    /// Not yet collected. Requests take no lock.
    micros: AtomicU64,
    counts: [AtomicU64; BUCKETS],
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    /// The baseline.
    usual: Histogram,
    /// The requests that are neither judged nor learned yet.
    recent: Histogram,
    /// The requests of past verdicts. They become the baseline if they stay slow without background work.
    judged: Histogram,
    /// The verdicts for which `recent` was too small.
    windows: u32,
    /// Outliers that the other requests have not made up for.
    excess: f64,
}

#[derive(Default)]
struct Histogram {
    /// The sum of all latencies.
    micros: f64,
    counts: [f64; BUCKETS],
}

impl Histogram {
    fn add(&mut self, other: &Self) {
        self.micros += other.micros;
        self.counts.iter_mut().zip(other.counts).for_each(|(own, count)| *own += count);
    }

    fn count(&self) -> f64 {
        self.counts.iter().sum()
    }

    fn is_enough(&self) -> bool {
        self.count() >= f64::from(SAMPLES_MIN)
    }

    fn mean(&self) -> f64 {
        debug_assert!(self.is_enough(), "a mean of only {} requests", self.count());
        self.micros / self.count()
    }

    fn count_from(&self, bucket: usize) -> f64 {
        self.counts.iter().skip(bucket).sum()
    }

    /// The bucket of the 99th percentile.
    fn tail_bucket(&self) -> usize {
        let tail = self.count() * TAIL;
        (0..BUCKETS).find(|bucket| self.count_from(bucket + 1) <= tail).unwrap_or(BUCKETS)
    }
}

impl Latency {
    pub(super) fn note(&self, took: Duration) {
        let micros = u64::from(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
        // The logarithm of the square counts powers of √2.
        let half_bits = (micros * micros).max(1).ilog2();
        let bucket = half_bits.saturating_sub(FIRST_BUCKET_HALF_BITS) as usize;
        self.micros.fetch_add(micros, Relaxed);
        if let Some(count) = self.counts.get(bucket.min(BUCKETS - 1)) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Adds the requests since the last call to the recent ones. Returns their number.
    pub(super) fn collect(&self) -> u64 {
        let mut history = self.history.lock();
        let mut found = 0;
        for (recent, count) in history.recent.counts.iter_mut().zip(&self.counts) {
            let count = count.swap(0, Relaxed);
            *recent += count as f64;
            found += count;
        }
        history.recent.micros += self.micros.swap(0, Relaxed) as f64;
        found
    }

    pub(super) fn usual_mean(&self) -> Option<Duration> {
        let usual = &self.history.lock().usual;
        usual.is_enough().then(|| Duration::from_micros(usual.mean() as u64))
    }

    pub(super) fn forget_recent(&self) {
        let mut history = self.history.lock();
        *history = History { usual: take(&mut history.usual), ..History::default() };
    }

    pub(super) fn forget_judged(&self) {
        self.history.lock().judged = Histogram::default();
    }

    pub(super) fn take_judged_as_usual(&self) {
        let mut history = self.history.lock();
        if history.judged.is_enough() {
            history.usual = take(&mut history.judged);
            history.excess = 0.0;
        }
    }

    /// Takes the recent requests as usual, once there are enough.
    pub(super) fn learn(&self) {
        let mut history = self.history.lock();
        if history.recent.is_enough() {
            let recent = take(&mut history.recent);
            history.usual.micros = history.usual.micros * DECAY + recent.micros;
            for (usual, count) in history.usual.counts.iter_mut().zip(recent.counts) {
                *usual = *usual * DECAY + count;
            }
        }
    }

    /// Judges the recent requests. Too few are kept for the next verdict, so that a light load is protected too.
    pub(super) fn judge(&self) -> Verdict {
        let mut history = self.history.lock();
        history.windows += 1;
        if !history.recent.is_enough() && history.windows < WINDOWS_MAX {
            return Verdict::Fine;
        }
        history.windows = 0;
        let recent = take(&mut history.recent);
        if !recent.is_enough() {
            return Verdict::Fine;
        }
        history.judged.add(&recent);
        if !history.usual.is_enough() {
            return Verdict::Unsure;
        }
        let outliers = recent.count_from(history.usual.tail_bucket() + OUTLIER_BUCKETS);
        let excess = history.excess + outliers - recent.count() * TAIL;
        history.excess = excess.clamp(0.0, EXCESS_MAX);
        let usual = history.usual.mean();
        let mean_max = (usual + SLOWED_MICROS_MIN).max(usual * SLOWED_TIMES);
        if excess > EXCESS_MAX || recent.mean() > mean_max { Verdict::Slow } else { Verdict::Fine }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(latency: &Latency, count: u32, millis: u64) {
        (0..count).for_each(|_| latency.note(Duration::from_millis(millis)));
        assert_eq!(latency.collect(), u64::from(count));
    }

    fn judge(latency: &Latency, count: u32, millis: u64) -> Verdict {
        note(latency, count, millis);
        latency.judge()
    }

    fn usually_two_milliseconds() -> Latency {
        let latency = Latency::default();
        note(&latency, 100, 2);
        latency.learn();
        latency
    }

    #[test]
    fn the_mean_is_compared_with_what_was_learned() {
        assert_eq!(judge(&Latency::default(), SAMPLES_MIN, 100), Verdict::Unsure);
        let latency = usually_two_milliseconds();
        assert_eq!(judge(&latency, SAMPLES_MIN, 3), Verdict::Fine);
        assert_eq!(judge(&latency, SAMPLES_MIN, 5), Verdict::Slow);
        note(&latency, 100, 4);
        latency.learn();
        assert_eq!(judge(&latency, SAMPLES_MIN, 5), Verdict::Fine);
    }

    #[test]
    fn more_than_one_outlier_in_a_hundred_is_slow_although_the_mean_is_not() {
        for (outliers, worst) in [(1, Verdict::Fine), (2, Verdict::Slow)] {
            let latency = usually_two_milliseconds();
            let verdicts = (0..10).map(|_| {
                note(&latency, outliers, 6);
                judge(&latency, 100 - outliers, 2)
            });
            assert_eq!(verdicts.max(), Some(worst), "{outliers} outliers");
            assert_eq!(judge(&latency, 100, 2), Verdict::Fine);
        }
    }

    #[test]
    fn a_light_load_counts_but_a_poll_does_not() {
        for (every, worst) in [(1, Verdict::Slow), (5, Verdict::Fine)] {
            let latency = usually_two_milliseconds();
            let verdicts = (0..100).map(|window| judge(&latency, u32::from(window % every == 0), 50));
            assert_eq!(verdicts.max(), Some(worst), "a request in every {every} windows");
        }
    }
}
