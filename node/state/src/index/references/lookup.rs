//! Finds a collection's references, a document's targets and a target's referrers. It changes nothing.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::data::work::Work;
use borough_proto::wire::op::Action;
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::reference::OnDelete;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, IndexInfo};
use borough_query::index::reference::{Unfit, distinct_keys, row_value};
use borough_query::index::row::{Source, partition_prefix};
use borough_query::language::path::Lookup;
use bytes::Bytes;
use prost::Message as _;

use super::hidden::hides_keys;
use crate::apply::bytes_u64;
use crate::apply::overlay::Overlay;
use crate::apply::refusal::Refusal;
use crate::documents::record::{Borrowed, Record};
use crate::index::misfits::Rule;
use crate::index::rows::RowRecord;
use crate::index::{Index, Indexes};
use crate::{Apply, View, Visibility, damaged, keys, visibility};

// The prices of work, as in `borough_proto::data::work`.
/// The price of looking up a target, or the start of its referrers.
pub(super) const LOOKUP_PRICE: u64 = 2048;
/// The price of each row of a referrer.
pub(super) const ROW_PRICE: u64 = 1024;
/// A target is read but not parsed, so this many of its bytes cost one unit.
const TARGET_BYTES_PER_UNIT: u64 = 4;
/// What one entry may spend on deciding which documents to list. It lists the rest, and the leader checks those again.
const LISTING_WORK_MAX: u64 = 100_000_000;

impl Index {
    /// What the deletion of a target does now.
    pub(super) fn on_delete(&self) -> OnDelete {
        let ready = self.info.reference.as_ref().filter(|_| self.rule() == Rule::Refuse);
        ready.map_or(OnDelete::Unenforced, |reference| reference.on_delete())
    }

    /// Whether the reference's field is `id` or `sort`, which names one target and cannot be unset.
    pub(super) fn refers_by_key(&self) -> bool {
        matches!(self.info.reference_path(), "id" | "sort")
    }
}

impl Indexes {
    pub fn has_references(&self) -> bool {
        !self.by_target.is_empty()
    }

    /// The reference with this id, unless it or one of its two collections was deleted.
    pub(crate) fn reference(&self, collection: u32, id: u32) -> Option<&Arc<Index>> {
        let index = self.get(collection, id)?;
        let ids = [id, collection, index.info.enforced()?.target];
        ids.into_iter().all(|id| !self.closed.contains(id)).then_some(index)
    }

    pub(super) fn references_to(&self, target: u32) -> impl Iterator<Item = &Arc<Index>> {
        self.by_target.of(target).filter_map(move |(id, &collection)| self.reference(collection, id))
    }

    /// The references to `target` that accept no new orphan.
    pub(super) fn guarding(&self, target: u32) -> impl Iterator<Item = &Arc<Index>> {
        self.references_to(target).filter(|reference| reference.rule() != Rule::Accept)
    }

    pub fn is_guarded(&self, collection: u32) -> bool {
        self.guarding(collection).next().is_some()
    }

    /// Refuses a TTL for a document in `collection`, if references rely on its documents.
    pub(crate) fn check_ttl(&self, collection: u32) -> Result<(), Refusal> {
        self.guarding(collection).next().map_or(Ok(()), |one| Err(one.refuse(ReferenceRefusal::TargetTtl)))
    }

