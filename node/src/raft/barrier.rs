//! Blocks a leader's proposals during a backup cut. It is not replicated, so a new leader's barrier is open.
//!
//! A proposal that saw the barrier open may still reach the log after it has closed, so the cut checks the log too.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Orders attempts at a cut: the meta leader's term, then its counter.
pub type Attempt = (u64, u64);

#[derive(Default)]
pub struct WriteBarrier {
    closed: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    attempt: Attempt,
    opened: CancellationToken,
    /// The term and index of the entry that followed all earlier writes.
    drained: Option<(u64, u64)>,
}

impl WriteBarrier {
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits for one attempt only, so that back-to-back cuts cannot starve a write.
    pub(super) async fn opened(&self) {
        let opened = self.state.lock().opened.clone();
        opened.cancelled().await;
    }

    /// Closes the barrier unless it has seen this attempt or a later one. The token is cancelled when it opens.
    pub fn close(&self, attempt: Attempt) -> Option<CancellationToken> {
        let mut state = self.state.lock();
        if attempt <= state.attempt {
            return None;
        }
        std::mem::replace(&mut *state, State { attempt, ..State::default() }).opened.cancel();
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
