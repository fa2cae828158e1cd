//! Lets a poll for one collection's changes sleep through those of the others, and then skip them unread.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The polls that wait on one replica.
#[derive(Default)]
pub(super) struct Waiters(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last position of the last batch. `None` until the first batch after a start or a snapshot.
    end: Option<u64>,
    by_collection: BTreeMap<u32, Vec<oneshot::Sender<u64>>>,
}

/// Whom a batch concerns.
pub(super) enum Concerns<'a> {
    Collections(&'a BTreeSet<u32>),
    /// It has changed what is recorded, or closed the shard.
    All,
}

/// Learns of the changes of one collection after `since`.
pub(super) struct Waiter<'a> {
    waiters: &'a Waiters,
    pub since: u64,
    woken: oneshot::Receiver<u64>,
}

impl Waiters {
    pub(super) fn register(&self, collection: u32) -> Option<Waiter<'_>> {
        let mut state = self.0.lock();
        let (since, (wake, woken)) = (state.end?, oneshot::channel());
        let waiting = state.by_collection.entry(collection).or_default();
        // Polls that have ended are removed now and then, so that registering takes constant time.
        if waiting.len() == waiting.capacity() {
            waiting.retain(|wake| !wake.is_closed());
        }
        waiting.push(wake);
        Some(Waiter { waiters: self, since, woken })
    }

    /// Announces a batch that ends at the position `end`. Call it before the batch's index is published.
    pub(super) fn after_batch(&self, end: u64, concerns: &Concerns<'_>) {
        let mut state = self.0.lock();
        let before = state.end.replace(end).unwrap_or(0);
        let woken: Vec<_> = match concerns {
            Concerns::Collections(ids) => {
                ids.iter().filter_map(|id| state.by_collection.remove(id)).collect()
            }
            Concerns::All => std::mem::take(&mut state.by_collection).into_values().collect(),
        };
        for wake in woken.into_iter().flatten() {
            let _ = wake.send(before);
        }
    }

    /// Wakes all polls, which may skip nothing: a snapshot has brought changes that no batch has announced.
    pub(super) fn reset(&self) {
        *self.0.lock() = State::default();
    }
}

impl Waiter<'_> {
    /// Waits for a change, or `until`. Returns a position up to which the collection has no change after `since`.
    pub(super) async fn quiet_through(mut self, until: Instant) -> u64 {
        if let Ok(woken) = timeout_at(until, &mut self.woken).await {
            return woken.unwrap_or(0);
        }
        let state = self.waiters.0.lock();
        match self.woken.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => state.end.unwrap_or(0),
            woken => woken.unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_poll_skips_only_the_batches_that_do_not_concern_it() {
        let (waiters, until) = (Waiters::default(), Instant::now() + Duration::from_secs(1));
        let batch = |end, id| waiters.after_batch(end, &Concerns::Collections(&[id].into()));
        assert!(waiters.register(1).is_none());
        batch(10, 1);
        let [first, second, third] = [1, 2, 3].map(|id| waiters.register(id).unwrap());
        assert_eq!(first.since, 10);
        for (end, id) in [(20, 9), (30, 1), (40, 1), (50, 9)] {
            batch(end, id);
        }
        assert_eq!(first.quiet_through(until).now_or_never(), Some(20));
        assert_eq!(second.quiet_through(until).await, 50);
        assert_eq!(Instant::now(), until);

        waiters.after_batch(60, &Concerns::All);
        let last = waiters.register(3).unwrap();
        waiters.reset();
        batch(70, 9);
        assert_eq!((third.quiet_through(until).await, last.quiet_through(until).await), (50, 0));
    }

    #[test]
    fn polls_that_have_ended_are_forgotten() {
        let waiters = Waiters::default();
        waiters.after_batch(1, &Concerns::All);
        (0..1000).for_each(|_| drop(waiters.register(1)));
        assert!(waiters.0.lock().by_collection[&1].len() < 10);
    }
}
