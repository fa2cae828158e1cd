//! Schedules background drains of the write buffers: a few at a time, with pauses.
//!
//! Replicas under equal load fill their buffers at the same moment. Draining them all at once would occupy
//! most cores for seconds and delay every request.

use std::time::Duration;

use borough_node_storage::store::StoreError;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::base::blocking;
use crate::base::pause::Pause;

/// The pause after a drain. It is capped for slow disks, because buffers keep filling.
const PAUSE: Pause = Pause { times: 3, min: Duration::ZERO, max: Duration::from_millis(200) };

/// Limits the node's concurrent drains.
pub(super) struct Drains {
    permits: Semaphore,
}

impl Drains {
    /// Allows one drain for every two of the node's `threads`.
    pub(super) fn new(threads: usize) -> Self {
        Self { permits: Semaphore::new(threads.div_ceil(2).max(1)) }
    }

    /// Waits for a permit, runs `drain`, and keeps the permit for a pause. `drain` returns how many layers it wrote.
    ///
    /// # Errors
    /// The errors of `drain`.
    pub(super) async fn run(
        &self,
        drain: impl FnOnce() -> Result<u64, StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let started = Instant::now();
        let layers = blocking::run(drain).await.unwrap_or(Ok(0))?;
        tokio::time::sleep(pause(started.elapsed(), layers)).await;
        Ok(())
    }
}

/// The pause after a drain that wrote `layers` in `took`.
fn pause(took: Duration, layers: u64) -> Duration {
    // Several layers mean that drains are falling behind, and applies would soon have to wait (I8).
    if layers > 1 { Duration::ZERO } else { PAUSE.after(took) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    use futures::future::join_all;

    use super::*;
    use crate::raft::tests::runtime;

    const WORK: Duration = Duration::from_millis(5);

    /// Returns the total time of six drains, and the most that ran at once.
    fn run_six(threads: usize) -> (Duration, usize) {
        let (drains, now, most) =
            (Drains::new(threads), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let started = Instant::now();
        let all = (0..6).map(|_| {
            let (now, most) = (Arc::clone(&now), Arc::clone(&most));
            drains.run(move || {
                most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                thread::sleep(WORK);
                now.fetch_sub(1, Ordering::SeqCst);
                Ok(1)
            })
        });
        runtime().block_on(join_all(all)).into_iter().for_each(|result| result.unwrap());
        (started.elapsed(), most.load(Ordering::SeqCst))
    }

    #[test]
    fn drains_are_limited_and_pause() {
        let (took, at_once) = run_six(1);
        assert_eq!(at_once, 1);
        assert!(took >= 6 * WORK * (1 + PAUSE.times), "only {took:?}");
        let (_, at_once) = run_six(4);
        assert!(at_once <= 2, "{at_once} at once");
    }

    #[test]
    fn the_pause_is_capped_and_skipped_when_behind() {
        assert_eq!(pause(WORK, 1), WORK * PAUSE.times);
        assert_eq!(pause(WORK, 2), Duration::ZERO);
        assert_eq!(pause(Duration::from_secs(9), 1), PAUSE.max);
    }
}
