//! Enforces references within a partition. All of this is part of data format 6.
//!
//! A reference is an index with one row for each key that a document names, so a target's **referrers** are one range
//! of rows. An **orphan** is a referrer whose target is missing or has a TTL. While a new reference is
//! [being checked](super::misfits), a write that makes an orphan is listed, or has to wait. Once the reference is enforced,
//! the write is refused.
//!
//! A **unit** is the operations that succeed or fail together, such as a transaction's. A write only notes what it may have
//! broken. The notes are checked at the end of its unit, so the order of the operations does not matter. Changes that
//! cannot be refused, such as those of a transaction that has already committed, are only listed.
//!
//! A prepare locks the targets that it has checked as shared, and the documents of its cascades as exclusive. A deletion
//! therefore waits for the prepared referrers that have no rows yet, and a new referrer waits for a prepared deletion.

mod cascade;
mod lookup;
mod orphans;
mod partition;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_proto::query::path::Lookup;
use borough_proto::query::reference::Unfit;
use borough_proto::query::row::Source;
use borough_proto::wire::{self, OpStatus, op_reply::ReferenceRefusal};
use bytes::Bytes;

pub(crate) use cascade::Cascaded;
pub(super) use lookup::{Finder, is_lasting, stored_targets};

use self::lookup::{LOOKUP_PRICE, ROW_PRICE, collection_of, referrers, targets_in};
use super::Index;
use super::misfits::Rule;
use crate::apply::budget::{FREE_PER_OPERATION, over_budget};
use crate::apply::bytes_u64;
use crate::documents::record::Record;
use crate::store::StoreError;
use crate::txn::LockSet;
use crate::{Apply, View, refused_at, status};

/// The distinct targets that one unit may name. A prepare stores a lock for each.
const UNIT_TARGETS_MAX: usize = 10_000;

/// What the current entry, and its current unit, have done to references.
#[derive(Debug, Default)]
pub(crate) struct Referring {
    /// The number of the unit's operation that is running, or whose notes are being checked.
    pub op: usize,
    /// The unit's cascades, in order. Each change takes a slot.
    pub cascaded: Vec<Cascaded>,
    cascaded_bytes: usize,
    /// The cascades of the entry's earlier units, even if those were rolled back.
    earlier_documents: usize,
    earlier_bytes: usize,
    /// The work that the unit may still do without counting.
    free: u64,
    notes: Notes,
    /// The targets that the unit relies on.
    checked: BTreeSet<Bytes>,
    /// What the entry has spent on listing orphans.
    listing_work: u64,
    listing_rows: usize,
}

/// The writes that may have made orphans.
#[derive(Debug, Default)]
struct Notes {
    /// By document and reference.
    named: BTreeMap<(Bytes, u32), Named>,
    /// The targets that were deleted or given a TTL, each with the number of that operation.
    lost: BTreeMap<Bytes, usize>,
}

/// What a document names now.
#[derive(Debug)]
struct Named {
    op: usize,
    targets: Result<Vec<Bytes>, Unfit>,
}

