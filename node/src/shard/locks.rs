//! A replica's view of transactions for everyone outside apply: locks, who waits for them, and running coordinators.
//!
//! Apply alone enforces locks. The queue here only keeps the leader from proposing entries that would be blocked, and
//! makes waiting fair: a request takes all of its documents at once, after the conflicting requests that are older or
//! already have their turn. Age counts from a call's first attempt, so it carries over to other shards and to retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::wire::Txn;
use borough_state::txn::{Event, LockSet, Table};
use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Requests that may queue for one document (I8).
pub const QUEUE_MAX: usize = 1024;

/// What a request does with its documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Changes them in one log entry. Such requests do not wait for each other, because the log orders them.
    Apply,
    /// Locks them until a transaction is resolved.
    Prepare,
}

#[derive(Default)]
pub struct Locks {
    /// Whether anything is locked or queued: all that requests check while transactions are not in use.
    in_use: AtomicBool,
    state: Mutex<State>,
    released: Notify,
    /// Transactions whose coordinator runs in this process.
    pub running: Mutex<BTreeSet<Txn>>,
    /// Committed transactions that all participants have resolved. The next entry drops their records.
    pub finished: Mutex<Vec<Txn>>,
}

/// When a request's call began, and a number that breaks ties.
type Place = (Instant, u64);

#[derive(Default)]
struct State {
    table: Table,
    /// For each document, its requests from the oldest, and whether they write it.
    queues: BTreeMap<Bytes, BTreeMap<Place, (Purpose, bool)>>,
    waiting: BTreeMap<Place, Waiter>,
    last_request: u64,
}

struct Waiter {
    purpose: Purpose,
    locks: LockSet,
    wake: oneshot::Sender<()>,
}

/// A place in the queue, held until the request's entry is applied.
pub struct Ticket<'a> {
    owner: &'a Locks,
    request: Place,
    locks: LockSet,
    granted: Option<oneshot::Receiver<()>>,
}

impl State {
    /// Without a place, the request comes after all others.
    fn is_free(&self, place: Option<Place>, purpose: Purpose, locks: &LockSet) -> bool {
        let is_ahead = |other: &Place| {
            place.is_none_or(|own| *other < own || (*other > own && !self.waiting.contains_key(other)))
        };
        locks.iter().all(|(key, &writes)| {
            !self.table.conflicts(key, writes)
                && !self.queues.get(key).into_iter().flatten().any(|(place, &(other, other_writes))| {
                    (writes || other_writes)
                        && [purpose, other].contains(&Purpose::Prepare)
                        && is_ahead(place)
                })
        })
    }

    /// Grants the requests for these documents whose turn has come.
    fn wake<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) {
        if self.waiting.is_empty() {
            return;
        }
        let queued: BTreeSet<Place> =
            keys.filter_map(|key| self.queues.get(key)).flat_map(BTreeMap::keys).copied().collect();
        for request in queued {
            if self
                .waiting
                .get(&request)
                .is_some_and(|waiter| self.is_free(Some(request), waiter.purpose, &waiter.locks))
                && let Some(waiter) = self.waiting.remove(&request)
            {
                // Its ticket may be about to be dropped.
                let _ = waiter.wake.send(());
            }
        }
    }
}

