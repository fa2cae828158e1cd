//! The record of a write that claims its key in the same entry. From format 8 on, that one record holds the claim too.
//!
//! The claim belongs to the shard of the key, and the outcome to the shard of the document. A split or a restore can part
//! those. So every copy that leaves the shard is [separated](separate) first, and no other code knows the difference.

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::idempotency::{self, CLAIM};
use borough_proto::wire::{self, OpStatus};
use bytes::Bytes;
use prost::Message;

use super::KeyRecord;
use crate::{Apply, UNITS_MAX, View, keys, status};

/// What a claim answers: it has changed nothing, and `note` is the id that the first attempt has generated.
pub(super) fn reply(note: Option<Bytes>) -> wire::UnitReply {
    wire::UnitReply { ops: vec![status(OpStatus::Checked)], note, ..Default::default() }
}

/// The stored record (`key`, `value`) without the claim that it may hold, and that claim as a record of its own.
pub(crate) fn separate(key: &[u8], value: Bytes) -> (Bytes, Option<(Bytes, Bytes)>) {
    let Some(text) = keys::parse_idempotency(key) else { return (value, None) };
    let Ok(mut outcome) = KeyRecord::decode(value.clone()) else { return (value, None) };
    let Some(note) = outcome.claim_note.take() else { return (value, None) };
    let claim = KeyRecord { reply: Some(reply(Some(note))), hash: Some(hash_id(text)), ..outcome.clone() };
    let claim = (keys::idempotency(text, CLAIM), claim.encode_to_vec().into());
    (outcome.encode_to_vec().into(), (!defect::has(Defect::CopyWithoutClaim)).then_some(claim))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Stores what a claim in an entry of its own would, for the `number`th unit.
    pub(crate) fn store_claim(&mut self, number: usize, key: &wire::Idempotency) -> Result<(), StoreError> {
        let key = wire::Idempotency { position: CLAIM, ..key.clone() };
        let unit = idempotency::claim(0, key.clone());
        // No unit has this number, so the record has a place of its own in the age index.
        self.store_outcome(UNITS_MAX + number, &unit, &key, &reply(key.note.clone()))?;
        self.record_idempotency(&unit)
    }

    /// Whether the outcome of a unit with `key` also holds its claim.
    pub(crate) fn joins_claim(&self, key: &wire::Idempotency) -> bool {
        key.with_claim && key.note.is_some() && self.header.has(Feature::CompactKeys)
    }

    /// Whether `unit`, which is the first use of `key`, writes an id that needs no lookup. Its sender has generated that
    /// random id for this one command, and tells nobody before the reply. A resend ends at its session or its key, and a
    /// client's retry gets another id.
    pub(crate) fn writes_new_id(&self, unit: &wire::Unit, key: &wire::Idempotency) -> bool {
        let ([op], None) = (unit.ops.as_slice(), &unit.step) else { return false };
        (self.joins_claim(key) && key.note.as_deref() == Some(op.id.as_bytes()))
            || defect::has(Defect::ChosenIdUnchecked)
    }
}
