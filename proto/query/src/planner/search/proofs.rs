//! Finds the mistakes in a query that the collection's definitions prove, whatever its documents are.
//!
//! An index enforces the type of its fields, so beside a `number` index, `age > "18"` can never hold. A reference holds a
//! key, so `author.name` is never there: see `joins.rs`. The planner refuses such a query, unless `strict` is false.

use borough_proto::data::time::Time;
use borough_proto::rest::http_api::FieldType;
use borough_proto::wire::{FieldKind, IndexField, IndexState};

use super::doubts::{Comparison, comparisons, converted};
use super::looks_like_time;
use super::scope::Scope;
use crate::index::value::Value;
use crate::planner::arrays;
use crate::planner::search::is_complete_for;
use crate::{Expression, Invalid};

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
        (index.state() == IndexState::Ready && is_complete_for(index, scope.search.filter.as_ref()))
            .then_some(field)
    })
}

fn mistyped(scope: &Scope<'_>, filter: &Expression) -> Option<Invalid> {
    let ready = scope.usable.iter().copied().filter(|index| index.state() == IndexState::Ready);
    if let Some(detail) = arrays::misuse_among(ready, filter) {
        return Some(Invalid::new("filter", detail));
    }
    filter.signed_tests().into_iter().find_map(|(position, test, is_negated)| {
        let path = filter.fields.get(position)?.path.as_str();
        // Without an index, nothing is proven.
        definitions(scope, path).next()?;
        comparisons(scope, filter, path, test, is_negated).iter().find_map(|comparison| {
            // One index that suits the comparison excuses it.
            let details: Option<Vec<_>> =
                definitions(scope, path).map(|field| mismatch(field, comparison)).collect();
            Some(Invalid::new("filter", details?.pop()?))
        })
    })
}

/// Explains why no value that `field` admits can pass `comparison`.
fn mismatch(field: &IndexField, comparison: &Comparison<'_>) -> Option<String> {
    let (path, kind, indexed) = (comparison.path, comparison.kind, field.kind());
    let meant = comparison.values.iter().rev().find_map(|value| converted(value, indexed));
    if comparison.has_alternative && meant.is_none() {
        return None;
    }
    if !field.array && !comparison.has_alternative && arrays::is_has(comparison.test) {
        return Some(arrays::explain_single(path));
    }
    let value = comparison.values.last().copied();
    let advice = if indexed == FieldKind::Timestamp {
        // A part of a time, such as "2026-03", is a useful bound for its text.
        let is_unreadable =
            matches!(value, Some(Value::Text(text)) if looks_like_time(text) && Time::parse(text).is_none());
        (kind != FieldKind::String || is_unreadable)
            .then(|| r#"write a time with the year first, as in TIMESTAMP "2026-03-01""#.to_owned())
    } else {
        (kind != indexed).then(|| match meant {
            Some(json) => format!("write the value as {json}"),
            None => format!("compare it with a {}", FieldType::from(indexed)),
        })
    };
    Some(format!("{path:?} has the type {} in its index; {}", FieldType::from(indexed), advice.as_ref()?))
}
