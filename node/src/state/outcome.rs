//! How large a command's outcome gets: merged documents are part of it. It is kept with the sender's session and under the
//! caller's key, where it must fit into one message when a snapshot carries it. Apply cannot refuse, so whoever proposes does (I8).

use std::collections::HashMap;

use borough_proto::limits;
use borough_proto::wire::{self, op::Action};
use bytes::Bytes;

use super::{View, keys};
use crate::store::StoreError;

/// Largest outcome, in bytes: what a message holds, but for what travels beside it.
pub const OUTCOME_BYTES_MAX: usize = limits::MESSAGE_BYTES_MAX - (4 << 20);
/// What an operation's reply has beside its document, and that of its unit.
const REPLY_BYTES: usize = 128;
/// More than one field of an add can grow a document.
const ADD_FIELD_BYTES: usize = 512;

/// Whether the outcome of `command` has at most [`OUTCOME_BYTES_MAX`], unless documents grow before it is applied. Reads those that
/// it patches, if there are enough of them to matter.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn outcome_fits<V: View + ?Sized>(view: &V, command: &wire::Command) -> Result<bool, StoreError> {
    let ops = || command.units.iter().flat_map(|unit| &unit.ops);
    let patches = ops().filter(|op| matches!(op.action, Some(Action::Merge(_) | Action::Add(_)))).count();
    let mut bytes = ops().count() * REPLY_BYTES;
    if bytes + patches * limits::DOCUMENT_BYTES_MAX <= OUTCOME_BYTES_MAX {
        return Ok(true);
    }
    if let Some(session) = &command.session
        && view.get(&keys::session_reply(session.id, session.sequence))?.is_some()
    {
        // It was applied before, and is only answered again.
        return Ok(true);
    }
    let mut documents = HashMap::new();
    for unit in &command.units {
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

/// What `op` adds to the outcome. `documents` are the sizes that the operations before it have left.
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
        Some(Action::Delete(_) | Action::Check(_) | Action::Reindex(_)) | None => return Ok(0),
    };
    let old_bytes = match documents.get(&key) {
        Some(&old_bytes) => old_bytes,
        None => view.get(&key)?.map_or(0, |record| record.len()),
    };
    let merged = (old_bytes + growth).min(limits::DOCUMENT_BYTES_MAX);
    documents.insert(key, merged);
    Ok(merged)
}
