//! Keeps index rows and counts equal to the documents, in the batch that changes them (I13).

use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::work::Work;
use borough_proto::wire::value_change::Kind;
use borough_proto::wire::{self, IndexInfo, OpStatus};
use borough_query::index::row::{BadValue, Placed, Source, claims_of_row, partition_prefix, rows, rows_in};
use borough_query::language::path::{Found, Lookup, Picker};
use bytes::Bytes;
use prost::Message;

use super::misfits::Rule;
use super::{Index, number};
use crate::apply::refusal::{Refusal, Stop};
use crate::documents::record::{Borrowed, Record};
use crate::{Apply, View, damaged, keys, status};

/// The value of a row.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct RowRecord {
    /// Where the document's hash starts in the row's key.
    #[prost(uint32, tag = "1")]
    pub document_at: u32,
    /// The document's deadline, so that counts need not read it.
    #[prost(uint64, optional, tag = "2")]
    pub expires_ms: Option<u64>,
    /// In a word index, this length tells the first of a document's rows under a prefix without reading the document.
    #[prost(uint32, tag = "3")]
    pub shared_bytes: u32,
    /// In a word index that lists them, a bit for each field that has the term. Otherwise 0.
    #[prost(uint32, tag = "4")]
    pub fields: u32,
    /// In a [claim row](super::claim_rows), like the following: where the values start in its key.
    #[prost(uint32, tag = "5")]
    pub values_at: u32,
    /// That of the claim.
    #[prost(uint64, tag = "6")]
    pub version: u64,
    /// The length of the document's storage key, with which the row's value ends.
    #[prost(uint32, tag = "8")]
    pub owner_bytes: u32,
}

impl RowRecord {
    /// The storage key of a claim row's document.
    pub fn owner<'a>(&self, value: &'a [u8]) -> &'a [u8] {
        value.get(value.len().saturating_sub(self.owner_bytes as usize)..).unwrap_or_default()
    }

    /// The [`keys::unscoped`] key of the row's document.
    pub fn document<'a>(&self, key: &'a [u8], value: &'a [u8]) -> &'a [u8] {
        match self.owner_bytes {
            0 => key.get(self.document_at as usize..).unwrap_or_default(),
            _ => keys::unscoped(self.owner(value)),
        }
    }

    /// For a row whose encoded term starts with `prefix`: whether its document has no earlier such row.
    pub fn is_first_under(&self, prefix: &[u8]) -> bool {
        // The prefix also has a tag.
        self.shared_bytes as usize + 1 < prefix.len()
    }
}

/// The index of a row, and the hash of its document's id.
pub(crate) struct RowOwner {
    pub index: u32,
    pub hash: u64,
}

pub(crate) fn owner_of_row(key: &[u8], value: &[u8]) -> Result<RowOwner, StoreError> {
    let row = RowRecord::decode(value).map_err(|error| damaged("index row", &error))?;
    let index = keys::parse_scope(key);
    let hash = keys::parse_number(row.document(key, value));
    let (index, hash) = index.zip(hash).ok_or_else(|| damaged("index row", &"its key is too short"))?;
    Ok(RowOwner { index, hash })
}

/// A document's parsed storage key.
pub(super) struct ParsedKey<'a> {
    pub key: &'a [u8],
    pub collection: u32,
    pub id: &'a str,
    sort: Option<&'a str>,
}

impl<'a> ParsedKey<'a> {
    pub fn parse(key: &'a [u8]) -> Result<Self, StoreError> {
        let parsed = keys::parse_collection(key).zip(keys::parse_document_key(key));
        let (collection, (id, sort)) =
            parsed.ok_or_else(|| damaged("document key", &"missing document id"))?;
        Ok(Self { key, collection, id, sort })
    }

