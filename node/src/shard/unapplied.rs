//! Bounds the work that callers have logged in a shard and that its leader has not applied yet (I8).
//!
//! The log is applied in order, so a write can pass another only before it is logged. An entry is charged with its
//! estimated cost (`cost.rs`), and is admitted while its caller and the shard are below their limits, whatever it costs
//! itself. The others wait here, and their callers take turns.
//!
//! Cheap and costly entries have a **lane** each, with separate limits. So a small write waits for no queue of large ones,
//! even among callers that share a name.
//!
//! A new leader has no charges for the entries that it inherits, so they count as filling the costly lane.
//!
//! Only apply is needed to end a charge, and apply waits for no lock. Waiting here therefore cannot deadlock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Shard;

/// The cost that one caller may have in a lane. It is a few tenths of a second, and has room for an import on 400
/// connections.
pub(super) const CALLER_MAX: usize = 256 << 20;
/// The same for all callers together.
pub(super) const SHARD_MAX: usize = 2 * CALLER_MAX;
/// The highest cost in the cheap lane.
pub(super) const CHEAP_MAX: usize = 1 << 20;
/// A caller whose writes have all given up keeps its turn for their resends, unless more callers than this have one.
const TURNS_KEPT_MAX: usize = 1024;

/// The charges of one replica.
#[derive(Default)]
pub(crate) struct Unapplied(Mutex<State>);

#[derive(Default)]
struct State {
    cheap: Lane,
    costly: Lane,
    last_number: u64,
}

impl State {
    fn lane(&mut self, cost: usize) -> &mut Lane {
        if cost <= CHEAP_MAX { &mut self.cheap } else { &mut self.costly }
    }
}

#[derive(Default)]
struct Lane {
    /// The cost of the admitted entries: in all, and of each caller that has any.
    total: usize,
    admitted: BTreeMap<u64, usize>,
    /// For each caller in `turns`, its entries by their numbers. None of them has room.
    waiting: BTreeMap<u64, BTreeMap<u64, Waiter>>,
    turns: VecDeque<u64>,
}

struct Waiter {
    cost: usize,
    wake: oneshot::Sender<()>,
}

impl Lane {
    fn take_room(&mut self, caller: u64, cost: usize) -> bool {
        if self.total >= SHARD_MAX {
            return false;
        }
        let own = self.admitted.entry(caller).or_default();
        if *own >= CALLER_MAX {
            return false;
        }
        *own += cost;
        self.total += cost;
        true
    }

    /// Returns what to wait for, unless the entry is admitted at once.
    fn enter(&mut self, caller: u64, number: u64, cost: usize) -> Option<oneshot::Receiver<()>> {
        if self.take_room(caller, cost) {
            return None;
        }
        if !self.waiting.contains_key(&caller) {
            self.turns.push_back(caller);
        }
        let (wake, woken) = oneshot::channel();
        self.waiting.entry(caller).or_default().insert(number, Waiter { cost, wake });
        Some(woken)
    }

    fn leave(&mut self, caller: u64, number: u64, cost: usize) {
        if let Some(queue) = self.waiting.get_mut(&caller)
            && queue.remove(&number).is_some()
        {
            if queue.is_empty() && self.turns.len() > TURNS_KEPT_MAX {
                self.waiting.remove(&caller);
                self.turns.retain(|&other| other != caller);
            }
            return;
        }
        let own = self.admitted.remove(&caller).unwrap_or(0);
        assert!(own >= cost, "caller {caller} releases a cost of {cost}, but has {own}");
        if own > cost {
            self.admitted.insert(caller, own - cost);
        }
        self.total -= cost;
        // This caller has just been served.
        if self.turns.front() == Some(&caller) {
            self.turns.rotate_left(1);
        }
        self.admit_waiting();
    }

    /// In its turn, a caller gets all the room that it may have.
    fn admit_waiting(&mut self) {
        let mut callers = self.turns.len();
        while callers > 0
            && self.total < SHARD_MAX
            && let Some(caller) = self.turns.pop_front()
        {
            callers -= 1;
            let mut queue = self.waiting.remove(&caller).unwrap_or_default();
            while let Some(first) = queue.first_entry()
                && self.take_room(caller, first.get().cost)
            {
                // Its charge may be about to be dropped, which gives the room back.
                let _ = first.remove().wake.send(());
            }
            if !queue.is_empty() {
                self.waiting.insert(caller, queue);
                self.turns.push_back(caller);
            }
        }
    }
}

impl Unapplied {
    /// Admits an entry, or queues it. A cost above the shard's limit has the same effect as that limit.
    pub(crate) fn charge(self: &Arc<Self>, caller: u64, cost: usize) -> Charge {
        let cost = cost.clamp(1, SHARD_MAX);
        let mut state = self.0.lock();
        state.last_number += 1;
        let number = state.last_number;
        let woken = state.lane(cost).enter(caller, number, cost);
        Charge { owner: Arc::clone(self), caller, number, cost, woken }
    }
}

