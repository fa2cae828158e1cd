//! Deletes or unsets the referrers of a deleted target, in the unit that deletes it.
//!
//! Each change is an ordinary write with a slot of its own. A deleted document has no rows, so cycles end.
//!
//! From format 8, a cascade passes over a document that names another target too. If the unit deletes that one as well,
//! its cascade takes the document. Otherwise the check at the end of the unit refuses the deletion.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::work::Work;
use borough_proto::limits::{CASCADE_BYTES_MAX, CASCADE_DOCUMENTS_MAX, TRANSACTION_CLAIMS_MAX};
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::reference::OnDelete;
use borough_proto::wire::{self, ChangeKind, OpStatus};
use borough_query::index::reference::{array_without, document_without};
use borough_query::language::path::Lookup;
use bytes::Bytes;

use super::lookup::{Finder, collection_of, stored_targets};
use super::refusal;
use crate::apply::bytes_u64;
use crate::apply::refusal::{Refusal, Stop, blocked_if};
use crate::changes::Change;
use crate::documents::merge::{self, Edits, Merged};
use crate::documents::record::Record;
use crate::index::Index;
use crate::{Apply, SLOT_MAX, View, keys, status};

/// The work of one change, besides its bytes.
const CHANGE_PRICE: u64 = 4096;

/// A change of a document that no operation names.
#[derive(Debug)]
pub(crate) struct Cascaded {
    /// The number of the operation that has caused it.
    pub op: usize,
    pub key: Bytes,
    pub kind: ChangeKind,
    pub old: Record,
}

/// Whether the change record of a deletion has a copy of the document.
#[derive(Clone, Copy)]
pub(super) enum OldBody {
    Recorded,
    Erased,
}

/// What an unset does if a rule or an index would refuse the edited document.
#[derive(Clone, Copy)]
pub(super) enum OnConflict {
    Refuse,
    /// Empty a document that would grow, or whose indexes could object. The document must be about to be deleted.
    Empty,
}

/// The document of `op` once its field no longer names `target`.
pub(super) fn without_target(
    info: &wire::IndexInfo,
    op: &wire::Op,
    body: &[u8],
    target: &[u8],
) -> Result<Merged, OpStatus> {
    let (id, sort) = keys::parse_document_key(target).unwrap_or_default();
    if let Some(edited) = document_without(info, body, sort.unwrap_or(id)) {
        return Ok(merge::all(&edited, None, None::<&[u8]>, &op.id, op.sort.as_deref())?);
    }
    let work = Work::unlimited();
    let path = info.reference_path();
    let lookup = Lookup::new(body, &work);
    let array = array_without(info, &lookup, sort.unwrap_or(id));
    let mut edits = Edits::default();
    // No patch reaches into an array, so a field there becomes null.
    let patch = merge::patch_of(vec![(path, "null".to_owned())]).filter(|_| array.is_none());
    if patch.is_none() {
        edits.set(&lookup, path, array.unwrap_or_else(|| "null".to_owned()))?;
    }
    let edited = edits.apply(body)?;
    Ok(merge::all(&edited, None, patch.as_deref().map(str::as_bytes), &op.id, op.sort.as_deref())?)
}

