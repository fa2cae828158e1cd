//! Reserves the memory of requests before they use it (I8).
//!
//! A process has one memory budget. Where a router runs inside a node, each of the two has a fixed part of it. Otherwise
//! routers that wait for each other's nodes could leave those nodes nothing. Raft, apply, the steps of transactions and
//! health checks take nothing from the budget: they have limits of their own.
//!
//! The size of a reply is known only at its node. So a router gives each call a **credit**, the bytes that it has reserved
//! for the reply. A node whose reply would be larger sends only how much it needs, and applies nothing. The router
//! reserves that much, and calls again. While memory is plentiful, the first credit is large enough.
//!
//! A route needs no code for this. The router runs each request within an [`Allowance`], and the forwarder takes the
//! credit of every call from it.

use borough_proto::limits::{DOCUMENT_BYTES_MAX, GROUPS_REPLY_BYTES_MAX, PAGE_BYTES_MAX};
use borough_proto::wire;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::op::Action;
use borough_proto::wire::subscription_call::Call;

mod allowance;
mod amount;
pub mod available;
mod budget;
#[cfg(test)]
mod tests;

pub(crate) use allowance::Credit;
pub use allowance::{Allowance, keep_at_most, scope};
pub use amount::{Amount, Limit, SMALL_BYTES_MAX};
pub use available::available;
pub use budget::{MemoryBudget, Reservation, Rule, wait_until};

/// A document of the largest size, with its key.
pub const DOCUMENT_REPLY_BYTES: usize = DOCUMENT_BYTES_MAX + (2 << 10);
/// What a page may have beyond its limit: the keys and ranks of its rows, and the last document or change.
pub const PAGE_EXCESS_BYTES: usize = 2 * DOCUMENT_REPLY_BYTES;

/// The overhead of one decoded value in an update's list: a `String` and its smallest allocation.
const LISTED_VALUE_BYTES: usize = size_of::<String>() + 8;

/// The bytes of documents after which a page with this `limit_bytes` ends.
pub fn page_bytes(limit_bytes: u32) -> usize {
    (if limit_bytes == 0 { PAGE_BYTES_MAX } else { limit_bytes.min(PAGE_BYTES_MAX) }) as usize
}

/// The operations whose documents the reply to `command` may contain.
pub fn shown_ops(command: &wire::Command) -> impl Iterator<Item = &wire::Op> {
    let ops = || command.units.iter().flat_map(|unit| &unit.ops);
    let is_single = ops().nth(1).is_none();
    ops().filter(move |op| {
        (is_single && op.shows_edited_document()) || op.has_return() || op.returns_document()
    })
}

/// The number of values in the lists of all updates.
pub(crate) fn listed_values(units: &[wire::Unit]) -> usize {
    let of_op = |op: &wire::Op| match &op.action {
        Some(Action::Update(update)) => {
            update.arrays.iter().map(|array| array.append.len() + array.remove.len()).sum()
        }
        _ => 0,
    };
    units.iter().flat_map(|unit| &unit.ops).map(of_op).sum()
}

/// The memory of one decoded copy of `request`.
pub fn decoded_bytes(request: &wire::DataRequest) -> usize {
    let values = match &request.op {
        Some(Op::Write(write)) => write.command.as_ref().map_or(0, |command| listed_values(&command.units)),
        Some(Op::Steps(steps)) => listed_values(&steps.units),
        Some(Op::Read(_) | Op::Scan(_) | Op::IndexScan(_) | Op::Subscription(_)) | None => 0,
    };
    prost::Message::encoded_len(request) + values * LISTED_VALUE_BYTES
}

/// A size that the reply to a query hardly ever exceeds.
pub fn expected_of_query(scan: &wire::IndexScan) -> usize {
    match &scan.select {
        _ if scan.count => 0,
        Some(select) if select.aggregate.is_some() => {
            page_bytes(scan.limit_bytes).clamp(PAGE_EXCESS_BYTES, GROUPS_REPLY_BYTES_MAX)
        }
        Some(_) | None => page_bytes(scan.limit_bytes) + PAGE_EXCESS_BYTES,
    }
}

/// The same for any call.
pub(crate) fn expected_bytes(op: &Op) -> usize {
    match op {
        Op::Read(read) => read.keys.len() * DOCUMENT_REPLY_BYTES,
        Op::Scan(scan) => page_bytes(scan.limit_bytes) + PAGE_EXCESS_BYTES,
        Op::IndexScan(scan) => expected_of_query(scan),
        Op::Write(write) => write.command.iter().flat_map(shown_ops).count() * DOCUMENT_REPLY_BYTES,
        Op::Subscription(wire::SubscriptionCall { call: Some(Call::Pull(pull)), .. }) => {
            pull.bytes_max.min(PAGE_BYTES_MAX.into()) as usize
        }
        Op::Subscription(_) | Op::Steps(_) => 0,
    }
}
