//! A **claim row** is one record that is both a claim and the index row of its owner. Data format 8.
//!
//! A plain write makes one when it gives a document a free value whose claim belongs to the same shard. Its key is that
//! of a row, but ends with [`END`] in place of the document's key, so that a lookup of the value finds it. The document's
//! key is in its value. It goes when the document releases the value.
//!
//! It counts as the claim only in the shard of its value, and only while no claim is stored under the claim's own key. A
//! split or merge stores a claim wherever one is needed, and may turn a claim row into an ordinary one. So queries read
//! [`ordinary_rows`], whose order and page tokens do not depend on how a row is stored.

use std::ops::{Bound, RangeBounds};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, Scan, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, IndexInfo, IndexState};
use borough_query::index::row::{Placed, claim_key, id_of_values, partition_prefix, values_of_id};
use borough_query::index::value::encoded_len;
use bytes::Bytes;
use prost::Message;

use super::Index;
use super::rows::{ParsedKey, RowRecord};
use crate::documents::record::{CLAIM, Record};
use crate::reshard::Phase;
use crate::revive::Shift;
use crate::{Apply, View, damaged, keys};

/// The key of any other row ends with text, which never has this byte.
const END: u8 = u8::MAX;
/// The field that follows those of [`RowRecord`] in the value.
const OWNER_TAG: u32 = 7;

pub fn is_claim_row(key: &[u8]) -> bool {
    matches!(key, [keys::ROW, .., END])
}

/// Only where a row has one plain value, whose end [`value_prefix`] can find.
pub(crate) fn can_have_claim_rows(index: &IndexInfo) -> bool {
    let is_plain =
        |field: &wire::IndexField| !field.array && !field.descending && !index.has_ordered_ids(field);
    index.unique && !index.global && matches!(&index.fields[..], [field] if is_plain(field))
}

/// The start of `key` that all rows of its value share. `None` for null, which has no claim.
fn value_prefix(key: &Bytes, partition_scope: bool) -> Option<Bytes> {
    let mut start = keys::SCOPE_BYTES;
    if partition_scope {
        // A hash, the length of the id, and the id.
        start += 10 + usize::from(u16::from_be_bytes(*key.get(start + 8..)?.first_chunk()?));
    }
    Some(key.slice(..start + encoded_len(key.get(start..)?)?))
}

/// Scans the rows of an index that [can have claim rows](can_have_claim_rows) as if it had none.
///
/// It reads all rows of a value together. Beside that of its owner, those are the rows of expired documents.
pub(super) fn ordinary_rows<'a, V: View + ?Sized>(
    view: &'a V,
    partition_scope: bool,
    range: KeyRange,
    reverse: bool,
) -> Scan<'a> {
    let split_value = |bound: &Bound<Bytes>| match bound {
        Bound::Included(key) | Bound::Excluded(key) => {
            value_prefix(key, partition_scope).filter(|value| value.len() < key.len())
        }
        Bound::Unbounded => None,
    };
    let start = split_value(&range.0).map_or_else(|| range.0.clone(), Bound::Included);
    let end = split_value(&range.1).map_or_else(|| range.1.clone(), |value| keys::after_prefix(&value));
    let (mut stored, mut rows) = (view.scan((start, end), reverse).peekable(), Vec::new());
    let mut next = move || {
        while rows.is_empty() {
            let Some(first) = stored.next().transpose()? else { break };
            let Some(value) = value_prefix(&first.0, partition_scope) else { return Ok(Some(first)) };
            let mut next = Some(first);
            while let Some(mut row) = next {
                if is_claim_row(&row.0) {
                    row = ClaimRow::decode(&row.0, &row.1)?.as_row();
                }
                rows.extend(range.contains(&row.0).then_some(row));
                next = stored
                    .next_if(|row| !row.as_ref().is_ok_and(|(key, _)| !key.starts_with(&value)))
                    .transpose()?;
            }
            rows.sort_unstable();
            if !reverse {
                rows.reverse();
            }
        }
        Ok(rows.pop())
    };
    Box::new(std::iter::from_fn(move || next().transpose()))
}

