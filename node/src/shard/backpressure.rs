//! Slows callers' writes while no follower could take over soon.
//!
//! A follower acknowledges an entry when it has stored it, so nothing else keeps its backlog from growing without limit.
//! A new leader serves nothing until it has applied that backlog.

use std::time::Duration;

use borough_proto::wire;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep};

/// The **floor** is the operations and bytes that a shard always accepts per second. A follower that is slower than
/// that, or stuck, must not stop a leader that works.
const FLOOR_OPS: u32 = 100;
const FLOOR_BYTES: u32 = 1 << 20;
const POLL: Duration = Duration::from_millis(10);
/// A write is small if it takes at most this long at the floor.
const SMALL_SECONDS_MAX: f64 = 0.1;

/// When the floor admits the next write. Small writes have a floor of their own, because one large batch uses up seconds.
#[derive(Default)]
pub(crate) struct Backpressure {
    small: Mutex<Option<Instant>>,
    large: Mutex<Option<Instant>>,
}

impl Backpressure {
    /// Waits until a follower keeps up, or the floor admits `command`. Returns false if neither happens before `until`.
    pub(crate) async fn admit(
        &self,
        command: &wire::Command,
        all_lag: impl Fn() -> bool,
        until: Instant,
    ) -> bool {
        while all_lag() && !self.take(command) {
            if Instant::now() >= until {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }

    /// Returns whether the floor admits `command` now. If so, the next write has to wait in proportion to its size.
    fn take(&self, command: &wire::Command) -> bool {
        let ops = command.units.iter().map(|unit| unit.ops.len()).sum::<usize>().max(1);
        let seconds =
            (ops as f64 / f64::from(FLOOR_OPS)).max(command.encoded_len() as f64 / f64::from(FLOOR_BYTES));
        let lane = if seconds <= SMALL_SECONDS_MAX { &self.small } else { &self.large };
        let (mut next, now) = (lane.lock(), Instant::now());
        if next.is_some_and(|next| now < next) {
            return false;
        }
        // Count from when the write was due, or the delay of polling would lower the floor.
        let due = next.filter(|&next| now <= next + POLL).unwrap_or(now);
        *next = Some(due + Duration::from_secs_f64(seconds));
        true
    }
}

#[cfg(test)]
mod tests {
    use borough_state::tests::{command, put, unit};

    use super::*;

    /// The seconds in which 1,000 writes of so many documents of this size are admitted.
    async fn seconds(documents: usize, bytes: usize, all_lag: bool) -> u64 {
        let document = format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes));
        let command = command(0, vec![unit(vec![put("id", &document)]); documents]);
        let (backpressure, started) = (Backpressure::default(), Instant::now());
        for _ in 0..1000 {
            while !backpressure.admit(&command, || all_lag, Instant::now() + 5 * POLL).await {}
        }
        started.elapsed().as_secs_f64().round() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_followers_slow_writes_to_the_floor() {
        assert_eq!(seconds(10, 1 << 18, false).await, 0);
        assert_eq!(seconds(1, 0, true).await, 10);
        assert_eq!(seconds(10, 0, true).await, 100);
        assert_eq!(seconds(1, 1 << 18, true).await, 250);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_batch_holds_up_no_small_write() {
        let backpressure = Backpressure::default();
        let take = |documents| backpressure.take(&command(0, vec![unit(vec![put("id", "{}")]); documents]));
        assert_eq!([1000, 1000, 1].map(take), [true, false, true]);
    }
}
