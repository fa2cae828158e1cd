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
//! `exchange/reader/select/paths.rs` runs those filters, and then warns or refuses.

use serde_json::json;

use super::scope::Scope;
use super::{guard, proofs};
use crate::http_api::FieldType;
use crate::query::arrays::is_has;
use crate::query::expression::{Node, Test};
use crate::query::filter::Operator;
use crate::query::value::Value;
use crate::query::{Expression, spelling};
use crate::wire::FieldKind;

/// Only this many values of an `IN` list are tried with another type.
const VALUES_MAX: usize = 20;
/// A longer pattern is taken as intended.
const PATTERN_BYTES_MAX: usize = 60;
/// What globs and regular expressions give a meaning, and `LIKE` does not.
const FOREIGN_WILDCARDS: [char; 4] = ['*', '?', '^', '$'];

/// A possible mistake in one comparison. It is confirmed if no document meets `written`, and one meets `meant`.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
pub(crate) struct Doubt {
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
}

/// One test of a filter, which only values of one type can pass.
struct Comparison<'a> {
    path: &'a str,
    test: &'a Test,
    kind: FieldKind,
    is_negated: bool,
}

/// What a comparison may have been meant to find.
struct Alternative {
    /// A filter without its field, such as `IS number`.
    test: String,
    /// The message, if a document passes that test.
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
        let Some(kind) = kind_of(test) else { continue };
        let comparison = Comparison { path: field.path.as_str(), test, kind, is_negated };
        doubts.extend(comparison.wildcard_doubt());
        let path = comparison.path;
        if proofs::definitions(scope, path).next().is_none() && !allows_other_types(filter, path, test) {
            let widens_write = is_negated && guard::is_write(request) && !guard::changes(request, path);
            doubts.extend(comparison.type_doubts(widens_write));
        }
    }
    doubts
}

/// Whether another type than `test` expects at `path` would be no surprise. A key compares as a string and as a number,
/// and a filter that tests the field for its type, or offers an alternative for another, knows what it holds.
pub(super) fn allows_other_types(filter: &Expression, path: &str, test: &Test) -> bool {
    let is_own = |term: &&Node| matches!(term, Node::Test(_, own) if std::ptr::eq(own, test));
    let is_bound = |test: &Test| matches!(test, Test::Compare(operator, _) if *operator != Operator::Equal);
    let is_alternative = |other: &Test| {
        let differs = match other {
            Test::Has(value) if is_has(test) => !matches!(test, Test::Has(own) if own.kind() == value.kind()),
            _ if is_has(other) => !is_has(test),
            _ => kind_of(other).is_some_and(|kind| Some(kind) != kind_of(test)),
        };
        differs && is_bound(other) == is_bound(test) && !filter.root.terms().iter().any(is_own)
    };
    let allows = |other: &Test| matches!(other, Test::Is(_)) || is_alternative(other);
    matches!(path, "id" | "sort")
        || filter.tests().into_iter().any(|(own, other)| own == path && allows(other))
}

impl Comparison<'_> {
    /// For a pattern without `%` that looks like a glob or a regular expression.
    fn wildcard_doubt(&self) -> Option<Doubt> {
        let Test::Like(pattern) = self.test else { return None };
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
        let field = json!(self.path);
        let corrected = json!(corrected);
        Some(Doubt {
            path: self.path.to_owned(),
            expected: None,
            written: format!(r#"{field} LIKE "%{wildcard}%""#),
            meant: format!("{field} LIKE {corrected}"),
            detail: format!(
                r"{wildcard} is no wildcard; write the pattern as {corrected}, or \\{wildcard} to match it"
            ),
            is_negated: self.is_negated,
        })
    }

    /// One for each other type that the field may have. A test such as `active != "yes"` suggests none, but still must
    /// not let a write change every document.
    fn type_doubts(&self, widens_write: bool) -> Vec<Doubt> {
        let (field, kind) = (json!(self.path), FieldType::from(self.kind));
        let doubt = |alternative: Alternative| Doubt {
            path: self.path.to_owned(),
            expected: Some(self.kind),
            written: format!("{field} IS {kind}"),
            meant: format!("{field} {}", alternative.test),
            detail: alternative.detail,
            is_negated: self.is_negated,
        };
        let any_other = widens_write.then(|| Alternative {
            test: "!= null".to_owned(),
            detail: format!(
                "{:?} is no {kind} in the documents; compare it with a value of their type",
                self.path
            ),
        });
        self.alternatives().into_iter().chain(any_other).map(doubt).collect()
    }

    fn alternatives(&self) -> Vec<Alternative> {
        let stored_as = |kind: &str, advice: &str| {
            let detail = format!("{:?} is a {kind} in the documents; {advice}", self.path);
            vec![Alternative { test: format!("IS {kind}"), detail }]
        };
        match self.test {
            Test::Compare(Operator::Equal, _) | Test::In(_) => {
                self.with_values(requoted).into_iter().chain(self.with_values(as_flag)).collect()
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
            Test::Compare(..) | Test::Has(_) | Test::Like(_) | Test::Is(_) => Vec::new(),
        }
    }

    /// The same equality, with its values converted to another type. `None` if `convert` takes none of them.
    fn with_values(&self, convert: fn(&Value<'_>) -> Option<String>) -> Option<Alternative> {
        let converted: Vec<String> = values(self.test).take(VALUES_MAX).filter_map(convert).collect();
        let first = converted.first()?;
        Some(Alternative {
            test: format!("IN ({})", converted.join(", ")),
            detail: format!("{:?} has another type in the documents; write the value as {first}", self.path),
        })
    }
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
pub(super) fn kind_of(test: &Test) -> Option<FieldKind> {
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
