//! Field paths such as `address.city`, and finding them in JSON text without building a tree.

use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::Invalid;
use crate::limits::FIELD_PATH_BYTES_MAX;

/// What a document has at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found<'a> {
    /// The member or one of its parents is missing or null.
    Nothing,
    /// A parent is neither an object nor null.
    NoObject,
    /// JSON text.
    Value(&'a str),
}

/// Checks the path that the request has in `member`.
///
/// # Errors
/// When it is too long or has an empty name.
pub fn validate(path: &str, member: &str) -> Result<(), Invalid> {
    if path.len() > FIELD_PATH_BYTES_MAX {
        let detail = format!("the field path has {} bytes; the limit is {FIELD_PATH_BYTES_MAX}", path.len());
        return Err(Invalid::new(member, detail).limit(FIELD_PATH_BYTES_MAX));
    }
    if path.split('.').any(str::is_empty) || path.contains(char::is_control) {
        return Err(Invalid::new(member, format!("{path:?} is not a field path such as address.city")));
    }
    Ok(())
}

/// Looks `path` up in a document. Of members with the same name, the last one counts.
pub fn find<'a>(document: &'a [u8], path: &str) -> Found<'a> {
    let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
    match serde_json::Deserializer::from_slice(document).deserialize_map(Member(name)) {
        Err(_) => Found::NoObject,
        Ok(None | Some("null")) => Found::Nothing,
        Ok(Some(value)) => rest.map_or(Found::Value(value), |rest| find(value.as_bytes(), rest)),
    }
}

/// Picks one member of an object.
struct Member<'n>(&'n str);

impl<'de> Visitor<'de> for Member<'_> {
    type Value = Option<&'de str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(matches) = object.next_key_seed(IsName(self.0))? {
            if matches {
                found = Some(object.next_value::<&RawValue>()?.get());
            } else {
                object.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

/// Compares a member's name as bytes, so that an unpaired surrogate in another name is no error.
struct IsName<'n>(&'n str);

impl<'de> DeserializeSeed<'de> for IsName<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<bool, D::Error> {
        name.deserialize_bytes(self)
    }
}

impl Visitor<'_> for IsName<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a member name")
    }

    fn visit_bytes<E>(self, name: &[u8]) -> Result<bool, E> {
        Ok(name == self.0.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_nested_escaped_and_repeated_members() {
        let document = br#" {"\ud800":1e999, "a":1, "\u0061" : {"b": "x" , "n":null}, "list":[{"b":1}]}"#;
        assert_eq!(find(document, "a.b"), Found::Value("\"x\""));
        for path in ["b", "a.n", "a.n.x", "x.y"] {
            assert_eq!(find(document, path), Found::Nothing, "{path}");
        }
        for path in ["a.b.c", "list.b"] {
            assert_eq!(find(document, path), Found::NoObject, "{path}");
        }
    }
}
