//! A source of a split or merge: its journal, its seal, and the pages that are read from it.
//!
//! One cursor runs through the stored records and then through the journal, whose keys sort after theirs. A journal
//! entry only names a key, and a page carries that key's current value. So once the cursor has reached the seal, the
//! target has read every record after its last change. A key that changes often is copied only for its last entry.
//!
//! The copy follows a journal instead of the change records, so that one mechanism carries documents,
//! claims, idempotency records and backlogs.

use std::collections::BTreeSet;
use std::ops::Bound;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, HashRange};
use bytes::Bytes;
use prost::Message;

use super::lookahead::Lookahead;
use super::{Owner, Phase};
use crate::apply::bytes_u64;
use crate::changes::{Rules, holds};
use crate::documents::read;
use crate::documents::record::Record;
use crate::index::{ClaimRow, Indexes, can_have_claim_rows, document_or_claim, is_claim_row, owner_of_row};
use crate::maintenance::closed::Closed;
use crate::subscriptions::Queues;
use crate::{Apply, Header, View, dedup, keys};

/// The smallest size of a page, which ends with the record that exceeds it. Skipped records count for a fraction.
const PAGE_BYTES: usize = 64 << 10;
/// A shard that is well above the usual limit of 4 GiB has larger pages. Each page waits for several round trips and an
/// fsync, so with small pages the copy of 16 GiB would take over an hour at any transfer rate.
const LARGE_SHARD_BYTES: u64 = 5 << 30;
const LARGE_SHARD_PAGE_BYTES: usize = 512 << 10;
/// A page of the journal is larger than usual, because the copy of the journal has to outrun the writes.
const JOURNAL_PAGE_BYTES: usize = 256 << 10;
const SKIPPED_PER_PAGE_BYTE: usize = 8;
/// How many journal entries one abort removes. All replicas must agree on this number.
const CLEARED_MAX: usize = 2000;
/// The search for a large id reads at most this much of each id.
const LARGE_BYTES_MAX: u64 = 32 << 20;
/// Starts a cursor among the index rows, whose keys would sort after those of the journal.
const AMONG_ROWS: u8 = b'r';
/// The other kinds of records that [`Header::owner_of`] knows, in key order.
const COPIED: [u8; 6] = [
    keys::RESERVED_CHANGE,
    keys::CHANGE,
    keys::DOCUMENT,
    keys::RELEASED,
    keys::IDEMPOTENCY,
    keys::SUBSCRIPTION,
];