/// The reference with the largest of the `parts`, or 0.
fn largest(parts: &BTreeMap<u32, usize>) -> u32 {
    parts.iter().max_by_key(|&(_, &part)| part).map_or(0, |(&id, _)| id)
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Follows the references to the document that `op` has just deleted.
    pub(crate) fn cascade(&mut self, op: &wire::Op) -> Result<(), Stop> {
        if !self.shard.indexes.is_guarded(op.collection) {
            return Ok(());
        }
        // A later entry has room for cascades again.
        blocked_if(self.entry.cascaded_documents >= CASCADE_DOCUMENTS_MAX)?;
        blocked_if(self.entry.cascaded_bytes >= CASCADE_BYTES_MAX)?;
        // An earlier unit that waits may be about to refer to the document.
        let has_same_id = |key: &Bytes| keys::parse_document_key(key).is_some_and(|(id, _)| id == op.id);
        blocked_if(self.entry.deferred.iter().any(has_same_id))?;
        if op.options.as_ref().is_some_and(|options| options.no_cascade)
            && Feature::PartitionRestore.is_in(self.header.format)
        {
            return Ok(());
        }
        let target = keys::document_key(op.collection, &op.id, op.sort.as_deref());
        let mut parts = BTreeMap::new();
        let mut result = self.cascade_from(target, &mut parts);
        // The refusal keeps its status, because the deletion may succeed without the rest of its request.
        if let Err(Stop::Refused(Refusal::Operation(reply))) = &mut result
            && reply.over_budget
        {
            reply.index = largest(&parts);
        }
        result
    }

    /// Deletes or unsets the referrers of `target`, and theirs. `parts` gets each reference's part of the limits.
    fn cascade_from(&mut self, target: Bytes, parts: &mut BTreeMap<u32, usize>) -> Result<(), Stop> {
        let (indexes, mut deleted) = (Arc::clone(&self.shard.indexes), vec![target]);
        // Unsets come last, so that no rule refuses a document that is deleted anyway.
        for action in [OnDelete::Cascade, OnDelete::Unset] {
            let mut next = 0;
            while let Some(target) = deleted.get(next).cloned() {
                next += 1;
                for reference in
                    indexes.guarding(collection_of(&target)).filter(|one| one.on_delete() == action)
                {
                    let room = CASCADE_DOCUMENTS_MAX.saturating_sub(self.unit.cascaded.len());
                    let referrers = self.live_referrers(reference, &target, room + 1)?;
                    let has_more = referrers.len() > room;
                    for key in referrers {
                        if action == OnDelete::Cascade && self.has_other_target(reference, &key, &target)? {
                            if has_more {
                                let refusal = reference.refuse(ReferenceRefusal::StillReferenced);
                                return Err(refusal.blaming(&key).into());
                            }
                            continue;
                        }
                        let before = self.unit.cascaded_bytes;
                        let part = parts.entry(reference.info.id).or_default();
                        if action == OnDelete::Cascade {
                            self.delete_cascaded(key.clone(), OldBody::Recorded)?;
                            deleted.push(key);
                        } else {
                            self.unset(reference, key, &target, OnConflict::Refuse)?;
                        }
                        let bytes = self.unit.cascaded_bytes - before;
                        *part += bytes.max(CASCADE_BYTES_MAX / CASCADE_DOCUMENTS_MAX);
                        self.refuse_if_too_large(parts)?;
                        self.pay(CHANGE_PRICE + bytes_u64(bytes))?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether the document under `key` names an existing target besides `deleted` and itself.
    fn has_other_target(&mut self, reference: &Index, key: &Bytes, deleted: &Bytes) -> Result<bool, Stop> {
        if !self.header.has(Feature::SharedReferrers) || reference.refers_by_key() {
            return Ok(false);
        }
        let Some(record) = self.stored(key)? else { return Ok(false) };
        let mut others = stored_targets(&reference.info, key, &record).unwrap_or_default();
        others.retain(|other| other != key && other != deleted);
        for other in others {
            let mut finder = Finder::up_to(u64::MAX);
            let exists = self.has_targets(&[other], &mut finder)?;
            self.pay(finder.spent)?;
            if exists {
                self.pay(bytes_u64(record.body.len()))?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn refuse_if_too_large(&self, parts: &BTreeMap<u32, usize>) -> Result<(), Stop> {
        if self.unit.cascaded.len() <= CASCADE_DOCUMENTS_MAX
            && self.unit.cascaded_bytes <= CASCADE_BYTES_MAX
            && self.unit.changes.len() <= TRANSACTION_CLAIMS_MAX
            && self.next_slot() <= SLOT_MAX
        {
            return Ok(());
        }
        Err(refusal(largest(parts), ReferenceRefusal::CascadeTooLarge).into())
    }

    /// Deletes the document, and returns whether it was visible.
    pub(super) fn delete_cascaded(&mut self, key: Bytes, old_body: OldBody) -> Result<bool, Stop> {
        let Some(old) = self.stored(&key)? else { return Ok(false) };
        let is_visible = old.is_visible(self.header.time_ms);
        let kind = if is_visible { ChangeKind::Deleted } else { ChangeKind::Expired };
        let body = match old_body {
            OldBody::Recorded => old.body.clone(),
            OldBody::Erased => Bytes::new(),
        };
        let shown = Record { body, ..old };
        self.record_change(
            self.next_slot(),
            &Change { kind, key: &key, old: Some(&shown), new: None, restored: None },
        );
        self.write_cascaded(kind, key, &old, None)?;
        Ok(is_visible)
    }

    /// Removes `target` from the reference's field in the document under `key`.
    pub(super) fn unset(
        &mut self,
        reference: &Index,
        key: Bytes,
        target: &[u8],
        on_conflict: OnConflict,
    ) -> Result<(), Stop> {
        self.write_unset(reference, key.clone(), target, on_conflict).map_err(|stop| match stop {
            Stop::Refused(refusal) => refusal.blaming(&key).into(),
            Stop::Store(_) => stop,
        })
    }

    fn write_unset(
        &mut self,
        reference: &Index,
        key: Bytes,
        target: &[u8],
        on_conflict: OnConflict,
    ) -> Result<(), Stop> {
        let Some(old) = self.stored(&key)? else { return Ok(()) };
        let wire::DocumentKey { collection, id, sort } = keys::parse_key(&key).unwrap_or_default();
        let op = wire::Op { collection, id, sort, ..Default::default() };
        let slot = self.next_slot();
        let expires_ms = self.repaired_deadline(&old)?;
        let version = self.header.position(self.entry.index, slot);
        let edited = without_target(&reference.info, &op, &old.body, target)
            .map(|Merged { body, flags }| Record { flags, version, expires_ms, body });
        let may_refuse = matches!(on_conflict, OnConflict::Refuse);
        let (kind, new) = match edited {
            Ok(new) if may_refuse => {
                self.check_rules(&op, &new)?;
                (ChangeKind::Merged, new)
            }
            Err(why) if may_refuse => return Err(Stop::from(status(why))),
            Ok(new) if self.is_harmless(&key, &old, &new)? => (ChangeKind::Merged, new),
            // Without flags, not even its key is indexed.
            Ok(_) | Err(_) => (
                ChangeKind::Replaced,
                Record { flags: 0, version, expires_ms, body: Bytes::from_static(b"{}") },
            ),
        };
        self.record_change(
            slot,
            &Change { kind, key: &key, old: Some(&old), new: Some(&new), restored: None },
        );
        self.write_cascaded(kind, key, &old, Some(&new))
    }

    /// Whether no quota and no index can refuse the change.
    pub(super) fn is_harmless(&self, key: &[u8], old: &Record, new: &Record) -> Result<bool, StoreError> {
        Ok(new.body.len() <= old.body.len() && !self.may_object(key, old, new)?)
    }

    fn next_slot(&self) -> usize {
        self.entry.slot + self.unit.op + 1 + self.unit.cascaded.len()
    }

    /// Writes one change of a cascade, which takes the next slot.
    fn write_cascaded(
        &mut self,
        kind: ChangeKind,
        key: Bytes,
        old: &Record,
        new: Option<&Record>,
    ) -> Result<(), Stop> {
        debug_assert!(
            !self.shard.transactions.conflicts(&key, true),
            "entry {} cascades to {key:?}, which is locked by {:?}",
            self.entry.index,
            self.shard.transactions.holders(&key)
        );
        let changed_before = self.overlay.changed_bytes;
        // A refused change counts too, because it uses up the entry's slots and its room for cascades.
        let result = self.replace_checked(key.clone(), Some(old), new);
        self.unit.cascaded_bytes += old.body.len() + self.overlay.changed_bytes - changed_before;
        self.unit.cascaded.push(Cascaded { op: self.unit.op, key, kind, old: old.clone() });
        result
    }
}
