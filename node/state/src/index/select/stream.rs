//! Reads a selection that has nothing to merge: one range in one shard. It borrows each row from the engine.

use std::ops::{Bound, ControlFlow};

use borough_node_storage::store::{KeyRange, StoreError};

use super::{Merge, Run, STEP_BYTES, Selector};
use crate::View;
use crate::apply::bytes_u64;
use crate::documents::read;

impl Selector {
    /// Its only run, unless it has several or lets shards choose others.
    pub(super) fn only_run(&self) -> Option<&Run> {
        let [run] = self.runs.as_slice() else { return None };
        (self.select.shortcut.is_none() && self.select.words.is_none()).then_some(run)
    }
}

impl Run {
    /// The part of the range that follows the row of this rank.
    fn range_after(&self, rank: &[u8], reverse: bool) -> KeyRange {
        match self.range_from(rank, reverse) {
            (low, Bound::Included(key)) if reverse => (low, Bound::Excluded(key)),
            (low, high) => (low.map(|key| [&key[..], &[0]].concat().into()), high),
        }
    }
}

impl Merge {
    /// One chunk, as for [`Self::advance`].
    pub(super) fn stream<V: View + ?Sized>(
        &mut self,
        view: &V,
        run: &Run,
        may_go_on: impl Fn(u64) -> bool,
    ) -> Result<bool, StoreError> {
        let (reverse, effort_before) = (self.selector.scan.reverse, self.effort);
        let range =
            self.last.as_ref().map_or_else(|| run.range.clone(), |rank| run.range_after(rank, reverse));
        if read::is_empty(&range) {
            return Ok(true);
        }
        let (mut taken, mut rank, mut is_complete) = (0, Vec::new(), Ok(false));
        let flow = view.visit(range, reverse, &mut |key, value| {
            taken += 1;
            is_complete = self.enter((0, view), run.rank_in(key, &mut rank), key, value);
            let goes_on = matches!(is_complete, Ok(false))
                && self.costly.is_none()
                && may_go_on(taken + bytes_u64((self.effort - effort_before) / STEP_BYTES));
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(is_complete? || flow.is_continue())
    }
}
