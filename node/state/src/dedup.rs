//! Idempotency keys. A unit's first outcome is stored, and a repeat gets it back unchanged.
//!
//! A record is written in the same batch as its unit (I4), whatever the outcome. Only a sweep removes it, or
//! the next use of its key once a restore has undone its write. The age index is ordered by stamp, so the oldest records
//! are found without reading the others. Records of format 3 also count towards their caller's share. Those with a
//! document are in a second index, so that the document can be dropped before the record.

pub(crate) mod claims;
pub(crate) mod erase;
pub(crate) mod periods;
pub(crate) mod recent;
mod restored;
pub mod retention;
pub(crate) mod sessions;
#[cfg(test)]
mod tests;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::idempotency::CLAIM;
use borough_proto::text::age::is_future;
use borough_proto::wire::{self, OpStatus};
use borough_query::writes::write::status::{COLLECTION_RECREATED, UNDONE_IN_PART};
use bytes::Bytes;
use prost::Message;

use self::periods::{Period, is_period};
use self::restored::Undone;
use super::apply::{Apply, bytes_u64, subtract};
use super::{View, damaged, keys, status};
use crate::revive::Shift;

/// The value stored under an idempotency key.
#[derive(Clone, PartialEq, Message)]
struct KeyRecord {
    /// The shard's time at the key's first use. With `index` and `unit`, it is the record's key in the age index.
    #[prost(uint64, tag = "1")]
    stamp_ms: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint32, tag = "3")]
    unit: u32,
    #[prost(fixed64, tag = "4")]
    fingerprint: u64,
    /// The first reply, including its note.
    #[prost(message, optional, tag = "5")]
    reply: Option<wire::UnitReply>,
    /// The caller that is charged for the record. Every record of format 3 has one, and no older one does.
    #[prost(fixed64, optional, tag = "6")]
    caller: Option<u64>,
    /// The hash of the id that a repeat is routed by. Only the shard of that hash needs the record. Format 3.
    #[prost(fixed64, optional, tag = "7")]
    hash: Option<u64>,
    /// [`wire::Idempotency::incarnations`]. Format 3.
    /// A repeat after a collection was recreated is refused instead of applied again, because the other
    /// collections of a transaction may still hold its effects.
    #[prost(fixed64, tag = "8")]
    incarnations: u64,
    /// How many times erasures have changed the record. Of two copies, the one with more is newer. Format 4.
    #[prost(uint32, tag = "810")]
    erasures: u32,
    /// The collections that have its write. 0 stands for one that a restore has not brought back. Format 8.
    #[prost(uint32, repeated, tag = "9")]
    collections: Vec<u32>,
    /// Only without `collections`: the restored collections whose backups had the record. Format 8.
    #[prost(message, repeated, tag = "2150")]
    restored_in: Vec<wire::IdRange>,
    /// It has no entry of its own in the age index, see [`periods`]. Format 8.
    #[prost(bool, tag = "10")]
    in_period: bool,
    /// The note of the key's claim, if this record holds that too, see [`claims`]. Format 8.
    #[prost(bytes = "bytes", optional, tag = "11")]
    claim_note: Option<Bytes>,
}

/// What a shard knows of a unit's key.
pub(crate) enum KeyUse {
    First,
    /// A restore has undone its write, so it counts as new.
    Undone,
    /// It was used before, and this is the reply.
    Repeat(wire::UnitReply),
}

impl KeyRecord {
    fn read(value: Bytes) -> Result<Self, StoreError> {
        Self::decode(value).map_err(|error| damaged("idempotency record", &error))
    }

    fn age(&self) -> Bytes {
        keys::idempotency_age(self.stamp_ms, self.index, self.unit)
    }

    /// Its size as `key` and `value`, with its own entry in the age index, which holds the key too.
    fn stored_bytes(&self, key: &[u8], value: &[u8]) -> u64 {
        let entry_bytes = if self.in_period { 0 } else { keys::IDEMPOTENCY_AGE_BYTES + key.len() };
        bytes_u64(key.len() + value.len() + entry_bytes)
    }

    /// A recreated collection always has an incarnation. One that was restored from an older backup has none.
    fn is_of_other_collections(&self, key: &wire::Idempotency) -> bool {
        ![0, self.incarnations].contains(&key.incarnations)
    }

