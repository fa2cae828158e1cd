//! Finds the comparisons of a filter that are valid, but may not mean what their author intended.
//!
//! Documents have no schema, so `age > "18"` is a valid filter even if every `age` is a number. It then matches nothing,
//! and no error says why. Two kinds of mistake fail silently like this:
//!
//! - **The wrong type**: `age > "18"` for numbers, or `active = 1` for booleans.
//! - **Another language's wildcard**: `name LIKE "a*"` for `name LIKE "a%"`.
//!
//! The filter alone cannot tell, because `age` may well be a string. Unless an index does (`proofs.rs`), this file only
//! lists the possible mistakes, each as a [`Doubt`] with two filters that let the documents decide. For `age > "18"`, the mistake is confirmed if no
//! document meets `age IS STRING` and some document meets `age IS NUMBER`. A query that suits its documents is therefore
//! never doubted.
//!
//! `proto/reader/src/select/paths.rs` runs those filters, and then warns or refuses.

use std::collections::BTreeSet;

use borough_proto::data::decimal::Decimal;
use borough_proto::rest::http_api::FieldType;
use borough_proto::wire::FieldKind;
use serde_json::json;

use super::scope::Scope;
use super::{guard, proofs};
use crate::Expression;
use crate::index::value::Value;
use crate::language::expression::{Node, Test};
use crate::language::filter::Operator;
use crate::language::path::{has_each, parsable};
use crate::language::spelling;
use crate::planner::arrays::is_has;

/// Only this many values of an `IN` list are tried with another type.
const VALUES_MAX: usize = 20;
/// The types that a filter's values can have.
const KINDS: [FieldKind; 3] = [FieldKind::String, FieldKind::Number, FieldKind::Boolean];
/// A longer pattern is taken as intended.
const PATTERN_BYTES_MAX: usize = 60;
/// What globs and regular expressions give a meaning, and `LIKE` does not.
const FOREIGN_WILDCARDS: [char; 4] = ['*', '?', '^', '$'];

/// A possible mistake in one comparison. It is confirmed if no document meets `written`, and one meets `meant`.
#[derive(Debug, Clone)]
pub struct Doubt {
    pub path: String,
    /// The type that the comparison expects. If set, the filters need to run only once the query has met another.
    pub expected: Option<FieldKind>,
    /// A filter for the documents that suit the comparison as it is written.
    pub written: String,
    /// A filter for the documents that the corrected comparison would treat differently.
    pub meant: String,
    /// The message, which shows the correction.
    pub detail: String,
    /// The comparison is negated, so the mistake makes the filter match more.
    pub is_negated: bool,
    /// It is about the elements of an array, whose type the query does not observe.
    pub is_element: bool,
}

/// The part of one test of a filter that only values of one type can pass.
pub(super) struct Comparison<'a> {
    pub path: &'a str,
    pub test: &'a Test,
    pub kind: FieldKind,
    /// Those that the filter does not also spell with another type.
    pub values: Vec<&'a Value<'static>>,
    /// The filter allows for another type or shape, so only a value that has another spelling can be a mistake.
    pub has_alternative: bool,
    is_negated: bool,
}

/// What a comparison may have been meant to find.
struct Alternative {
    /// A filter, such as `age IS number`.
    meant: String,
    /// The message, if a document meets that filter.
    detail: String,
}

/// The possible mistakes in `filter`, in the order of its comparisons.
pub(super) fn of(scope: &Scope<'_>, filter: &Expression) -> Vec<Doubt> {
    let request = &scope.search.request;
    let mut doubts = Vec::new();
    for (position, test, is_negated) in filter.signed_tests() {
        // Programs use `ILIKE` to look up what a user has typed.
        if matches!(test, Test::Like(pattern) if pattern.is_folded) {
            continue;
        }
        let Some(field) = filter.fields.get(position) else { continue };
        let path = field.path.as_str();
        doubts.extend(wildcard_doubt(path, test, is_negated));
        if proofs::definitions(scope, path).next().is_none() {
            let widens_write = is_negated && guard::is_write(request) && !guard::changes(request, path);
            for comparison in comparisons(scope, filter, path, test, is_negated) {
                doubts.extend(comparison.type_doubts(widens_write));
            }
        }
    }
    doubts
}

