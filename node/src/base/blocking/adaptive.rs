//! Runs engine calls inline while they are quick, and on blocking threads while they are slow.
//!
//! A call that is served from memory takes less time than a hand-off to another thread. One that waits for the disk
//! would stall every task on its thread, and leave the disk with one request at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::SIMULATED_WAIT;

/// The mean follows about this many recent calls.
const WINDOW: u64 = 64;
/// A call counts as at most this multiple of the threshold, so that one preemption does not decide.
const SAMPLE_FACTOR_MAX: u64 = 16;

/// Decides where one kind of call runs, from the recent mean duration of such calls.
#[derive(Debug)]
pub struct Adaptive {
    threshold_ns: u64,
    /// Concurrent updates may overwrite each other, which only loses a sample.
    mean_ns: AtomicU64,
    threads: Arc<Semaphore>,
}

impl Adaptive {
    /// Calls move to at most `threads` blocking threads while their mean duration is above `threshold`.
    pub fn new(threshold: Duration, threads: usize) -> Arc<Self> {
        let threads = Arc::new(Semaphore::new(threads));
        Arc::new(Self { threshold_ns: nanos(threshold), mean_ns: AtomicU64::new(0), threads })
    }

    pub fn is_slow(&self) -> bool {
        self.mean_ns.load(Relaxed) > self.threshold_ns
    }

    /// Runs `call` on this thread, and records its duration.
    pub fn inline<T>(&self, call: impl FnOnce() -> T) -> T {
        let now = || Instant::now() + SIMULATED_WAIT.get();
        let start = now();
        let result = call();
        let sample = nanos(now() - start).min(self.threshold_ns * SAMPLE_FACTOR_MAX);
        self.mean_ns.store((self.mean_ns.load(Relaxed) * (WINDOW - 1) + sample) / WINDOW, Relaxed);
        result
    }

    /// Runs `call`. Once it is on a blocking thread, it finishes even if this future is dropped.
    ///
    /// # Errors
    /// [`JoinError`] if it panicked there, or the runtime is shutting down.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if !self.is_slow() {
            return Ok(self.inline(call));
        }
        self.run_on_thread(call).await
    }

    /// [`Self::run`] on a blocking thread, however quick the recent calls were.
    pub(crate) async fn run_on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let (this, permit) = (Arc::clone(self), Box::pin(Arc::clone(&self.threads).acquire_owned()).await);
        super::run(move || {
            let _permit = permit;
            this.inline(call)
        })
        .await
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use futures::FutureExt as _;

    use super::*;

    const THRESHOLD: Duration = Duration::from_millis(1);

    /// Whether a call that takes `duration` on the paused clock runs on this thread.
    async fn runs_inline(adaptive: &Arc<Adaptive>, duration: Duration) -> bool {
        let call = move || {
            let _ = tokio::time::advance(duration).now_or_never();
            thread::current().id()
        };
        adaptive.run(call).await.unwrap() == thread::current().id()
    }

    #[tokio::test(start_paused = true)]
    async fn calls_move_to_other_threads_only_while_they_are_slow() {
        let adaptive = Adaptive::new(THRESHOLD, 1);
        assert!(runs_inline(&adaptive, Duration::from_secs(10)).await);
        assert!(runs_inline(&adaptive, Duration::ZERO).await, "one stall does not decide");
        for (duration, inline) in [(THRESHOLD * 2, false), (THRESHOLD / 2, true)] {
            for _ in 0..WINDOW * 2 {
                runs_inline(&adaptive, duration).await;
            }
            assert_eq!(runs_inline(&adaptive, duration).await, inline, "{duration:?}");
        }
    }

    #[tokio::test]
    async fn an_abandoned_call_keeps_its_thread_until_it_ends() {
        let adaptive = Adaptive::new(THRESHOLD, 1);
        adaptive.mean_ns.store(nanos(THRESHOLD) * SAMPLE_FACTOR_MAX, Relaxed);
        let (release, released) = std::sync::mpsc::channel::<()>();
        assert!(adaptive.run(move || released.recv()).now_or_never().is_none());
        assert_eq!(adaptive.threads.available_permits(), 0);
        drop(release);
        assert_eq!(adaptive.run(|| 7).await.unwrap(), 7);
    }
}
