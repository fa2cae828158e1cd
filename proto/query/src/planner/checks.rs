//! Finds the field paths of a query that are probably mistakes, from the documents that the query reads anyway.
//!
//! Documents have no schema, so a wrong path is no error: the field counts as null, and the query silently finds
//! nothing. For the document `{"createdAt": 1, "tags": ["a"], "items": [{"qty": 2}]}`:
//!
//! | The query has | The mistake | It is |
//! |---|---|---|
//! | `created_at > 0` | The name is spelled differently | suspected |
//! | `tags = "a"` | An array is compared with a single value | suspected |
//! | `items[0].qty = 2` | A path with a subscript needs a leading dot | certain |
//!
//! A suspicion ends as soon as any document has a value that suits the path's use, because documents may differ. A
//! certain mistake stays one, but a read gets only a warning for it if other documents have the literal name.
//!
//! The planner makes a [`PathCheck`] for each path. Each node updates its copy with [`observe`], and sends it
//! back. `proto/reader/src/select/paths.rs` decides on the merged copies. A path with a leading dot is taken as it is meant.

use borough_proto::data::time::Time;
use borough_proto::wire::{FieldKind, PathCheck, PathUse};

use crate::language::path::mistakes::{self, Meant};
use crate::language::path::{self, Found, Lookup};
use crate::planner::arrays;
use crate::writes::hint::explain_hint;

/// A request searches this many documents for a name like one that they lack, so a sparse field costs little.
const SEARCHED_MAX: u32 = 16;
/// A longer string is not tried as a time.
const TIME_BYTES_MAX: usize = 64;

/// Whether further documents can change the verdict.
pub(crate) fn is_open(check: &PathCheck) -> bool {
    !check.is_certain && (!check.is_present || path::has_subscript(&check.path))
}

/// Notes what a document has `found` at the path. `tested` has all paths of the filter.
pub fn observe<'a>(check: &mut PathCheck, document: &Lookup<'a, '_>, found: Found<'a>, tested: &[&str]) {
    debug_assert!(is_open(check), "the check of {:?} has its verdict already", check.path);
    if check.excludes_value && !check.has_null && found == Found::Nothing {
        check.has_null = is_null(document, &check.path);
    }
    if path::has_each(&check.path) {
        // What was found is the array, and not what the rest of the path names in its elements.
        let mut has_value = false;
        document.elements(&check.path, found, |json| {
            has_value |= json != "null";
            !has_value
        });
        check.is_present |= has_value;
    } else if let Found::Value(json) = found {
        observe_type(check, json);
        observe_shape(check, document, json, tested);
    } else if let Some(advice) = path::misread(document, &check.path).and_then(|hint| explain_hint(&hint)) {
        check.advice = advice;
        check.is_certain = true;
    } else if !check.is_present && check.advice.is_empty() {
        observe_absence(check, document, found, tested);
    }
}

/// Records the first type that is found and how a time is written, for the checks of the filter's comparisons.
fn observe_type(check: &mut PathCheck, json: &str) {
    let kind = match json.chars().next() {
        Some('"') => FieldKind::String,
        Some('t' | 'f') => FieldKind::Boolean,
        Some('-' | '0'..='9') => FieldKind::Number,
        _ => return,
    };
    if check.kind.is_none() {
        check.kind = Some(kind.into());
    }
    if check.used() == PathUse::OneValue && kind == FieldKind::String && json.len() <= TIME_BYTES_MAX {
        let text = json.trim_matches('"');
        check.time = Time::parse(text).map(|_| text.to_owned()).unwrap_or_default();
    }
}

/// Records whether the value suits the path's use, or else what to write for an array, an object or a single value.
fn observe_shape(check: &mut PathCheck, document: &Lookup<'_, '_>, json: &str, tested: &[&str]) {
    let path = check.path.as_str();
    // `addr = "Rome" OR addr.city = "Rome"` allows for both shapes.
    let tests_member =
        || tested.iter().any(|own| own.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')));
    let elements = json.strip_prefix('[');
    match (check.used(), elements) {
        // An empty array is no evidence either way.
        (PathUse::OneValue, Some(rest)) if rest.trim_start().starts_with(']') => {}
        (PathUse::OneValue, Some(_)) => (check.advice, check.is_misshapen) = (arrays::explain(path), true),
        (PathUse::OneValue, None) if json.starts_with('{') && !tests_member() => {
            if !check.is_misshapen
                && let Some(advice) = mistakes::explain_object(document, path)
            {
                (check.advice, check.is_misshapen) = (advice, true);
            }
        }
        (PathUse::Elements, None) => {
            (check.advice, check.is_misshapen) = (arrays::explain_single(path), true)
        }
        _ => check.is_present = true,
    }
}

/// Records what to write instead, if a document that has no value at the path suggests something.
fn observe_absence(check: &mut PathCheck, document: &Lookup<'_, '_>, found: Found<'_>, tested: &[&str]) {
    let Some(meant) = guess_meaning(check, document, found) else { return };
    // `author.name = "a" OR .author[].name:"a"` allows for both shapes.
    let is_also_tested = matches!(&meant, Meant::Path(other) if tested.contains(&other.as_str()));
    if is_also_tested && check.member == "filter" {
        check.is_present = true;
        return;
    }
    check.is_expression =
        meant == Meant::Expression && !check.is_in_query() && mistakes::has_marks(&check.path);
    check.is_misshapen = found == Found::NoObject && mistakes::through_array(document, &check.path).is_some();
    check.advice = meant.explain(&check.path);
}

/// What the path was probably meant as. The document counts towards [`SEARCHED_MAX`].
fn guess_meaning(check: &mut PathCheck, document: &Lookup<'_, '_>, found: Found<'_>) -> Option<Meant> {
    let may_search = check.searched < SEARCHED_MAX;
    check.searched += u32::from(may_search);
    let path = check.path.as_str();
    let meant = mistakes::suspect(document, path, found);
    if !matches!(meant, None | Some(Meant::Expression)) {
        return meant;
    }
    // A similar name comes before an expression: `addr/city` is no division if the document has that field.
    if may_search && let Some(similar) = mistakes::similar(document, path, check.is_qualified) {
        return Some(similar);
    }
    if may_search && check.finds_typos && meant.is_none() {
        return mistakes::mistyped(document, path);
    }
    if meant.is_none() && check.used() == PathUse::Sum {
        return mistakes::in_sum(document, path);
    }
    meant
}

/// Whether the document has the member at `path`, with the value null.
fn is_null(document: &Lookup<'_, '_>, path: &str) -> bool {
    // Most documents need no second pass then.
    if memchr::memmem::find(document.body(), b"null").is_none() {
        return false;
    }
    let steps = path::steps(path);
    document.reach(path, &steps).is_some_and(|reached| reached.taken == steps.len() && reached.json == "null")
}
