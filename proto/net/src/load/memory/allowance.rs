//! The memory of one request in a router: its body, the credit of its calls, and their replies.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::{Amount, Limit, MemoryBudget, Reservation, Rule, SMALL_BYTES_MAX, wait_until};

tokio::task_local! {
    static CURRENT: Arc<Allowance>;
}

/// Runs `work` so that its calls to nodes take their credit from `allowance`.
pub fn scope<F: Future>(allowance: Arc<Allowance>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(allowance, work)
}

/// Says that the running request has dropped all but this many bytes of its replies.
pub fn keep_at_most(bytes: usize) {
    let _outside_routers = CURRENT.try_with(|allowance| {
        let kept = &mut allowance.state.lock().uses.kept;
        *kept = bytes.min(*kept);
    });
}

/// What one request has reserved.
pub struct Allowance {
    state: Mutex<State>,
    /// Of calls that run together, only the first can wait. The request then holds memory.
    turn: tokio::sync::Mutex<()>,
}

struct State {
    reservation: Reservation,
    uses: Uses,
    waited: Duration,
    shortage: Option<Limit>,
}

#[derive(Clone, Copy, Default)]
struct Uses {
    body: Amount,
    /// What was made of the body.
    parsed: usize,
    /// What was made of the body before the request's turn. It counts as early memory.
    parsed_early: usize,
    /// Replies that have arrived.
    kept: usize,
    /// Credit that nodes have asked for, and credit that they may not need.
    needed: usize,
    spare: usize,
}

impl Uses {
    fn amount(self) -> Amount {
        self.body
            + Amount::parsed(self.parsed)
            + Amount::early(self.parsed_early)
            + Amount::reply(self.kept + self.needed)
            + Amount::spare(self.spare)
    }
}

impl Allowance {
    pub fn new(budget: &Arc<MemoryBudget>, caller: u64) -> Arc<Self> {
        let reservation = budget.reservation(caller);
        let state = State { reservation, uses: Uses::default(), waited: Duration::ZERO, shortage: None };
        Arc::new(Self { state: Mutex::new(state), turn: tokio::sync::Mutex::default() })
    }

    /// The longest wait of one of its calls for memory.
    pub fn waited(&self) -> Duration {
        self.state.lock().waited
    }

    /// The limit that has refused it last, if any has.
    pub fn shortage(&self) -> Option<Limit> {
        self.state.lock().shortage
    }

    /// Whether its upload must end, because other requests lack the memory.
    pub fn must_give_way(&self, is_stalled: bool) -> bool {
        let reservation = &self.state.lock().reservation;
        let (budget, caller, held) = (reservation.budget(), reservation.caller(), reservation.counted());
        (is_stalled && held.memory + held.early > 0 && budget.is_wanted_from(caller))
            || (held.memory > 0 && budget.holds_up_application(caller))
    }

    /// Counts the bytes that have arrived of a body that has at most `bytes_max`. Once it is complete, the request waits
    /// for its turn.
    ///
    /// Unfinished bodies could fill the early memory, and then none of them could finish. So a body that finds it full
    /// takes its turn at once, for all that it may need.
    ///
    /// # Errors
    /// If there is no room after a short wait.
    pub async fn receive_body(
        &self,
        received: usize,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<(), Limit> {
        let arrived = |uses: &mut Uses| uses.body = Amount::arrived(received);
        if received <= SMALL_BYTES_MAX {
            return self.change(arrived, Rule::Growth);
        }
        if received < bytes_max && self.change_early(arrived) {
            return Ok(());
        }
        Box::pin(self.grow(|uses| uses.body = Amount::body(bytes_max), deadline, None)).await
    }

    /// Says how much the parsed body takes so far.
    ///
    /// # Errors
    /// If there is no room for it.
    pub fn hold_parsed(&self, bytes: usize) -> Result<(), Limit> {
        // A request with a small body must still be able to wait for the memory of its replies.
        if self.change_early(|uses| uses.parsed_early = bytes) {
            return Ok(());
        }
        self.change(|uses| (uses.parsed_early, uses.parsed) = (0, uses.parsed.max(bytes)), Rule::Growth)
    }

    /// After [`Self::hold_parsed`] has failed, and all but the body was dropped: waits for room to parse it again.
    ///
    /// # Errors
    /// If there is none after a short wait.
    pub async fn wait_to_parse(
        &self,
        body_bytes: usize,
        parsed_bytes: usize,
        deadline: Instant,
    ) -> Result<(), Limit> {
        let (budget, caller) = self.owner();
        let priority = budget.priority(caller);
        let rule = if priority.is_some() { Rule::Always } else { Rule::Growth };
        self.change(|uses| *uses = Uses { body: Amount::arrived(body_bytes), ..Uses::default() }, rule)?;
        self.state.lock().shortage = None;
        let whole = |uses: &mut Uses| (uses.body, uses.parsed) = (Amount::body(body_bytes), parsed_bytes);
        self.grow(whole, deadline, priority).await
    }

    /// Reserves memory for what is made of replies.
    ///
    /// # Errors
    /// If there is none.
    pub fn add(&self, bytes: usize) -> Result<(), Limit> {
        self.change(|uses| uses.parsed += bytes, Rule::Growth)
    }

    /// Releases all that it holds.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.uses = Uses::default();
        state.reservation.set(Amount::default());
    }

