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
    let ((name, rest), mut value) = (split(path), [None]);
    match (pick(document, &[name], &mut value), value) {
        (Err(_), _) => Found::NoObject,
        (Ok(()), [None]) => Found::Nothing,
        (Ok(()), [Some(value)]) => rest.map_or(Found::Value(value), |rest| find(value.as_bytes(), rest)),
    }
}

/// Like [`find`] for each path, but reads every object only once.
pub(super) fn find_all<'a>(document: &'a [u8], paths: &[&str]) -> Vec<Found<'a>> {
    let mut names: Vec<_> = paths.iter().map(|path| split(path).0).collect();
    names.sort_unstable();
    names.dedup();
    let mut values = vec![None; names.len()];
    if paths.is_empty() || pick(document, &names, &mut values).is_err() {
        return vec![Found::NoObject; paths.len()];
    }
    let mut found = vec![Found::Nothing; paths.len()];
    for (name, value) in names.into_iter().zip(values) {
        let Some(value) = value else { continue };
        let (mut slots, mut inner) = (Vec::new(), Vec::new());
        for (slot, path) in found.iter_mut().zip(paths) {
            match split(path) {
                (first, _) if first != name => {}
                (_, None) => *slot = Found::Value(value),
                (_, Some(rest)) => {
                    slots.push(slot);
                    inner.push(rest);
                }
            }
        }
        for (slot, value) in slots.into_iter().zip(find_all(value.as_bytes(), &inner)) {
            *slot = value;
        }
    }
    found
}

/// The first name of a path, and the rest.
fn split(path: &str) -> (&str, Option<&str>) {
    path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)))
}

/// Sets `values` to those of the members with these sorted `names`, unless they are missing or null.
fn pick<'a>(object: &'a [u8], names: &[&str], values: &mut [Option<&'a str>]) -> serde_json::Result<()> {
    serde_json::Deserializer::from_slice(object).deserialize_map(Members { names, values })
}

struct Members<'m, 'de> {
    names: &'m [&'m str],
    values: &'m mut [Option<&'de str>],
}

impl<'de> Visitor<'de> for Members<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        while let Some(position) = object.next_key_seed(NameIn(self.names))? {
            if let Some(value) = position.and_then(|position| self.values.get_mut(position)) {
                *value = Some(object.next_value::<&RawValue>()?.get()).filter(|json| *json != "null");
            } else {
                object.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Finds a member's name in a sorted list. It compares bytes, so that an unpaired surrogate in another name is no error.
struct NameIn<'n>(&'n [&'n str]);

impl<'de> DeserializeSeed<'de> for NameIn<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<Self::Value, D::Error> {
        name.deserialize_bytes(self)
    }
}

impl Visitor<'_> for NameIn<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a member name")
    }

    fn visit_bytes<E>(self, name: &[u8]) -> Result<Self::Value, E> {
        Ok(self.0.binary_search_by(|wanted| wanted.as_bytes().cmp(name)).ok())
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
        let paths = ["x.y", "a.b", "list.b", "a", "a.n.x", "a.b.c", "list", "a.b", "b"];
        assert_eq!(find_all(document, &paths), paths.map(|path| find(document, path)));
    }
}