    fn body_bytes(&self) -> u64 {
        self.reply.iter().flat_map(|reply| &reply.ops).map(|op| bytes_u64(op.document.len())).sum()
    }

    fn drop_body(&mut self) {
        self.reply.iter_mut().flat_map(|reply| &mut reply.ops).for_each(|op| op.document = Bytes::new());
    }
}

/// The hash whose shard needs the stored record `value`. Without one, every successor of its shard does.
pub(super) fn hash_of(value: &Bytes) -> Option<u64> {
    KeyRecord::decode(value.clone()).ok()?.hash
}

/// The positions of the records that can make a use of `key` a repeat. An earlier claim does, wherever its document went.
/// The claim of a generated id may be part of the record of its write.
pub(crate) fn positions(key: &wire::Idempotency) -> impl Iterator<Item = u32> {
    let write = (key.position == CLAIM && key.note.is_some()).then_some(0);
    key.with_claim.then_some(CLAIM).into_iter().chain([key.position]).chain(write)
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// The record at one of the [`positions`] of `key`, with its key, if it concerns this use.
    fn record_at(
        &mut self,
        key: &wire::Idempotency,
        position: u32,
    ) -> Result<Option<(Bytes, KeyRecord)>, StoreError> {
        let record_key = keys::idempotency(&key.key, position);
        if self.is_new_key(&record_key)? {
            return Ok(None);
        }
        let record = self.overlay.get(&record_key)?.map(KeyRecord::read).transpose()?;
        let wants_claim = key.position == CLAIM && position != CLAIM;
        Ok(record
            .filter(|record| !wants_claim || record.claim_note.is_some())
            .map(|record| (record_key, record)))
    }

    /// Whether the key of a unit of `ops` operations was used before.
    pub(super) fn look_up_key(&mut self, key: &wire::Idempotency, ops: usize) -> Result<KeyUse, StoreError> {
        let mut found = KeyUse::First;
        for position in positions(key) {
            let Some((_, record)) = self.record_at(key, position)? else { continue };
            let field = match self.undone(&record, key) {
                Undone::Wholly => {
                    found = KeyUse::Undone;
                    continue;
                }
                _ if record.fingerprint != key.fingerprint => 0,
                _ if record.is_of_other_collections(key) => COLLECTION_RECREATED,
                Undone::InPart => UNDONE_IN_PART,
                Undone::Not => {
                    let first = match record.claim_note.filter(|_| key.with_claim || key.position == CLAIM) {
                        Some(note) => claims::reply(Some(note)),
                        None => record.reply.unwrap_or_default(),
                    };
                    return Ok(KeyUse::Repeat(wire::UnitReply { replayed: true, ..first }));
                }
            };
            let refusal = wire::OpReply { field, ..status(OpStatus::KeyReused) };
            return Ok(KeyUse::Repeat(wire::UnitReply { ops: vec![refusal; ops], ..Default::default() }));
        }
        Ok(found)
    }

    /// Removes the records of a key that is [`KeyUse::Undone`].
    pub(super) fn forget_key(&mut self, key: &wire::Idempotency) -> Result<(), StoreError> {
        for position in positions(key) {
            if let Some((record_key, record)) = self.record_at(key, position)? {
                self.remove_key(record.age(), record_key)?;
            }
        }
        Ok(())
    }

    /// Stores the first outcome of a key, for the `number`th unit of this entry.
    pub(super) fn store_outcome(
        &mut self,
        number: usize,
        unit: &wire::Unit,
        idempotency: &wire::Idempotency,
        reply: &wire::UnitReply,
    ) -> Result<(), StoreError> {
        let mut record = KeyRecord {
            stamp_ms: self.header.time_ms,
            index: self.entry.index,
            // A command is too small to hold more units than this.
            unit: u32::try_from(number).unwrap_or(u32::MAX),
            fingerprint: idempotency.fingerprint,
            reply: Some(wire::UnitReply { step: None, ..reply.clone() }),
            collections: self.written_collections(idempotency),
            claim_note: idempotency.note.clone().filter(|_| self.joins_claim(idempotency)),
            ..Default::default()
        };
        record.reply.iter_mut().for_each(wire::UnitReply::omit_culprits);
        if self.header.has(Feature::ProtectedKeys) {
            record.caller = Some(idempotency.caller);
            record.hash = unit.ops.first().map(|op| hash_id(&op.id));
            record.incarnations = idempotency.incarnations;
            if idempotency.omit_documents {
                let ops = record.reply.iter_mut().flat_map(|reply| &mut reply.ops);
                ops.filter(|op| !op.returned).for_each(|op| op.document = Bytes::new());
            }
        }
        self.store_key(keys::idempotency(&idempotency.key, idempotency.position), record)
    }

    /// Installs a copied record, the `number`th of this entry, unless the key has a newer one. It comes from a backup's
    /// `batch`, or else from the source of a split or merge.
    pub(super) fn install_key(
        &mut self,
        number: u32,
        key: Bytes,
        value: Bytes,
        batch: Option<&wire::Install>,
    ) -> Result<(), StoreError> {
        let mut record =
            KeyRecord { index: self.entry.index, unit: number, claim_note: None, ..KeyRecord::read(value)? };
        if let Some(batch) = batch {
            if !self.adopt_key(&mut record, batch) {
                return Ok(());
            }
            // Participants name entries in another cluster's logs, which a session would wait for.
            record.reply.iter_mut().for_each(|reply| reply.participants.clear());
            for op in record.reply.iter_mut().flat_map(|reply| &mut reply.ops) {
                // Collections have other ids here.
                op.owner_collection = 0;
                if !self.header.has(Feature::Erasure) {
                    (op.owner_hash, record.erasures) = (0, 0);
                }
                if !self.header.has(Feature::CodedHints) {
                    // Replicas of release 0.5 would drop it (I5).
                    op.hint = None;
                }
            }
            if !self.header.has(Feature::ProtectedKeys) {
                // Older replicas drop the fields that they do not know (I5).
                (record.caller, record.hash, record.incarnations) = (None, None, 0);
            }
        }
        // With the same stamp, an earlier restore below format 3 may have left the record without its incarnations.
        let rank = |record: &KeyRecord| (record.stamp_ms, record.incarnations != 0, record.erasures);
        match self.overlay.get(&key)?.map(KeyRecord::read).transpose()? {
            Some(old) if batch.is_some() && self.header.has(Feature::UndoneKeys) => {
                let is_newer = rank(&record) > rank(&old);
                record = self.combine_keys(&old, record, is_newer);
                if record == old {
                    return Ok(());
                }
                self.remove_key(old.age(), key.clone())?;
            }
            Some(old) if rank(&old) >= rank(&record) => {
                // A source's record can change without rising in rank, as when it loses its documents to a sweep.
                let is_outdated = batch.is_none() && old.reply != record.reply;
                return if is_outdated { self.drop_copied_body(key) } else { Ok(()) };
            }
            Some(old) => drop(self.remove_key(old.age(), key.clone())?),
            None => {}
        }
        self.store_key(key, record)
    }

    /// Drops the documents of a copied record that its source may have lost, because no erasure there can find them
    /// any more (I20). The record stays, as the other source of a merge may still have it.
    pub(super) fn drop_copied_body(&mut self, key: Bytes) -> Result<(), StoreError> {
        if !self.header.has(Feature::DroppedResponses) {
            return Ok(());
        }
        let old = self.overlay.get(&key)?.map(KeyRecord::read).transpose()?;
        let Some(old) = old.filter(|old| old.body_bytes() > 0) else { return Ok(()) };
        let mut record = self.remove_key(old.age(), key.clone())?;
        record.drop_body();
        self.store_key(key, record)
    }

    /// Gives the record that the entry `age` points to the shard's time. Returns its size.
    pub(super) fn restamp_key(&mut self, age: Bytes, key: Bytes) -> Result<usize, StoreError> {
        if is_period(&age) {
            return Ok(0);
        }
        let record = KeyRecord { stamp_ms: self.header.time_ms, ..self.remove_key(age, key.clone())? };
        let bytes = record.encoded_len();
        self.store_key(key, record).map(|()| bytes)
    }

    /// Shifts the versions in a stored response, except those of the operations that were `elsewhere`.
    pub(super) fn shift_response(
        &mut self,
        key: Bytes,
        value: Bytes,
        elsewhere: &[bool],
        shift: Shift,
    ) -> Result<(), StoreError> {
        let mut record = self.remove_key(KeyRecord::read(value)?.age(), key.clone())?;
        for (number, op) in record.reply.iter_mut().flat_map(|reply| &mut reply.ops).enumerate() {
            if elsewhere.get(number) != Some(&true) {
                op.version = shift.of(op.version);
            }
        }
        self.store_key(key, record)
    }

    fn store_key(&mut self, key: Bytes, mut record: KeyRecord) -> Result<(), StoreError> {
        let period = Period::of(&key);
        period.into_iter().for_each(|period| self.shard.recent_keys.add(period, &key));
        // Sweeps and erasures find a record's documents through its own entry.
        let joined = period.filter(|period| {
            self.header.has(Feature::CompactKeys)
                && period.is_near(record.stamp_ms)
                && record.body_bytes() == 0
        });
        record.in_period = joined.is_some();
        let value = Bytes::from(record.encode_to_vec());
        self.count_key(&record, record.stored_bytes(&key, &value), true)?;
        self.raise_erasure_bounds(&record);
        match joined {
            Some(period) => self.overlay.put(period.entry(), period.prefix(&key)),
            None => self.overlay.put(record.age(), key.clone()),
        }
        self.overlay.put(key, value);
        Ok(())
    }

    /// Drops and returns the record that the entry `age` of the age index points to. The entry of a period stays.
    fn remove_key(&mut self, age: Bytes, key: Bytes) -> Result<KeyRecord, StoreError> {
        let value = self.overlay.get(&key)?.unwrap_or_default();
        let record = KeyRecord::read(value.clone())?;
        self.count_key(&record, record.stored_bytes(&key, &value), false)?;
        if !record.in_period {
            self.overlay.remove(age);
        }
        self.overlay.remove(key);
        Ok(record)
    }

    /// Updates the counters and the index of bodies for a record of `bytes` that is added or removed.
    fn count_key(&mut self, record: &KeyRecord, bytes: u64, added: bool) -> Result<(), StoreError> {
        let change = |counter: u64, amount| {
            if added { counter.saturating_add(amount) } else { subtract(counter, amount) }
        };
        self.header.idempotency_records = change(self.header.idempotency_records, 1);
        self.header.idempotency_bytes = change(self.header.idempotency_bytes, bytes);
        let Some(caller) = record.caller else { return Ok(()) };
        let body_bytes = record.body_bytes();
        if body_bytes > 0 {
            self.header.idempotency_body_bytes = change(self.header.idempotency_body_bytes, body_bytes);
            let entry = keys::with_prefix(keys::IDEMPOTENCY_BODY, &record.age());
            if added { self.overlay.put(entry, Bytes::new()) } else { self.overlay.remove(entry) }
        }
        let counter = keys::idempotency_caller(caller);
        match change(usage(self.overlay.get(&counter)?), bytes.saturating_sub(body_bytes)) {
            0 => self.overlay.remove(counter),
            used => self.overlay.put(counter, Bytes::copy_from_slice(&used.to_be_bytes())),
        }
        Ok(())
    }
}

/// The value of a caller's counter.
fn usage(counter: Option<Bytes>) -> u64 {
    counter.as_deref().and_then(keys::parse_number).unwrap_or(0)
}

pub(super) fn replace_future_stamp(copy: &mut wire::IdempotencyRecord, now_ms: u64) {
    if let Ok(record) = KeyRecord::decode(copy.value.clone())
        && is_future(record.stamp_ms, now_ms)
    {
        copy.value = KeyRecord { stamp_ms: now_ms, ..record }.encode_to_vec().into();
    }
}

pub(super) fn is_well_formed(copy: &wire::IdempotencyRecord) -> bool {
    copy.key.first() == Some(&keys::IDEMPOTENCY)
        && copy.key.len() <= keys::idempotency("", 0).len() + borough_proto::limits::IDEMPOTENCY_KEY_BYTES_MAX
        && KeyRecord::decode(copy.value.clone()).is_ok()
}