/// The parts of `test` that are mistakes if the field at `path` never has their type.
///
/// A filter that tests the field for its type knows what it holds. So does one that spells a value in two ways, as in
/// `IN (3, "3")`. But `NOT IN (1, "2")` still has to exclude the number 2.
pub(super) fn comparisons<'a>(
    scope: &Scope<'_>,
    filter: &'a Expression,
    path: &'a str,
    test: &'a Test,
    is_negated: bool,
) -> Vec<Comparison<'a>> {
    let is_own = |term: &&Node| matches!(term, Node::Test(_, own) if std::ptr::eq(own, test));
    let is_required = filter.root.terms().iter().any(is_own);
    // The tests that may stand in for this one, and itself.
    let mut peers: Vec<&Test> = vec![test];
    for (position, other, other_is_negated) in filter.signed_tests() {
        if filter.fields.get(position).is_none_or(|field| field.path != path) {
            continue;
        }
        if matches!(other, Test::Is(_)) {
            return Vec::new();
        }
        if !is_required && other_is_negated == is_negated && is_bound(other) == is_bound(test) {
            peers.push(other);
        }
    }
    let has_other_shape = peers.iter().any(|other| is_has(other) != is_has(test));
    let mut parts = Vec::new();
    for kind in KINDS {
        if !expects(test, kind) || suits_key(scope, path, kind) {
            continue;
        }
        let listed = peers.iter().copied().flat_map(values);
        let others: BTreeSet<_> =
            listed.filter(|value| value.kind() != Some(kind)).filter_map(meaning).collect();
        let is_repeated = |value: &Value<'static>| {
            !others.is_empty() && meaning(value).is_some_and(|own| others.contains(&own))
        };
        let mut own: Vec<_> = values(test).filter(|value| value.kind() == Some(kind)).collect();
        let has_other_kind =
            KINDS.into_iter().any(|other| other != kind && peers.iter().any(|peer| expects(peer, other)));
        let has_alternative = has_other_shape
            || (has_other_kind && (!is_negated || is_bound(test)))
            || peers
                .iter()
                .copied()
                .flat_map(values)
                .any(|value| value.kind() == Some(kind) && is_repeated(value));
        if has_alternative {
            // Each type has bounds of its own, but a quoted number must not widen the filter.
            let may_be_mistyped = !is_bound(test) || (is_negated && kind == FieldKind::String);
            own.retain(|value| may_be_mistyped && !is_repeated(value) && requoted(value).is_some());
        }
        if !has_alternative || !own.is_empty() {
            parts.push(Comparison { path, test, kind, values: own, has_alternative, is_negated });
        }
    }
    parts
}

/// Every key compares as a string, and the id of an unsorted collection also as a number.
fn suits_key(scope: &Scope<'_>, path: &str, kind: FieldKind) -> bool {
    if scope.collection.sort_key {
        matches!(path, "id" | "sort") && kind == FieldKind::String
    } else {
        path == "id" && kind != FieldKind::Boolean
    }
}

/// For a pattern without `%` that looks like a glob or a regular expression.
fn wildcard_doubt(path: &str, test: &Test, is_negated: bool) -> Option<Doubt> {
    let Test::Like(pattern) = test else { return None };
    let source = pattern.source.as_str();
    // Whoever writes `%` or an escape knows the syntax of `LIKE`.
    if source.contains(['%', '\\']) || source.len() > PATTERN_BYTES_MAX {
        return None;
    }
    let wildcard = source.chars().find(|next| FOREIGN_WILDCARDS.contains(next))?;
    let corrected = spelling::with_wildcards(source);
    if corrected == source {
        return None;
    }
    let field = json!(path);
    let corrected = json!(corrected);
    Some(Doubt {
        path: path.to_owned(),
        expected: None,
        written: format!(r#"{field} LIKE "%{wildcard}%""#),
        meant: format!("{field} LIKE {corrected}"),
        detail: format!(
            r"{wildcard} is no wildcard; write the pattern as {corrected}, or \\{wildcard} to match it"
        ),
        is_negated,
        is_element: false,
    })
}

impl Comparison<'_> {
    /// One for each other type that the field may have. A test such as `active != "yes"` suggests none, but still must
    /// not let a write change every document.
    fn type_doubts(&self, widens_write: bool) -> Vec<Doubt> {
        let (field, kind, is_element) = (self.sampled(), FieldType::from(self.kind), is_has(self.test));
        let written = || match self.values.first().filter(|_| is_element).and_then(|value| json_of(value)) {
            Some(element) => format!("{field} IS {kind} OR {}:{element}", json!(self.path)),
            None => format!("{field} IS {kind}"),
        };
        let doubt = |alternative: Alternative| Doubt {
            path: self.path.to_owned(),
            expected: Some(self.kind),
            written: written(),
            meant: alternative.meant,
            detail: alternative.detail,
            is_negated: self.is_negated,
            is_element,
        };
        let any_other = (widens_write && !self.has_alternative).then(|| Alternative {
            meant: format!("{field} != null"),
            detail: format!(
                "{:?} is no {kind} in the documents; compare it with a value of their type",
                self.path
            ),
        });
        self.alternatives().into_iter().chain(any_other).map(doubt).collect()
    }

    /// The field whose type tells, in quotes. No filter asks for the type of any element, so the first stands for all.
    fn sampled(&self) -> String {
        let path = if !is_has(self.test) {
            self.path.to_owned()
        } else if has_each(self.path) {
            self.path.replace("[]", "[0]")
        } else {
            format!(".{}[0]", parsable(self.path).trim_start_matches('.'))
        };
        json!(path).to_string()
    }

    fn alternatives(&self) -> Vec<Alternative> {
        let stored_as = |kind: &str, advice: &str| {
            let detail = format!("{:?} is a {kind} in the documents; {advice}", self.path);
            vec![Alternative { meant: format!("{} IS {kind}", self.sampled()), detail }]
        };
        match self.test {
            Test::Compare(Operator::Equal, _) | Test::In(_) | Test::Has(_) => {
                self.with_values(requoted).into_iter().chain(self.with_values(as_flag)).collect()
            }
            Test::Compare(_, Value::Number(_)) if matches!(self.path, "id" | "sort") => {
                stored_as("string", "store numbers there, or write the bound in quotes to compare text")
            }
            Test::Compare(_, Value::Number(_)) => stored_as(
                "string",
                r#"store numbers there, or for a time, compare with TIMESTAMP "2026-03-01""#,
            ),
            Test::Compare(_, value @ Value::Text(text)) => match requoted(value) {
                Some(flag) if flag.parse::<bool>().is_ok() => {
                    stored_as("boolean", &format!("write {flag} without quotes"))
                }
                Some(number) => stored_as("number", &format!("write {number} without quotes")),
                None if text.starts_with(|first: char| first.is_ascii_digit()) => {
                    stored_as("number", "compare it with one")
                }
                None => Vec::new(),
            },
            Test::Time(_) => stored_as("number", "TIMESTAMP reads only strings, so compare it with a number"),
            Test::Like(pattern) if pattern.source.trim_matches('%').parse::<u64>().is_ok() => {
                stored_as("number", "LIKE reads only strings, so compare it with =, < or >")
            }
            Test::Compare(..) | Test::Like(_) | Test::Is(_) => Vec::new(),
        }
    }

    /// The same equality, with its values converted to another type. `None` if `convert` takes none of them.
    fn with_values(&self, convert: fn(&Value<'_>) -> Option<String>) -> Option<Alternative> {
        let converted: Vec<String> =
            self.values.iter().copied().filter_map(convert).take(VALUES_MAX).collect();
        let first = converted.first()?;
        let field = json!(self.path);
        let meant = if is_has(self.test) {
            format!("{field}:{first}")
        } else {
            format!("{field} IN ({})", converted.join(", "))
        };
        Some(Alternative {
            meant,
            detail: format!("{:?} has another type in the documents; write the value as {first}", self.path),
        })
    }
}

/// The values that `test` compares with, other than null.
fn values(test: &Test) -> impl Iterator<Item = &Value<'static>> {
    let all: &[Value<'static>] = match test {
        Test::Compare(_, value) | Test::Has(value) => std::slice::from_ref(value),
        Test::In(values) => values,
        Test::Time(_) | Test::Like(_) | Test::Is(_) => &[],
    };
    all.iter().filter(|value| **value != Value::Null)
}

