//! The memory for one data request and its reply (I8). [`borough_net::load::memory`] explains credits.
//!
//! A read is tried within the memory that is at hand. If its result is larger, it stops early, drops what it has, and
//! is repeated once that much is reserved: by this node, and before that by the caller.

use borough_net::load::memory::{
    Amount, Limit, Reservation, Rule, SMALL_BYTES_MAX, decoded_bytes, wait_until,
};
use borough_proto::wire::data_request::Op;
use borough_proto::wire::{self, Fault, FaultCode};
use prost::Message as _;
use tokio::time::Instant;

use crate::node::Node;

/// Who has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    ThisProcess,
    Network,
}

/// The memory that one request and its reply may use.
pub(super) struct RequestMemory<'a> {
    node: &'a Node,
    pub caller: u64,
    /// The largest reply that the caller takes.
    credit: usize,
    /// Whether the router in this process has reserved the request and its credit for the node too.
    is_covered: bool,
    request_bytes: usize,
    reservation: Option<Reservation>,
}

/// A reply that holds its memory until it is sent.
pub(super) struct Outgoing {
    pub reply: wire::DataReply,
    pub bytes: usize,
    pub memory: Option<Reservation>,
}

/// The result of a read within a limit.
pub(super) struct Attempt<T> {
    pub result: T,
    pub bytes: usize,
    /// Set if the limit has ended the read early.
    pub cut: Option<Cut>,
}

/// How far a read came before it reached its limit.
pub(super) struct Cut {
    /// The items that were read.
    pub items: usize,
    /// The items that were asked for.
    pub wanted: usize,
}

impl Cut {
    /// The likely size of all wanted items, with a quarter to spare, if those so far take `bytes`.
    fn extrapolate(&self, bytes: usize) -> usize {
        let all = (bytes / self.items.max(1)).saturating_mul(self.wanted);
        all.saturating_add(all / 4)
    }
}

fn refused(limit: Limit) -> Fault {
    Fault::new(FaultCode::Busy, limit.to_string())
}

impl<'a> RequestMemory<'a> {
    pub fn new(node: &'a Node, request: &wire::DataRequest, origin: Origin) -> Self {
        let credit = request.reply_bytes_max.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        Self {
            node,
            caller: request.caller,
            credit: credit.unwrap_or(usize::MAX).max(SMALL_BYTES_MAX),
            is_covered: origin == Origin::ThisProcess && credit.is_some(),
            request_bytes: 0,
            reservation: None,
        }
    }

    fn reservation(&mut self) -> &mut Reservation {
        self.reservation.get_or_insert_with(|| self.node.admission.memory.reservation(self.caller))
    }

    /// Counts a request that has arrived. It cannot wait, because it takes its memory already.
    pub fn receive(&mut self, request: &wire::DataRequest) -> Result<(), Fault> {
        let bytes = if self.is_covered { 0 } else { decoded_bytes(request) };
        if bytes <= SMALL_BYTES_MAX {
            return Ok(());
        }
        // The coordinator of a step has been admitted, and locks wait for it.
        let rule = if matches!(request.op, Some(Op::Steps(_))) { Rule::Always } else { Rule::Growth };
        self.reservation().resize(Amount::reply(bytes), rule).map_err(refused)?;
        self.request_bytes = bytes;
        Ok(())
    }

    /// The limit for a read that is tried without a reservation, and is dropped at once unless it [`fits`](Self::fits).
    pub fn credit(&self) -> usize {
        self.credit
    }

    /// Reserves memory for a reply of this size, if that needs no wait.
    pub fn fits(&mut self, bytes: usize) -> bool {
        let amount = Amount::reply(self.request_bytes + bytes);
        bytes <= SMALL_BYTES_MAX
            || (bytes <= self.credit
                && (self.is_covered || self.reservation().resize(amount, Rule::Growth).is_ok()))
    }

    /// Reserves memory for a reply of this size.
    pub async fn require(&mut self, bytes: usize, deadline: Instant) -> Result<(), Fault> {
        if bytes > self.credit {
            return Err(Fault::needs_credit(bytes));
        }
        if bytes <= SMALL_BYTES_MAX || self.is_covered || self.request_bytes > 0 {
            return if self.fits(bytes) { Ok(()) } else { Err(refused(Limit::Memory)) };
        }
        self.reservation = None;
        let reserving =
            self.node.admission.memory.reserve(self.caller, Amount::reply(bytes), wait_until(deadline));
        self.reservation = Some(Box::pin(reserving).await.map_err(refused)?);
        Ok(())
    }

    /// Runs `read` with a limit on its bytes, until its result fits. It hardly ever exceeds `expected`.
    pub async fn fill<T, F>(
        &mut self,
        expected: usize,
        deadline: Instant,
        mut read: impl FnMut(usize) -> F,
    ) -> Result<T, Fault>
    where
        F: Future<Output = Result<Attempt<T>, Fault>>,
    {
        let mut limit = self.first_limit(expected);
        let mut needs = 0;
        loop {
            if needs > limit {
                // A guess must not send a reply back that the credit may well cover.
                limit = if limit < self.credit { needs.min(self.credit) } else { needs };
                self.require(limit, deadline).await?;
            }
            let Attempt { result, bytes, cut } = read(limit).await?;
            needs = match cut {
                None if bytes <= limit => return Ok(result),
                None => bytes,
                Some(cut) => {
                    let guess = cut.extrapolate(bytes).max(2 * limit).min(expected);
                    // The limit must rise even if `expected` was too low, or this would never end.
                    guess.max(bytes).max(limit + 1)
                }
            };
        }
    }

    /// As much of `expected` as a read can have without waiting for memory.
    fn first_limit(&mut self, expected: usize) -> usize {
        if self.is_covered {
            return self.credit;
        }
        let wanted = expected.min(self.credit);
        if wanted <= SMALL_BYTES_MAX {
            return SMALL_BYTES_MAX;
        }
        let held = Amount::reply(self.request_bytes);
        let spare: usize = self.reservation().spare(held, wanted);
        spare.max(SMALL_BYTES_MAX)
    }

    /// Keeps as much as `reply` takes.
    pub fn send(mut self, reply: wire::DataReply) -> Outgoing {
        let bytes = reply.encoded_len();
        if !self.is_covered && (bytes > SMALL_BYTES_MAX || self.reservation.is_some()) {
            self.reservation().set(Amount::reply(bytes));
        }
        Outgoing { reply, bytes, memory: self.reservation.filter(Reservation::has_memory) }
    }
}
