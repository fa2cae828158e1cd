//! Warns when a query orders or bounds `id` or `sort` in a way that its author may not expect.
//!
//! These fields have more than one order. As text, `"10"` comes before `"9"`. In the **order of ids**, an id of digits
//! counts as a number, and comes before all other ids. An item may also store a `sort` field that differs from its key.
//!
//! For example, `id > "9"` ordered by `id` follows the order of ids, so that a program can pass the last id of one page
//! as a **cursor** for the next. But `id > "2026-01-01"` then leaves out the id `20260101`, which passes as text.
//!
//! The planner notes such a case as a [`KeyDoubt`], and the reader warns only if documents show the difference. A right
//! program can meet each case, so not even `strict` refuses a query for one. Only a guarded write is refused.

use borough_proto::wire;

use super::Selection;
use super::fit::AFTER_DIGITS;
use super::scope::Scope;
use super::terms::Terms;
use crate::index::row::Source;
use crate::index::value::Value;
use crate::language::expression::{IdBound, number_of};
use crate::language::path;

#[derive(Debug, Clone)]
pub enum KeyDoubt {
    /// These bounds follow the order of ids, but may be meant as text.
    Cursors(Vec<IdBound>),
    /// These bounds of a write compare text, but may be meant as numbers, as a query in the order of ids takes them.
    Digits(Vec<IdBound>),
    /// A partition is read in the order of its keys, but filters test the stored field.
    SortKeys { descending: bool },
    /// An index orders a partition by the `sort` that its items store. Without it, they would come in the order of keys.
    StoredSort { descending: bool, is_number: bool },
    /// Items are ordered by this field, which may be a number in some and a string in others.
    Types(String),
}

impl KeyDoubt {
    pub(super) fn of(scope: &Scope<'_>, selection: &Selection) -> Option<Self> {
        if selection.is_write {
            Self::of_write(scope)
        } else if scope.collection.sort_key {
            Self::of_sorted_collection(scope, selection)
        } else {
            Self::of_unsorted_collection(scope)
        }
    }

    fn of_write(scope: &Scope<'_>) -> Option<Self> {
        let mut bounds = scope.id_bounds();
        // Programs ask for a prefix with a lower and an upper bound, and mean both as text.
        let is_range = bounds.iter().any(IdBound::is_lower) && !bounds.iter().all(IdBound::is_lower);
        if scope.collection.sort_key || is_range {
            return None;
        }
        bounds.retain(IdBound::is_number);
        (!bounds.is_empty()).then_some(Self::Digits(bounds))
    }

    fn of_unsorted_collection(scope: &Scope<'_>) -> Option<Self> {
        if scope.id_order() != wire::IdOrder::Numeric {
            return None;
        }
        let mut bounds = scope.id_bounds();
        // A later bound is above the ids of digits in both orders.
        bounds.retain(|bound| bound.text.as_str() < AFTER_DIGITS);
        Some(Self::Cursors(bounds))
    }

    fn of_sorted_collection(scope: &Scope<'_>, selection: &Selection) -> Option<Self> {
        let first = scope.search.order.first()?;
        let descending = first.descending;
        if selection.index.is_none() && selection.sort.is_none() {
            let is_first_page = scope.search.request.page_token.is_none();
            return is_first_page.then_some(Self::SortKeys { descending });
        }
        let is_indexed_as = |kind| {
            selection.sort.is_none()
                && selection.index.as_ref().is_some_and(|index| index.has_field("sort", kind))
        };
        // A second field or a numeric bound asks for the stored values, also without the index.
        if first.path == "sort" && scope.search.order.len() == 1 && scope.partition.is_some() {
            if is_indexed_as(wire::FieldKind::String) && !scope.sort_key("sort").ignore_case {
                return Some(Self::StoredSort { descending, is_number: false });
            }
            let is_bounded = || Terms::new(scope.search.filter.as_ref(), &[]).bounds_sort_by_number();
            if is_indexed_as(wire::FieldKind::Number) && !is_bounded() {
                return Some(Self::StoredSort { descending, is_number: true });
            }
        }
        matches!(first.path.as_str(), "id" | "sort").then(|| Self::Types(first.path.clone()))
    }

