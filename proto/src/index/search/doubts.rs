//! Comparisons that parse, but may be another language's spelling of something else, such as `age > "18"` or
//! `name LIKE "a*"`. The documents decide, so that a filter which is right for them gets no warning.

use serde_json::json;

use super::scope::Scope;
use crate::http_api::FieldType;
use crate::index::expression::Test;
use crate::index::filter::Operator;
use crate::index::value::Value;
use crate::index::{Expression, spelling};
use crate::wire::FieldKind;

const VALUES_MAX: usize = 20;
const VALUE_BYTES_MAX: usize = 60;

/// The query gets a warning if no document meets `written`, and one meets `meant`.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
pub(crate) struct Doubt {
    /// If set, it matters only once the query has met another type than this in that field.
    pub expected: Option<(String, FieldKind)>,
    /// Holds for a document that the comparison suits. `None` if an index rules that out.
    pub written: Option<String>,
    /// Holds for a document that the other spelling would compare differently.
    pub meant: String,
    /// Shows the right spelling.
    pub detail: String,
    /// The comparison is negated, so the mistake makes the filter match more.
    pub is_negated: bool,
}

pub(super) fn of(scope: &Scope<'_>, filter: &Expression) -> Vec<Doubt> {
    let (tests, mut doubts) = (filter.tests(), Vec::new());
    let is_lenient = super::is_lenient(&scope.search.request);
    for (field, test, is_negated) in filter.signed_tests() {
        // Programs use `ILIKE` to look up what a user has typed.
        if (is_lenient && !is_negated) || matches!(test, Test::Like(pattern) if pattern.is_folded) {
            continue;
        }
        let Some(path) = filter.fields.get(field).map(|field| field.path.as_str()) else { continue };
        let Some(wanted) = kind_of(test) else { continue };
        doubts.extend(of_pattern(path, test, is_negated));
        let declared = scope.field(&[], path).map(|field| match field.kind() {
            FieldKind::Timestamp => FieldKind::String,
            kind => kind,
        });
        // A filter that asks for several types in a field knows what it holds, and a key has two.
        let is_other =
            |other: &Test| matches!(other, Test::Is(_)) || kind_of(other).is_some_and(|kind| kind != wanted);
        if declared == Some(wanted)
            || matches!(path, "id" | "sort")
            || tests.iter().any(|&(own, other)| own == path && is_other(other))
        {
            continue;
        }
        doubts.extend(alternatives(path, test).into_iter().map(|(meant, detail)| Doubt {
            expected: declared.is_none().then(|| (path.to_owned(), wanted)),
            written: declared.is_none().then(|| format!("{} IS {}", json!(path), FieldType::from(wanted))),
            meant: format!("{} {meant}", json!(path)),
            detail,
            is_negated,
        }));
    }
    doubts
}

/// The values that `test` compares with, other than null.
fn values(test: &Test) -> impl Iterator<Item = &Value<'static>> {
    let all: &[Value<'static>] = match test {
        Test::Compare(_, value) => std::slice::from_ref(value),
        Test::In(values) => values,
        Test::Has(_) | Test::Time(_) | Test::Like(_) | Test::Is(_) => &[],
    };
    all.iter().filter(|value| **value != Value::Null)
}

/// The one type of single values that can pass `test`.
fn kind_of(test: &Test) -> Option<FieldKind> {
    if matches!(test, Test::Time(_) | Test::Like(_)) {
        return test.needs_single_value().then_some(FieldKind::String);
    }
    let kind = values(test).next()?.kind();
    kind.filter(|_| values(test).all(|value| value.kind() == kind))
}

/// The JSON of a number or a boolean, if it is short.
fn literal(value: &Value<'_>) -> Option<String> {
    match value {
        Value::Boolean(value) => Some(value.to_string()),
        Value::Number(number) => number.fits_counter().then(|| number.to_string()),
        Value::Null | Value::Text(_) => None,
    }
}

/// With quotes if it has none, and without them if it has.
fn requoted(value: &Value<'_>) -> Option<String> {
    let Value::Text(text) = value else { return literal(value).map(|json| format!("\"{json}\"")) };
    literal(&Value::from_json(&text.to_ascii_lowercase())?)
}

/// `true` for 1 and `false` for 0, and the other way round.
fn as_flag(value: &Value<'_>) -> Option<String> {
    let json = literal(value)?;
    let pairs = [("1", "true"), ("0", "false"), ("true", "1"), ("false", "0")];
    pairs.into_iter().find(|(own, _)| *own == json).map(|(_, other)| other.to_owned())
}

/// Tests for what `test` may have been meant to find, each with the advice.
fn alternatives(path: &str, test: &Test) -> Vec<(String, String)> {
    let holds = |kind: &str, advice: &str| {
        vec![(format!("IS {kind}"), format!("{path:?} is a {kind} in the documents; {advice}"))]
    };
    let converted = |convert: fn(&Value<'_>) -> Option<String>| {
        let list: Vec<_> = values(test).take(VALUES_MAX).filter_map(convert).collect();
        let detail =
            format!("{path:?} has another type in the documents; write the value as {}", list.first()?);
        Some((format!("IN ({})", list.join(", ")), detail))
    };
    match test {
        Test::Compare(Operator::Equal, _) | Test::In(_) => {
            converted(requoted).into_iter().chain(converted(as_flag)).collect()
        }
        Test::Compare(_, Value::Number(_)) => {
            holds("string", r#"store numbers there, or for a time, compare with TIMESTAMP "2026-03-01""#)
        }
        Test::Compare(_, value @ Value::Text(text)) => match requoted(value) {
            Some(number) => holds("number", &format!("write {number} without quotes")),
            None if text.starts_with(|first: char| first.is_ascii_digit()) => {
                holds("number", "compare it with one")
            }
            None => Vec::new(),
        },
        Test::Time(_) => holds("number", "TIMESTAMP reads only strings, so compare it with a number"),
        Test::Like(pattern) if pattern.source.trim_matches('%').parse::<u64>().is_ok() => {
            holds("number", "LIKE reads only strings, so compare it with =, < or >")
        }
        Test::Compare(..) | Test::Has(_) | Test::Like(_) | Test::Is(_) => Vec::new(),
    }
}

/// For a pattern without `%` that looks like a glob or a regular expression.
fn of_pattern(path: &str, test: &Test, is_negated: bool) -> Option<Doubt> {
    let Test::Like(pattern) = test else { return None };
    let (source, name) = (&pattern.source, json!(path).to_string());
    let (meant, mark) =
        (spelling::with_wildcards(source), source.chars().find(|next| "*?^$".contains(*next))?);
    let is_foreign = meant != *source && !source.contains(['%', '\\']) && source.len() <= VALUE_BYTES_MAX;
    is_foreign.then(|| Doubt {
        expected: None,
        written: Some(format!(r#"{name} LIKE "%{mark}%""#)),
        meant: format!("{name} LIKE {}", json!(meant)),
        detail: format!(
            r"{mark} is no wildcard; write the pattern as {}, or \\{mark} to match it",
            json!(meant)
        ),
        is_negated,
    })
}
