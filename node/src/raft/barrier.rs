//! Blocks a leader's proposals during a backup cut. It is not replicated, so a new leader's barrier is open.
//!
//! A proposal that saw the barrier open may still reach the log after it has closed, so the cut checks the log too.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Orders attempts at a cut: the meta leader's term, then its counter.
pub type Attempt = (u64, u64);

/// How long an attempt shuts out lower ones. The counter starts from the meta leader's clock, so it falls if that leader
/// restarts within its term after a wrong clock was corrected. A late attempt can only delay writes and fail a cut.
const SUPERSEDES_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct WriteBarrier {
    closed: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    attempt: Attempt,
    closed_at: Option<Instant>,
    opened: CancellationToken,
    /// The term and index of the entry that followed all earlier writes.
    drained: Option<(u64, u64)>,
}

impl WriteBarrier {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits for one attempt only, so that back-to-back cuts cannot starve a write.
    pub(crate) async fn opened(&self) {
        let opened = self.state.lock().opened.clone();
        opened.cancelled().await;
    }

    /// Closes the barrier unless it has seen this attempt, or recently a later one. The token is cancelled when it opens.
    pub fn close(&self, attempt: Attempt) -> Option<CancellationToken> {
        let mut state = self.state.lock();
        let is_recent = state.closed_at.is_some_and(|closed_at| closed_at.elapsed() < SUPERSEDES_FOR);
        if attempt == state.attempt || (attempt < state.attempt && is_recent) {
            return None;
        }
        let closed = State { attempt, closed_at: Some(Instant::now()), ..State::default() };
        std::mem::replace(&mut *state, closed).opened.cancel();
        self.closed.store(true, Ordering::Release);
        Some(state.opened.clone())
    }

    /// Opens the barrier unless a later attempt has taken it over.
    pub fn open(&self, attempt: Attempt) {
        let state = self.state.lock();
        if state.attempt == attempt {
            self.closed.store(false, Ordering::Release);
            state.opened.cancel();
        }
    }

    pub fn set_drained(&self, attempt: Attempt, term: u64, index: u64) {
        let mut state = self.state.lock();
        if state.attempt == attempt {
            state.drained = Some((term, index));
        }
    }

    /// What [`Self::set_drained`] stored for this attempt.
    pub fn drained(&self, attempt: Attempt) -> Option<(u64, u64)> {
        let state = self.state.lock();
        state.drained.filter(|_| state.attempt == attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_attempt_from_a_wrong_clock_does_not_stop_later_cuts() {
        let (barrier, wrong, right) = (WriteBarrier::default(), (7, 9000), (7, 1000));
        assert!(barrier.close(wrong).is_some());
        barrier.set_drained(wrong, 1, 5);
        assert!(barrier.close(right).is_none());
        tokio::time::advance(SUPERSEDES_FOR).await;
        assert!(barrier.close(wrong).is_none());
        assert!(barrier.close(right).is_some());
        assert_eq!([barrier.drained(wrong), barrier.drained(right)], [None, None]);
    }
}
