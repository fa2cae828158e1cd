//! A document's row in an index, and the claim on its unique value.
//!
//! Rows sort by **position**: the [`partition_prefix`] if the index has that scope, the encoded values, then the hash,
//! length and text of the id, and the sort key. The bytes of a descending field are inverted there, but not in its claim.
//! An array field gives one row for each distinct element, and null gives none.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::data::work::{TIME, Work};
use borough_proto::limits::INDEX_VALUE_BYTES_MAX;
use borough_proto::wire;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::index::global;
use crate::index::value::Value;
use crate::language::expression::encode_id;
use crate::language::path::{Found, Lookup, PerPath, mistakes};
use crate::language::rules::covers_in;
use crate::language::words;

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
    /// The value at `path` as callers see the document, or `None` if it cannot be indexed. `stored` gives what the body
    /// has there.
    pub(crate) fn value_from(&self, path: &str, stored: impl FnOnce() -> Found<'a>) -> Option<Value<'a>> {
        self.added(path).map(|text| Value::Text(text.into())).or_else(|| match stored() {
            Found::Value(json) => Value::from_json(json),
            Found::Nothing | Found::NoObject => Some(Value::Null),
        })
    }

    /// What messages call it, such as `document "acme"/"7"`.
    pub fn label(&self) -> String {
        format!("document {:?}{}", self.id, self.sort.map(|sort| format!("/{sort:?}")).unwrap_or_default())
    }

    /// The `id` or `sort` that a read adds at `path`.
    pub(crate) fn added(&self, path: &str) -> Option<&'a str> {
        match path {
            "id" if self.flags & DOCUMENT_ADD_ID != 0 => Some(self.id),
            "sort" if self.flags & DOCUMENT_ADD_SORT != 0 => self.sort,
            _ => None,
        }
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

/// The field at this position of the index has the wrong type, exceeds the size limit, or would be misread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadValue(pub u32);

/// A [`Row`] and its place in the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placed {
    pub row: Row,
    /// `None` without descending fields.
    inverted: Option<Vec<u8>>,
    /// The length of the first value.
    first_bytes: usize,
    /// In a word index: the length of the start that its term shares with the document's previous one.
    pub shared_bytes: u32,
    /// In a word index that lists them: a bit for each field that has its term.
    pub fields: u32,
}

impl Placed {
    /// The values as they appear in the row's position.
    pub fn values(&self) -> &[u8] {
        self.inverted.as_deref().unwrap_or(&self.row.values)
    }

    /// The first of [`Self::values`], and the others.
    pub(crate) fn split_first(&self) -> (&[u8], &[u8]) {
        self.values().split_at_checked(self.first_bytes).unwrap_or_default()
    }
}

/// Reverses the order of encodings, none of which is a prefix of another.
pub fn invert(encoding: &mut [u8]) {
    encoding.iter_mut().for_each(|byte| *byte = !*byte);
}

/// The first position after all that start with `prefix`.
pub fn after(prefix: &[u8]) -> Vec<u8> {
    let mut position = prefix.to_vec();
    while let Some(last) = position.pop() {
        if let Some(next) = last.checked_add(1) {
            position.push(next);
            return position;
        }
    }
    // Only the empty prefix gets here, and no value starts with this byte.
    vec![u8::MAX]
}

/// The document's rows in any index.
///
/// # Errors
/// [`BadValue`].
pub fn rows(index: &wire::IndexInfo, document: Source<'_>) -> Result<Vec<Placed>, BadValue> {
    rows_in(index, document, &Lookup::new(document.body, &Work::unlimited()))
}

/// The same, with a `lookup` of the document's body, which all of its indexes can share. The rows are sorted by
/// [`Row::values`].
///
/// # Errors
/// [`BadValue`].
pub fn rows_in<'a>(
    index: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Result<Vec<Placed>, BadValue> {
    if index.reference.is_some() {
        let placed = |values| Placed {
            row: Row { values, complete: true },
            inverted: None,
            first_bytes: 0,
            shared_bytes: 0,
            fields: 0,
        };
        return Ok(crate::index::reference::row_values(index, document, lookup)?
            .into_iter()
            .map(placed)
            .collect());
    }
    if !covers_in(index, document, lookup).ok_or(BadValue(0))? {
        return Ok(Vec::new());
    }
    if index.has_words() {
        let placed = |words::WordRow { values, shared_bytes, fields }| Placed {
            first_bytes: values.len(),
            row: Row { values, complete: true },
            inverted: None,
            shared_bytes,
            fields,
        };
        return Ok(words::rows(index, document, lookup).into_iter().map(placed).collect());
    }
    // The `id` and `sort` that a read adds need no search.
    let all = LazyCell::new(|| {
        lookup.find_all(&index.fields.iter().map(|field| field.path.as_str()).collect::<PerPath<_>>())
    });
    let found = |position: u32| all.get(position as usize).copied().unwrap_or(Found::NoObject);
    let inverted = index.fields.iter().any(|field| field.descending).then(Vec::new);
    let mut rows = vec![Placed {
        row: Row { values: Vec::with_capacity(48), complete: true },
        inverted,
        first_bytes: 0,
        shared_bytes: 0,
        fields: 0,
    }];
    // Tags and terminators do not count.
    let (bytes_max, mut nulls) = (INDEX_VALUE_BYTES_MAX + 2 * index.fields.len(), 0);
    for (position, field) in (0..).zip(&index.fields) {
        let extend = |placed: &mut Placed, add: &dyn Fn(&mut Vec<u8>)| {
            let start = placed.row.values.len();
            add(&mut placed.row.values);
            if position == 0 {
                placed.first_bytes = placed.row.values.len();
            }
            if let Some(inverted) = &mut placed.inverted {
                inverted.extend(placed.row.values.iter().skip(start));
                invert(inverted.get_mut(start..).filter(|_| field.descending).unwrap_or_default());
            }
            if placed.row.values.len() > bytes_max { Err(BadValue(position)) } else { Ok(()) }
        };
        // A unique index would otherwise accept the duplicates that it was meant to refuse.
        if index.checks_paths()
            && (mistakes::misread(lookup, &field.path).is_some()
                || (index.unique && mistakes::has_columns(lookup, &field.path))
                || (index.unique
                    && found(position) == Found::NoObject
                    && mistakes::respelled(lookup, &field.path).is_some()))
        {
            return Err(BadValue(position));
        }
        if field.array {
            let elements = elements(index, field, lookup, found(position)).ok_or(BadValue(position))?;
            rows = rows.pop().map(|earlier| vec![earlier; elements.len()]).unwrap_or_default();
            for (placed, element) in rows.iter_mut().zip(&elements) {
                extend(placed, &|values| values.extend_from_slice(element))?;
            }
        } else {
            let value = document.value_from(&field.path, || match found(position) {
                Found::Value(json) if !lookup.work().decode(json) => Found::Nothing,
                found => found,
            });
            let value = value
                .filter(|value| value.pay(field.case(), lookup.work()))
                .and_then(|value| value.indexed_in_format(field.kind(), index.defined_in))
                .ok_or(BadValue(position))?;
            nulls += usize::from(value == Value::Null);
            for placed in &mut rows {
                placed.row.complete = nulls == 0;
                extend(placed, &|values| match &value {
                    Value::Text(id) if index.has_ordered_ids(field) => encode_id(id, field.case(), values),
                    _ => value.encode(field.case(), values),
                })?;
            }
        }
    }
    Ok(if nulls < index.fields.len() || index.keeps_nulls { rows } else { Vec::new() })
}

