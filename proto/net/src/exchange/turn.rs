//! Letting others go first, so that what they add travels in the same message.
//!
//! A task that is woken runs next, before those that were ready already. So a stream that sends whatever is queued would
//! send one call at a time under load. If it yields once, it finds what all of them have queued.
//!
//! But a task that yields also makes tokio wake an idle worker, which is wasted on a lone request. tokio does not tell
//! whether other tasks are ready, so [`Batching`] infers that from the stream's recent messages.
//!
//! hyper's task for a stream also wakes itself, when it reserves room in the HTTP/2 window for a message. [`Executor`] keeps
//! that from tokio.

mod executor;

use std::future::poll_fn;
use std::task::Poll;

pub use self::executor::Executor;

/// A stream stops yielding after this many messages in a row had a single item.
const LONE_MESSAGES_MIN: u32 = 4;
/// It then yields once in this many messages, because without a yield it might never see that the load is back.
const PROBE_EVERY: u32 = 64;

/// Tells one stream whether to yield before its next message.
#[derive(Debug, Default, Clone, Copy)]
pub struct Batching {
    lone_messages: u32,
}

impl Batching {
    /// Whether its recent messages had one item each.
    pub fn is_lone(self) -> bool {
        self.lone_messages >= LONE_MESSAGES_MIN
    }

    pub fn should_yield(self) -> bool {
        !self.is_lone() || self.lone_messages.is_multiple_of(PROBE_EVERY)
    }

    /// Records a message of so many `items`.
    pub fn record(&mut self, items: usize) {
        self.lone_messages = if items > 1 { 0 } else { self.lone_messages.wrapping_add(1) };
    }
}

/// Ends once every task of this thread that is ready now has had its turn.
pub async fn others_first() {
    let mut waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        // A task that wakes itself while it runs goes to the end of the queue.
        executor::IS_YIELDING.set(true);
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio_util::task::TaskTracker;

    use super::*;

    #[test]
    fn lone_messages_seldom_yield_and_the_first_full_one_ends_that() {
        let mut batching = Batching::default();
        let mut send = |items| {
            let has_yielded = batching.should_yield();
            // Only a yield lets the other senders queue their items.
            batching.record(if has_yielded { items } else { 1 });
            has_yielded
        };
        assert!((0..1000).filter(|_| send(1)).count() < 25);
        assert!((0..PROBE_EVERY).any(|_| send(8)));
        assert!((0..1000).all(|message| send(1 + message % 3)));
    }

    #[tokio::test]
    async fn whoever_is_ready_has_had_its_turn() {
        let (tasks, done) = (TaskTracker::new(), Arc::new(AtomicUsize::new(0)));
        let before = Arc::clone(&done);
        let waiting = tasks.spawn(async move {
            others_first().await;
            before.load(Ordering::Relaxed)
        });
        for _ in 0..3 {
            let done = Arc::clone(&done);
            tasks.spawn(async move { done.fetch_add(1, Ordering::Relaxed) });
        }
        assert_eq!(waiting.await.unwrap(), 3);
    }
}