    /// The warning, if this page shows it. A page cannot tell for cursors: see [`IdBound::doubt`].
    pub fn raised_by(&self, page: &[wire::Document]) -> Option<String> {
        match self {
            Self::Cursors(_) => None,
            Self::Digits(bounds) => {
                let widens = |bound: &&IdBound| {
                    let mut ids = page.iter().map(|document| document.id.as_str());
                    ids.any(|id| {
                        number_of(id).is_some() && bound.admits_as_text(id) && !bound.admits_in_order(id)
                    })
                };
                let text = &bounds.iter().find(widens)?.text;
                Some(format!(
                    "some ids pass the bound {text:?} as text, but not as numbers; write a number without quotes, or \
                     for text, a range such as id >= \"2026\" AND id < \"2027\""
                ))
            }
            Self::SortKeys { descending } => {
                let mut pairs = page.iter().zip(page.iter().skip(1));
                pairs.any(|(one, next)| is_misordered(one, next, *descending)).then(|| {
                    "orderBy sort follows the sort keys as text, but a filter tests the \"sort\" that these items store; \
                     for a range of keys use start and end, and to order by stored numbers, add a bound that all \
                     items pass, such as sort >= 0"
                        .to_owned()
                })
            }
            Self::StoredSort { descending, is_number } => {
                let remedy = if *is_number {
                    "to ask for this order, add a bound that all items pass, such as sort >= 0"
                } else {
                    "remove that field from copied items"
                };
                let mut pairs = page.iter().zip(page.iter().skip(1));
                pairs.any(|(one, next)| (one.sort > next.sort) != *descending).then(|| {
                    format!(
                        "an index orders these items by the \"sort\" that they store, which differs from the order of \
                         their keys; {remedy}, or set \"scan\": true for the order of the keys"
                    )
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

/// A bound such as `id < "98"` that compares text, which is a mistake where ids are stored as numbers.
pub(super) fn quoted_number(scope: &Scope<'_>) -> Option<String> {
    let text = scope.search.filter.as_ref()?.quoted_number()?;
    (scope.id_order() != wire::IdOrder::Numeric).then(|| text.to_owned())
}

impl IdBound {
    /// Whether the document stores its id as a number.
    pub fn compares_number(document: &wire::Document) -> bool {
        matches!(value(document, "id"), Some(Value::Number(_)))
    }

    /// The warning, if it may be no cursor, and would treat one of these documents otherwise as text. `is_id` says
    /// that it is some document's id.
    pub fn doubt(&self, is_id: bool, documents: &[&wire::Document]) -> Option<String> {
        let differs = |document: &&wire::Document| {
            let is_always_number = self.is_number() && Self::compares_number(document);
            !is_always_number && self.admits_as_text(&document.id) != self.admits_in_order(&document.id)
        };
        // `2026` can be an id, and still be meant as the start of `2026-01`.
        let extends = |document: &&wire::Document| {
            document.id.starts_with(self.text.as_str()) && number_of(&document.id).is_none()
        };
        let may_be_text = !is_id || documents.iter().any(extends);
        (may_be_text && documents.iter().any(differs)).then(|| {
            format!(
                "the bound {:?} follows the order of ids, which has digits as numbers and before other ids; to compare \
                 text, add the other bound, as in id >= \"2026\" AND id < \"2027\", or remove id from orderBy",
                self.text
            )
        })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Expression;

    fn document(id: &str) -> wire::Document {
        wire::Document { id: id.to_owned(), body: "{}".into(), ..Default::default() }
    }

    #[test]
    fn a_bound_that_may_be_no_cursor_is_doubted_where_text_would_differ() {
        for (filter, ids, is_doubted) in [
            (r#"id > "2026-01-01""#, "20251231 20260101", true),
            (r#"id > "2026-01-01""#, "2025-12-31 2026-01-02", false),
            (r#"id < "2026""#, "2025-12 2026 2026-01", true),
            (r#"id > "9""#, "9 10 0a", false),
            (r#"id > "9""#, "10", true),
        ] {
            let bound = Expression::parse(filter).unwrap().id_bounds().remove(0);
            let documents: Vec<_> = ids.split(' ').map(document).collect();
            let is_id = documents.iter().any(|document| document.id == bound.text);
            let doubt = bound.doubt(is_id, &documents.iter().collect::<Vec<_>>());
            assert_eq!(doubt.is_some(), is_doubted, "{filter} on {ids}");
        }
    }
}
