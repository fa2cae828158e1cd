//! Field paths such as `address.city`, and finding them in JSON text without decoding it.

mod lookup;
pub(crate) mod mistakes;
mod outline;
mod picker;
mod skim;
#[cfg(test)]
mod spelling_tests;

use std::borrow::Cow;
use std::iter::repeat_n;

use serde_json::value::RawValue;
use smallvec::SmallVec;

pub use self::lookup::{Lookup, Reached};
pub use self::mistakes::{doubt_field, guess, has_subscript, misread};
pub(crate) use self::outline::Outline;
pub use self::picker::Picker;
pub use borough_proto::data::field_path::{Step, canonical, extended_len, has_each, is_extended, steps};
pub(crate) use borough_proto::data::field_path::{dotted, parsable};
use borough_proto::data::work::{SIBLING, Work};
use borough_proto::limits::FIELD_PATH_BYTES_MAX;

use crate::Invalid;
use crate::index::value::Value;

/// One item for each path. A scan makes several of these for each row, so the usual ones need no allocation.
pub(crate) type PerPath<T> = SmallVec<T, 8>;

/// What a document has at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found<'a> {
    /// The member or one of its parents is missing or null.
    Nothing,
    /// A parent is neither null nor what the next step needs: an object, or an array.
    NoObject,
    /// JSON text.
    Value(&'a str),
}

/// Checks the path that the request has in `member`.
///
/// # Errors
/// When it is too long or malformed.
pub fn validate(path: &str, member: &str) -> Result<(), Invalid> {
    if path.len() > FIELD_PATH_BYTES_MAX {
        let detail = format!("the field path has {} bytes; the limit is {FIELD_PATH_BYTES_MAX}", path.len());
        return Err(Invalid::new(member, detail).limit(FIELD_PATH_BYTES_MAX));
    }
    let (is_malformed, examples) = if is_extended(path) {
        (steps(path).is_empty(), r#".hits["example.org"], .items[0].qty or .items[].sku"#)
    } else {
        (path.split('.').any(str::is_empty), "address.city")
    };
    if is_malformed || path.contains(char::is_control) {
        return Err(Invalid::new(member, format!("{path:?} is not a field path such as {examples}")));
    }
    Ok(())
}

/// Like [`validate`], where the path must name one value: to change it, or to sort or group by it.
///
/// # Errors
/// Also when it has `[]`.
pub fn validate_single(path: &str, member: &str) -> Result<(), Invalid> {
    validate(path, member)?;
    if has_each(path) {
        let detail = format!("{path:?} names every element of an array; name one, as in .items[0].qty");
        return Err(Invalid::new(member, detail));
    }
    Ok(())
}

/// Like [`validate`], where the path cannot start with a dot.
///
/// # Errors
/// Also when it does.
pub fn validate_plain(path: &str, member: &str) -> Result<(), Invalid> {
    if is_extended(path) {
        return Err(Invalid::new(member, format!("{path:?} cannot start with a dot here")));
    }
    validate(path, member)
}

/// Looks `path` up in a document. Of members with the same name, the last one counts.
///
/// A path with `[]` finds the array that the first `[]` goes through. [`elements`] takes the remaining steps.
pub fn find<'a>(document: &'a [u8], path: &str) -> Found<'a> {
    let found = Lookup::new(document, &Work::unlimited()).find_all(&[path]);
    found.first().copied().unwrap_or(Found::NoObject)
}

/// The JSON of the last member of `object` with this name, even if it is null.
pub fn member<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    let mut found = None;
    skim::members(object.as_bytes(), |own, json, _| {
        if own == name.as_bytes() {
            found = Some(json);
        }
        true
    })?;
    std::str::from_utf8(found?).ok()
}

/// The JSON of each element of the array that was `found` at `path`. Empty if it is missing, and `None` if it is no
/// array. With `[]`, these are the values that the whole path leads to, other than null.
pub fn elements<'a>(found: Found<'a>, path: &str) -> Option<Vec<&'a str>> {
    let Found::Value(json) = found else { return Some(Vec::new()) };
    let Some(steps) = from_each(path) else { return array(json.as_bytes()) };
    let mut values = Vec::new();
    Outline::new(json.as_bytes()).each(0, &steps, &Work::unlimited(), &mut |json| {
        values.extend((json != "null").then_some(json));
        true
    });
    Some(values)
}

