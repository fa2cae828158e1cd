//! Counts the reserved memory of a router or node, and divides it among callers.
//!
//! If requests simply took memory until it ran out, one caller's large downloads would stop everybody's small reads. So
//! callers wait in turns, one request at a time, and each has a **share** of half the budget. A **light** caller, which
//! holds at most 1/16, need not wait for its turn. A **credit** is the memory for a node's reply: see `memory.rs`.
//!
//! A reservation cannot be taken back, so each kind of request stops at its own level and leaves the rest to others:
//!
//! | Request | Its caller may hold | All callers may hold |
//! |---|---|---|
//! | A credit that may not be needed | | 1/8, or 1/4 if the credit is modest |
//! | A new one, in its turn | 1/2 | 3/4 |
//! | A small one, at once | 5/8 | 7/8 |
//! | One that has started and needs more, at once | 1/2 while others wait | 7/8 |
//! | A light caller's, at once | 1/16 | all |
//!
//! A request that is larger than 5/8 of the budget counts as that much. So it runs without another large one.
//!
//! Requests that wait while they hold memory could wait for each other. So what they hold before their turn, such as a
//! body that is still arriving, is **early** memory: a further eighth, which the levels do not count.
//!
//! Anybody can have many accounts, so **end users** also have a joint limit, which leaves a quarter to the tokens of
//! applications. An application waits behind at most one end user. While it waits, end users leave free the room that
//! it needs.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use super::{Amount, Limit, SMALL_BYTES_MAX};
use crate::load::caller::is_end_user;

/// A credit that serves most pages, and that many requests can have at once.
const MODEST_CREDIT_BYTES: usize = 256 << 10;
const WAIT_MAX: Duration = Duration::from_secs(5);
/// A refusal shows for this long that memory is wanted.
const WANTED_FOR: Duration = Duration::from_secs(2);

/// When a request stops waiting for memory. A write that started just before its deadline would end as unknown.
pub fn wait_until(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + (deadline.saturating_duration_since(now) / 2).min(WAIT_MAX)
}

fn is_recent(refusal: Option<Instant>) -> bool {
    refusal.is_some_and(|at| at.elapsed() < WANTED_FOR)
}

/// On what terms a reservation grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The request has started. It cannot wait, so it is refused if there is no room.
    Growth,
    /// The memory is in use already, as for the response to a write that was applied.
    Always,
}

/// The kind of request, which decides how much of the budget it may fill.
#[derive(Clone, Copy)]
enum Terms {
    /// A credit that may not be needed. It may fill this many eighths.
    Spare { eighths: usize },
    /// A request that holds nothing yet. It has its turn if no other request must be served first.
    New { has_turn: bool },
    /// A request that has started.
    Growth,
}

/// Why there is no room.
#[derive(Clone, Copy)]
struct Obstacle {
    limit: Limit,
    /// Other callers could still get some.
    is_own_share: bool,
    /// All that the caller would hold.
    wanted: Amount,
}

/// The memory of a router or a node.
pub struct MemoryBudget {
    max: Amount,
    /// The most that one reservation counts.
    largest: Amount,
    /// See [`Self::priority`].
    priority_of_applications: Semaphore,
    priority_of_end_users: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    total: Amount,
    /// The part of it that end users hold.
    end_users: Amount,
    /// Only those that hold something or wait.
    callers: HashMap<u64, Caller>,
    /// The callers that wait.
    turns: VecDeque<u64>,
    /// The caller whose turn it is waits for others to release memory.
    is_blocked: bool,
    /// The memory that the blocked caller waits for, if that holds up an application's request. Otherwise 0.
    kept_for_application: usize,
    /// The last refusal for lack of room for anybody.
    refused_at: Option<Instant>,
    /// The last such refusal of a caller that wanted no more than its share.
    crowded_out_at: Option<Instant>,
    /// The last refusal of early memory.
    early_refused_at: Option<Instant>,
    last_number: u64,
}

#[derive(Default)]
struct Caller {
    held: Amount,
    /// By their numbers, which is the order of their arrival. A request with priority has 0.
    waiting: BTreeMap<u64, Waiter>,
    refused_at: Option<Instant>,
}