/// The encodings of an array's elements other than null; `None` if it does not fit the field.
fn elements<'a>(
    index: &wire::IndexInfo,
    field: &wire::IndexField,
    lookup: &Lookup<'a, '_>,
    found: Found<'a>,
) -> Option<BTreeSet<Vec<u8>>> {
    let (mut elements, mut encoding, kind) = (BTreeSet::new(), Vec::new(), field.kind());
    let fits = lookup.elements(&field.path, found, |json| {
        lookup.work().charge(TIME, usize::from(kind == wire::FieldKind::Timestamp));
        let Some(value) =
            Value::from_json(json).and_then(|value| value.indexed_in_format(kind, index.defined_in))
        else {
            return false;
        };
        if !value.pay(field.case(), lookup.work()) {
            return false;
        }
        encoding.clear();
        value.encode(field.case(), &mut encoding);
        if !elements.contains(&encoding) {
            elements.insert(encoding.clone());
        }
        elements.len() <= index.elements_max()
    });
    fits.then_some(elements)
}

/// How the positions of partition `id` begin in an index with partition scope.
pub fn partition_prefix(id: &str) -> Vec<u8> {
    let length = u16::try_from(id.len()).unwrap_or(u16::MAX);
    [&hash_id(id).to_be_bytes()[..], &length.to_be_bytes(), id.as_bytes()].concat()
}

/// How the positions of a document's rows end.
pub(crate) fn key_position(id: &str, sort: Option<&str>) -> Vec<u8> {
    let mut position = partition_prefix(id);
    position.extend_from_slice(sort.unwrap_or_default().as_bytes());
    position
}

/// Encoded values as text that fits into an id.
pub fn id_of_values(values: &[u8]) -> String {
    if values.len() > CLAIM_VALUE_BYTES_MAX {
        format!("#{}", URL_SAFE_NO_PAD.encode(Sha256::digest(values)))
    } else {
        URL_SAFE_NO_PAD.encode(values)
    }
}

/// The inverse of [`id_of_values`], unless the values were hashed.
pub fn values_of_id(id: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(id).ok()
}

/// The key of the claim on `values`. It hashes to the value's shard, or with partition scope to that of `partition`.
pub fn claim_key(index: &wire::IndexInfo, partition: &str, values: &[u8]) -> wire::DocumentKey {
    let value = id_of_values(values);
    let (id, sort) = if index.partition_scope { (partition.to_owned(), Some(value)) } else { (value, None) };
    wire::DocumentKey { collection: index.id, id, sort }
}

/// The keys of the claims that a row needs: on its unique value, and its global row. `id` and `sort` are its document's.
pub fn claims_of_row(
    index: &wire::IndexInfo,
    id: &str,
    sort: Option<&str>,
    placed: &Placed,
) -> impl Iterator<Item = wire::DocumentKey> + use<> {
    let unique = (index.unique && placed.row.complete).then(|| claim_key(index, id, &placed.row.values));
    unique.into_iter().chain(global::row_key(index, id, sort, placed))
}

/// The keys of the claims that `document` needs in any index.
pub fn claims_of(index: &wire::IndexInfo, document: Source<'_>) -> Vec<wire::DocumentKey> {
    let placed = rows(index, document).into_iter().flatten();
    placed.flat_map(|placed| claims_of_row(index, document.id, document.sort, &placed)).collect()
}

/// The document that a claim's body names. It may have released the value since: compare with [`claims_of`].
pub fn claim_owner(body: &[u8]) -> Option<wire::DocumentKey> {
    wire::DocumentKey::decode(body).ok()
}
