//! What a sink remembers of its failed deliveries: how long to wait, and whether any id still fails.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::cluster::key::hash_id;
use borough_proto::limits::RETRY_DELAY_MAX;
use tokio::time::Instant;

use crate::{PAUSE_MAX, RETRY, backoff};

/// While every delivery fails, each failure slows the whole sink down by this much, up to [`PAUSE_MAX`].
const PAUSE_STEP: Duration = Duration::from_millis(10);
const IDS_MAX: usize = 100_000;

#[derive(Default)]
pub struct Failures {
    in_a_row: u32,
    /// Since all deliveries last succeeded.
    total: u64,
    /// By the hash of the id.
    failing: BTreeMap<u64, Failing>,
}

struct Failing {
    count: u32,
    /// An event that has not come back by then has gone to another worker or to the dead letters.
    until: Instant,
}

impl Failures {
    /// Returns the pause that keeps a large backlog from hitting a failing destination at full speed, and the id's backoff.
    pub fn add(&mut self, id: &str, is_outage: bool, now: Instant) -> (Duration, Duration) {
        let pause = PAUSE_MAX.min(PAUSE_STEP * self.in_a_row);
        (self.in_a_row, self.total) = (self.in_a_row.saturating_add(1), self.total + 1);
        if self.failing.len() >= IDS_MAX {
            self.failing.pop_first();
        }
        let failing = self.failing.entry(hash_id(id)).or_insert(Failing { count: 0, until: now });
        failing.count = if failing.until > now { failing.count.saturating_add(1) } else { 1 };
        // Only a failed attempt is followed by the subscription's `retryDelay`.
        failing.until = now + RETRY.1 * 2 + if is_outage { Duration::ZERO } else { RETRY_DELAY_MAX };
        (pause, backoff(failing.count))
    }

    /// Records a success. If it ends the failures, returns their number.
    pub fn succeed(&mut self, id: &str, now: Instant) -> Option<u64> {
        self.in_a_row = 0;
        self.failing.remove(&hash_id(id));
        while let Some(forgotten) = self.failing.first_entry().filter(|first| first.get().until <= now) {
            forgotten.remove();
        }
        (self.total > 0 && self.failing.is_empty()).then(|| std::mem::take(&mut self.total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_succeed_again_only_when_no_id_fails() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        assert_eq!(failures.succeed("a", now), None);
        assert_eq!(failures.add("a", false, now), (Duration::ZERO, RETRY.0));
        assert_eq!(failures.add("a", false, now), (PAUSE_STEP, RETRY.0 * 2));
        failures.add("b", true, now);
        assert_eq!([failures.succeed("b", now), failures.succeed("c", now + RETRY_DELAY_MAX)], [None, None]);
        assert_eq!([failures.succeed("a", now), failures.succeed("a", now)], [Some(3), None]);

        failures.add("taken by another worker", true, now);
        assert_eq!([failures.succeed("a", now), failures.succeed("a", now + RETRY.1 * 2)], [None, Some(1)]);
    }
}