pub(super) fn journal_key(entry: u64, number: u32) -> Bytes {
    [&[keys::JOURNAL][..], &entry.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Starts the journal. Any earlier split or merge of this shard was abandoned, or this one could not have started.
    pub(super) fn begin_journal(&mut self, id: u64, bytes_max: u64) {
        (self.header.reshard, self.header.journal_from) = (id, self.entry.index);
        self.header.journal_bytes_max = self.header.journal_bytes.saturating_add(bytes_max);
        self.header.copies_reserves = self.header.has(Feature::InheritedReserves);
        self.header.set_phase(Phase::Journaling);
    }

    /// Journals the keys that the current entry has changed.
    pub(crate) fn journal(&mut self, mut changed: Vec<Bytes>) {
        changed.retain(|key| self.header.owner_of(key).is_some());
        changed.sort_unstable();
        changed.dedup();
        for (number, key) in (0..).zip(changed) {
            let entry = journal_key(self.entry.index, number);
            self.header.journal_bytes += bytes_u64(entry.len() + key.len());
            self.overlay.put(entry, key);
        }
        if self.header.journal_bytes > self.header.journal_bytes_max {
            self.header.set_phase(Phase::Overflowed);
        }
    }

    /// Seals the shard, unless it is in a seek or a transaction. Transactions name shards, so none may outlive its shard.
    pub(super) fn seal(&mut self) {
        let in_transaction = !self.shard.transactions.is_settled() && !defect::has(Defect::ReleaseReserved);
        if !in_transaction && !self.shard.queues.all().any(|queue| queue.is_seeking()) {
            self.header.sealed_at = self.entry.index;
            self.header.set_phase(Phase::Sealed);
        }
    }

    pub(super) fn abort_copy(&mut self) -> Result<(), StoreError> {
        self.header.set_phase(Phase::Idle);
        // The scan starts after the tombstones of the previous step.
        let from = Bound::Included(journal_key(self.header.journal_cleared, 0));
        let range = (from, keys::after_prefix(&[keys::JOURNAL]));
        let entries =
            self.overlay.first(range, CLEARED_MAX, |entry, key| Ok((key.len() + entry.len(), entry)))?;
        if entries.len() < CLEARED_MAX {
            self.header.journal_bytes = 0;
        }
        for (bytes, entry) in entries {
            self.header.journal_bytes = self.header.journal_bytes.saturating_sub(bytes_u64(bytes));
            self.header.journal_cleared = entry.get(1..).and_then(keys::parse_number).unwrap_or(0);
            self.overlay.remove(entry);
        }
        Ok(())
    }
}

/// Reads the next page of a source for one target.
pub struct Reader {
    /// The hashes of the source, and those of the target.
    pub own: HashRange,
    pub wanted: HashRange,
    pub header: Header,
    /// A log index that the view includes. Until the seal, the journal is read up to there.
    pub applied: u64,
}

impl Reader {
    /// The page after the cursor `after`, and whether it ends the journal.
    /// It has about `bytes` of stored records, if that is more than the smallest page has.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn page<V: View + ?Sized>(
        &self,
        view: &V,
        after: Bytes,
        bytes: usize,
    ) -> Result<(wire::CopyPage, bool), StoreError> {
        let mut page = Page {
            reader: self,
            queues: Queues::load(view)?,
            copy: wire::CopyPage { next: after.clone(), after, ..Default::default() },
            bytes: 0,
            bytes_max: bytes.max(self.page_bytes()),
        };
        let caught_up = page.add_records(view)? && page.add_claim_rows(view)? && page.add_journal(view)?;
        Ok((page.copy, caught_up))
    }

    /// The size of a page. Small pages hold up the writes behind them less.
    fn page_bytes(&self) -> usize {
        if self.header.document_bytes > LARGE_SHARD_BYTES { LARGE_SHARD_PAGE_BYTES } else { PAGE_BYTES }
    }

    fn wants(&self, key: &[u8]) -> bool {
        match self.header.owner_of(key) {
            // The journal may name a claim of another source, whose row an earlier split has left here.
            Some(Owner::Hash(hash)) if key.first() == Some(&keys::DOCUMENT) => {
                self.wanted.contains(hash) && self.own.contains(hash)
            }
            Some(Owner::Hash(hash)) => self.wanted.contains(hash),
            Some(Owner::All) => !defect::has(Defect::ForgetKeys),
            Some(Owner::First) => self.wanted.contains(self.own.first),
            None => false,
        }
    }

    /// The key to continue after, if `key` is a document of another target.
    fn skip_from(&self, key: &[u8]) -> Option<Bytes> {
        let (collection, hash) = keys::parse_collection(key).zip(keys::parse_number(keys::unscoped(key)))?;
        let start = |collection, hash: u64| keys::scoped(keys::DOCUMENT, collection, &hash.to_be_bytes());
        if hash < self.wanted.first {
            return Some(start(collection, self.wanted.first));
        }
        collection.checked_add(1).filter(|_| hash > self.wanted.last).map(|next| start(next, 0))
    }
}

struct Page<'a> {
    reader: &'a Reader,
    queues: Queues,
    copy: wire::CopyPage,
    bytes: usize,
    /// The most bytes of stored records in the page.
    bytes_max: usize,
}