struct Waiter {
    amount: Amount,
    wake: oneshot::Sender<()>,
}

impl State {
    fn replace(&mut self, caller: u64, old: Amount, new: Amount) {
        self.total = self.total - old + new;
        if is_end_user(caller) {
            self.end_users = self.end_users - old + new;
        }
        let own = self.callers.entry(caller).or_default();
        own.held = own.held - old + new;
        if own.held == Amount::default() && own.waiting.is_empty() {
            self.callers.remove(&caller);
        }
    }

    /// Gives `caller` its next turn, and returns the position. All end users together get only one turn between two of
    /// applications.
    fn line_up(&mut self, caller: u64) -> usize {
        let mut position = self.turns.len();
        if !is_end_user(caller) {
            let last_application = self.turns.iter().rposition(|&other| !is_end_user(other));
            position = position.min(last_application.map_or(1, |last| last + 2));
        }
        self.turns.insert(position, caller);
        position
    }

    /// Moves `caller` to the front, but an end user not ahead of the first application.
    fn put_first(&mut self, caller: u64) {
        self.turns.retain(|&other| other != caller);
        let application = self.turns.iter().position(|&other| !is_end_user(other));
        let position = application.filter(|_| is_end_user(caller)).map_or(0, |first| first + 1);
        self.turns.insert(position, caller);
    }

    /// Whether `own` has some of what `part` selects, and at least as much as the average caller.
    fn is_above_mean(&self, own: &Caller, part: impl Fn(Amount) -> usize) -> bool {
        part(own.held) > 0 && part(own.held).saturating_mul(self.callers.len()) >= part(self.total)
    }
}

impl MemoryBudget {
    pub fn new(max: Amount) -> Arc<Self> {
        let max = Amount { early: (max.memory / 8).min(max.bodies / 2), ..max };
        let largest = Amount { memory: max.memory / 8 * 5, ..max.zip(max, |max, _| max - max / 4) };
        Arc::new(Self {
            max,
            largest,
            priority_of_applications: Semaphore::new(1),
            priority_of_end_users: Semaphore::new(1),
            state: Mutex::default(),
        })
    }

    pub fn max(&self) -> Amount {
        self.max
    }

    /// Its `memory` includes the early memory.
    pub fn reserved(&self) -> Amount {
        let total = self.state.lock().total;
        total + Amount::memory(total.early)
    }

    /// The fraction of `limit` that is in use.
    pub fn used_ratio(&self, limit: Limit) -> f64 {
        self.reserved().of(limit) as f64 / self.max.of(limit) as f64
    }

    /// The most memory that one reservation counts. What can grow without a small limit of its own must stop there.
    pub fn largest_bytes(&self) -> usize {
        self.largest.memory
    }

    /// An empty reservation.
    pub fn reservation(self: &Arc<Self>, caller: u64) -> Reservation {
        Reservation { budget: Arc::clone(self), caller, counted: Amount::default() }
    }

    /// Waits for room, in turn with other callers. The request must hold only early memory, or requests could wait
    /// for each other.
    ///
    /// # Errors
    /// The limit that still leaves no room at `until`.
    pub async fn reserve(
        self: &Arc<Self>,
        caller: u64,
        amount: Amount,
        until: Instant,
    ) -> Result<Reservation, Limit> {
        self.wait_for_room(caller, amount, until, None).await
    }

