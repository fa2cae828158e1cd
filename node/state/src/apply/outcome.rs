//! Limits the size of a command's outcome, which includes merged documents. The outcome is stored in the sender's
//! session and under the idempotency key, and must fit in one message of a snapshot. Apply cannot refuse an entry,
//! so the proposer checks this (I8).

use std::collections::HashMap;

use borough_node_storage::store::StoreError;
use borough_proto::limits;
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, OpStatus};
use borough_query::writes::update;
use bytes::Bytes;

use crate::{View, keys, refused_at, status};

/// The largest outcome, in bytes: the message size limit, less room for the rest of the message.
pub const OUTCOME_BYTES_MAX: usize = limits::MESSAGE_BYTES_MAX - (4 << 20);
/// An upper bound on the size of an operation's reply and its unit's, without the document.
const REPLY_BYTES: usize = 128;
/// An upper bound on how much one field of an add can grow a document.
const ADD_FIELD_BYTES: usize = 512;

/// Whether the outcome of `command` fits in [`OUTCOME_BYTES_MAX`], unless documents grow before it is applied.
/// Reads the patched documents only if there are enough of them to matter.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn outcome_fits<V: View + ?Sized>(view: &V, command: &wire::Command) -> Result<bool, StoreError> {
    let ops = || command.units.iter().flat_map(|unit| &unit.ops);
    let merges =
        |op: &&wire::Op| matches!(op.action, Some(Action::Merge(_) | Action::Add(_) | Action::Update(_)));
    // The replies to a write by filter have no documents.
    let showing = || command.units.iter().filter(|unit| unit.filter.is_none());
    let patches = showing().flat_map(|unit| &unit.ops).filter(merges).count();
    let mut bytes = ops().count() * REPLY_BYTES;
    if command.units.iter().any(returns_documents) {
        bytes += limits::RETURNED_BYTES_MAX;
    }
    if bytes + patches * limits::DOCUMENT_BYTES_MAX <= OUTCOME_BYTES_MAX {
        return Ok(true);
    }
    if let Some(session) = &command.session
        && view.get(&keys::session_reply(session.id, session.sequence))?.is_some()
    {
        // The command is a duplicate, which only gets its stored outcome.
        return Ok(true);
    }
    let mut documents = HashMap::new();
    for unit in showing() {
        let first = match &unit.idempotency {
            Some(key) => view.get(&keys::idempotency(&key.key, key.position))?,
            None => None,
        };
        if let Some(first) = first {
            bytes += first.len();
            continue;
        }
        for op in &unit.ops {
            bytes += merged_bytes(view, &mut documents, op)?;
            if bytes > OUTCOME_BYTES_MAX {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn returns_documents(unit: &wire::Unit) -> bool {
    let others = match unit.step.as_ref().and_then(|step| step.kind.as_ref()) {
        Some(Kind::Commit(commit)) => commit.replies.as_slice(),
        _ => &[],
    };
    unit.ops.iter().any(wire::Op::has_return) || others.iter().any(|reply| reply.returned)
}

/// The refusal of a unit whose operations have `return`, if their documents pass the limit.
pub fn excess_returns(replies: &[wire::OpReply]) -> Option<Vec<wire::OpReply>> {
    Some(refused_at(replies.len(), first_excess_return(replies)?, status(OpStatus::ReturnsTooMuch)))
}

/// The number of the operation with which the returned documents pass the limit.
pub(crate) fn first_excess_return(replies: &[wire::OpReply]) -> Option<usize> {
    let mut bytes = 0;
    replies.iter().position(|reply| {
        bytes += if reply.returned { reply.document.len() } else { 0 };
        bytes > limits::RETURNED_BYTES_MAX
    })
}

/// The bytes that `op` adds to the outcome. `documents` holds the sizes after the earlier operations.
fn merged_bytes<V: View + ?Sized>(
    view: &V,
    documents: &mut HashMap<Bytes, usize>,
    op: &wire::Op,
) -> Result<usize, StoreError> {
    let key = keys::document_key(op.collection, &op.id, op.sort.as_deref());
    let growth = match &op.action {
        Some(Action::Put(put)) => {
            documents.insert(key, put.document.len());
            return Ok(0);
        }
        Some(Action::Merge(merge)) => merge.patch.len(),
        Some(Action::Add(add)) => add.fields.len() * ADD_FIELD_BYTES,
        Some(Action::Update(changes)) => {
            let fields = changes.add.len() + changes.arrays.len() + changes.set.len();
            update::payload_bytes(changes) + fields * ADD_FIELD_BYTES
        }
        Some(Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_) | Action::Reindex(_)) | None => {
            return Ok(0);
        }
    };
    let old_bytes = match documents.get(&key) {
        Some(&old_bytes) => old_bytes,
        None => view.get(&key)?.map_or(0, |record| record.len()),
    };
    let merged = (old_bytes + growth).min(limits::DOCUMENT_BYTES_MAX);
    documents.insert(key, merged);
    Ok(merged)
}
