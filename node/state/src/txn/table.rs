//! A shard's locks and commit records in memory. Apply keeps one table, and readers follow it through [`Event`]s.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Txn};
use bytes::Bytes;
use prost::Message;

use super::LockSet;
use super::prepare::PrepareRecord;
use crate::documents::read;
use crate::{View, keys, load_all};

/// A transaction that is prepared here and not resolved yet.
#[derive(Debug)]
pub struct Prepared {
    pub txn: Txn,
    /// The shard that decides it.
    pub coordinator: u32,
    /// The log index of the prepare.
    pub entry: u64,
    pub locks: LockSet,
    /// The size of the records that it will write.
    pub bytes: usize,
}

/// A commit record or, without participants, an abort record.
#[derive(Clone, PartialEq, Message)]
pub struct Decision {
    #[prost(message, required, tag = "1")]
    pub txn: Txn,
    #[prost(message, repeated, tag = "2")]
    pub participants: Vec<wire::Participant>,
}

impl Decision {
    /// Only the prepare that the record names is committed. A late copy of it is aborted.
    pub fn outcome_for(&self, asking: &wire::Participant) -> State {
        let any = defect::has(Defect::FinishAnyVersion);
        if self.participants.iter().any(|named| any || named == asking) {
            State::Committed
        } else {
            State::Aborted
        }
    }
}

/// A change of a [`Table`].
#[derive(Debug)]
pub enum Event {
    Prepared(Arc<Prepared>),
    Resolved(Arc<Prepared>),
    Decided(Arc<Decision>),
    Forgotten(Txn),
}

/// The decoded `t` and `k` records, without document bodies.
#[derive(Debug, Default)]
pub struct Table {
    pub prepared: BTreeMap<Txn, Arc<Prepared>>,
    pub decisions: BTreeMap<Txn, Arc<Decision>>,
    /// The holders of each locked document, and whether they write it.
    locks: BTreeMap<Bytes, Vec<(Txn, bool)>>,
}

impl Table {
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn load<V: View + ?Sized>(view: &V) -> Result<Self, StoreError> {
        let mut table = Self::default();
        if !defect::has(Defect::ForgetReservation) {
            for record in load_all::<PrepareRecord, _>(view, keys::PREPARED, "prepare record") {
                table.update(&Event::Prepared(record?.into_prepared()));
            }
        }
        for decision in load_all(view, keys::DECISION, "commit record") {
            table.update(&Event::Decided(Arc::new(decision?)));
        }
        Ok(table)
    }

    pub fn update(&mut self, event: &Event) {
        match event {
            Event::Prepared(prepared) => {
                for (key, &writes) in &prepared.locks {
                    debug_assert!(
                        !self.conflicts(key, writes),
                        "{prepared:?} conflicts with {:?} on {key:?}",
                        self.holders(key)
                    );
                    self.locks.entry(key.clone()).or_default().push((prepared.txn, writes));
                }
                let earlier = self.prepared.insert(prepared.txn, Arc::clone(prepared));
                debug_assert!(earlier.is_none(), "{prepared:?} replaces {earlier:?}");
            }
            Event::Resolved(prepared) => {
                for key in prepared.locks.keys() {
                    let Some(holders) = self.locks.get_mut(key) else { continue };
                    holders.retain(|(txn, _)| *txn != prepared.txn);
                    if holders.is_empty() {
                        self.locks.remove(key);
                    }
                }
                let entry = self.prepared.remove(&prepared.txn).map(|found| found.entry);
                debug_assert_eq!(entry, Some(prepared.entry), "{prepared:?} is resolved, but not prepared");
            }
            Event::Decided(decision) => {
                let earlier = self.decisions.insert(decision.txn, Arc::clone(decision));
                debug_assert!(earlier.is_none(), "{decision:?} replaces {earlier:?}");
            }
            Event::Forgotten(txn) => {
                let decision = self.decisions.remove(txn);
                debug_assert!(decision.is_some(), "{txn:?} is forgotten, but not decided");
            }
        }
    }

    /// Whether no transaction needs this shard any more. Abort records do not count: they only block commits in
    /// this shard.
    pub fn is_settled(&self) -> bool {
        self.prepared.is_empty() && self.decisions.values().all(|decision| decision.participants.is_empty())
    }

    /// The number of locked documents.
    pub fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// The transactions that lock a document, and whether they write it.
    pub fn holders(&self, key: &[u8]) -> &[(Txn, bool)] {
        self.locks.get(key).map_or(&[], Vec::as_slice)
    }

    /// The same for a range of documents.
    pub fn holders_in(&self, range: KeyRange) -> Vec<(Txn, bool)> {
        if read::is_empty(&range) {
            return Vec::new();
        }
        self.locks.range::<Bytes, _>(range).flat_map(|(_, holders)| holders).copied().collect()
    }

    /// The locked documents in a range, which must not be inverted.
    pub(crate) fn locked_in(&self, range: KeyRange) -> impl Iterator<Item = &Bytes> {
        self.locks.range::<Bytes, _>(range).map(|(key, _)| key)
    }

    /// Whether a lock on the document blocks an operation that reads it, or with `writes` one that writes it.
    pub fn conflicts(&self, key: &[u8], writes: bool) -> bool {
        self.holders(key).iter().any(|&(_, exclusive)| exclusive || writes)
    }
}