impl Locks {
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.in_use.store(state.table.lock_count() > 0 || !state.queues.is_empty(), Ordering::Release);
        result
    }

    /// Replaces the table after a start or a snapshot.
    pub(super) fn reset(&self, table: Table) {
        self.change(|state| {
            state.table = table;
            let queued: Vec<_> = state.queues.keys().cloned().collect();
            state.wake(queued.iter());
        });
        self.released.notify_waiters();
    }

    /// Call it once the batch is in the engine and the cache, so that a reader who finds no lock finds the new document.
    pub(super) fn publish(&self, events: &[Event]) {
        if events.is_empty() {
            return;
        }
        self.change(|state| {
            for event in events {
                state.table.update(event);
                if let Event::Resolved(prepared) = event {
                    state.wake(prepared.locks.keys());
                }
            }
        });
        self.released.notify_waiters();
    }

    pub fn in_use(&self) -> bool {
        self.in_use.load(Ordering::Acquire)
    }

    pub fn table(&self) -> MappedMutexGuard<'_, Table> {
        MutexGuard::map(self.state.lock(), |state| &mut state.table)
    }

    /// Whether a plain write of these documents would not have to wait.
    pub fn is_free(&self, locks: &LockSet) -> bool {
        self.state.lock().is_free(None, Purpose::Apply, locks)
    }

    /// Joins the queue for a call that `began` at that time; `None` if the queue is full.
    pub fn request(&self, began: Instant, purpose: Purpose, locks: LockSet) -> Option<Ticket<'_>> {
        self.change(|state| {
            if locks.keys().filter_map(|key| state.queues.get(key)).any(|queue| queue.len() >= QUEUE_MAX) {
                return None;
            }
            state.last_request += 1;
            let request = (began, state.last_request);
            for (key, &writes) in &locks {
                state.queues.entry(key.clone()).or_default().insert(request, (purpose, writes));
            }
            let granted = (!state.is_free(Some(request), purpose, &locks)).then(|| {
                let (wake, granted) = oneshot::channel();
                state.waiting.insert(request, Waiter { purpose, locks: locks.clone(), wake });
                granted
            });
            Some(Ticket { owner: self, request, locks, granted })
        })
    }

    /// The transactions that a read has to consider, as `select` finds them, and whether they write.
    pub fn holders(&self, select: impl FnOnce(&Table) -> Vec<(Txn, bool)>) -> Vec<(Txn, bool)> {
        if self.in_use() && !defect::has(Defect::ReadPastReservation) {
            select(&self.table())
        } else {
            Vec::new()
        }
    }

    /// Waits for the exclusive or the shared ones among `holders`, but never for a later transaction.
    pub async fn resolved(&self, holders: &[(Txn, bool)], exclusive: bool) {
        for (txn, writes) in holders {
            loop {
                let released = self.released.notified();
                if *writes != exclusive || !self.table().prepared.contains_key(txn) {
                    break;
                }
                released.await;
            }
        }
    }
}

impl Ticket<'_> {
    pub fn is_granted(&self) -> bool {
        self.granted.is_none()
    }

    /// Waits for the request's turn.
    pub async fn granted(&mut self) {
        if let Some(granted) = &mut self.granted {
            // The sender lives as long as the ticket.
            let _ = granted.await;
            self.granted = None;
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.owner.change(|state| {
            state.waiting.remove(&self.request);
            for key in self.locks.keys() {
                let Some(queue) = state.queues.get_mut(key) else { continue };
                queue.remove(&self.request);
                if queue.is_empty() {
                    state.queues.remove(key);
                }
            }
            state.wake(self.locks.keys());
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn writing(keys: &[&'static str]) -> LockSet {
        keys.iter().map(|&key| (Bytes::from(key), true)).collect()
    }

    fn has_turn(ticket: &mut Ticket<'_>) -> bool {
        ticket.granted().now_or_never().is_some()
    }

    #[test]
    fn a_waiting_prepare_is_not_overtaken() {
        let locks = Locks::default();
        let writes =
            [(); 2].map(|()| locks.request(Instant::now(), Purpose::Apply, writing(&["a"])).unwrap());
        assert!(writes.iter().all(Ticket::is_granted));
        let mut prepare = locks.request(Instant::now(), Purpose::Prepare, writing(&["a", "b"])).unwrap();
        let mut later = locks.request(Instant::now(), Purpose::Apply, writing(&["b"])).unwrap();
        assert!(!has_turn(&mut prepare) && !has_turn(&mut later));
        assert!(locks.is_free(&writing(&["c"])));
        drop(writes);
        assert!(has_turn(&mut prepare) && !has_turn(&mut later));
        drop(prepare);
        assert!(has_turn(&mut later));
        drop(later);
        assert!(!locks.in_use());
    }

    #[test]
    fn an_older_call_passes_waiters_but_not_the_holder() {
        let (locks, earlier) = (Locks::default(), Instant::now() - std::time::Duration::from_millis(1));
        let [holder, mut waiter] =
            [(); 2].map(|()| locks.request(Instant::now(), Purpose::Prepare, writing(&["a"])).unwrap());
        let mut older = locks.request(earlier, Purpose::Prepare, writing(&["a"])).unwrap();
        assert!(!has_turn(&mut older));
        drop(holder);
        assert!(has_turn(&mut older) && !has_turn(&mut waiter));
    }

    #[test]
    fn the_queue_of_a_document_is_bounded() {
        let locks = Locks::default();
        let queued: Vec<_> =
            std::iter::from_fn(|| locks.request(Instant::now(), Purpose::Prepare, writing(&["a"])))
                .take(2 * QUEUE_MAX)
                .collect();
        assert_eq!(queued.len(), QUEUE_MAX);
        assert!(locks.request(Instant::now(), Purpose::Prepare, writing(&["b"])).unwrap().is_granted());
    }
}
