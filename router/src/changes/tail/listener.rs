//! Wakes only those watchers of a shard that a change concerns.
//!
//! All watchers of a shard share a **tail**, which buffers its latest changes. Each has a **listener** there, for the
//! range of hashes that it follows. Waking all of them for every change would cost too much when many follow one id each.
//!
//! But a watcher that sleeps does not advance its position. That would fall behind what the tail buffers, and then behind
//! what the shard retains. So each listener records the position up to which no change concerned it, and its watcher
//! skips to there when it next looks at the tail (I14).

use std::cmp;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_net::exchange::changes::ChangePage;
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::wire::ChangeRecord;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{ChangeBuffer, Tail};

/// As [`Interest::skippable_through`]: up to the end of the buffer, however far that moves.
const END_OF_BUFFER: u64 = u64::MAX;

/// Sorts the listeners so that those of one hash can be looked up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// `None` for a listener that follows more than one hash.
    only_hash: Option<u64>,
    /// Makes the key unique.
    number: u64,
}

impl Key {
    /// All keys with this `only_hash`.
    fn all_with(only_hash: Option<u64>) -> RangeInclusive<Self> {
        Self { only_hash, number: 0 }..=Self { only_hash, number: u64::MAX }
    }
}

/// The part of a [`Listener`] that the tail keeps.
struct Interest {
    range: HashRange,
    wake: Arc<Notify>,
    /// The watcher has nothing to get up to this position. It is used only under the tail's lock.
    skippable_through: AtomicU64,
}

impl Interest {
    /// An earlier limit stays, because the watcher has yet to read what follows it.
    fn stop_skipping_at(&self, position: u64) {
        self.skippable_through.fetch_min(position, Ordering::Relaxed);
    }
}

/// A tail with its listeners.
#[derive(Default)]
pub(super) struct SharedTail {
    pub tail: RwLock<Tail>,
    interests: Mutex<BTreeMap<Key, Arc<Interest>>>,
    next_number: AtomicU64,
}

impl SharedTail {
    /// Until the listener is dropped, `wake` is notified of whatever concerns `range`.
    pub fn listen(self: &Arc<Self>, range: HashRange, wake: &Arc<Notify>) -> Listener {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let only_hash = (range.first == range.last).then_some(range.first);
        let key = Key { only_hash, number };
        let interest =
            Arc::new(Interest { range, wake: Arc::clone(wake), skippable_through: AtomicU64::new(0) });
        let replaced = self.interests.lock().insert(key, Arc::clone(&interest));
        assert!(replaced.is_none(), "two listeners have the number {number}");
        Listener { shared: Arc::clone(self), key, interest }
    }

    pub fn has_listeners(&self) -> bool {
        !self.interests.lock().is_empty()
    }

    /// Drops the buffer. A new one need not begin where the old one ended, so it wakes everybody.
    pub fn restart(&self, buffer: Option<ChangeBuffer>) {
        let mut tail = self.tail.write();
        for interest in self.interests.lock().values() {
            if let Some(old) = &tail.buffer {
                interest.stop_skipping_at(old.through);
            }
            if buffer.is_some() {
                interest.wake.notify_one();
            }
        }
        *tail = Tail { buffer, failure: None };
    }

    /// Buffers the next page, and wakes the listeners that it concerns.
    pub fn append(&self, page: ChangePage, read_at: Instant, bytes_max: usize) {
        let mut hashes: Vec<u64> = page.records.iter().map(ChangeRecord::id_hash).collect();
        hashes.sort_unstable();
        hashes.dedup();
        let mut tail = self.tail.write();
        tail.failure = None;
        let Some(buffer) = &mut tail.buffer else { return };
        let through = buffer.through;
        let wake = |interest: &Interest| {
            interest.stop_skipping_at(through);
            interest.wake.notify_one();
        };
        let interests = self.interests.lock();
        if page.started.is_empty() {
            for (_, interest) in interests.range(Key::all_with(None)) {
                if includes_any(interest.range, &hashes) {
                    wake(interest);
                }
            }
            for hash in hashes {
                for (_, interest) in interests.range(Key::all_with(Some(hash))) {
                    wake(interest);
                }
            }
        } else {
            // The collection joins the feed of every partition, or leaves a gap in it.
            for interest in interests.values() {
                wake(interest);
            }
        }
        drop(interests);
        buffer.read_at = read_at;
        buffer.append(page, bytes_max);
    }
}

fn includes_any(range: HashRange, sorted_hashes: &[u64]) -> bool {
    let start = sorted_hashes.partition_point(|&hash| hash < range.first);
    sorted_hashes.get(start).is_some_and(|&hash| hash <= range.last)
}

/// A watcher's connection to a tail.
pub struct Listener {
    shared: Arc<SharedTail>,
    key: Key,
    interest: Arc<Interest>,
}

impl Listener {
    pub fn range(&self) -> HashRange {
        self.interest.range
    }

