//! Lets concurrent linearizable reads of a hot key share one call to its leader.
//!
//! A reader joins only a call that has not started yet. One that is already under way could miss a write
//! that the reader knows about.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::cluster::key::hash_id;
use borough_proto::wire::DocumentKey;
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout, timeout_at};

const SLOTS: usize = 1024;
/// A key is hot if it gets this many reads in this time: 1,000 per second.
const HOT_READS: u32 = 100;
const HOT_WITHIN: Duration = Duration::from_millis(100);
/// The longest wait for the previous call, which may be stuck on a failed node.
const TURN_WAIT_MAX: Duration = Duration::from_millis(20);

/// Finds hot keys. `T` is the result of a read.
pub struct SharedReads<T> {
    slots: Vec<Mutex<Slot<T>>>,
    shared: Counter,
}

/// Tracks the majority among the keys that hash to it (Boyer-Moore vote).
struct Slot<T> {
    candidate: u64,
    lead: u32,
    since: Instant,
    /// The hot key, and until when it counts as hot.
    hot: Option<(Arc<HotKey<T>>, Instant)>,
}

/// The calls for one key.
pub struct HotKey<T> {
    key: DocumentKey,
    next: Mutex<Arc<OnceCell<T>>>,
    turn: tokio::sync::Mutex<()>,
    shared: Counter,
}

impl<T> Default for SharedReads<T> {
    fn default() -> Self {
        let since = Instant::now();
        let slots = (0..SLOTS).map(|_| Mutex::new(Slot { candidate: 0, lead: 0, since, hot: None }));
        Self { slots: slots.collect(), shared: counter!("borough_router_shared_reads_total") }
    }
}

impl<T> SharedReads<T> {
    /// Counts a read of `key`, and returns its shared calls if it is hot.
    pub fn count(&self, key: &DocumentKey, now: Instant) -> Option<Arc<HotKey<T>>> {
        let sort = key.sort.as_deref().map_or(0, hash_id);
        let hash = hash_id(&key.id) ^ sort.rotate_left(1) ^ u64::from(key.collection);
        let mut slot = self.slots.get(hash as usize % SLOTS)?.lock();
        if slot.lead == 0 {
            (slot.candidate, slot.since) = (hash, now);
        }
        slot.lead = if slot.candidate == hash { slot.lead + 1 } else { slot.lead - 1 };
        let hot = slot.hot.as_ref().filter(|(hot, until)| now < *until && hot.key == *key);
        let hot = hot.map(|(hot, _)| Arc::clone(hot));
        if slot.lead == HOT_READS {
            slot.lead = 0;
            slot.hot = (now - slot.since <= HOT_WITHIN).then(|| {
                let new = || Arc::new(HotKey::new(key.clone(), self.shared.clone()));
                (hot.clone().unwrap_or_else(new), now + HOT_WITHIN)
            });
        }
        hot
    }
}

impl<T> HotKey<T> {
    fn new(key: DocumentKey, shared: Counter) -> Self {
        Self { key, next: Mutex::default(), turn: tokio::sync::Mutex::default(), shared }
    }
}

impl<T: Clone> HotKey<T> {
    /// Returns the result of the next call, which is `read` unless another reader makes it.
    ///
    /// # Errors
    /// Only that of its own `read`: after a failed or cancelled call, the next reader makes one.
    pub async fn read<E, F>(&self, deadline: Instant, read: impl Fn() -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let joined = Arc::clone(&self.next.lock());
        let mut called = false;
        let call = async {
            let _turn = timeout(TURN_WAIT_MAX, self.turn.lock()).await;
            self.close(&joined);
            called = true;
            read().await
        };
        let result = timeout_at(deadline, joined.get_or_try_init(|| call)).await;
        // Past its deadline, a read fails at once with the usual error.
        let Ok(result) = result else { return read().await };
        self.shared.increment(u64::from(!called));
        result.cloned()
    }

    /// Makes later readers wait for another call.
    fn close(&self, joined: &Arc<OnceCell<T>>) {
        let mut next = self.next.lock();
        if Arc::ptr_eq(&next, joined) {
            *next = Arc::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::poll;

    use super::*;

    #[test]
    fn a_key_is_hot_above_a_thousand_reads_per_second() {
        let (reads, key, mut now) = (SharedReads::<()>::default(), DocumentKey::default(), Instant::now());
        for (gap_us, hot) in [(1100, false), (900, true), (1100, false)] {
            for n in 0..500 {
                now += Duration::from_micros(gap_us);
                assert!(reads.count(&key, now).is_some() == hot || n < 200, "{gap_us} µs, read {n}");
            }
        }
    }

    #[tokio::test]
    async fn readers_share_the_next_call_and_never_the_one_under_way() {
        let key = HotKey::new(DocumentKey::default(), Counter::noop());
        let (deadline, release) = (Instant::now() + Duration::from_secs(60), tokio::sync::Notify::new());
        let old = key.read(deadline, || async {
            release.notified().await;
            Ok(0)
        });
        let late = |result: Result<u32, ()>| key.read(deadline, move || ready(result));
        let results =
            futures::join!(old, late(Err(())), late(Ok(1)), late(Ok(2)), async { release.notify_one() });
        assert_eq!(results, (Ok::<_, ()>(0), Err(()), Ok(1), Ok(1), ()));

        let mut stuck = Box::pin(key.read(deadline, pending::<Result<u32, ()>>));
        assert!(poll!(&mut stuck).is_pending());
        assert_eq!(late(Ok(3)).await, Ok(3));
    }
}