/// The key of the row that may stand for `claim`. A value that is too long for a claim's id has none.
pub(super) fn row_key(claim: &wire::DocumentKey) -> Option<Bytes> {
    let values = values_of_id(claim.sort.as_ref().unwrap_or(&claim.id))?;
    let partition = if claim.sort.is_some() { partition_prefix(&claim.id) } else { Vec::new() };
    Some([&[keys::ROW][..], &claim.collection.to_be_bytes(), &partition, &values, &[END]].concat().into())
}

/// A decoded claim row.
pub struct ClaimRow<'a> {
    key: &'a [u8],
    record: RowRecord,
    /// The document's storage key.
    owner: &'a [u8],
}

impl<'a> ClaimRow<'a> {
    /// # Errors
    /// `Damaged`.
    pub fn decode(key: &'a [u8], value: &'a [u8]) -> Result<Self, StoreError> {
        let record = RowRecord::decode(value).map_err(|error| damaged("claim row", &error))?;
        Ok(Self { key, record, owner: record.owner(value) })
    }

    fn encode(&self) -> Bytes {
        let owner_bytes = u32::try_from(self.owner.len()).unwrap_or(u32::MAX);
        let mut value = RowRecord { owner_bytes, ..self.record }.encode_to_vec();
        prost::encoding::bytes::encode(OWNER_TAG, &self.owner.to_vec(), &mut value);
        value.into()
    }

    /// Its value with the claim's new version.
    pub(crate) fn shifted(mut self, shift: Shift) -> Bytes {
        self.record.version = shift.of(self.record.version);
        self.encode()
    }

    /// The stored record of the claim that it stands for.
    pub fn claim_record(&self) -> Bytes {
        let body = keys::parse_key(self.owner).unwrap_or_default().encode_to_vec().into();
        Record { flags: CLAIM, version: self.record.version, expires_ms: None, body }.encode()
    }

    /// The storage key of that claim.
    pub(crate) fn claim_key(&self) -> Result<Bytes, StoreError> {
        let index = keys::parse_scope(self.key);
        let values = self.key.get(self.record.values_at as usize..self.key.len().saturating_sub(1));
        let parts = index.zip(values).zip(keys::parse_document_key(self.owner));
        let ((index, values), (partition, _)) =
            parts.ok_or_else(|| damaged("claim row", &"it is malformed"))?;
        let value = id_of_values(values);
        Ok(match self.record.values_at as usize {
            keys::SCOPE_BYTES => keys::document_key(index, &value, None),
            _ => keys::document_key(index, partition, Some(&value)),
        })
    }

    /// The key and value of the ordinary row that it stands for.
    pub(super) fn as_row(&self) -> (Bytes, Bytes) {
        let start = self.key.strip_suffix(&[END]).unwrap_or_default();
        let document_at = u32::try_from(start.len()).unwrap_or(u32::MAX);
        let record = RowRecord { document_at, expires_ms: self.record.expires_ms, ..RowRecord::default() };
        ([start, keys::unscoped(self.owner)].concat().into(), record.encode_to_vec().into())
    }
}

/// The record of the claim under the storage key `claim`, if a row stands for it. `get` reads the shard.
fn claim_in_row(
    claim: &[u8],
    get: impl FnOnce(&[u8]) -> Result<Option<Bytes>, StoreError>,
) -> Result<Option<Bytes>, StoreError> {
    let Some(key) = keys::parse_key(claim).as_ref().and_then(row_key) else { return Ok(None) };
    get(&key)?.map(|value| Ok(ClaimRow::decode(&key, &value)?.claim_record())).transpose()
}