impl Page<'_> {
    /// Returns whether all stored records have been read.
    fn add_records<V: View + ?Sized>(&mut self, view: &V) -> Result<bool, StoreError> {
        for kind in COPIED {
            'seek: while self.copy.next.first().is_none_or(|&reached| reached <= kind) {
                let from = self.copy.next.clone().max(Bytes::copy_from_slice(&[kind]));
                for stored in view.scan((Bound::Excluded(from), keys::after_prefix(&[kind])), false) {
                    if self.bytes >= self.bytes_max {
                        return Ok(false);
                    }
                    let (key, value) = stored?;
                    if let Some(next) = self.reader.skip_from(&key) {
                        self.copy.next = next;
                        continue 'seek;
                    }
                    self.copy.next = key.clone();
                    if self.reader.wants(&key) {
                        self.add(key, Some(value))?;
                    } else {
                        self.bytes += (key.len() + value.len()) / SKIPPED_PER_PAGE_BYTE;
                    }
                }
                break;
            }
        }
        Ok(true)
    }

    /// Adds the claim rows, and the claims that they stand for. Returns whether all have been read.
    fn add_claim_rows<V: View + ?Sized>(&mut self, view: &V) -> Result<bool, StoreError> {
        let Reader { own, wanted, header, .. } = *self.reader;
        if is_in_journal(&self.copy.next) || !header.has(Feature::ClaimRows) {
            return Ok(true);
        }
        let indexes = Indexes::load(view)?;
        let ids = BTreeSet::from_iter(
            indexes.all().filter(|index| can_have_claim_rows(&index.info)).map(|index| index.info.id),
        );
        for first in ids.into_iter().map(|id| keys::scoped(keys::ROW, id, &[])) {
            let reached =
                Bytes::copy_from_slice(self.copy.next.strip_prefix(&[AMONG_ROWS]).unwrap_or_default());
            let range = (Bound::Excluded(reached.max(first.clone())), keys::after_prefix(&first));
            if read::is_empty(&range) {
                continue;
            }
            for stored in view.scan(range, false) {
                if self.bytes >= self.bytes_max {
                    return Ok(false);
                }
                let (key, value) = stored?;
                self.copy.next = [&[AMONG_ROWS], &key[..]].concat().into();
                self.bytes += (key.len() + value.len()) / SKIPPED_PER_PAGE_BYTE;
                if !is_claim_row(&key) {
                    continue;
                }
                let claim = ClaimRow::decode(&key, &value)?.claim_key()?;
                let hash = keys::parse_number(keys::unscoped(&claim));
                if hash.is_some_and(|hash| own.contains(hash) && wanted.contains(hash))
                    && !defect::has(Defect::ClaimRowUncopied)
                {
                    self.add(claim.clone(), document_or_claim(view, &claim)?)?;
                }
                if wanted.contains(owner_of_row(&key, &value)?.hash) {
                    self.add(key, Some(value))?;
                }
            }
        }
        Ok(true)
    }

    /// The current value of a key that the journal names.
    fn current<V: View + ?Sized>(&self, view: &V, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if is_claim_row(key) {
            let Some(value) = view.get(key)? else { return Ok(None) };
            return Ok(self.reader.wanted.contains(owner_of_row(key, &value)?.hash).then_some(value));
        }
        document_or_claim(view, key)
    }

    /// Returns whether all of the journal has been read.
    fn add_journal<V: View + ?Sized>(&mut self, view: &V) -> Result<bool, StoreError> {
        let Reader { header, applied, .. } = *self.reader;
        // Scans are live, and could pass over a part of a batch that is being applied.
        let through = if header.phase() == Phase::Sealed { header.sealed_at } else { applied };
        self.copy.next = self.copy.next.clone().max(journal_key(header.journal_from, 0));
        let end = journal_key(through, u32::MAX).max(self.copy.next.clone());
        let mut read = BTreeSet::new();
        let range = (Bound::Excluded(self.copy.next.clone()), Bound::Included(end));
        let mut journal = Lookahead::new(view.scan(range, false));
        while let Some(stored) = journal.next() {
            if self.bytes >= JOURNAL_PAGE_BYTES {
                return Ok(false);
            }
            let key;
            (self.copy.next, key) = stored?;
            self.bytes += key.len() / SKIPPED_PER_PAGE_BYTE;
            if !self.reader.wants(&key) || read.contains(&key) || journal.names(&key) {
                continue;
            }
            let value = self.current(view, &key)?;
            let value_bytes = value.as_ref().map_or(0, Bytes::len);
            journal.extend_for(value_bytes)?;
            if journal.names(&key) {
                self.bytes += value_bytes / SKIPPED_PER_PAGE_BYTE;
            } else {
                read.insert(key.clone());
                self.add(key, value)?;
            }
        }
        Ok(true)
    }

    fn add(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), StoreError> {
        let (value, claim) = value.map(|value| dedup::claims::separate(&key, value)).unzip();
        if let Some((key, value)) = claim.flatten() {
            self.add(key, Some(value))?;
        }
        if key.first() == Some(&keys::IDEMPOTENCY)
            && let Some(value) = &value
            && dedup::hash_of(value).is_some_and(|hash| !self.reader.wanted.contains(hash))
        {
            self.bytes += (key.len() + value.len()) / SKIPPED_PER_PAGE_BYTE;
            // This target may have the response to an earlier use of the key, which the source has removed since.
            if is_in_journal(&self.copy.next) && self.reader.header.has(Feature::DroppedResponses) {
                return self.add(key, None);
            }
            return Ok(());
        }
        let value = value.map(|value| self.queues.for_copy(&key, value)).transpose()?;
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.copy.records.push(wire::StoredRecord { key, value });
        Ok(())
    }
}

