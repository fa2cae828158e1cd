//! Estimates when the disk will be full, from its free space over the last six hours.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const SAMPLE_EVERY: Duration = Duration::from_secs(60);
const SAMPLES_MAX: usize = 360;
/// A shorter history would mistake an import for a trend.
const HISTORY_MIN: Duration = Duration::from_secs(3600);

/// Free bytes over time, the newest first.
#[derive(Default)]
pub struct DiskTrend(VecDeque<(Instant, u64)>);

impl DiskTrend {
    pub fn note(&mut self, now: Instant, free_bytes: u64) {
        if self.0.front().is_none_or(|&(at, _)| now - at >= SAMPLE_EVERY) {
            self.0.truncate(SAMPLES_MAX - 1);
            self.0.push_front((now, free_bytes));
        }
    }

    /// Seconds until only `reserve_bytes` are free, or `None` if free space is not known to shrink.
    pub fn seconds_until(&self, reserve_bytes: u64) -> Option<u64> {
        let (&(now, free), &(then, was_free)) = (self.0.front()?, self.0.back()?);
        (now - then >= HISTORY_MIN && free < was_free).then(|| {
            let bytes_per_second = (was_free - free) as f64 / (now - then).as_secs_f64();
            (free.saturating_sub(reserve_bytes) as f64 / bytes_per_second) as u64
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_and_recent_decline_is_extrapolated() {
        let (mut trend, start) = (DiskTrend::default(), Instant::now());
        for second in 0..30_000 {
            trend.note(start + Duration::from_secs(second), 10_000 - second.min(3600));
            match second {
                3599 | 29_999 => assert_eq!(trend.seconds_until(400), None),
                3600 => assert_eq!(trend.seconds_until(400), Some(6000)),
                _ => {}
            }
        }
    }
}
