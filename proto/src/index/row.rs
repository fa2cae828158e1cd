//! A document's row in an index, and the claim on its unique value.
//!
//! Rows sort by **position**: the [`partition_prefix`] if the index has that scope, the encoded values, then the hash,
//! length and text of the id, and the sort key. Positions are unique across shards.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};

use super::path::{Found, find};
use super::value::Value;
use crate::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use crate::key::hash_id;
use crate::limits::INDEX_VALUE_BYTES_MAX;
use crate::wire;

/// Longer values are hashed, so that a claim's id fits the limit of ids.
const CLAIM_VALUE_BYTES_MAX: usize = 180;

/// A stored document, borrowed.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    pub id: &'a str,
    pub sort: Option<&'a str>,
    pub flags: u32,
    pub body: &'a [u8],
}

impl<'a> From<&'a wire::Document> for Source<'a> {
    fn from(document: &'a wire::Document) -> Self {
        Self { id: &document.id, sort: document.sort.as_deref(), flags: document.flags, body: &document.body }
    }
}

impl<'a> Source<'a> {
    /// The value at `path` as callers see the document, or `None` if it cannot be indexed.
    pub(super) fn value(&self, path: &str) -> Option<Value<'a>> {
        match (path, self.sort) {
            ("id", _) if self.flags & DOCUMENT_ADD_ID != 0 => Some(Value::Text(self.id.into())),
            ("sort", Some(sort)) if self.flags & DOCUMENT_ADD_SORT != 0 => Some(Value::Text(sort.into())),
            _ => match find(self.body, path) {
                Found::Value(json) => Value::from_json(json),
                Found::Nothing | Found::NoObject => Some(Value::Null),
            },
        }
    }

    /// The JSON of each element of the array at `path`. Empty if it is missing, and `None` if it is no array.
    pub(super) fn elements(&self, path: &str) -> Option<Vec<&'a str>> {
        let Found::Value(json) = find(self.body, path) else { return Some(Vec::new()) };
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        Some(elements.into_iter().map(RawValue::get).collect())
    }
}

/// A document's values in one index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The encodings, in the order of the fields.
    pub values: Vec<u8>,
    /// None of them is null. As in SQL, only such rows must be unique.
    pub complete: bool,
}

/// The field at this position of the index has the wrong type or exceeds the size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadValue(pub u32);

/// The document's row; `None` if all of the fields are missing or null.
///
/// # Errors
/// [`BadValue`].
pub fn row(index: &wire::IndexInfo, document: Source<'_>) -> Result<Option<Row>, BadValue> {
    let (mut values, mut nulls) = (Vec::with_capacity(48), 0);
    for (position, field) in (0..).zip(&index.fields) {
        let fits = |value: &Value<'_>| value.kind().is_none_or(|kind| kind == field.kind());
        let value = document.value(&field.path).filter(fits).ok_or(BadValue(position))?;
        nulls += usize::from(value == Value::Null);
        value.encode(field.ignore_case, &mut values);
        // Tags and terminators do not count.
        if values.len() > INDEX_VALUE_BYTES_MAX + 2 * index.fields.len() {
            return Err(BadValue(position));
        }
    }
    Ok((nulls < index.fields.len()).then_some(Row { values, complete: nulls == 0 }))
}

/// How the positions of partition `id` begin in an index with partition scope.
pub fn partition_prefix(id: &str) -> Vec<u8> {
    let length = u16::try_from(id.len()).unwrap_or(u16::MAX);
    [&hash_id(id).to_be_bytes()[..], &length.to_be_bytes(), id.as_bytes()].concat()
}

/// The key of the claim on `values`. It hashes to the value's shard, or with partition scope to that of `partition`.
pub fn claim_key(index: &wire::IndexInfo, partition: &str, values: &[u8]) -> wire::DocumentKey {
    let value = if values.len() > CLAIM_VALUE_BYTES_MAX {
        format!("#{}", URL_SAFE_NO_PAD.encode(Sha256::digest(values)))
    } else {
        URL_SAFE_NO_PAD.encode(values)
    };
    let (id, sort) = if index.partition_scope { (partition.to_owned(), Some(value)) } else { (value, None) };
    wire::DocumentKey { collection: index.id, id, sort }
}

/// The key of the claim that `document` needs in a unique index, if any.
pub fn claim_of(index: &wire::IndexInfo, document: Source<'_>) -> Option<wire::DocumentKey> {
    let row = row(index, document).ok()?.filter(|row| row.complete)?;
    Some(claim_key(index, document.id, &row.values))
}

/// The document that a claim's body names. It may have released the value since: compare with [`claim_of`].
pub fn claim_owner(body: &[u8]) -> Option<wire::DocumentKey> {
    wire::DocumentKey::decode(body).ok()
}