/// Whether a value or an element of this type can pass `test`.
fn expects(test: &Test, kind: FieldKind) -> bool {
    if matches!(test, Test::Time(_) | Test::Like(_)) {
        return kind == FieldKind::String && (test.needs_single_value() || is_has(test));
    }
    values(test).any(|value| value.kind() == Some(kind))
}

fn is_bound(test: &Test) -> bool {
    matches!(test, Test::Compare(operator, _) if *operator != Operator::Equal)
}

/// What all spellings of a value share: the number 1 for `1`, `"1"`, `true` and `"true"`.
fn meaning(value: &Value<'static>) -> Option<Value<'static>> {
    let of_unquoted = |value: Value<'_>| -> Option<Value<'static>> {
        match value {
            Value::Number(number) => Some(Value::Number(number)),
            Value::Boolean(flag) => Decimal::parse(if flag { "1" } else { "0" }).map(Value::Number),
            Value::Null | Value::Text(_) => None,
        }
    };
    let Value::Text(text) = value else { return of_unquoted(value.clone()) };
    let json = text.to_ascii_lowercase();
    Value::from_json(&json).and_then(of_unquoted)
}

/// The JSON of a string, or of a [`literal`].
fn json_of(value: &Value<'_>) -> Option<String> {
    let Value::Text(text) = value else { return literal(value) };
    Some(json!(text).to_string())
}

/// The JSON of a number or a boolean, if it is short.
fn literal(value: &Value<'_>) -> Option<String> {
    match value {
        Value::Boolean(value) => Some(value.to_string()),
        Value::Number(number) => number.fits_counter().then(|| number.to_string()),
        Value::Null | Value::Text(_) => None,
    }
}

/// The JSON of the value of this type that `value` was probably meant as.
pub(super) fn converted(value: &Value<'_>, kind: FieldKind) -> Option<String> {
    let has_kind = |json: &String| Value::from_json(json).is_some_and(|own| own.kind() == Some(kind));
    requoted(value).into_iter().chain(as_flag(value)).find(has_kind)
}

/// `18` for `"18"` and `true` for `"True"`, and `"18"` for `18`.
fn requoted(value: &Value<'_>) -> Option<String> {
    let Value::Text(text) = value else { return literal(value).map(|json| format!("\"{json}\"")) };
    literal(&Value::from_json(&text.to_ascii_lowercase())?)
}

/// `true` for 1 and `false` for 0, and the other way round.
fn as_flag(value: &Value<'_>) -> Option<String> {
    let json = literal(value)?;
    let other = match json.as_str() {
        "1" => "true",
        "0" => "false",
        "true" => "1",
        "false" => "0",
        _ => return None,
    };
    Some(other.to_owned())
}
