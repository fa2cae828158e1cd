//! Sizes the steps of background work by the time that the last one took.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The size of one job's steps, in any unit.
///
/// Round trips and fsyncs take as long for a small step as for a large one. So only the time beyond that of the fastest
/// step counts, or distant nodes and slow disks would get the smallest steps.
pub(crate) struct StepSize {
    sizes: RangeInclusive<usize>,
    last: usize,
    fastest: Duration,
    /// How much longer than the fastest step the last one took.
    extra: Duration,
}

impl StepSize {
    /// Starts with the smallest of `sizes`.
    pub(crate) fn new(sizes: RangeInclusive<usize>) -> Self {
        assert!(!sizes.is_empty(), "no size in {sizes:?}");
        Self { sizes, last: 0, fastest: Duration::MAX, extra: Duration::ZERO }
    }

    /// The size of a step that should take `time`. It shrinks at once, and grows by a quarter at most.
    pub(crate) fn within(&self, time: Duration) -> usize {
        let fits = self.last as u128 * time.as_nanos() / self.extra.as_nanos().max(1);
        let fits = usize::try_from(fits).unwrap_or(usize::MAX).min(self.last + self.last / 4);
        fits.clamp(*self.sizes.start(), *self.sizes.end())
    }

    pub(crate) fn record(&mut self, size: usize, took: Duration) {
        self.fastest = self.fastest.min(took);
        (self.last, self.extra) = (size, took.saturating_sub(self.fastest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_fill_their_time_whatever_the_round_trip() {
        let (each, millis) = (Duration::from_micros(10), Duration::from_millis);
        for round_trip in [Duration::ZERO, millis(100)] {
            let mut steps = StepSize::new(100..=10_000);
            let mut settle = |time| {
                for _ in 0..100 {
                    let size = steps.within(time);
                    steps.record(size, round_trip + each * size as u32);
                }
                steps.within(time)
            };
            assert!((2000..=2200).contains(&settle(millis(20))));
            assert!((500..=700).contains(&settle(millis(5))));
            assert_eq!(settle(millis(1000)), 10_000);
            assert_eq!(settle(Duration::ZERO), 100);
        }
    }
}
