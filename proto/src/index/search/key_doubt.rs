//! Orders by `id` or `sort` that may disagree with the bounds of a filter. A right program can meet each of them, so not
//! even `strict` refuses one.

use super::Selection;
use super::scope::Scope;
use crate::index::expression::number_of;
use crate::index::path;
use crate::index::row::Source;
use crate::index::value::Value;
use crate::wire;

#[derive(Debug, Clone)]
pub(crate) enum KeyDoubt {
    /// A bound of digits follows the order of ids, but may be meant as a prefix.
    Cursor { bound: String, number: i128, descending: bool },
    /// A partition is read in the order of its keys, but filters test the stored field.
    SortKeys { descending: bool },
    /// An index orders a partition by the string that its items store as `sort`, which may be an old key.
    StoredSort { descending: bool },
    /// Items are ordered by this field, which may be a number in some and a string in others.
    Types(String),
}

impl KeyDoubt {
    pub(super) fn of(scope: &Scope<'_>, selection: &Selection) -> Option<Self> {
        let search = scope.search;
        let first = search.order.first().filter(|_| !selection.is_write)?;
        let is_first_page = search.request.page_token.is_none();
        if !scope.collection.sort_key {
            let order = scope.id_order();
            let bound = search.filter.as_ref()?.id_cursor(order).filter(|_| is_first_page)?;
            let descending = order == wire::IdOrder::Descending;
            return Some(Self::Cursor { bound: bound.to_owned(), number: number_of(bound)?, descending });
        }
        if selection.index.is_none() && selection.sort.is_none() {
            return is_first_page.then_some(Self::SortKeys { descending: first.descending });
        }
        let has_text = |index: &wire::IndexInfo| index.has_field("sort", wire::FieldKind::String);
        let is_by_text = selection.sort.is_none() && selection.index.as_ref().is_some_and(has_text);
        if is_by_text
            && first.path == "sort"
            && scope.partition.is_some()
            && !scope.sort_key("sort").ignore_case
        {
            return Some(Self::StoredSort { descending: first.descending });
        }
        matches!(first.path.as_str(), "id" | "sort").then(|| Self::Types(first.path.clone()))
    }

    /// The warning, if this page suggests it. That of a cursor still needs the collection's ids to confirm it.
    pub fn raised_by(&self, page: &[wire::Document]) -> Option<String> {
        match self {
            Self::Cursor { bound, descending, .. } => {
                let is_far = |first: &wire::Document| first.id < *bound && first.id.len() > bound.len() + 1;
                page.first().map_or(*descending, is_far).then(|| {
                    format!(
                        "the bound {bound:?} continues the order of ids, which has digits as numbers and before other \
                         ids; to compare text, write a range such as id >= \"2026\" AND id < \"2027\", or use LIKE"
                    )
                })
            }
            Self::SortKeys { descending } => {
                let mut pairs = page.iter().zip(page.iter().skip(1));
                pairs.any(|(one, next)| is_misordered(one, next, *descending)).then(|| {
                    "orderBy sort follows the sort keys as text, but a filter tests the \"sort\" that these items store; \
                     for a range of keys use start and end, and to order by stored numbers, add a bound such as sort >= 0"
                        .to_owned()
                })
            }
            Self::StoredSort { descending } => {
                let mut pairs = page.iter().zip(page.iter().skip(1));
                pairs.any(|(one, next)| (one.sort > next.sort) != *descending).then(|| {
                    "an index orders these items by the \"sort\" that they store, which differs from their keys; \
                     remove that field from copied items, or set \"scan\": true for the order of the keys"
                        .to_owned()
                })
            }
            Self::Types(field) => {
                let has_number = page.iter().any(|item| matches!(value(item, field), Some(Value::Number(_))));
                let has_text = page.iter().any(|item| matches!(value(item, field), Some(Value::Text(_))));
                (has_number && has_text).then(|| {
                    format!(
                        "some items store {field:?} as a number, and come before those that have it as a string or lack \
                         it; store it alike in all, or read a partition's range of keys with start and end"
                    )
                })
            }
        }
    }
}

/// Whether neighbours in the order of keys show that the stored fields have another order.
fn is_misordered(one: &wire::Document, next: &wire::Document, descending: bool) -> bool {
    let (Some(own), Some(other)) = (value(one, "sort"), value(next, "sort")) else { return false };
    let digits =
        |item: &wire::Document| item.sort.as_deref().filter(|key| number_of(key).is_some()).map(str::len);
    // 1 and 10 look right, but 2 comes later.
    let is_unpadded = matches!((&own, &other), (Value::Number(_), Value::Number(_)))
        && digits(one).zip(digits(next)).is_some_and(|(left, right)| left != right);
    is_unpadded || if descending { own < other } else { own > other }
}

fn value<'a>(item: &'a wire::Document, field: &'a str) -> Option<Value<'a>> {
    Source::from(item).value_from(field, || path::find(&item.body, field))
}
