//! The memory of one request in a router: its body, the credit of its calls, and their replies.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Amount, Budget, Limit, Reservation, Rule, SMALL_BYTES_MAX, wait_until};

tokio::task_local! {
    static CURRENT: Arc<Allowance>;
}

/// Runs `work` so that its calls to nodes take their credit from `allowance`.
pub fn scope<F: Future>(allowance: Arc<Allowance>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(allowance, work)
}

/// Says that the running request has dropped all but this many bytes of its replies.
pub(in crate::exchange) fn keep_at_most(bytes: usize) {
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
            + Amount::reply(self.kept + self.needed)
            + Amount::spare(self.spare)
    }
}

impl Allowance {
    pub fn new(budget: &Arc<Budget>, caller: u64) -> Arc<Self> {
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

    /// See [`Budget::is_wanted_from`].
    pub fn is_wanted(&self) -> bool {
        let reservation = &self.state.lock().reservation;
        reservation.has_memory() && reservation.budget().is_wanted_from(reservation.caller())
    }

    /// Reserves memory for a body of this size, before it is read.
    ///
    /// # Errors
    /// If there is none after a short wait.
    pub async fn expect_body(&self, bytes: usize, deadline: Instant) -> Result<(), Limit> {
        if bytes <= SMALL_BYTES_MAX {
            return Ok(());
        }
        Box::pin(self.grow(|uses| uses.body = Amount::body(bytes, 0), deadline)).await
    }

    /// Counts the part of the body that has arrived.
    ///
    /// # Errors
    /// If there is no room for it.
    pub fn receive_body(&self, announced: usize, received: usize) -> Result<(), Limit> {
        self.change(|uses| uses.body = Amount::body(announced, received), Rule::Growth)
    }

    /// Reserves memory for what is made of the body or of replies.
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

    /// [`Self::change`], which waits for room unless the request holds memory already.
    async fn grow(&self, edit: impl Fn(&mut Uses), deadline: Instant) -> Result<(), Limit> {
        let until = wait_until(deadline);
        let _turn = self.turn.lock().await;
        let (mut uses, empty) = {
            let State { reservation, uses, .. } = &*self.state.lock();
            (
                *uses,
                (!reservation.has_memory()).then(|| reservation.budget().reservation(reservation.caller())),
            )
        };
        let Some(empty) = empty else { return self.change(edit, Rule::Growth) };
        edit(&mut uses);
        // The bytes of a small body are counted already.
        let amount = Amount { bodies: 0, ..uses.amount() };
        let reserved = empty.budget().reserve(empty.caller(), amount, until).await;
        let state = &mut *self.state.lock();
        let _until_it_is_counted = reserved.inspect_err(|&limit| state.shortage = Some(limit))?;
        edit(&mut state.uses);
        state.reservation.set(state.uses.amount());
        Ok(())
    }
}

/// The memory for the reply to one call, through all its attempts. Outside a router there is no limit.
pub(in crate::exchange) struct Credit {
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
        let bytes = needs_bytes.min(crate::limits::MESSAGE_BYTES_MAX as u64) as usize;
        let start = Instant::now();
        let grown = allowance.grow(|uses| uses.needed += bytes, deadline).await;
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
