//! A participant's steps: prepare and resolve. Documents and the cache hold only what is committed (I7).
//!
//! A resolve reads the documents again. Remembering the reads of the prepare would save about a quarter of a
//! sign-up's engine reads, but the engine takes only 5% of a sign-up's CPU.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, ChangeKind, Txn};
use bytes::Bytes;
use prost::Message;

use super::{Event, Prepared, blocked, in_state, locks_of};
use crate::apply::bytes_u64;
use crate::changes::{Change, kind_of};
use crate::documents::record::Record;
use crate::documents::size::size_of_record;
use crate::index::Cascaded;
use crate::maintenance::time_repair::Repair;
use crate::revive::Shift;
use crate::{Apply, View, damaged, keys};

/// Beyond this, a prepare stores its records under keys of their own. The engines copy a value several times whenever
/// they read, write or compact it (I8). All replicas must agree on this number.
const INLINE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, PartialEq, Message)]
pub(super) struct PrepareRecord {
    #[prost(message, required, tag = "1")]
    txn: Txn,
    #[prost(uint32, tag = "2")]
    coordinator: u32,
    #[prost(uint64, tag = "3")]
    entry: u64,
    #[prost(message, repeated, tag = "4")]
    intents: Vec<Intent>,
}

/// A locked document.
#[derive(Clone, PartialEq, Message)]
struct Intent {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bool, tag = "2")]
    writes: bool,
    /// The document's record after the commit; unset when it is deleted or only checked.
    #[prost(bytes = "bytes", optional, tag = "3")]
    record: Option<Bytes>,
    /// See [`net_kinds`].
    #[prost(enumeration = "ChangeKind", tag = "50")]
    kind: i32,
    /// Set if a restore writes the document. Format 8.
    #[prost(message, optional, tag = "2130")]
    restored: Option<wire::Restored>,
    /// The size of `record`, if that is stored under a key of its own instead. Format 8.
    #[prost(uint64, tag = "4")]
    separate_bytes: u64,
}

/// How the operations together change each document, unless they leave it deleted. A resolve cannot tell: the document
/// may have expired since.
fn net_kinds(
    ops: &[wire::Op],
    replies: &[wire::OpReply],
    cascaded: &[Cascaded],
) -> BTreeMap<Bytes, ChangeKind> {
    let (mut kinds, mut cascaded) = (BTreeMap::new(), cascaded.iter().peekable());
    let mut add = |key: Bytes, kind: ChangeKind| {
        let net = kinds.entry(key).or_insert(kind);
        if *net != ChangeKind::Created && kind != ChangeKind::Merged {
            *net = ChangeKind::Replaced;
        }
    };
    for (number, (op, reply)) in ops.iter().zip(replies).enumerate() {
        let Some(kind) = kind_of(reply.status()) else { continue };
        add(keys::document_key(op.collection, &op.id, op.sort.as_deref()), kind);
        while let Some(change) = cascaded.next_if(|change| change.op == number) {
            add(change.key.clone(), change.kind);
        }
    }
    kinds
}

impl PrepareRecord {
    fn record_bytes(&self) -> usize {
        let size =
            |intent: &Intent| intent.record.as_ref().map_or(intent.separate_bytes as usize, Bytes::len);
        self.intents.iter().map(size).sum()
    }

