//! Shares an entry's budget of work among its operations. All of this is part of data format 5.
//!
//! Only callers' operations are counted, and one that passes the budget fails its unit like any other refusal. Resolves,
//! sweeps, erasures, index builds and restores cannot be refused, so they are not counted.
//!
//! Reads have no budget, because their work ends at their deadline.

#[cfg(test)]
mod tests;

use borough_proto::data::work::Work;
use borough_proto::wire::{self, OpStatus};

use super::refusal::Refusal;
use crate::status;

/// The work that a condition and an update may do without counting. So ordinary ones succeed even after a costly item
/// of their batch.
pub(crate) const FREE_PER_OPERATION: u64 = 16 << 10;
/// The work that a write's rules may do without counting. Its indexes get as much again.
const FREE_PER_WRITE: u64 = 512 << 10;
/// The free work for each written byte. It barely covers the densest JSON, because every item of a batch gets it.
const FREE_PER_WRITTEN_BYTE: u64 = 8;

/// The work that the current entry may still do. `None` is unlimited.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkBudget(pub Option<u64>);

/// One part of an operation's work.
pub(crate) struct Share {
    pub work: Work,
    free: u64,
    left_before: Option<u64>,
}

impl WorkBudget {
    fn share(self, free: u64, is_capped: bool) -> Share {
        let up_to = |left: u64| Work::up_to(if is_capped { left.saturating_add(free) } else { u64::MAX });
        Share { work: self.0.map_or_else(Work::unlimited, up_to), free, left_before: self.0 }
    }

    /// The share of an operation's condition and update.
    pub fn for_operation(self) -> Share {
        self.share(FREE_PER_OPERATION, true)
    }

    /// The share of the rules or indexes of documents with this many bytes. A delete may overdraw the budget, so that a
    /// document can always be deleted on its own.
    pub fn for_write(self, bytes: usize, deletes: bool) -> Share {
        self.share(FREE_PER_WRITE + FREE_PER_WRITTEN_BYTE * bytes as u64, !deletes || self.0 == Some(0))
    }

    /// Deducts what `share` has spent so far. Refuses if that was too much, because the work's results then mean nothing.
    pub fn settle(&mut self, share: &Share) -> Result<(), Refusal> {
        let counted = share.work.spent().saturating_sub(share.free);
        self.0 = share.left_before.map(|left| left.saturating_sub(counted));
        if share.work.is_exhausted() { Err(over_budget()) } else { Ok(()) }
    }

    /// Deducts `amount`, first from `free`. Refuses if that was too much. Format 6.
    pub fn pay(&mut self, free: &mut u64, amount: u64) -> Result<(), Refusal> {
        let counted = amount.saturating_sub(*free);
        *free = free.saturating_sub(amount);
        let is_over = self.0.is_some_and(|left| counted > left);
        self.0 = self.0.map(|left| left.saturating_sub(counted));
        if is_over { Err(over_budget()) } else { Ok(()) }
    }
}

pub(crate) fn over_budget() -> Refusal {
    wire::OpReply { over_budget: true, ..status(OpStatus::TooMuchWork) }.into()
}