/// The record of the document or claim under `key`, also if a row stands for it. Keep apply out, or it may miss a claim
/// that is changing hands.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn document_or_claim<V: View + ?Sized>(view: &V, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    view.get(key)?.map_or_else(|| claim_in_row(key, |row| view.get(row)), |record| Ok(Some(record)))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// A backfill would give their documents a second row, so only a finished index has claim rows.
    fn has_claim_rows(&self, index: &Index) -> bool {
        can_have_claim_rows(&index.info)
            && index.built
            && index.info.state() == IndexState::Ready
            && (self.header.has(Feature::ClaimRows) || self.header.phase() == Phase::Filling)
    }

    /// The storage keys of the claim of `row` and of its claim row, if it can have one.
    fn keys_of_claim(&self, index: &Index, subject: &ParsedKey<'_>, row: &Placed) -> Option<(Bytes, Bytes)> {
        let can = row.row.complete && self.has_claim_rows(index);
        let claim = can.then(|| claim_key(&index.info, subject.id, &row.row.values))?;
        Some((keys::stored_key(&claim), row_key(&claim)?))
    }

    /// The claim that a row stands for.
    pub(crate) fn claim_in_row(&self, claim: &[u8]) -> Result<Option<Record>, StoreError> {
        let index = keys::parse_collection(claim).and_then(|id| self.shard.indexes.by_id(id));
        if !index.is_some_and(|index| self.has_claim_rows(index)) || defect::has(Defect::ClaimRowIgnored) {
            return Ok(None);
        }
        claim_in_row(claim, |row| self.overlay.get(row))?.as_ref().map(Record::decode).transpose()
    }

    /// Writes `row`, which the document had before unless it `is_new`. Returns whether that has taken its claim.
    pub(super) fn put_row(
        &mut self,
        index: &Index,
        subject: &ParsedKey<'_>,
        row: &Placed,
        is_new: bool,
        expires_ms: Option<u64>,
    ) -> Result<bool, StoreError> {
        // A copy may install a claim row before its document.
        let may_exist = !is_new || self.header.phase() == Phase::Filling;
        if (may_exist || self.unit.is_plain)
            && let Some((claim, key)) = self.keys_of_claim(index, subject, row)
            && (may_exist || self.may_claim(&claim))
        {
            if let Some(value) = self.overlay.get(&key)? {
                let mut stored = ClaimRow::decode(&key, &value)?;
                if stored.owner == subject.key {
                    stored.record.expires_ms = expires_ms;
                    self.overlay.put(key.clone(), stored.encode());
                    return Ok(false);
                }
            } else if !may_exist && self.overlay.get(&claim)?.is_none() {
                let values_at = u32::try_from(key.len() - 1 - row.row.values.len()).unwrap_or(u32::MAX);
                let version = self.header.position(self.entry.index, 0);
                let record = RowRecord { expires_ms, values_at, version, ..RowRecord::default() };
                self.overlay.put(key.clone(), ClaimRow { key: &key, record, owner: subject.key }.encode());
                self.overlay.note_changed(claim);
                return Ok(true);
            }
        }
        let (key, value) = subject.entry(&index.info, row, expires_ms);
        self.overlay.put(key, value);
        Ok(false)
    }

    /// Removes `row` in whichever form the document has it.
    pub(super) fn delete_row(
        &mut self,
        index: &Index,
        subject: &ParsedKey<'_>,
        row: &Placed,
    ) -> Result<(), StoreError> {
        if let Some((claim, key)) = self.keys_of_claim(index, subject, row)
            && let Some(value) = self.overlay.get(&key)?
            && ClaimRow::decode(&key, &value)?.owner == subject.key
        {
            self.overlay.remove(key);
            self.overlay.note_changed(claim);
        } else {
            self.overlay.remove(subject.entry(&index.info, row, None).0);
        }
        Ok(())
    }

    /// Installs or removes a source's claim row. The documents may arrive before or after it, and each keeps one row.
    pub(crate) fn install_claim_row(&mut self, key: Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
        let id = keys::parse_scope(&key);
        let index = id.and_then(|id| self.shard.indexes.by_id(id)).filter(|index| self.has_claim_rows(index));
        let Some(index) = index.cloned() else { return Ok(()) };
        if let Some(old) = self.overlay.get(&key)? {
            let old = ClaimRow::decode(&key, &old)?;
            if let Some(record) = self.stored(old.owner)? {
                let subject = ParsedKey::parse(old.owner)?;
                for row in subject.rows(&index.info, &record).unwrap_or_default() {
                    let (own, value) = subject.entry(&index.info, &row, record.expires_ms);
                    if own == old.as_row().0 {
                        self.overlay.put(own, value);
                    }
                }
            }
        } else if value.is_none() {
            return Ok(());
        }
        if let Some(value) = value {
            self.overlay.remove(ClaimRow::decode(&key, value)?.as_row().0);
        }
        self.overlay.change(key, value.map(|value| Bytes::copy_from_slice(value)));
        Ok(())
    }
}