impl Referring {
    pub fn begin_unit(&mut self, ops: usize) {
        *self = Self {
            earlier_documents: self.earlier_documents + self.cascaded.len(),
            earlier_bytes: self.earlier_bytes + self.cascaded_bytes,
            free: FREE_PER_OPERATION * bytes_u64(ops),
            listing_work: self.listing_work,
            listing_rows: self.listing_rows,
            ..Self::default()
        };
    }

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

/// Why a unit does not go on.
enum Stop {
    Refused(Box<wire::OpReply>),
    Store(StoreError),
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<wire::OpReply> for Stop {
    fn from(refusal: wire::OpReply) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

fn stop_if(refusal: Option<wire::OpReply>) -> Result<(), Stop> {
    refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
}

fn refusal_of(result: Result<(), Stop>) -> Result<Option<wire::OpReply>, StoreError> {
    match result {
        Ok(()) => Ok(None),
        Err(Stop::Refused(refusal)) => Ok(Some(*refusal)),
        Err(Stop::Store(error)) => Err(error),
    }
}

fn refusal(reference: u32, why: ReferenceRefusal) -> wire::OpReply {
    wire::OpReply { index: reference, reference_refusal: why.into(), ..status(OpStatus::BadValue) }
}

impl Index {
    /// Makes the unit wait.
    fn blocked(&self) -> wire::OpReply {
        wire::OpReply { index: self.info.id, ..status(OpStatus::Blocked) }
    }

    /// In an even round the unit waits instead, because the reference may or may not be ready.
    fn refuse(&self, why: ReferenceRefusal) -> wire::OpReply {
        if self.rule() == Rule::Hold { self.blocked() } else { refusal(self.info.id, why) }
    }

    /// Whether it is enforced, although its rows may lack referrers. No target can be deleted meanwhile.
    fn awaits_rows(&self) -> bool {
        !self.built && self.rule() == Rule::Refuse
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Moves past the slots of a unit's `ops` and cascades. The notes of a refused unit must not reach the next.
    pub(crate) fn pass_unit(&mut self, ops: usize) {
        self.position += ops + self.referring.cascaded.len();
        self.referring.begin_unit(0);
    }

    /// Called for every change of a document.
    pub(super) fn note_target(&mut self, key: &Bytes, old: Option<&Record>, new: Option<&Record>) {
        let lasts = |record: Option<&Record>| record.is_some_and(|record| record.expires_ms.is_none());
        if lasts(old) && !lasts(new) && self.indexes.references_to(collection_of(key)).next().is_some() {
            self.referring.notes.lost.insert(key.clone(), self.referring.op);
        }
    }

    /// Called for every change of a document in the reference's collection. `gains` says that it may have a new target.
    pub(super) fn note_referrer<'a>(
        &mut self,
        reference: &Index,
        key: &[u8],
        new: Option<(Source<'a>, &Lookup<'a, '_>)>,
        gains: bool,
    ) {
        let place = (Bytes::copy_from_slice(key), reference.info.id);
        let earlier = self.referring.notes.named.remove(&place).map(|named| named.op);
        let may_repair = reference.violations > 0 && reference.rule() == Rule::Accept;
        let op = if gains || may_repair { Some(self.referring.op) } else { earlier };
        if let (Some(op), Some((document, lookup))) = (op, new) {
            let targets = targets_in(&reference.info, document, lookup);
            self.referring.notes.named.insert(place, Named { op, targets });
        }
    }

    /// The replies to the unit's `count` operations, if it must be refused or has to wait.
    pub(crate) fn check_references(
        &mut self,
        count: usize,
    ) -> Result<Option<Vec<wire::OpReply>>, StoreError> {
        if self.referring.notes.named.is_empty() && self.referring.notes.lost.is_empty() {
            return Ok(None);
        }
        let notes = std::mem::take(&mut self.referring.notes);
        let checked = self.check_named(&notes).and_then(|()| self.check_lost(&notes));
        match refusal_of(checked)? {
            None => self.list(&notes, &[Rule::Accept]).map(|()| None),
            Some(reply) if reply.status() == OpStatus::Blocked => {
                Ok(Some(vec![status(OpStatus::Blocked); count]))
            }
            Some(reply) => Ok(Some(refused_at(count, self.referring.op, reply))),
        }
    }

    fn check_named(&mut self, notes: &Notes) -> Result<(), Stop> {
        let (indexes, mut finder) = (Arc::clone(&self.indexes), self.finder());
        let mut all = Vec::from_iter(&notes.named);
        all.sort_by_key(|(_, named)| named.op);
        for ((document, id), named) in all {
            let reference = indexes.reference(collection_of(document), *id);
            let Some(reference) = reference.filter(|reference| reference.rule() != Rule::Accept) else {
                continue;
            };
            self.referring.op = named.op;
            let targets = match &named.targets {
                Ok(targets) => targets,
                Err(Unfit::Impossible) => {
                    return Err(reference.refuse(ReferenceRefusal::MissingTarget).into());
                }
                Err(Unfit::TooManyKeys) => {
                    return Err(reference.refuse(ReferenceRefusal::TooManyKeys).into());
                }
            };
            if targets.iter().any(|target| self.is_held(target, false)) {
                return Err(reference.blocked().into());
            }
            let spent = finder.spent;
            let is_complete = self.has_targets(targets, &mut finder)?;
            self.pay(finder.spent - spent)?;
            if !is_complete {
                return Err(reference.refuse(ReferenceRefusal::MissingTarget).into());
            }
            stop_if((finder.found.len() > UNIT_TARGETS_MAX).then(over_budget))?;
        }
        self.referring.checked = finder.found;
        Ok(())
    }

    fn check_lost(&mut self, notes: &Notes) -> Result<(), Stop> {
        let (indexes, mut all) = (Arc::clone(&self.indexes), Vec::from_iter(&notes.lost));
        all.sort_by_key(|&(_, &op)| op);
        for (target, &op) in all {
            if is_lasting(self.overlay.get(target)?.as_ref())? {
                continue;
            }
            self.referring.op = op;
            for reference in indexes.guarding(collection_of(target)) {
                if !self.live_referrers(reference, target, 1)?.is_empty() {
                    return Err(reference.refuse(ReferenceRefusal::StillReferenced).into());
                }
            }
        }
        Ok(())
    }

    /// The first `limit` referrers of `target` that have not expired. The unit waits if one before them is locked: a
    /// transaction may delete it, or keep it from expiring.
    fn live_referrers(&mut self, reference: &Index, target: &[u8], limit: usize) -> Result<Vec<Bytes>, Stop> {
        stop_if(reference.awaits_rows().then(|| reference.blocked()))?;
        self.pay(LOOKUP_PRICE)?;
        let mut found = Vec::new();
        for referrer in referrers(&self.overlay, &reference.info, target, None) {
            let referrer = referrer?;
            stop_if(self.budget.pay(&mut self.referring.free, ROW_PRICE))?;
            if self.is_held(&referrer.key, true) {
                return Err(reference.blocked().into());
            }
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
        self.deferred.contains(key) || self.transactions.conflicts(key, writes)
    }

    fn pay(&mut self, amount: u64) -> Result<(), Stop> {
        stop_if(self.budget.pay(&mut self.referring.free, amount))
    }

    /// One that stops once the unit cannot pay for it.
    fn finder(&self) -> Finder {
        Finder::up_to(self.budget.0.map_or(u64::MAX, |left| left.saturating_add(self.referring.free)))
    }
}