/// The steps of `path` from its first `[]` on, if it has one.
fn from_each(path: &str) -> Option<Vec<Step<'_>>> {
    let mut steps = if is_extended(path) { steps(path) } else { Vec::new() };
    let first = steps.iter().position(|step| *step == Step::Each)?;
    steps.drain(..first);
    Some(steps)
}

pub(crate) fn array(json: &[u8]) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = serde_json::from_slice(json).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

/// Like [`find`] for each of these paths without a leading dot. It reads every object on their way once.
fn pick_all<'a>(document: &'a [u8], paths: &[&str], work: &Work) -> PerPath<Found<'a>> {
    let mut names: PerPath<&str> = paths.iter().map(|path| split(path).0).collect();
    names.sort_unstable();
    names.dedup();
    let mut values: PerPath<Option<&'a str>> = repeat_n(None, names.len()).collect();
    let Some(members) = pick(document, &names, &mut values) else {
        return repeat_n(Found::NoObject, paths.len()).collect();
    };
    work.charge(SIBLING, members * paths.len());
    let mut found: PerPath<Found<'a>> = repeat_n(Found::Nothing, paths.len()).collect();
    for (&name, &value) in names.iter().zip(values.iter()) {
        let Some(value) = value else { continue };
        let (mut slots, mut inner) = (PerPath::<&mut Found<'a>>::new(), PerPath::<&str>::new());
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
        if inner.is_empty() {
            continue;
        }
        for (slot, value) in slots.into_iter().zip(pick_all(value.as_bytes(), &inner, work)) {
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
/// Returns the number of all members, or `None` if it is no object.
fn pick<'a>(object: &'a [u8], names: &[&str], values: &mut [Option<&'a str>]) -> Option<usize> {
    let mut count = 0;
    skim::members(object, |name, json, _| {
        count += 1;
        let position = names.binary_search_by(|wanted| wanted.as_bytes().cmp(name)).ok();
        if let Some(value) = position.and_then(|position| values.get_mut(position)) {
            *value = std::str::from_utf8(json).ok().filter(|json| *json != "null");
        }
        true
    })?;
    Some(count)
}

/// A string other than its key `id` that a document stores as its `id`. A stored number does not keep a string from
/// finding the key.
pub fn own_id<'a>(id: &str, body: &'a [u8]) -> Option<Cow<'a, str>> {
    let Found::Value(json) = find(body, "id") else { return None };
    let Value::Text(own) = Value::from_json(json)? else { return None };
    (own != id).then_some(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_all<'a>(document: &'a [u8], paths: &[&str]) -> PerPath<Found<'a>> {
        Lookup::new(document, &Work::unlimited()).find_all(paths)
    }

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
        for paths in [&paths[..], &paths[..8]] {
            let (all, each) = (find_all(document, paths), paths.iter().map(|path| find(document, path)));
            assert_eq!(all.to_vec(), each.collect::<Vec<_>>());
            assert_eq!(all.spilled(), paths.len() > 8);
        }
    }

    #[test]
    fn a_leading_dot_reaches_quoted_names_and_elements() {
        let document = br#" {"h":{"a.b":1,"":2}, "i[0]":3,
            "i":[{"s":"x","t":[1,2]}, null, 7, {"s":null}, {"s":"y","t":[3]}]}"#;
        for (path, expected) in [
            (r#".h["a.b"]"#, Found::Value("1")),
            (r#".h[""]"#, Found::Value("2")),
            ("i[0]", Found::Value("3")),
            (".i[0].t[1]", Found::Value("2")),
            (".i[1].s", Found::Nothing),
            (".i[5]", Found::Nothing),
            (".x[].s", Found::Nothing),
            (".i[2].s", Found::NoObject),
            (".h[0]", Found::NoObject),
            (".h[]", Found::NoObject),
        ] {
            assert_eq!(find_all(document, &[path, "x"]).to_vec(), [expected, Found::Nothing], "{path}");
        }
        for (path, expected) in [
            (".i[].s", Some(r#""x" "y""#)),
            (".i[].t", Some("[1,2] [3]")),
            (".i[].t[]", Some("1 2 3")),
            (".i[].t[0]", Some("1 3")),
            (".i[0].t", Some("1 2")),
            (".h[].s", Some("")),
            (".i[2]", None),
        ] {
            let found = elements(find(document, path), path).map(|all| all.join(" "));
            assert_eq!(found.as_deref(), expected, "{path}");
        }
    }
}