    /// Exchanges all that it holds for a response of this size.
    ///
    /// # Errors
    /// If the response needs more than the request has reserved, and `rule` does not allow that.
    pub fn respond(&self, bytes: usize, rule: Rule) -> Result<Reservation, Limit> {
        let state = &mut *self.state.lock();
        let resized = state.reservation.resize(Amount::response(bytes), rule);
        resized.inspect_err(|&limit| state.shortage = Some(limit))?;
        let empty = state.reservation.budget().reservation(state.reservation.caller());
        state.uses = Uses::default();
        Ok(std::mem::replace(&mut state.reservation, empty))
    }

    fn change(&self, edit: impl FnOnce(&mut Uses), rule: Rule) -> Result<(), Limit> {
        let state = &mut *self.state.lock();
        let mut uses = state.uses;
        edit(&mut uses);
        state.reservation.resize(uses.amount(), rule).inspect_err(|&limit| state.shortage = Some(limit))?;
        state.uses = uses;
        Ok(())
    }

    /// Makes a change to the early memory, unless that is full or the request has had its turn.
    fn change_early(&self, edit: impl FnOnce(&mut Uses)) -> bool {
        let state = &mut *self.state.lock();
        let mut uses = state.uses;
        edit(&mut uses);
        let is_changed =
            !state.reservation.has_memory() && state.reservation.resize(uses.amount(), Rule::Growth).is_ok();
        if is_changed {
            state.uses = uses;
        }
        is_changed
    }

    fn owner(&self) -> (Arc<MemoryBudget>, u64) {
        let reservation = &self.state.lock().reservation;
        (Arc::clone(reservation.budget()), reservation.caller())
    }

    /// [`Self::change`], which waits for room unless the request has had its turn.
    async fn grow(
        &self,
        edit: impl Fn(&mut Uses),
        deadline: Instant,
        priority: Option<SemaphorePermit<'_>>,
    ) -> Result<(), Limit> {
        let until = wait_until(deadline);
        let _turn = self.turn.lock().await;
        let (mut uses, held) = {
            let state = self.state.lock();
            (state.uses, state.reservation.counted())
        };
        if held.memory > 0 {
            return self.change(edit, Rule::Growth);
        }
        let counted_bodies = uses.body.bodies;
        edit(&mut uses);
        let amount =
            Amount { bodies: uses.body.bodies.saturating_sub(counted_bodies), early: 0, ..uses.amount() };
        let (budget, caller) = self.owner();
        let reserved = budget.wait_for_room(caller, amount, until, priority).await;
        let state = &mut *self.state.lock();
        let _until_it_is_counted = reserved.inspect_err(|&limit| state.shortage = Some(limit))?;
        edit(&mut state.uses);
        state.reservation.set(state.uses.amount());
        Ok(())
    }
}

/// The memory for the reply to one call, through all its attempts. Outside a router there is no limit.
pub(crate) struct Credit {
    allowance: Option<Arc<Allowance>>,
    needed: usize,
    spare: usize,
}

impl Credit {
    pub fn of_task() -> Self {
        Self { allowance: CURRENT.try_with(Arc::clone).ok(), needed: 0, spare: 0 }
    }

    /// The `reply_bytes_max` of the next attempt.
    pub fn offer(&mut self, expected: impl FnOnce() -> usize) -> Option<u64> {
        let allowance = self.allowance.as_ref()?;
        if self.needed + self.spare == 0 {
            let state = &mut *allowance.state.lock();
            self.spare = state.reservation.spare(state.uses.amount(), expected());
            state.uses.spare += self.spare;
        }
        Some((self.needed + self.spare).max(SMALL_BYTES_MAX) as u64)
    }

    /// Reserves what a node has asked for.
    pub async fn raise(&mut self, needs_bytes: u64, deadline: Instant) -> Result<(), Limit> {
        self.exchange(0, Rule::Always)?;
        let Some(allowance) = &self.allowance else { return Err(Limit::Memory) };
        let bytes = needs_bytes.min(borough_proto::limits::MESSAGE_BYTES_MAX as u64) as usize;
        let start = Instant::now();
        let grown = allowance.grow(|uses| uses.needed += bytes, deadline, None).await;
        // Calls that run together wait together.
        let waited = &mut allowance.state.lock().waited;
        *waited = start.elapsed().max(*waited);
        grown?;
        self.needed = bytes;
        Ok(())
    }

    /// Counts the reply in place of the credit.
    pub fn settle(&mut self, reply: &impl prost::Message, rule: Rule) -> Result<(), Limit> {
        if self.allowance.is_none() { Ok(()) } else { self.exchange(reply.encoded_len(), rule) }
    }

    fn exchange(&mut self, kept: usize, rule: Rule) -> Result<(), Limit> {
        let Some(allowance) = self.allowance.as_ref().filter(|_| kept + self.needed + self.spare > 0) else {
            return Ok(());
        };
        let edit = |uses: &mut Uses| {
            uses.kept += kept;
            uses.needed = uses.needed.saturating_sub(self.needed);
            uses.spare = uses.spare.saturating_sub(self.spare);
        };
        allowance.change(edit, rule)?;
        self.needed = 0;
        self.spare = 0;
        Ok(())
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        let released = self.exchange(0, Rule::Always);
        debug_assert!(released.is_ok(), "releasing a credit was refused");
    }
}
