//! Removes the copies of erased documents from a backup's events and stored responses, as an erasure does in a shard.

use borough_proto::wire::{self, BacklogChange, IdempotencyRecord};
use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::Erasures;

const REPLY_TAG: u32 = 5;

/// The fields of an idempotency record that say whose documents it has. `node/state/src/dedup.rs` has them all.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StoredResponse {
    #[prost(message, optional, tag = "5")]
    pub reply: Option<wire::UnitReply>,
    /// Of the request's first id.
    #[prost(fixed64, optional, tag = "7")]
    pub hash: Option<u64>,
}

impl Erasures {
    /// Returns whether the event may be restored. That of a removal may, without its document.
    pub fn redact_event(&self, change: &mut BacklogChange) -> bool {
        let Some(event) =
            change.record.as_mut().filter(|event| self.covers_saved(event.collection, &event.id))
        else {
            return true;
        };
        event.before = None;
        event.kind().is_removal()
    }

    /// The key stays, because its request would otherwise be applied again.
    pub fn redact_response(&self, record: &mut IdempotencyRecord) {
        // The nodes refuse a malformed record.
        let Ok(StoredResponse { reply: Some(mut reply), hash }) =
            StoredResponse::decode(record.value.clone())
        else {
            return;
        };
        let only_hash = hash.filter(|_| reply.ops.len() == 1);
        let mut is_changed = false;
        for op in reply.ops.iter_mut().filter(|op| !op.document.is_empty()) {
            // An older response may not say whose document it has.
            let collection = self.names.get(&op.owner_collection).map(String::as_str);
            let is_erased = match Some(op.owner_hash).filter(|&hash| hash != 0).or(only_hash) {
                Some(hash) => self.found.get(&hash).into_iter().flatten().any(|one| one.covers(collection)),
                None => !self.is_empty(),
            };
            if is_erased {
                (op.document, is_changed) = (Bytes::new(), true);
            }
        }
        if is_changed && let Some(mut value) = without_reply(&record.value) {
            value.extend(StoredResponse { reply: Some(reply), hash: None }.encode_to_vec());
            record.value = value.into();
        }
    }
}

/// The other fields of an encoded idempotency record.
fn without_reply(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    while !rest.is_empty() {
        let field = rest;
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
        if tag != REPLY_TAG {
            kept.extend_from_slice(field.get(..field.len() - rest.len())?);
        }
    }
    Some(kept)
}
