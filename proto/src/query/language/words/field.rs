//! Reads the words of a document's field, alike for a search and for an index.

use std::borrow::Cow;
use std::fmt;

use serde::Deserializer as _;
use serde::de::Visitor;

use super::split;
use crate::query::path::{Found, Lookup};
use crate::query::row::Source;
use crate::work::WORD_BYTE;

/// Appends the words of what `lookup` has `found` at `path`, each followed by a space. It deducts the bytes of JSON
/// that it reads from `room`, and returns false if they do not fit.
pub(crate) fn add_field<'a>(
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
    path: &str,
    found: Found<'a>,
    room: &mut usize,
    out: &mut String,
) -> bool {
    if let Some(key) = document.added(path) {
        lookup.work().charge(WORD_BYTE, key.len());
        split(key, out);
        return true;
    }
    let mut fits = true;
    let mut add = |json: &str| {
        fits = json.len() <= *room;
        *room = room.saturating_sub(json.len());
        if fits && json.starts_with('"') && lookup.work().charge(WORD_BYTE, json.len()) {
            split(&string(json).unwrap_or_default(), out);
        }
        fits
    };
    match found {
        Found::Value(json) if json.starts_with('"') => add(json),
        Found::Value(_) | Found::Nothing | Found::NoObject => lookup.elements(path, found, add),
    };
    fits
}

/// Decodes a JSON string. An unpaired surrogate, as in text that JavaScript has cut short, becomes U+FFFD.
pub(crate) fn string(json: &str) -> Option<Cow<'_, str>> {
    let inner = json.strip_prefix('"')?.strip_suffix('"')?;
    if !inner.contains('\\') {
        return Some(Cow::Borrowed(inner));
    }
    serde_json::Deserializer::from_str(json).deserialize_bytes(Lossy).ok().map(Cow::Owned)
}

struct Lossy;

impl Visitor<'_> for Lossy {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, text: &[u8]) -> Result<Self::Value, E> {
        Ok(String::from_utf8_lossy(text).into_owned())
    }
}
