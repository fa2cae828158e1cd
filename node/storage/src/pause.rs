//! Pauses that keep repeated work to a share of the time, however long it takes.

use std::time::Duration;

/// A pause that is `times` as long as the work before it, but from `min` to `max`.
pub struct Pause {
    pub times: u32,
    pub min: Duration,
    pub max: Duration,
}

impl Pause {
    pub fn after(&self, took: Duration) -> Duration {
        took.saturating_mul(self.times).clamp(self.min, self.max)
    }
}