    /// What the deletions among `ops` may do to other documents: deletes and patches that have only their collection.
    pub fn cascades<'a>(&self, ops: impl Iterator<Item = &'a wire::Op>) -> Vec<wire::Op> {
        if !self.has_references() {
            return Vec::new();
        }
        let (mut open, mut emptied) = (Vec::new(), BTreeSet::<u32>::new());
        for op in ops.filter(|op| matches!(op.action, Some(Action::Delete(_) | Action::DeleteAll(_)))) {
            open.extend(op.collections());
            emptied.extend(op.collections().filter(|_| op.deletes_all()));
        }
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        while let Some(target) = open.pop() {
            if !seen.insert(target) {
                continue;
            }
            // A reference counts in any round, because it may be ready by the time the entry is applied.
            for info in self.references_to(target).map(|reference| &reference.info) {
                let action = match info.enforced().map(|reference| reference.on_delete()) {
                    _ if emptied.contains(&info.collection) => continue,
                    Some(OnDelete::Cascade) => {
                        open.push(info.collection);
                        Action::Delete(wire::Delete::default())
                    }
                    Some(OnDelete::Unset) => Action::Merge(wire::Merge::default()),
                    Some(OnDelete::Restrict | OnDelete::Unenforced) | None => continue,
                };
                found.push(wire::Op {
                    collection: info.collection,
                    action: Some(action),
                    ..Default::default()
                });
            }
        }
        found
    }

    /// What the deletions of `command` may do to other documents: deletes and patches that have only their collection.
    pub fn cascades_of(&self, command: &wire::Command) -> Vec<wire::Op> {
        if let Some(Task::Redrive(letters)) =
            command.subscription_task.as_ref().and_then(|task| task.task.as_ref())
        {
            let action = Some(Action::Delete(wire::Delete::default()));
            let delete = wire::Op { collection: letters.collection, action, ..Default::default() };
            return self.cascades(std::iter::once(&delete));
        }
        self.cascades(command.units.iter().flat_map(|unit| &unit.ops))
    }

    /// Whether `command` would store or unset documents for a leader whose map is older than the confirmed rules, or
    /// cascade by a revision for which that leader has checked neither rules nor rights.
    pub fn may_lack_rules(&self, command: &wire::Command) -> bool {
        self.closed.may_lack_rules(command)
            || (command.map_epoch < self.revision && !self.cascades_of(command).is_empty())
            || (command.map_epoch < self.closed.rules_epoch
                && self.cascades_of(command).iter().any(wire::Op::stores))
    }

    /// The targets that `ops` name, as far as that shows without the stored documents. Only lock queues may use this.
    pub fn targets_of(&self, ops: &[wire::Op]) -> BTreeSet<Bytes> {
        let (mut targets, work) = (BTreeSet::new(), Work::unlimited());
        for op in ops.iter().filter(|op| self.has_references() && op.stores()) {
            let sent = match &op.action {
                Some(Action::Put(put)) => &put.document,
                Some(Action::Merge(merge)) => &merge.patch,
                Some(Action::Update(update)) => {
                    update.create.as_ref().map_or(&update.merge, |put| &put.document)
                }
                _ => continue,
            };
            let document = Source { id: &op.id, sort: op.sort.as_deref(), flags: 0, body: sent };
            let lookup = Lookup::new(sent, &work);
            for index in self.of(op.collection).filter(|index| index.rule() != Rule::Accept) {
                targets.extend(targets_in(&index.info, document, &lookup).unwrap_or_default());
            }
        }
        targets
    }
}

/// The collection of a document's key. Any other key gives 0, which no collection has.
pub(super) fn collection_of(key: &[u8]) -> u32 {
    keys::parse_collection(key).unwrap_or(0)
}

/// The storage keys that `document` names, if `info` is an enforced reference.
pub(super) fn targets_in<'a>(
    info: &IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Result<Vec<Bytes>, Unfit> {
    let Some(reference) = info.enforced() else { return Ok(Vec::new()) };
    let named = distinct_keys(info, document, lookup)?;
    Ok(named.iter().map(|key| keys::stored_key(&reference.key_of(document.id, key))).collect())
}

/// Like [`targets_in`], for the `record` under `key`.
pub(in crate::index) fn stored_targets(
    info: &IndexInfo,
    key: &[u8],
    record: &Record,
) -> Result<Vec<Bytes>, Unfit> {
    let ((id, sort), work) = (keys::parse_document_key(key).unwrap_or_default(), Work::unlimited());
    let lookup = Lookup::new(&record.body, &work);
    targets_in(info, Source { id, sort, flags: record.flags, body: &record.body }, &lookup)
}

/// Whether there is a record, and it has no TTL. Only such a document can be a target.
pub(in crate::index) fn is_lasting(record: Option<&Bytes>) -> Result<bool, StoreError> {
    let record = record.map(|record| Borrowed::decode(record)).transpose()?;
    Ok(record.is_some_and(|record| record.expires_ms.is_none()))
}