impl Shard {
    /// Whether an entry of `cost` has to wait until those of earlier leaders are applied.
    pub(crate) fn is_behind_inherited(&self, cost: usize) -> bool {
        cost > CHEAP_MAX && self.is_inherited(self.group.state.applied() + 1)
    }

    pub(crate) async fn inherited_applied(&self) {
        let mut applied = self.group.state.applied_index();
        // The sender lives as long as the replica.
        let _ = applied.wait_for(|&applied| !self.is_inherited(applied + 1)).await;
    }

    /// A leader's log ends with an entry of its own term.
    fn is_inherited(&self, index: u64) -> bool {
        let log = self.group.state.log();
        log.term_of(index).zip(log.last()).is_some_and(|(term, (own_term, _))| term < own_term)
    }
}

/// An entry's place in the queue, and then its room. Dropping it frees either.
pub(crate) struct Charge {
    owner: Arc<Unapplied>,
    caller: u64,
    number: u64,
    cost: usize,
    woken: Option<oneshot::Receiver<()>>,
}

impl Charge {
    /// Whether the entry was admitted at once, or [`Self::admitted`] has returned.
    pub(crate) fn is_admitted(&self) -> bool {
        self.woken.is_none()
    }

    /// Waits until the entry may be logged.
    pub(crate) async fn admitted(&mut self) {
        if let Some(woken) = &mut self.woken {
            // The sender stays in the queue until it is used.
            let _ = woken.await;
            self.woken = None;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.owner.0.lock().lane(self.cost).leave(self.caller, self.number, self.cost);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const EVE: u64 = 1;
    const BOB: u64 = 2;
    const ANN: u64 = 3;

    fn has_room(charge: &mut Charge) -> bool {
        charge.admitted().now_or_never().is_some()
    }

    #[test]
    fn a_caller_gets_half_of_a_lane_and_the_shard_is_bounded_too() {
        for cost in [CHEAP_MAX, 2 * CHEAP_MAX] {
            let unapplied = Arc::new(Unapplied::default());
            let fill = |caller: u64| -> Vec<Charge> {
                let charges = std::iter::repeat_with(|| unapplied.charge(caller, cost));
                charges.take_while(Charge::is_admitted).collect()
            };
            let held = [EVE, BOB, ANN].map(fill);
            assert_eq!(held.each_ref().map(Vec::len), [CALLER_MAX / cost, CALLER_MAX / cost, 0]);
            drop(held);
            let mut state = unapplied.0.lock();
            let lane = state.lane(cost);
            assert_eq!((lane.total, lane.admitted.len(), lane.waiting.len(), lane.turns.len()), (0, 0, 0, 0));
        }
    }

    #[test]
    fn any_entry_runs_alone_and_lighter_ones_pass_its_callers_queue() {
        let unapplied = Arc::new(Unapplied::default());
        let [first, mut second, mut third] = [EVE; 3].map(|caller| unapplied.charge(caller, usize::MAX));
        assert!(first.is_admitted() && !has_room(&mut second));
        assert!(unapplied.charge(BOB, CHEAP_MAX).is_admitted());
        assert!(unapplied.charge(EVE, CHEAP_MAX).is_admitted());
        let mut medium = unapplied.charge(BOB, 2 * CHEAP_MAX);
        assert!(!has_room(&mut medium));
        drop(first);
        assert_eq!([&mut medium, &mut second, &mut third].map(has_room), [true, true, false]);
    }

    #[test]
    fn a_resend_has_the_turn_of_the_write_that_gave_up() {
        let unapplied = Arc::new(Unapplied::default());
        let [first, given_up, mut later] = [EVE, BOB, ANN].map(|caller| unapplied.charge(caller, SHARD_MAX));
        drop(given_up);
        let resent = unapplied.charge(BOB, SHARD_MAX);
        drop(first);
        assert!(!has_room(&mut later));
        // It was admitted, and leaves without having noticed.
        drop(resent);
        assert!(has_room(&mut later));
    }

    #[test]
    fn callers_that_have_left_take_bounded_memory() {
        let unapplied = Arc::new(Unapplied::default());
        let _stalled = unapplied.charge(EVE, SHARD_MAX);
        for caller in 0..2 * TURNS_KEPT_MAX as u64 {
            assert!(!unapplied.charge(caller, SHARD_MAX).is_admitted());
        }
        let state = unapplied.0.lock();
        assert_eq!((state.costly.turns.len(), state.costly.waiting.len()), (TURNS_KEPT_MAX, TURNS_KEPT_MAX));
    }
}
