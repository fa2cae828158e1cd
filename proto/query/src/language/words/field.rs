//! Reads the words of a document's field, alike for a search and for an index.

use std::borrow::Cow;
use std::fmt;

use borough_proto::data::decimal::Decimal;
use borough_proto::data::work::WORD_BYTE;
use borough_proto::wire::Tokenizer;
use serde::Deserializer as _;
use serde::de::Visitor;

use super::split_with;
use crate::index::row::Source;
use crate::language::path::{Found, Lookup};

/// Appends the words of what `lookup` has `found` at `path`, each followed by a space. It deducts the bytes of JSON
/// that it reads from `room`, and returns false if they do not fit.
pub(crate) fn add_field<'a>(
    tokenizer: Tokenizer,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
    path: &str,
    found: Found<'a>,
    room: &mut usize,
    out: &mut String,
) -> bool {
    let mut split = |text: &str| {
        let again = split_with(tokenizer, text, out);
        if again > 0 {
            lookup.work().charge(WORD_BYTE, again);
        }
    };
    if let Some(key) = document.added(path) {
        lookup.work().charge(WORD_BYTE, key.len());
        split(key);
        return true;
    }
    let mut fits = true;
    let is_searched_number = |json: &str| tokenizer == Tokenizer::Format7 && is_number(json);
    let mut add = |json: &str| {
        fits = json.len() <= *room;
        *room = room.saturating_sub(json.len());
        if fits && json.starts_with('"') && lookup.work().charge(WORD_BYTE, json.len()) {
            split(&string(json).unwrap_or_default());
        } else if fits && is_searched_number(json) {
            let digits = digits(json).unwrap_or_default();
            if lookup.work().charge(WORD_BYTE, json.len().max(digits.len())) {
                split(&digits);
            }
        }
        fits
    };
    match found {
        Found::Value(json) if json.starts_with('"') || is_searched_number(json) => add(json),
        Found::Value(_) | Found::Nothing | Found::NoObject => lookup.elements(path, found, add),
    };
    fits
}

pub(super) fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// The digits of a JSON number that is an integer, even if it is written like `12.0` or `1e3`.
pub(super) fn digits(json: &str) -> Option<Cow<'_, str>> {
    let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let unsigned = json.trim_start_matches('-');
    if is_plain(unsigned) {
        return Some(unsigned.into());
    }
    let plain = Decimal::parse(unsigned).filter(Decimal::fits_counter)?.to_string();
    is_plain(&plain).then_some(plain.into())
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