    pub fn source(&self, record: &'a Record) -> Source<'a> {
        Source { id: self.id, sort: self.sort, flags: record.flags, body: &record.body }
    }

    pub fn rows(&self, index: &IndexInfo, record: &Record) -> Result<Vec<Placed>, BadValue> {
        rows(index, self.source(record))
    }

    /// [`Self::rows`] for many documents. `picker` has the paths of the index's fields.
    pub fn picked_rows(
        &self,
        index: &IndexInfo,
        record: &Borrowed<'_>,
        picker: &Picker,
    ) -> Result<Vec<Placed>, BadValue> {
        let source = Source { id: self.id, sort: self.sort, flags: record.flags, body: record.body };
        rows_in(index, source, &Lookup::new(record.body, &Work::unlimited()).expecting(picker))
    }

    /// The key and value under which `row` is stored.
    pub fn entry(&self, index: &IndexInfo, row: &Placed, expires_ms: Option<u64>) -> (Bytes, Bytes) {
        let partition = if index.partition_scope { partition_prefix(self.id) } else { Vec::new() };
        let document = keys::unscoped(self.key);
        let key = [&[keys::ROW][..], &index.id.to_be_bytes(), &partition, row.values(), document].concat();
        let document_at = u32::try_from(key.len() - document.len()).unwrap_or(u32::MAX);
        let record = RowRecord {
            document_at,
            expires_ms,
            shared_bytes: row.shared_bytes,
            fields: row.fields,
            ..RowRecord::default()
        };
        (key.into(), record.encode_to_vec().into())
    }

    /// The keys of the claims that `row` needs.
    pub fn claims(&self, index: &IndexInfo, row: &Placed) -> impl Iterator<Item = wire::DocumentKey> {
        claims_of_row(index, self.id, self.sort, row)
    }

    /// The changes of those claims.
    pub fn changes(&self, index: &IndexInfo, row: &Placed, kind: Kind) -> Vec<wire::ValueChange> {
        let change = |claim| wire::ValueChange {
            claim: Some(claim),
            owner: keys::parse_key(self.key),
            kind: kind.into(),
        };
        self.claims(index, row).map(change).collect()
    }
}

/// A document before or after a write. All of its indexes share one lookup.
struct Version<'a, 'w> {
    record: &'a Record,
    lookup: Lookup<'a, 'w>,
}

/// Searches the sorted rows of one document.
fn find_row<'a>(rows: &'a [Placed], wanted: &Placed) -> Option<&'a Placed> {
    rows.get(rows.binary_search_by(|placed| placed.row.values.cmp(&wanted.row.values)).ok()?)
}

fn has_row(rows: &[Placed], wanted: &Placed) -> bool {
    find_row(rows, wanted).is_some()
}

