//! Pauses that keep repeated work to a share of the time, however long it takes.

use std::time::Duration;

/// A pause that is `times` as long as the work before it, clamped between `min` and `max`.
pub struct Pause {
    pub times: u32,
    pub min: Duration,
    pub max: Duration,
}

impl Pause {
    /// The length of the pause after work that `took` this long.
    pub fn after(&self, took: Duration) -> Duration {
        took.saturating_mul(self.times).clamp(self.min, self.max)
    }
}