    pub(super) fn into_prepared(self) -> Arc<Prepared> {
        let bytes = self.record_bytes();
        let locks = self.intents.into_iter().map(|intent| (intent.key.into(), intent.writes)).collect();
        Arc::new(Prepared { txn: self.txn, coordinator: self.coordinator, entry: self.entry, locks, bytes })
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn prepare(
        &mut self,
        txn: Txn,
        coordinator: u32,
        unit: &wire::Unit,
        claims: &[wire::Claim],
    ) -> Result<wire::UnitReply, StoreError> {
        if defect::has(Defect::CopyReplaces) {
            self.resolve(txn, wire::Resolve::default())?;
        }
        // A duplicate leaves the first prepare alone: the commit record may name it.
        if self.shard.transactions.prepared.contains_key(&txn) || self.is_locked(unit)? {
            return Ok(blocked(unit));
        }
        let before = self.begin_unit();
        let ops = self.run(unit)?;
        if ops.first().is_some_and(|op| op.status() == wire::OpStatus::Blocked) {
            self.end_unit(before, false);
            return Ok(blocked(unit));
        }
        let mut step = wire::StepReply {
            changes: std::mem::take(&mut self.unit.changes),
            conflicts: self.claim(claims)?,
            ..Default::default()
        };
        let kinds = net_kinds(&unit.ops, &ops, &self.unit.cascaded);
        let skipped =
            unit.ops.iter().zip(&ops).filter(|(_, reply)| reply.status() == wire::OpStatus::Skipped);
        let skipped: Vec<_> =
            skipped.map(|(op, _)| keys::document_key(op.collection, &op.id, op.sort.as_deref())).collect();
        let mark = |op: &wire::Op| {
            let mark = self.mark_of(op)?.clone();
            Some((keys::document_key(op.collection, &op.id, op.sort.as_deref()), mark))
        };
        let marks: BTreeMap<_, _> = unit.ops.iter().filter_map(mark).collect();
        let intent = |(key, writes): (Bytes, bool)| {
            // A skipped operation only needs the document to stay missing.
            let writes = writes && (kinds.contains_key(&key) || !skipped.contains(&key));
            let record = if writes { self.overlay.get(&key)? } else { None };
            let kind = kinds.get(&key).copied().unwrap_or_default().into();
            let restored = marks.get(&key).cloned();
            Ok(Intent { key: key.into(), writes, record, kind, restored, separate_bytes: 0 })
        };
        let succeeded = step.conflicts.is_empty() && ops.iter().all(wire::OpReply::succeeded);
        let locks = self.unit.add_locks(locks_of(unit));
        let intents = succeeded.then(|| locks.into_iter().map(intent).collect::<Result<_, StoreError>>());
        self.end_unit(before, false);
        if let Some(intents) = intents {
            let mut record = PrepareRecord { txn, coordinator, entry: self.entry.index, intents: intents? };
            if self.separates_records(record.record_bytes()) {
                for intent in &mut record.intents {
                    let Some(stored) = intent.record.take() else { continue };
                    intent.separate_bytes = bytes_u64(stored.len());
                    self.overlay.put(keys::intent(txn, &intent.key), stored);
                }
            }
            self.overlay.put(keys::transaction(keys::PREPARED, txn), record.encode_to_vec().into());
            self.publish(Event::Prepared(record.into_prepared()));
            step.set_state(State::Prepared);
        }
        Ok(wire::UnitReply { ops, step: Some(Box::new(step)), ..Default::default() })
    }

    /// The bytes that a prepared transaction adds to a partition if it commits.
    pub(crate) fn prepared_growth(&self, txn: Txn, partition: &[u8]) -> Result<i64, StoreError> {
        let mut growth = 0;
        for Intent { key, writes, record, .. } in self.prepare_record(txn)?.intents {
            if writes && key.starts_with(partition) {
                let (old, new) = (self.stored(&key)?, record.as_ref().map(Record::decode).transpose()?);
                growth += size_of_record(&key, new.as_ref()) - size_of_record(&key, old.as_ref());
            }
        }
        Ok(growth)
    }

    /// Shifts the versions that a prepare will write.
    pub(crate) fn shift_prepare(&mut self, key: Bytes, value: Bytes, shift: Shift) -> Result<(), StoreError> {
        let mut prepare = PrepareRecord::decode(value).map_err(|error| damaged("prepare record", &error))?;
        for record in prepare.intents.iter_mut().flat_map(|intent| &mut intent.record) {
            *record = shift.of_record(record)?;
        }
        self.overlay.put(key, prepare.encode_to_vec().into());
        Ok(())
    }

    fn separates_records(&self, bytes: usize) -> bool {
        bytes > INLINE_BYTES_MAX && self.header.has(Feature::SeparateIntents)
    }

    pub(crate) fn prepared_bytes(&self, txn: Txn) -> usize {
        self.shard.transactions.prepared.get(&txn).map_or(0, |prepared| prepared.bytes)
    }

    fn prepare_record(&self, txn: Txn) -> Result<PrepareRecord, StoreError> {
        // Before format 8, it is one value, and too large to be counted only after it was read.
        self.overlay.reserve(2 * self.prepared_bytes(txn))?;
        let bytes = self.overlay.get(&keys::transaction(keys::PREPARED, txn))?;
        let missing = || damaged("prepare record", &"not found");
        let mut record = PrepareRecord::decode(bytes.ok_or_else(missing)?)
            .map_err(|error| damaged("prepare record", &error))?;
        for intent in record.intents.iter_mut().filter(|intent| intent.separate_bytes > 0) {
            intent.record = Some(self.overlay.get(&keys::intent(txn, &intent.key))?.ok_or_else(missing)?);
        }
        Ok(record)
    }

    /// Applies or discards a prepare. Answers `Pending` if it was resolved before.
    pub(super) fn resolve(
        &mut self,
        txn: Txn,
        resolve: wire::Resolve,
    ) -> Result<wire::UnitReply, StoreError> {
        let any = (resolve.entry == 0 && !resolve.commit) || defect::has(Defect::FinishAnyVersion);
        let prepared = self
            .shard
            .transactions
            .prepared
            .get(&txn)
            .filter(|prepared| any || prepared.entry == resolve.entry);
        let Some(prepared) = prepared.cloned() else { return Ok(in_state(State::Pending)) };
        let key = keys::transaction(keys::PREPARED, txn);
        if resolve.commit {
            let record = self.prepare_record(txn)?;
            self.unit.transaction = Some(txn.nonce);
            let repair = self.repair_since(record.entry)?;
            self.apply_intents(record.intents, repair)?;
        }
        self.overlay.remove(key);
        if self.separates_records(prepared.bytes) {
            prepared.locks.keys().for_each(|locked| self.overlay.remove(keys::intent(txn, locked)));
        }
        self.publish(Event::Resolved(prepared));
        Ok(in_state(if resolve.commit { State::Committed } else { State::Aborted }))
    }

    /// Writes a prepare's records. They keep their versions, but get positions in this entry: feeds have passed the old ones.
    fn apply_intents(&mut self, mut intents: Vec<Intent>, repair: Option<Repair>) -> Result<(), StoreError> {
        intents.retain(|intent| intent.writes);
        let slots = self.entry.slot..self.entry.slot + intents.len();
        for (intent, slot) in intents.into_iter().zip(slots.clone()) {
            let (old, mut new) =
                (self.stored(&intent.key)?, intent.record.as_ref().map(Record::decode).transpose()?);
            if let Some((new, repair)) = new.as_mut().zip(repair) {
                new.expires_ms = new.expires_ms.map(|expires_ms| repair.deadline(expires_ms));
            }
            let kind = match (intent.kind(), &new) {
                (kind, Some(_)) => kind,
                (ChangeKind::Created, None) => ChangeKind::Expired,
                (_, None) => ChangeKind::Deleted,
            };
            let restored = intent.restored.as_ref();
            self.record_change(
                slot,
                &Change { kind, key: &intent.key, old: old.as_ref(), new: new.as_ref(), restored },
            );
            // Only an index that is not ready can object, and its build waits for this prepare.
            self.replace(intent.key.into(), old.as_ref(), new.as_ref())?;
        }
        self.entry.slot = slots.end;
        self.list_orphans()
    }
}
