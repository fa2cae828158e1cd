//! Finds the mistakes in a query that the collection's definitions prove, whatever its documents are.
//!
//! An index enforces the type of its fields, so beside a `number` index, `age > "18"` can never hold. A reference holds a
//! key, so `author.name` is never there: see `joins.rs`. The planner refuses such a query, unless `strict` is false.

use super::doubts::{allows_other_types, converted, kind_of};
use super::looks_like_time;
use super::scope::Scope;
use crate::http_api::FieldType;
use crate::query::expression::Test;
use crate::query::value::Value;
use crate::query::{Expression, Invalid, arrays};
use crate::time::Time;
use crate::wire::{FieldKind, IndexField, IndexState};

/// The first proven mistake, with what to write instead.
pub(super) fn first(scope: &Scope<'_>) -> Option<Invalid> {
    let (search, collection) = (scope.search, scope.collection.id);
    let join = search.joins(scope.map, collection).into_iter().find(|join| join.by_name.is_none());
    join.map(|join| join.invalid)
        .or_else(|| search.own_unset(scope.map, collection))
        .or_else(|| mistyped(scope, search.filter.as_ref()?))
}

/// The index fields whose types all matches have at `path`. Until an index is ready, documents may have others.
pub(super) fn definitions<'s>(scope: &'s Scope<'_>, path: &'s str) -> impl Iterator<Item = &'s IndexField> {
    scope.usable.iter().filter_map(move |index| {
        let field = index.fields.iter().find(|field| field.path == path)?;
        (index.state() == IndexState::Ready && index.is_complete_for(scope.search.filter.as_ref()))
            .then_some(field)
    })
}

fn mistyped(scope: &Scope<'_>, filter: &Expression) -> Option<Invalid> {
    let ready = scope.usable.iter().copied().filter(|index| index.state() == IndexState::Ready);
    if let Some(detail) = arrays::misuse_among(ready, filter) {
        return Some(Invalid::new("filter", detail));
    }
    filter.tests().into_iter().find_map(|(path, test)| {
        // One index that suits the test excuses it.
        let details: Option<Vec<_>> = definitions(scope, path).map(|field| mismatch(field, test)).collect();
        let detail = details?.pop()?;
        (!allows_other_types(filter, path, test)).then(|| Invalid::new("filter", detail))
    })
}

/// Explains why no value that `field` admits can pass `test`.
fn mismatch(field: &IndexField, test: &Test) -> Option<String> {
    let path = field.path.as_str();
    if !field.array && arrays::is_has(test) {
        return Some(arrays::explain_single(path));
    }
    let (kind, value) = match test {
        Test::Has(value) => (value.kind(), Some(value)),
        Test::Compare(_, value) => (value.kind(), Some(value)),
        Test::In(values) => (kind_of(test), values.last()),
        Test::Time(_) | Test::Like(_) | Test::Is(_) => (kind_of(test), None),
    };
    let (kind, indexed) = (kind?, field.kind());
    let advice = if indexed == FieldKind::Timestamp {
        // A part of a time, such as "2026-03", is a useful bound for its text.
        let is_unreadable =
            matches!(value, Some(Value::Text(text)) if looks_like_time(text) && Time::parse(text).is_none());
        (kind != FieldKind::String || is_unreadable)
            .then(|| r#"write a time with the year first, as in TIMESTAMP "2026-03-01""#.to_owned())
    } else {
        (kind != indexed).then(|| match value.and_then(|value| converted(value, indexed)) {
            Some(json) => format!("write the value as {json}"),
            None => format!("compare it with a {}", FieldType::from(indexed)),
        })
    };
    Some(format!("{path:?} has the type {} in its index; {}", FieldType::from(indexed), advice.as_ref()?))
}