    /// The right to go first, for a request that has had its turn and found that it needs more. Otherwise such requests
    /// could take each other's room for ever. One end user and one application can have it at a time.
    pub(super) fn priority(&self, caller: u64) -> Option<SemaphorePermit<'_>> {
        let own =
            if is_end_user(caller) { &self.priority_of_end_users } else { &self.priority_of_applications };
        own.try_acquire().ok()
    }

    pub(super) async fn wait_for_room(
        self: &Arc<Self>,
        caller: u64,
        amount: Amount,
        until: Instant,
        priority: Option<SemaphorePermit<'_>>,
    ) -> Result<Reservation, Limit> {
        let amount = amount.zip(self.largest, usize::min);
        let (wake, woken) = oneshot::channel();
        let (obstacle, mut queued) = {
            let mut state = self.state.lock();
            let is_first = state.callers.get(&caller).is_none_or(|own| own.waiting.is_empty());
            let terms = Terms::New { has_turn: is_first && !state.is_blocked };
            let Err(obstacle) = self.check(&state, caller, Amount::default(), amount, terms) else {
                state.replace(caller, Amount::default(), amount);
                return Ok(Reservation { budget: Arc::clone(self), caller, counted: amount });
            };
            state.last_number += 1;
            let number = if priority.is_some() { 0 } else { state.last_number };
            state.callers.entry(caller).or_default().waiting.insert(number, Waiter { amount, wake });
            if priority.is_some() {
                state.put_first(caller);
            } else if is_first {
                state.line_up(caller);
            }
            self.admit_waiting(&mut state);
            (obstacle, Queued { reservation: self.reservation(caller), number, amount })
        };
        if timeout_at(until, woken).await.is_err() {
            self.note_refusal(&mut self.state.lock(), caller, obstacle);
            return Err(obstacle.limit);
        }
        let counted = std::mem::take(&mut queued.amount);
        Ok(Reservation { budget: Arc::clone(self), caller, counted })
    }

    /// Whether requests lack memory that `caller` holds. Its transfers that do not move on must then end.
    pub fn is_wanted_from(&self, caller: u64) -> bool {
        let state = self.state.lock();
        let bytes = |held: Amount| held.memory + held.early;
        let Some(own) = state.callers.get(&caller).filter(|own| bytes(own.held) > 0) else { return false };
        (!own.waiting.is_empty() && !state.is_blocked)
            || is_recent(own.refused_at)
            || (state.is_above_mean(own, bytes) && (state.is_blocked || is_recent(state.refused_at)))
            || (state.is_above_mean(own, |held| held.early) && is_recent(state.early_refused_at))
    }

    /// Whether an application waits for memory that end users hold, and `caller` is one of the heavier of them. Its slow
    /// transfers must then end.
    pub fn holds_up_application(&self, caller: u64) -> bool {
        let state = self.state.lock();
        is_end_user(caller)
            && self.takes_kept_room(&state, state.end_users)
            && state.callers.get(&caller).is_some_and(|own| state.is_above_mean(own, |held| held.memory))
    }

    fn takes_kept_room(&self, state: &State, end_users: Amount) -> bool {
        state.kept_for_application > 0
            && end_users.memory + state.kept_for_application > self.max.memory / 8 * 6
    }

    /// End users together may hold the largest request and a sixteenth of the limit. Light ones get another sixteenth.
    fn exceeds_joint_limit(&self, limit: Limit, end_users: Amount, own: Amount) -> bool {
        let sixteenth = self.max.of(limit) / 16;
        end_users.of(limit)
            > self.largest.of(limit) + if own.of(limit) <= sixteenth { 2 * sixteenth } else { sixteenth }
    }

    /// A request that is larger than a share can run if its caller holds little else.
    fn has_share(&self, own: Amount, request: Amount) -> bool {
        let eighth = self.max.memory / 8;
        own.memory <= 4 * eighth || own.memory - request.memory <= eighth
    }

    /// Whether `caller` holds more than its share while another lacks room within its own. Its slow transfers must then
    /// end too. One who wants more than a share does not count, or two large downloads would end each other in turn.
    pub fn is_crowding_out(&self, caller: u64) -> bool {
        let state = self.state.lock();
        let waits_within_share = |other: &Caller| {
            other
                .waiting
                .first_key_value()
                .is_some_and(|(_, first)| !self.exceeds_share(other.held + first.amount))
        };
        state.callers.get(&caller).is_some_and(|own| self.exceeds_share(own.held))
            && (is_recent(state.crowded_out_at)
                || state.turns.iter().filter_map(|other| state.callers.get(other)).any(waits_within_share))
    }

    fn exceeds_share(&self, held: Amount) -> bool {
        [Limit::Memory, Limit::Replies].into_iter().any(|limit| held.of(limit) > self.max.of(limit) / 2)
    }

    fn note_refusal(&self, state: &mut State, caller: u64, obstacle: Obstacle) {
        let now = Some(Instant::now());
        if obstacle.limit == Limit::Early {
            state.early_refused_at = now;
            return;
        }
        if let Some(own) = state.callers.get_mut(&caller).filter(|_| obstacle.is_own_share) {
            own.refused_at = now;
            return;
        }
        state.refused_at = now;
        if !self.exceeds_share(obstacle.wanted) {
            state.crowded_out_at = now;
        }
    }

    /// Whether a reservation of `caller` may change from `old` to `new`.
    fn check(
        &self,
        state: &State,
        caller: u64,
        old: Amount,
        new: Amount,
        terms: Terms,
    ) -> Result<(), Obstacle> {
        let own = state.callers.get(&caller).map_or(Amount::default(), |own| own.held) - old + new;
        let total = state.total - old + new;
        let end_users = is_end_user(caller).then(|| state.end_users - old + new);
        let are_over = |limit| end_users.is_some_and(|held| self.exceeds_joint_limit(limit, held, own));
        for limit in [Limit::Bodies, Limit::Replies, Limit::Events, Limit::Early] {
            let (max, total) = (self.max.of(limit), total.of(limit));
            // Light callers together may pass these limits by an eighth.
            let is_light = own.of(limit) <= max / 16 && total.saturating_sub(max) <= max / 8;
            if new.of(limit) > old.of(limit) && ((total > max && !is_light) || are_over(limit)) {
                return Err(Obstacle { limit, is_own_share: false, wanted: own });
            }
        }
        if new.memory <= old.memory {
            return Ok(());
        }
        // These are the levels in the table at the top of this file.
        let eighth = self.max.memory / 8;
        let is_light = own.memory <= eighth / 2 && total.memory <= self.max.memory;
        let is_small = new.memory <= eighth / 16 && own.memory <= 5 * eighth;
        let has_share = self.has_share(own, new);
        let fits = match terms {
            Terms::Spare { eighths } => {
                state.turns.is_empty()
                    && total.memory <= eighths * eighth
                    && total.replies <= self.max.replies / 2
            }
            Terms::Growth => is_light || (total.memory <= 7 * eighth && (has_share || !state.is_blocked)),
            Terms::New { has_turn } => {
                is_light
                    || (is_small && total.memory <= 7 * eighth)
                    || (has_turn && has_share && total.memory <= 6 * eighth)
            }
        };
        let fits = match end_users {
            Some(held) => {
                let has_turn = matches!(terms, Terms::New { has_turn: true });
                fits && !are_over(Limit::Memory) && (has_turn || !self.takes_kept_room(state, held))
            }
            None => {
                let is_in_own_quarter = state.end_users.memory > 4 * eighth
                    && total.memory - state.end_users.memory <= 2 * eighth;
                fits || (is_in_own_quarter && !matches!(terms, Terms::Spare { .. }))
            }
        };
        let is_own_share = matches!(terms, Terms::New { .. }) && !has_share;
        if fits { Ok(()) } else { Err(Obstacle { limit: Limit::Memory, is_own_share, wanted: own }) }
    }

    /// Callers take turns, one request at a time. Only one that has its share is passed over, so that a large request
    /// is not passed for ever.
    fn admit_waiting(&self, state: &mut State) {
        let waits_with_share = |own: &Caller| {
            own.waiting
                .first_key_value()
                .is_some_and(|(_, first)| self.has_share(own.held + first.amount, first.amount))
        };
        let mut position = 0;
        (state.is_blocked, state.kept_for_application) = (false, 0);
        while let Some(&caller) = state.turns.get(position) {
            let first = state.callers.get(&caller).and_then(|own| own.waiting.first_key_value());
            let Some(amount) = first.map(|(_, waiter)| waiter.amount) else {
                unreachable!("caller {caller} has a turn, but does not wait");
            };
            match self.check(state, caller, Amount::default(), amount, Terms::New { has_turn: true }) {
                Err(Obstacle { is_own_share: true, .. }) => position += 1,
                Err(Obstacle { is_own_share: false, .. }) => {
                    let mut applications =
                        state.turns.iter().skip(position).filter(|&&other| !is_end_user(other));
                    if applications.any(|other| state.callers.get(other).is_some_and(waits_with_share)) {
                        state.kept_for_application = amount.memory;
                    }
                    state.is_blocked = true;
                    return;
                }
                Ok(()) => {
                    state.turns.remove(position);
                    let waiting = &mut state.callers.entry(caller).or_default().waiting;
                    // If it has just given up, its `Queued` releases the memory.
                    let _ = waiting.pop_first().map(|(_, waiter)| waiter.wake.send(()));
                    if !waiting.is_empty() {
                        position = position.min(state.line_up(caller));
                    }
                    state.replace(caller, Amount::default(), amount);
                }
            }
        }
    }
}