    /// Locks the tail, and moves the watcher's `positions` past the changes that did not concern it.
    pub fn look(&self, positions: &mut Positions) -> RwLockReadGuard<'_, Tail> {
        let tail = self.shared.tail.read();
        let through = match self.interest.skippable_through.load(Ordering::Relaxed) {
            END_OF_BUFFER => tail.buffer.as_ref().map_or(0, |buffer| buffer.through),
            position => position,
        };
        positions.advance(self.range(), through);
        tail
    }

    /// Ends a [`Self::look`], and compares `positions` with the end of the buffer. A watcher that has not reached that
    /// end must look again by itself.
    pub fn leave(&self, tail: RwLockReadGuard<'_, Tail>, positions: &Positions) -> Option<cmp::Ordering> {
        let progress = positions.lowest(self.range()).cmp(&tail.buffer.as_ref()?.through);
        if progress.is_ge() {
            self.interest.skippable_through.store(END_OF_BUFFER, Ordering::Relaxed);
        }
        Some(progress)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.shared.interests.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A watcher that has caught up with a tail at position 0.
    struct Sleeper {
        listener: Listener,
        wake: Arc<Notify>,
        positions: Positions,
    }

    impl Sleeper {
        fn new(shared: &Arc<SharedTail>, range: HashRange) -> Self {
            let (wake, mut positions) = (Arc::new(Notify::new()), Positions::default());
            let listener = shared.listen(range, &wake);
            let tail = listener.look(&mut positions);
            assert_eq!(listener.leave(tail, &positions), Some(cmp::Ordering::Equal));
            Self { listener, wake, positions }
        }

        fn was_woken(&self) -> bool {
            self.wake.notified().now_or_never().is_some()
        }

        /// Its position after a look in which it takes no record.
        fn position(&mut self) -> u64 {
            let tail = self.listener.look(&mut self.positions);
            self.listener.leave(tail, &self.positions);
            self.positions.lowest(self.listener.range())
        }
    }

    fn started_tail() -> Arc<SharedTail> {
        let shared = Arc::new(SharedTail::default());
        shared.restart(Some(ChangeBuffer::new(0, Instant::now())));
        shared
    }

    fn page(position: u64, id: &str) -> ChangePage {
        let records = vec![ChangeRecord { position, id: id.to_owned(), ..Default::default() }];
        ChangePage {
            range: HashRange::ALL,
            records,
            position,
            more: false,
            oldest: 0,
            started: BTreeMap::new(),
        }
    }

    /// The buffer keeps only the latest page.
    fn append(shared: &SharedTail, page: ChangePage) {
        shared.append(page, Instant::now(), 0);
    }

    #[test]
    fn a_change_wakes_only_the_watchers_that_it_concerns() {
        let (shared, own) = (started_tail(), HashRange::of_id("busy"));
        let concerned =
            [own, own, HashRange::ALL, HashRange { first: 0, ..own }, HashRange { last: u64::MAX, ..own }];
        let beside =
            [HashRange { first: 0, last: own.first - 1 }, HashRange { first: own.last + 1, last: u64::MAX }];
        let others = (0..1000).map(|number| HashRange::of_id(&number.to_string())).chain(beside);
        let sleepers: Vec<_> =
            concerned.into_iter().chain(others).map(|range| Sleeper::new(&shared, range)).collect();
        append(&shared, page(1, "busy"));
        let woken: Vec<_> = (0..sleepers.len()).filter(|&number| sleepers[number].was_woken()).collect();
        assert_eq!(woken, [0, 1, 2, 3, 4]);
        drop(sleepers);
        assert!(!shared.has_listeners());
    }

    #[test]
    fn an_idle_watcher_keeps_up_with_the_tail_but_never_passes_its_own_change() {
        let shared = started_tail();
        let mut idle = Sleeper::new(&shared, HashRange::of_id("idle"));
        (1..=100).for_each(|position| append(&shared, page(position, "busy")));
        assert_eq!((idle.was_woken(), idle.position()), (false, 100));
        for (position, id) in [(101, "busy"), (102, "idle"), (103, "busy"), (104, "idle")] {
            append(&shared, page(position, id));
        }
        assert_eq!((idle.was_woken(), idle.position()), (true, 101));
        append(&shared, page(105, "busy"));
        assert_eq!(idle.position(), 101);
    }

    #[test]
    fn an_idle_watcher_passes_neither_a_gap_in_the_tail_nor_the_start_of_a_recording() {
        for is_gap in [true, false] {
            let shared = started_tail();
            let mut idle = Sleeper::new(&shared, HashRange::of_id("idle"));
            append(&shared, page(5, "busy"));
            if is_gap {
                shared.restart(None);
                shared.restart(Some(ChangeBuffer::new(9, Instant::now())));
            } else {
                append(&shared, ChangePage { started: BTreeMap::from([(1, 7)]), ..page(9, "busy") });
            }
            append(&shared, page(10, "busy"));
            assert_eq!((idle.was_woken(), idle.position()), (true, 5));
        }
    }
}