/// What the targets inherit from a sealed source with these hashes.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn sealed<V: View + ?Sized>(
    view: &V,
    header: &Header,
    hashes: HashRange,
) -> Result<wire::SealedSource, StoreError> {
    Ok(wire::SealedSource {
        hashes: Some(hashes),
        position: header.end_of(header.sealed_at),
        time_ms: header.time_ms,
        changes_trimmed: header.changes_trimmed,
        changes_trimmed_ms: header.changes_trimmed_ms,
        rules: Rules::load(view, header)?.encode_to_vec().into(),
        queues: Queues::load(view)?.all().map(|queue| queue.encode_to_vec().into()).collect(),
        holds: holds(view)?.into_iter().collect(),
        format: header.format,
        keys_evicted_ms: header.keys_evicted_ms,
        closed: Closed::load(view)?.ranges,
        indexes: Indexes::load(view)?.inheritable(),
        reserves_copied: header.copies_reserves,
        restored_ms: header.restored_ms,
        first_restore: header.first_restore,
    })
}

/// An id whose documents in one collection have more than half of `shard_bytes`, unless `in_time` ends the search.
///
/// A large id is skipped, and its size follows from that of the others. If two are large, a split may part them.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn large_id<V: View + ?Sized>(
    view: &V,
    shard_bytes: u64,
    in_time: impl Fn() -> bool,
) -> Result<Option<String>, StoreError> {
    let (mut large, mut id, mut own, mut others) = (None, String::new(), 0, 0);
    let mut documents = view.scan(keys::prefixed(&[keys::DOCUMENT]), false);
    while let Some(stored) = documents.next() {
        let (key, value) = stored?;
        let Some(document) = keys::parse_key(&key) else { continue };
        if document.id != id {
            (id, others, own) = (document.id, others + own, 0);
        }
        own += bytes_u64(key.len() - keys::BEFORE_ID + Record::decode(&value)?.body.len());
        if own > (shard_bytes / 2).min(LARGE_BYTES_MAX) {
            if large.replace(id.clone()).is_some_and(|other| other != id) {
                return Ok(None);
            }
            let Bound::Excluded(next) = keys::after_prefix(&keys::partition(document.collection, &id, 0))
            else {
                break;
            };
            (documents, own) =
                (view.scan((Bound::Included(next), keys::after_prefix(&[keys::DOCUMENT])), false), 0);
        }
        if others >= shard_bytes / 2 || !in_time() {
            return Ok(None);
        }
    }
    Ok(large.filter(|_| others + own < shard_bytes / 2))
}

/// The log index that a cursor has reached, if it is in the journal.
pub fn journal_index(cursor: &[u8]) -> Option<u64> {
    cursor.strip_prefix(&[keys::JOURNAL]).and_then(keys::parse_number)
}

/// Whether a cursor has passed all stored records.
pub fn is_in_journal(cursor: &[u8]) -> bool {
    cursor.first() == Some(&keys::JOURNAL)
}
