//! Enforces references within a partition. All of this is part of the data format, from format 6 on.
//!
//! A reference is an index with one row for each key that a document names, so a target's **referrers** are one range
//! of rows. An **orphan** is a referrer whose target is missing or has a TTL. While a new reference is
//! [being checked](super::misfits), a write that makes an orphan is listed, or has to wait. Once the reference is enforced,
//! the write is refused. From format 7 it can be enforced during its check, which then lists only older orphans.
//!
//! A **unit** is the operations that succeed or fail together, such as a transaction's. A write only notes what it may have
//! broken. The notes are checked at the end of its unit, so the order of the operations does not matter. Changes that
//! cannot be refused, such as those of a transaction that has already committed, are only listed.
//!
//! A prepare locks the targets that it has checked as shared, and the documents of its cascades as exclusive. A deletion
//! therefore waits for the prepared referrers that have no rows yet, and a new referrer waits for a prepared deletion.

mod cascade;
mod hidden;
mod in_steps;
mod lookup;
mod orphans;
mod partition;
mod reach;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::{self, OpStatus};
use borough_query::index::reference::{Unfit, hidden_keys};
use borough_query::index::row::Source;
use borough_query::language::path::Lookup;
use bytes::Bytes;

pub(crate) use cascade::Cascaded;
pub use hidden::HiddenSearch;
pub(super) use lookup::{Finder, is_lasting, stored_targets};
pub use survey::Survey;

use self::lookup::{LOOKUP_PRICE, ROW_PRICE, collection_of, referrers, targets_in};
use super::Index;
use super::misfits::Rule;
use crate::apply::budget::over_budget;
use crate::apply::parts::UnitState;
use crate::apply::refusal::{Refusal, Stop, blocked_if};
use crate::documents::record::Record;
use crate::txn::LockSet;
use crate::{Apply, View, status};

/// The distinct targets that one unit may name. A prepare stores a lock for each.
const UNIT_TARGETS_MAX: usize = 10_000;

/// The writes that may have made orphans.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// The targets that written documents name, by document and reference.
    named: BTreeMap<(Bytes, u32), Named>,
    /// The targets that were deleted or given a TTL, each with the number of that operation.
    lost: BTreeMap<Bytes, usize>,
}

/// What a document names now.
#[derive(Debug)]
struct Named {
    op: usize,
    targets: Result<Vec<Bytes>, Unfit>,
    hides_keys: bool,
}

impl UnitState {
    /// The document under `key` before the unit's cascades, if they have changed it.
    pub fn before_cascades(&self, key: &[u8]) -> Option<&Record> {
        self.cascaded.iter().find(|change| change.key == key).map(|change| &change.old)
    }

    /// Adds the documents that the unit has used without naming them.
    pub fn add_locks(&self, mut locks: LockSet) -> LockSet {
        for target in &self.checked {
            locks.entry(target.clone()).or_default();
        }
        locks.extend(self.cascaded.iter().map(|change| (change.key.clone(), true)));
        locks
    }
}

fn refusal(reference: u32, why: ReferenceRefusal) -> wire::OpReply {
    wire::OpReply { index: reference, reference_refusal: why.into(), ..status(OpStatus::BadValue) }
}

impl Index {
    /// The refusal of a write that breaks this reference. In an even round the unit waits instead, because the
    /// reference may or may not be ready.
    fn refuse(&self, why: ReferenceRefusal) -> Refusal {
        if self.rule() == Rule::Hold { Refusal::Blocked } else { refusal(self.info.id, why).into() }
    }

