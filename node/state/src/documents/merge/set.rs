//! Puts values at paths, where a merge patch cannot: whole objects, nulls, and elements of arrays. Every other byte
//! of the document stays. Format 4.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use borough_proto::data::document::inspect_unbounded;
use borough_proto::wire::OpStatus;
use borough_query::language::path::{Lookup, Reached, Step, steps};
use serde_json::value::RawValue;

use super::Valid;

/// A new value, with the names of the objects that must be made around it, innermost first.
type Nested<'p> = (Vec<Cow<'p, str>>, String);

/// Values to put into one document, which is then copied once. No path may lie inside another.
#[derive(Default)]
pub(crate) struct Edits<'p> {
    /// By the start and the end of the bytes that they replace. New members replace none, before the closing brace.
    places: BTreeMap<(usize, usize), Vec<Nested<'p>>>,
    /// Whether a value may be malformed, lie too deep or change the document's key.
    is_doubtful: bool,
}

impl<'p> Edits<'p> {
    /// Missing and null parents become objects, but no element is ever added.
    pub fn set(&mut self, document: &Lookup<'_, '_>, path: &'p str, value: String) -> Result<(), OpStatus> {
        let steps = steps(path);
        self.is_doubtful |= !is_harmless(&steps, &value);
        let Reached { json, start, taken } = document.reach(path, &steps).ok_or(OpStatus::TooMuchWork)?;
        let names = names(steps.into_iter().skip(taken)).ok_or(OpStatus::NoSuchPlace)?;
        let end = start + json.len();
        let place = match json {
            _ if names.is_empty() => (start, end),
            "null" => (start, end),
            _ if json.starts_with('{') => (end - 1, end - 1),
            _ => return Err(OpStatus::NoSuchPlace),
        };
        self.places.entry(place).or_default().push((names, value));
        Ok(())
    }

    /// What is known about the result of [`Self::apply`], given what is known about the document.
    pub fn keep(&self, valid: Option<Valid>) -> Option<Valid> {
        valid.filter(|_| !self.is_doubtful)
    }

    /// The caller validates the result.
    pub fn apply(self, document: &[u8]) -> Result<Cow<'_, [u8]>, OpStatus> {
        if self.places.is_empty() {
            return Ok(document.into());
        }
        let (mut out, mut copied) = (Vec::with_capacity(document.len()), 0);
        for ((start, end), values) in self.places {
            out.extend_from_slice(document.get(copied..start).ok_or(OpStatus::InvalidMerge)?);
            let mut new = String::new();
            if start < end {
                write_value(&mut new, values);
            } else {
                new.extend((!out.trim_ascii_end().ends_with(b"{")).then_some(','));
                write_members(&mut new, values);
            }
            out.extend_from_slice(new.as_bytes());
            copied = end;
        }
        out.extend_from_slice(document.get(copied..).unwrap_or_default());
        Ok(out.into())
    }
}

/// Whether any valid document stays so, with the same key, when it gets `value` at `steps`.
fn is_harmless(steps: &[Step<'_>], value: &str) -> bool {
    let [Step::Member(name), inner @ ..] = steps else { return false };
    let as_deep = format!(r#"{{"":{}{value}{}}}"#, "[".repeat(inner.len()), "]".repeat(inner.len()));
    !["id", "sort"].contains(&&**name)
        && serde_json::from_str::<&RawValue>(value).is_ok()
        && inspect_unbounded(as_deep.as_bytes()).is_ok()
}

/// A merge patch that sets each plain path to its value, in this order. No path may lie inside another.
pub(crate) fn patch_of(values: Vec<(&str, String)>) -> Option<String> {
    let nested =
        values.into_iter().filter_map(|(path, value)| Some((names(steps(path).into_iter())?, value)));
    let mut patch = String::new();
    write_value(&mut patch, nested.collect());
    (!patch.is_empty()).then_some(patch)
}

/// Innermost first. `None` unless all steps are members.
fn names<'p>(steps: impl DoubleEndedIterator<Item = Step<'p>>) -> Option<Vec<Cow<'p, str>>> {
    steps.rev().map(|step| if let Step::Member(name) = step { Some(name) } else { None }).collect()
}

fn write_value(out: &mut String, values: Vec<Nested<'_>>) {
    if let Some((_, value)) = values.iter().find(|(names, _)| names.is_empty()) {
        out.push_str(value);
    } else if !values.is_empty() {
        out.push('{');
        write_members(out, values);
        out.push('}');
    }
}

/// Each name appears once, in the order of its first value.
fn write_members<'p>(out: &mut String, values: Vec<Nested<'p>>) {
    let mut members = Vec::<(Cow<'p, str>, Vec<Nested<'p>>)>::new();
    for (mut names, value) in values {
        let name = names.pop().unwrap_or_default();
        match members.iter_mut().find(|(other, _)| *other == name) {
            Some((_, inner)) => inner.push((names, value)),
            None => members.push((name, vec![(names, value)])),
        }
    }
    for (position, (name, inner)) in members.into_iter().enumerate() {
        out.extend((position > 0).then_some(','));
        out.push_str(&serde_json::to_string(&*name).unwrap_or_default());
        out.push(':');
        write_value(out, inner);
    }
}
