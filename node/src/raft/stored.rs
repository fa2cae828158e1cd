//! Decodes what a replica has stored, for readers that do not run its group.

use borough_node_storage::store::{Space, StoreError};
use borough_proto::{GroupId, wire};
use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;

use super::groups::decode_note;
use super::state_machine::APPLIED_KEY;
use super::types::{decode_payload, membership_to_wire, proposal_message};

/// What a log entry holds.
pub(crate) enum Payload {
    Blank,
    Command(Bytes),
    Membership(wire::Membership),
}

/// `None` if the bytes are no entry.
pub(crate) fn payload(bytes: &Bytes) -> Option<Payload> {
    Some(match decode_payload(bytes).ok()? {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(proposal) => Payload::Command(proposal_message(&proposal)),
        EntryPayload::Membership(membership) => Payload::Membership(membership_to_wire(&membership)),
    })
}

/// The group named by the data that this layer keeps in a replica's log.
pub(crate) fn group(data: &[u8]) -> Option<GroupId> {
    decode_note(data)
}

/// The position and the membership that a space has reached.
pub(crate) fn applied(space: &dyn Space) -> Result<wire::AppliedState, StoreError> {
    wire::AppliedState::decode(space.get(APPLIED_KEY)?.unwrap_or_default()).map_err(|error| {
        StoreError::Damaged {
            space: "of the replica".to_owned(),
            detail: format!("applied position: {error}"),
        }
    })
}