    /// Whether the reference is enforced, although its rows may lack referrers. No target can be deleted meanwhile.
    fn awaits_rows(&self) -> bool {
        !self.built && self.rule() == Rule::Refuse
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Notes a change of a document that takes a target away.
    pub(super) fn note_target(&mut self, key: &Bytes, old: Option<&Record>, new: Option<&Record>) {
        let lasts = |record: Option<&Record>| record.is_some_and(|record| record.expires_ms.is_none());
        if lasts(old) && !lasts(new) && self.shard.indexes.references_to(collection_of(key)).next().is_some()
        {
            self.unit.notes.lost.insert(key.clone(), self.unit.op);
        }
    }

    /// Notes a change of a document in the reference's collection. `gains` says that it may have a new target.
    pub(super) fn note_referrer<'a>(
        &mut self,
        reference: &Index,
        key: &[u8],
        old: Option<&Lookup<'a, '_>>,
        new: Option<(Source<'a>, &Lookup<'a, '_>)>,
        gains: bool,
    ) {
        let is_checked = self.header.has(Feature::ReferenceArrays);
        let hidden_in = |document: Option<&Lookup<'a, '_>>| {
            document
                .filter(|_| is_checked)
                .map(|lookup| hidden_keys(&reference.info, lookup))
                .unwrap_or_default()
        };
        let hidden = hidden_in(new.map(|(_, lookup)| lookup));
        let hides_keys = !hidden.is_empty();
        // Earlier formats accepted hidden keys, and their documents stay writable.
        let gains = gains || (hides_keys && !hidden.is_subset(&hidden_in(old)));
        let place = (Bytes::copy_from_slice(key), reference.info.id);
        let earlier = self.unit.notes.named.remove(&place).map(|named| named.op);
        let may_repair = reference.violations > 0 && reference.rule() == Rule::Accept;
        let op = if gains || may_repair { Some(self.unit.op) } else { earlier };
        if let (Some(op), Some((document, lookup))) = (op, new) {
            let targets = targets_in(&reference.info, document, lookup);
            self.unit.notes.named.insert(place, Named { op, targets, hides_keys });
        }
    }

    /// Refuses or blocks the unit if it leaves an orphan.
    pub(crate) fn check_references(&mut self) -> Result<(), Stop> {
        if self.unit.notes.named.is_empty() && self.unit.notes.lost.is_empty() {
            return Ok(());
        }
        let notes = std::mem::take(&mut self.unit.notes);
        self.check_named(&notes)?;
        self.check_lost(&notes)?;
        Ok(self.list(&notes, &[Rule::Accept])?)
    }

    fn check_named(&mut self, notes: &Notes) -> Result<(), Stop> {
        let (indexes, mut finder) = (Arc::clone(&self.shard.indexes), self.finder());
        let mut all = Vec::from_iter(&notes.named);
        all.sort_by_key(|(_, named)| named.op);
        for ((document, id), named) in all {
            let reference = indexes.reference(collection_of(document), *id);
            let Some(reference) = reference.filter(|reference| reference.rule() != Rule::Accept) else {
                continue;
            };
            self.unit.op = named.op;
            if named.hides_keys {
                return Err(reference.refuse(ReferenceRefusal::HiddenKeys).into());
            }
            let targets = named.targets.as_ref().map_err(|unfit| match unfit {
                Unfit::Impossible => reference.refuse(ReferenceRefusal::MissingTarget),
                Unfit::TooManyKeys => reference.refuse(ReferenceRefusal::TooManyKeys),
            })?;
            blocked_if(targets.iter().any(|target| self.is_held(target, false)))?;
            let spent = finder.spent;
            let is_complete = self.has_targets(targets, &mut finder)?;
            self.pay(finder.spent - spent)?;
            if !is_complete {
                let missing = targets.iter().find(|&target| !finder.found.contains(target));
                let refusal = reference.refuse(ReferenceRefusal::MissingTarget);
                return Err(missing.into_iter().fold(refusal, |refusal, key| refusal.blaming(key)).into());
            }
            if finder.found.len() > UNIT_TARGETS_MAX {
                return Err(over_budget().into());
            }
        }
        self.unit.checked = finder.found;
        Ok(())
    }

    fn check_lost(&mut self, notes: &Notes) -> Result<(), Stop> {
        let (indexes, mut all) = (Arc::clone(&self.shard.indexes), Vec::from_iter(&notes.lost));
        all.sort_by_key(|&(_, &op)| op);
        for (target, &op) in all {
            if is_lasting(self.overlay.get(target)?.as_ref())? {
                continue;
            }
            self.unit.op = op;
            for reference in indexes.guarding(collection_of(target)) {
                if let Some(key) = self.live_referrers(reference, target, 1)?.first() {
                    return Err(reference.refuse(ReferenceRefusal::StillReferenced).blaming(key).into());
                }
            }
        }
        Ok(())
    }

    /// The first `limit` referrers of `target` that have not expired. The unit waits if one before them is locked: a
    /// transaction may delete it, or keep it from expiring.
    fn live_referrers(&mut self, reference: &Index, target: &[u8], limit: usize) -> Result<Vec<Bytes>, Stop> {
        blocked_if(reference.awaits_rows())?;
        self.pay(LOOKUP_PRICE)?;
        let mut found = Vec::new();
        for referrer in referrers(&self.overlay, &reference.info, target, None) {
            let referrer = referrer?;
            self.entry.budget.pay(&mut self.unit.free_work, ROW_PRICE)?;
            blocked_if(self.is_held(&referrer.key, true))?;
            if referrer.is_visible(self.header.time_ms) {
                found.push(referrer.key);
            }
            if found.len() == limit {
                break;
            }
        }
        Ok(found)
    }

    /// Whether reading a document, or with `writes` writing it, has to wait for a transaction or an earlier unit.
    fn is_held(&self, key: &[u8], writes: bool) -> bool {
        self.entry.deferred.contains(key) || self.shard.transactions.conflicts(key, writes)
    }

    fn pay(&mut self, amount: u64) -> Result<(), Refusal> {
        self.entry.budget.pay(&mut self.unit.free_work, amount)
    }

    /// A finder that stops once the unit cannot pay for its lookups.
    fn finder(&self) -> Finder {
        Finder::up_to(self.entry.budget.0.map_or(u64::MAX, |left| left.saturating_add(self.unit.free_work)))
    }
}