/// A place in the queue, and then the memory that it was given, until that is taken out.
struct Queued {
    reservation: Reservation,
    number: u64,
    amount: Amount,
}

impl Drop for Queued {
    fn drop(&mut self) {
        let Reservation { budget, caller, counted } = &mut self.reservation;
        let mut state = budget.state.lock();
        let own = state.callers.get_mut(caller);
        let Some(own) = own.filter(|own| own.waiting.contains_key(&self.number)) else {
            // It has been admitted. Dropping the reservation releases whatever was not taken out.
            *counted = self.amount;
            return;
        };
        own.waiting.remove(&self.number);
        if own.waiting.is_empty() {
            state.turns.retain(|other| other != caller);
            state.replace(*caller, Amount::default(), Amount::default());
        }
        budget.admit_waiting(&mut state);
    }
}

/// Memory that is reserved until this is dropped.
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    caller: u64,
    counted: Amount,
}

impl Reservation {
    pub fn has_memory(&self) -> bool {
        self.counted.memory > 0
    }

    pub(super) fn counted(&self) -> Amount {
        self.counted
    }

    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.budget
    }

    pub fn caller(&self) -> u64 {
        self.caller
    }

    /// Changes to `amount`. It can always shrink.
    ///
    /// # Errors
    /// The limit that leaves no room. The reservation is then as it was.
    pub fn resize(&mut self, amount: Amount, rule: Rule) -> Result<(), Limit> {
        match rule {
            Rule::Growth => self.change(amount, Some(Terms::Growth)),
            Rule::Always => self.change(amount, None),
        }
    }

    /// [`Self::resize`] by [`Rule::Always`].
    pub fn set(&mut self, amount: Amount) {
        let changed = self.change(amount, None);
        debug_assert!(changed.is_ok(), "a change without terms was refused");
    }

    /// Takes credit for a reply of up to `expected` bytes besides `held`, as far as memory is plentiful. Returns the bytes.
    pub fn spare(&mut self, held: Amount, expected: usize) -> usize {
        let mut takes = |bytes: usize, terms: Terms| {
            bytes > SMALL_BYTES_MAX && self.change(held + Amount::spare(bytes), Some(terms)).is_ok()
        };
        if takes(expected, Terms::Spare { eighths: 1 }) {
            return expected;
        }
        let modest = expected.min(MODEST_CREDIT_BYTES);
        if takes(modest, Terms::Spare { eighths: 2 }) { modest } else { 0 }
    }

    /// Without `terms` it cannot fail.
    fn change(&mut self, amount: Amount, terms: Option<Terms>) -> Result<(), Limit> {
        let budget = &*self.budget;
        let old = self.counted;
        let new = amount.zip(budget.largest, usize::min);
        if new == old {
            return Ok(());
        }
        let mut state = budget.state.lock();
        if let Some(terms) = terms
            && let Err(obstacle) = budget.check(&state, self.caller, old, new, terms)
        {
            if !matches!(terms, Terms::Spare { .. }) {
                budget.note_refusal(&mut state, self.caller, obstacle);
            }
            return Err(obstacle.limit);
        }
        state.replace(self.caller, old, new);
        self.counted = new;
        budget.admit_waiting(&mut state);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(Amount::default());
    }
}
