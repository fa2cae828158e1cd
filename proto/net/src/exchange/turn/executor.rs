//! Runs hyper's tasks so that one which wakes itself is polled again at once, and no idle worker is woken for it.
//!
//! Each task is polled with a [`Relay`] in place of tokio's waker, so tokio does not see a wake-up during that poll. A
//! task that wants to yield sets [`IS_YIELDING`] first.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

thread_local! {
    /// The task that is being polled wants to go to the end of the queue.
    pub(super) static IS_YIELDING: Cell<bool> = const { Cell::new(false) };
}

// The states of a `Relay`.
const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// Spawns on the current tokio runtime.
#[derive(Debug, Clone, Copy)]
pub struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    #[expect(clippy::disallowed_methods, reason = "hyper ends its tasks with their connection")]
    fn execute(&self, work: F) {
        // An async function would hold its argument twice.
        tokio::spawn(run(Box::pin(work)));
    }
}

/// Notes a wake-up during a poll, and passes any other on.
struct Relay {
    state: AtomicU8,
    task: Waker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake_by_ref();
        }
    }
}

/// Polls `work` through a [`Relay`]. This must be a task of its own, so that its first waker stays valid.
async fn run(work: impl Future<Output = ()>) {
    let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let relay = Arc::new(Relay { state: AtomicU8::new(IDLE), task });
    let (mut work, waker) = (pin!(work), Waker::from(Arc::clone(&relay)));
    poll_fn(|cx| {
        IS_YIELDING.set(false);
        relay.state.swap(POLLING, Ordering::AcqRel);
        if work.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            return Poll::Ready(());
        }
        if relay.state.swap(IDLE, Ordering::AcqRel) != WOKEN {
            return Poll::Pending;
        }
        if IS_YIELDING.get() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // Poll again only once. The state is now idle, so a further wake-up reaches tokio, and a busy task lets others
        // run.
        work.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await;
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;
    use tokio::sync::mpsc;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::exchange::turn::others_first;

    async fn wake_self(mut times: u32) {
        poll_fn(|cx| {
            let Some(left) = times.checked_sub(1) else { return Poll::Ready(()) };
            times = left;
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Whether `work` ends before a task that is spawned after it.
    async fn ends_first(work: impl Future<Output = ()> + Send + 'static) -> bool {
        let (sender, mut ended) = mpsc::channel(2);
        let other = sender.clone();
        Executor.execute(async move {
            work.await;
            sender.try_send(true).unwrap();
        });
        TaskTracker::new().spawn(async move { other.try_send(false).unwrap() });
        let (first, _) = (ended.recv().await, ended.recv().await.unwrap());
        first.unwrap()
    }

    #[tokio::test]
    async fn a_task_keeps_its_turn_unless_it_yields_or_stays_busy() {
        assert!(ends_first(wake_self(1)).await);
        assert!(!ends_first(wake_self(5)).await);
        assert!(!ends_first(others_first()).await);
    }
}
