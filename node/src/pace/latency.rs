//! Compares the recent latency of one kind of request with what is usual at rest: its mean, and its 99th percentile.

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
/// The weight that earlier requests keep at each lesson.
const KEPT: f64 = 0.75;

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
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    usual: Histogram,
    recent: Histogram,
    judged: Histogram,
    /// The verdicts for which `recent` was too small.
    windows: u32,
    /// Outliers that the other requests have not made up for.
    excess: f64,
}

#[derive(Default)]
struct Histogram {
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
        let bucket = (micros * micros).max(1).ilog2().saturating_sub(FIRST_BUCKET_HALF_BITS) as usize;
        self.micros.fetch_add(micros, Relaxed);
        if let Some(count) = self.counts.get(bucket.min(BUCKETS - 1)) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Adds the requests since the last call to the recent ones. Returns whether there was any.
    pub(super) fn collect(&self) -> bool {
        let (mut known, mut found) = (self.known.lock(), false);
        for (recent, count) in known.recent.counts.iter_mut().zip(&self.counts) {
            let count = count.swap(0, Relaxed);
            *recent += count as f64;
            found |= count > 0;
        }
        known.recent.micros += self.micros.swap(0, Relaxed) as f64;
        found
    }

    pub(super) fn forget_recent(&self) {
        let mut known = self.known.lock();
        *known = Known { usual: take(&mut known.usual), ..Known::default() };
    }

    pub(super) fn forget_judged(&self) {
        self.known.lock().judged = Histogram::default();
    }

    pub(super) fn take_judged_as_usual(&self) {
        let mut known = self.known.lock();
        if known.judged.is_enough() {
            (known.usual, known.excess) = (take(&mut known.judged), 0.0);
        }
    }

    /// Takes the recent requests as usual, once there are enough.
    pub(super) fn learn(&self) {
        let mut known = self.known.lock();
        if known.recent.is_enough() {
            let recent = take(&mut known.recent);
            known.usual.micros = known.usual.micros * KEPT + recent.micros;
            for (usual, count) in known.usual.counts.iter_mut().zip(recent.counts) {
                *usual = *usual * KEPT + count;
            }
        }
    }

    /// Judges the recent requests. Too few are kept for the next verdict, so that a light load is protected too.
    pub(super) fn judge(&self) -> Verdict {
        let mut known = self.known.lock();
        known.windows += 1;
        if !known.recent.is_enough() && known.windows < WINDOWS_MAX {
            return Verdict::Fine;
        }
        known.windows = 0;
        let recent = take(&mut known.recent);
        if !recent.is_enough() {
            return Verdict::Fine;
        }
        known.judged.add(&recent);
        if !known.usual.is_enough() {
            return Verdict::Unsure;
        }
        let outliers = recent.count_from(known.usual.tail_bucket() + OUTLIER_BUCKETS);
        let excess = known.excess + outliers - recent.count() * TAIL;
        known.excess = excess.clamp(0.0, EXCESS_MAX);
        let usual = known.usual.mean();
        let mean_max = (usual + SLOWED_MICROS_MIN).max(usual * SLOWED_TIMES);
        if excess > EXCESS_MAX || recent.mean() > mean_max { Verdict::Slow } else { Verdict::Fine }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(latency: &Latency, count: u32, millis: u64) {
        (0..count).for_each(|_| latency.note(Duration::from_millis(millis)));
        assert_eq!(latency.collect(), count > 0);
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