/// A document that names a target, as its row has it.
pub(super) struct Referrer {
    pub key: Bytes,
    expires_ms: Option<u64>,
}

impl Referrer {
    pub fn is_visible(&self, now_ms: u64) -> bool {
        visibility(self.expires_ms, now_ms) == Visibility::Visible
    }
}

/// The referrers of `target` in key order, `after` the one with that key. Expired ones are included.
pub(super) fn referrers<V: View + ?Sized>(
    overlay: &Overlay<'_, V>,
    info: &IndexInfo,
    target: &[u8],
    after: Option<&[u8]>,
) -> impl Iterator<Item = Result<Referrer, StoreError>> {
    let (id, sort) = keys::parse_document_key(target).unwrap_or_default();
    let prefix =
        keys::scoped(keys::ROW, info.id, &[partition_prefix(id), row_value(sort.unwrap_or(id))].concat());
    let start = match after {
        Some(referrer) => Bound::Excluded(Bytes::from([&prefix[..], keys::unscoped(referrer)].concat())),
        None => Bound::Included(prefix.clone()),
    };
    read_rows(overlay, info.collection, (start, keys::after_prefix(&prefix)))
}

/// The first referrer of any target in the partition `id`, even if it has expired.
pub(super) fn first_referrer<V: View + ?Sized>(
    overlay: &Overlay<'_, V>,
    info: &IndexInfo,
    id: &str,
) -> Result<Option<Referrer>, StoreError> {
    let prefix = keys::scoped(keys::ROW, info.id, &partition_prefix(id));
    read_rows(overlay, info.collection, keys::prefixed(&prefix)).next().transpose()
}

fn read_rows<V: View + ?Sized>(
    overlay: &Overlay<'_, V>,
    collection: u32,
    range: KeyRange,
) -> impl Iterator<Item = Result<Referrer, StoreError>> {
    overlay.scan(range).map(move |entry| -> Result<Referrer, StoreError> {
        let (row, value) = entry?;
        let record = RowRecord::decode(value).map_err(|error| damaged("index row", &error))?;
        let document = row.get(record.document_at as usize..).unwrap_or_default();
        Ok(Referrer {
            key: keys::scoped(keys::DOCUMENT, collection, document),
            expires_ms: record.expires_ms,
        })
    })
}

/// Looks each target up once, and counts the work. No document may change while it is in use.
pub(in crate::index) struct Finder {
    pub found: BTreeSet<Bytes>,
    pub spent: u64,
    max: u64,
}

impl Finder {
    /// A finder that treats further targets as missing once its work has passed `max`.
    pub fn up_to(max: u64) -> Self {
        Self { found: BTreeSet::new(), spent: 0, max }
    }

    pub fn for_listing() -> Self {
        Self::up_to(LISTING_WORK_MAX)
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn has_targets(&self, targets: &[Bytes], finder: &mut Finder) -> Result<bool, StoreError> {
        for target in targets {
            if finder.found.contains(target) {
                continue;
            }
            if finder.spent > finder.max {
                return Ok(false);
            }
            let record = self.overlay.get(target)?;
            finder.spent +=
                LOOKUP_PRICE + bytes_u64(record.as_ref().map_or(0, Bytes::len)) / TARGET_BYTES_PER_UNIT;
            if !is_lasting(record.as_ref())? {
                return Ok(false);
            }
            finder.found.insert(target.clone());
        }
        Ok(true)
    }

    /// Whether the `record` under `key` is an orphan, even if it has expired. False unless `info` is a reference.
    pub(in crate::index) fn is_orphan(
        &self,
        info: &IndexInfo,
        key: &[u8],
        record: &Record,
        finder: &mut Finder,
    ) -> Result<bool, StoreError> {
        if info.reference.is_none() {
            return Ok(false);
        }
        if self.header.has(Feature::ReferenceArrays) && hides_keys(info, record) {
            return Ok(true);
        }
        let Ok(targets) = stored_targets(info, key, record) else { return Ok(true) };
        Ok(!self.has_targets(&targets, finder)?)
    }
}
