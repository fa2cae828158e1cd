//! The units of writes by filter. Their sender has found the documents, and apply tests those that it has not read
//! at their current versions.
//!
//! Apply decides where such a unit ends, so these limits are part of the data format (I5).

#[cfg(test)]
mod tests;

use std::cell::OnceCell;

use borough_proto::wire;
use borough_query::index::row::Source;
use borough_query::language::path::Lookup;
use borough_query::planner::search::Refinement;

use super::record::Record;
use crate::apply::parts::UnitState;

/// A unit leaves its other operations to a later one once it has read and written this many bytes, or has changed this
/// many documents through references. Other callers get their turn in between.
const BYTES_MAX: usize = 1 << 20;
const CASCADED_MAX: usize = 200;

/// A unit's filter, which is parsed when the first document needs it.
pub(super) struct Filter<'a> {
    sent: &'a wire::WriteFilter,
    parsed: OnceCell<Option<Refinement>>,
}

impl<'a> Filter<'a> {
    pub fn new(sent: &'a wire::WriteFilter) -> Self {
        Self { sent, parsed: OnceCell::new() }
    }

    /// Whether the unit has done enough after `operations`. It always runs its first.
    pub fn is_full(&self, unit: &UnitState, operations: usize, touched_bytes: usize) -> bool {
        touched_bytes + unit.cascaded_bytes >= BYTES_MAX
            || unit.cascaded.len() >= CASCADED_MAX
            || self.sent.operations_max.is_some_and(|max| operations >= max.max(1) as usize)
    }

    /// Whether `op` is to change the `live` document, whose body `lookup` reads. Nothing matches a malformed filter.
    pub fn admits<'d>(
        &self,
        op: &'d wire::Op,
        live: Option<&Record>,
        lookup: &Lookup<'d, '_>,
        format: u32,
    ) -> bool {
        let Some(live) = live else { return false };
        if op.precondition.as_ref().is_some_and(|found| found.if_match.contains(&live.version)) {
            return true;
        }
        let parse = || lookup.work().parse(&self.sent.text).then(|| Refinement::of_write(self.sent).ok());
        let document =
            Source { id: &op.id, sort: op.sort.as_deref(), flags: live.flags, body: lookup.body() };
        let parsed = self.parsed.get_or_init(|| parse().flatten());
        parsed.as_ref().is_some_and(|filter| filter.matches_in(document, lookup, format))
    }
}