fn bad_value(index: &IndexInfo, BadValue(field): BadValue) -> Refusal {
    wire::OpReply { index: index.id, field, ..status(OpStatus::BadValue) }.into()
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Updates all rows and counts of a document. The inner result refuses a changed value that does not fit an index,
    /// unless the index accepts misfits.
    pub(crate) fn update_indexes(
        &mut self,
        key: &Bytes,
        old: Option<&Record>,
        new: Option<&Record>,
        work: &Work,
    ) -> Result<Result<(), Refusal>, StoreError> {
        let (subject, indexes) = (ParsedKey::parse(key)?, Arc::clone(&self.shard.indexes));
        self.note_target(key, old, new);
        let [old, new] = [old, new]
            .map(|record| record.map(|record| Version { record, lookup: Lookup::new(&record.body, work) }));
        let mut fits = Ok(());
        for index in indexes.of(subject.collection) {
            if !index.is_counter() {
                let row_fits = self.update_row(index, &subject, old.as_ref(), new.as_ref())?;
                // A deleted index refuses nothing, although it is maintained until every shard has closed it.
                if !indexes.closed().contains(index.info.id) {
                    fits = fits.and(row_fits);
                }
            } else if old.is_some() != new.is_some() && (index.built || *key <= index.cursor) {
                self.add_to_count(index.info.id, if new.is_some() { 1 } else { -1 })?;
            }
        }
        Ok(fits)
    }

    fn update_row<'a>(
        &mut self,
        state: &Index,
        subject: &ParsedKey<'a>,
        old: Option<&Version<'a, '_>>,
        new: Option<&Version<'a, '_>>,
    ) -> Result<Result<(), Refusal>, StoreError> {
        let index = &state.info;
        // An expired document has released its values, although its row stays until it is swept.
        let live = old.filter(|old| {
            old.record.is_visible(self.header.time_ms) || defect::has(Defect::ExpiredOwnerCounts)
        });
        let rows_of = |version: Option<&Version<'a, '_>>| {
            version.map_or(Ok(Vec::new()), |one| rows_in(index, subject.source(one.record), &one.lookup))
        };
        let (before, computed) = (rows_of(old), rows_of(new));
        if new.is_none() && state.violations > 0 && self.header.has(Feature::Erasure) {
            // The list of violations has the deleted document's key, which a paused build would keep.
            self.set_listed(state, subject.key, false)?;
        } else if index.reference.is_none() && (before.is_err() || computed.is_err()) {
            self.list_misfit(state, subject.key, computed.is_err())?;
        }
        // In a partial index, a change of other fields can bring a value in.
        let may_be_old = index.condition.is_empty() || before.is_err();
        let (before, after) = (before.unwrap_or_default(), computed.as_deref().unwrap_or_default());
        // Only a word index has enough rows to count them. Once the work is exhausted, the caller refuses the write.
        let work = old
            .map(|old| old.lookup.work())
            .or(new.map(|new| new.lookup.work()))
            .filter(|_| index.has_words());
        let pay = || work.is_none_or(Work::change_word);
        for row in before.iter().filter(|row| !has_row(after, row)) {
            if !pay() {
                return Ok(Ok(()));
            }
            self.remove_row(state, subject, row)?;
        }
        if index.reference.is_some() {
            // An orphan that is older than its reference stays writable, even if no document can have its key.
            let is_untouched = |(old, new): (&Version<'a, '_>, &Version<'a, '_>)| {
                let path = [index.reference_path()];
                let found = new.lookup.find_all(&path);
                found.first() != Some(&Found::NoObject) && found == old.lookup.find_all(&path)
            };
            let is_unfit =
                computed.is_err() && !(index.enforce_at_once && live.zip(new).is_some_and(is_untouched));
            let gains = live.is_none() || is_unfit || after.iter().any(|row| !has_row(&before, row));
            let document = new.map(|new| (subject.source(new.record), &new.lookup));
            self.note_referrer(state, subject.key, live.map(|old| &old.lookup), document, gains);
        }
        let Some(new) = new else { return Ok(Ok(())) };
        for row in after {
            let kept = find_row(&before, row);
            let mut has_claim = kept.is_some() && live.is_some();
            if kept.is_none_or(|kept| (kept.shared_bytes, kept.fields) != (row.shared_bytes, row.fields))
                || old.is_some_and(|old| old.record.expires_ms != new.record.expires_ms)
            {
                if !pay() {
                    return Ok(Ok(()));
                }
                has_claim |= self.put_row(state, subject, row, kept.is_none(), new.record.expires_ms)?;
            }
            let kind = if has_claim { Kind::Kept } else { Kind::Gained };
            self.unit.changes.extend(subject.changes(index, row, kind));
        }
        // A document that is older than the index stays writable until it is repaired.
        let untouched = |old: &Version<'a, '_>| {
            let paths: Vec<_> = index.fields.iter().map(|field| field.path.as_str()).collect();
            old.lookup.find_all(&paths) == new.lookup.find_all(&paths)
        };
        // A reference is checked at the end of the unit.
        Ok(computed.err().filter(|_| index.reference.is_none()).map_or(Ok(()), |bad| match state.rule() {
            Rule::Accept => Ok(()),
            Rule::Hold | Rule::Refuse if may_be_old && live.is_some_and(untouched) => Ok(()),
            Rule::Hold => Err(Refusal::Blocked),
            Rule::Refuse => Err(bad_value(index, bad)),
        }))
    }

    /// Whether `new` is a misfit, or needs a claim that `old` does not.
    pub(super) fn may_object(&self, key: &[u8], old: &Record, new: &Record) -> Result<bool, StoreError> {
        let subject = ParsedKey::parse(key)?;
        let objects = |info: &IndexInfo| {
            let Ok(after) = subject.rows(info, new) else { return true };
            let before = subject.rows(info, old).unwrap_or_default();
            let mut gained = after.iter().filter(|row| !has_row(&before, row));
            gained.any(|row| !subject.changes(info, row, Kind::Gained).is_empty())
        };
        Ok(self.shard.indexes.of(subject.collection).any(|index| !index.is_counter() && objects(&index.info)))
    }

    fn remove_row(&mut self, index: &Index, subject: &ParsedKey<'_>, row: &Placed) -> Result<(), StoreError> {
        if !defect::has(Defect::RowLeftBehind) {
            self.delete_row(index, subject, row)?;
        }
        let changes = subject.changes(&index.info, row, Kind::Released);
        for claim in changes.iter().flat_map(|change| &change.claim) {
            self.release(&keys::stored_key(claim));
        }
        self.unit.changes.extend(changes);
        Ok(())
    }

    /// Queues a claim for the leader's cleanup.
    pub(super) fn release(&mut self, claim: &[u8]) {
        self.overlay.put(keys::released(claim), self.entry.index.encode_to_vec().into());
    }

    pub(super) fn add_to_count(&mut self, counter: u32, documents: i64) -> Result<(), StoreError> {
        let key = keys::scoped(keys::COUNT, counter, &[]);
        let count = number(self.overlay.get(&key)?)?.saturating_add_signed(documents);
        self.overlay.put(key, count.encode_to_vec().into());
        Ok(())
    }

    /// Treats the document's current value as new, so that it is validated and claimed.
    pub(crate) fn reindex(&mut self, id: u32, key: &[u8], record: &Record) -> Result<wire::OpReply, Stop> {
        let subject = ParsedKey::parse(key)?;
        if let Some(index) = self.shard.indexes.reference(subject.collection, id).cloned() {
            return self.recheck_referrer(&index, key, record);
        }
        if let Some(index) = self.shard.indexes.get(subject.collection, id) {
            let rows = subject.rows(&index.info, record).map_err(|bad| bad_value(&index.info, bad))?;
            self.unit
                .changes
                .extend(rows.iter().flat_map(|row| subject.changes(&index.info, row, Kind::Gained)));
        }
        Ok(status(OpStatus::Checked))
    }
}
