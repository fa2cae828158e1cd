//! One field of one document, as part of a group's key or as a value to add up or compare.

use std::borrow::Cow;
use std::collections::BTreeMap;

use borough_proto::limits::{AGGREGATE_VALUE_BYTES_MAX, SUM_PLACES_MAX};
use borough_proto::wire;
use serde_json::value::RawValue;

use super::partial::Partial;
use super::sum;
use crate::Case;
use crate::index::row::Source;
use crate::index::value::Value;
use crate::language::path::{self, Found};
use crate::planner::search::encode_sort_key;

/// Arrays and objects that are nested deeper are compared as text.
const DEPTH_MAX: usize = 16;

/// Why a document could not be added.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    pub detail: String,
    /// Otherwise it is past a limit.
    pub is_mistyped: bool,
}

pub(super) struct Field<'a> {
    pub key: &'a wire::SortKey,
    pub document: Source<'a>,
    pub found: Found<'a>,
}

impl<'a> Field<'a> {
    /// As callers see the document, with the `id` and `sort` that a read adds.
    pub fn json(&self) -> Cow<'a, str> {
        match (self.document.added(&self.key.path), self.found) {
            (Some(added), _) => serde_json::Value::from(added).to_string().into(),
            (None, Found::Value(json)) => json.into(),
            (None, Found::Nothing | Found::NoObject) => "null".into(),
        }
    }

    /// Empty if the body has nothing there.
    pub fn stored(&self) -> &'a str {
        if let Found::Value(json) = self.found { json } else { "" }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        let json = self.stored();
        encode_sort_key(self.key, self.document, self.found, out);
        // In a sort, all arrays tie, as do all objects and all strings with an unpaired surrogate.
        if json.starts_with(['[', '{']) || (json.contains('\\') && Value::from_json(json).is_none()) {
            encode_contents(json, DEPTH_MAX, out);
        }
    }

    pub fn add_to(&self, value: &mut Partial, buffer: &mut Vec<u8>) -> Result<(), Refusal> {
        let json = self.json();
        match value {
            _ if json == "null" => {}
            Partial::Sum(sum) if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) => {
                sum.add(&json).ok_or_else(|| {
                    self.refusal(&format!("a number with digits over {SUM_PLACES_MAX} places from the point"))
                })?;
            }
            Partial::Sum(_) if sum::is_number_as_text(&json) => return Err(self.mistyped()),
            Partial::Sum(sum) => sum.skipped += 1,
            Partial::Extreme(_) if json.len() > AGGREGATE_VALUE_BYTES_MAX => {
                return Err(self.refusal(&format!("more than {AGGREGATE_VALUE_BYTES_MAX} bytes")));
            }
            Partial::Extreme(extreme) => {
                buffer.clear();
                self.encode(buffer);
                extreme.offer(buffer, &json);
            }
        }
        Ok(())
    }

    pub fn refusal(&self, what: &str) -> Refusal {
        let (document, path) = (self.document.label(), &self.key.path);
        let detail = format!("{document} has {what} in {path:?}; leave it out with a filter");
        Refusal { detail, is_mistyped: false }
    }

    fn mistyped(&self) -> Refusal {
        let (document, path) = (self.document.label(), &self.key.path);
        let mut detail = format!(
            "{document} has a number written as text in {path:?}, which sum and avg cannot add; store it as a number"
        );
        if !path::has_each(path) {
            detail += &format!(
                ", or to leave such documents out, add the condition {} IS NUMBER to the filter",
                path::parsable(path)
            );
        }
        Refusal { detail, is_mistyped: true }
    }
}

/// Appends bytes that are the same for equal values, whatever their spacing and the order of their members.
fn encode_contents(json: &str, depth: usize, out: &mut Vec<u8>) {
    let opens = |bracket: char| depth > 0 && json.starts_with(bracket);
    if opens('[') {
        out.push(6);
        for element in path::array(json.as_bytes()).unwrap_or_default() {
            encode_contents(element, depth - 1, out);
        }
    } else if opens('{')
        && let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json)
    {
        out.push(7);
        for (name, value) in members {
            Value::Text(name.into()).encode(Case::Exact, out);
            encode_contents(value.get(), depth - 1, out);
        }
    } else if let Some(value) = Value::from_json(json) {
        value.encode(Case::Exact, out);
    } else {
        out.push(8);
        Value::Text(json.into()).encode(Case::Exact, out);
    }
    out.push(0);
}
