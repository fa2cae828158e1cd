//! Plans the queries of `GET` and `:count`, which one index must serve whole, unless they name a partition.
//!
//! Whatever a single range serves is planned as one. Nodes of every release can read that, and its tokens stay valid.

use serde_json::json;

use super::scope::Scope;
use super::terms::Terms;
use super::{Omission, Search, Selection, advice, bad, text_times};
use crate::http_api::QueryRequest;
use crate::limits::FILTER_BYTES_MAX;
use crate::problem::{FullProblem, ProblemKind};
use crate::query::expression::{Node, Test};
use crate::query::filter::{Comparison, Criteria, Operand, Operator};
use crate::query::plan::{Plan, is_for_ranges};
use crate::query::shape::Shape;
use crate::query::value::Value;
use crate::query::{BeyondRange, Expression, Invalid};
use crate::{ClusterMap, wire};

/// How to run a query that is given as URL parameters.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum UrlPlan {
    Range(Box<Plan>),
    Selection(Box<Selection>),
}

impl UrlPlan {
    /// `equal` has the `FIELD=VALUE` parameters. Where no index serves a filter on one id, it reads that partition.
    ///
    /// # Errors
    /// Those of [`Plan::new`].
    pub fn new(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        (filter, order_by, equal): (&str, &str, &[(String, String)]),
    ) -> Result<Self, FullProblem> {
        let planned = Self::by_index(map, collection, partition, (filter, order_by, equal));
        if planned.is_err()
            && partition.is_none()
            && let Some(selection) = in_named_partition(map, collection, filter, order_by, equal)
        {
            return Ok(Self::Selection(Box::new(selection)));
        }
        if planned.is_err()
            && let Some(searched) = by_words(map, collection, partition, (filter, order_by, equal))
        {
            return searched.map(|selection| Self::Selection(Box::new(selection)));
        }
        planned
    }

    fn by_index(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        (filter, order_by, equal): (&str, &str, &[(String, String)]),
    ) -> Result<Self, FullProblem> {
        let criteria = Criteria::parse(filter, order_by, equal);
        let is_plain = criteria.is_ok();
        let (reason, refusal) = match criteria {
            Ok(criteria) => match Plan::new(map, collection, partition, &criteria) {
                Ok(mut plan) => {
                    plan.text_times = text_times::of_range(&criteria, &plan.index);
                    if criteria.comparisons.is_empty() {
                        plan.omission = Omission::of(collection, &plan.index);
                    }
                    return Ok(Self::Range(Box::new(plan)));
                }
                Err(refusal) => {
                    (Shape::of(&criteria).err().and_then(|invalid| invalid.beyond_range), refusal)
                }
            },
            Err(invalid) => (invalid.beyond_range, bad(invalid)),
        };
        let elsewhere = format!("POST /v1/{}:query takes any filter", collection.name);
        if filter.len() > FILTER_BYTES_MAX {
            return Err(refusal);
        }
        let search = match search(map, collection, filter, order_by, equal) {
            Ok(search) => search,
            // A mistake after an IN is the one to report.
            Err(mistake) if reason == Some(BeyondRange::Operator) || is_no_index(&refusal) => {
                return Err(mistake);
            }
            Err(_) => return Err(refusal),
        };
        let terms = Terms::new(search.filter.as_ref(), &search.order);
        if terms.has_others || terms.has_or || refusal.limit.is_some() {
            return Err(FullProblem { needs_query: true, ..refusal.and(&elsewhere) });
        }
        let scope = Scope::new(&search, map, collection, partition);
        match search.plan(map, collection, partition) {
            Ok(selection) if is_plain && selection.index.as_ref().is_some_and(is_for_ranges) => Err(refusal),
            Ok(selection) => Ok(Self::Selection(Box::new(selection))),
            Err(problem) if !is_plain || ProblemKind::of(&problem) == Some(ProblemKind::INDEX_BUILDING) => {
                Err(problem)
            }
            Err(problem) if is_no_index(&refusal) && !is_no_index(&problem) => Err(problem),
            // The first refusal would advise an index that does not help.
            Err(problem)
                if advice::hint(&scope, &terms).is_some() || advice::partial(&scope, &terms).is_some() =>
            {
                Err(problem)
            }
            Err(_) if reason == Some(BeyondRange::MixedDirections) => {
                let advice = advice::creation(&scope, &terms);
                let advice = advice.as_deref().unwrap_or("needs an index with a descending field");
                Err(refusal.and(&format!("mixing them {advice}")))
            }
            Err(_) => Err(refusal),
        }
    }

    /// For a count that no index serves: reads by key, if `filter` lists the ids that can match or names a partition.
    pub fn counting_by_key(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        filter: &str,
    ) -> Option<Self> {
        let scan = Some(!collection.sort_key);
        let search =
            Search::new(QueryRequest { filter: Some(filter.to_owned()), scan, ..Default::default() }).ok()?;
        let selection = match search.plan_in_named_partition(map, collection) {
            Some(planned) => planned.ok(),
            None => search.plan(map, collection, None).ok().filter(|selection| selection.ids.is_some()),
        };
        Some(Self::Selection(Box::new(selection?)))
    }

    /// Continues from a page token.
    ///
    /// # Errors
    /// `bad-page-token` if it belongs to another query.
    pub fn resume(&mut self, token: &str) -> Result<(), FullProblem> {
        match self {
            Self::Range(plan) => plan.resume(token),
            Self::Selection(selection) => selection.resume(token),
        }
    }
}

/// `None` if the query names no partition, or if the nodes would have to sort.
fn in_named_partition(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    filter: &str,
    order_by: &str,
    equal: &[(String, String)],
) -> Option<Selection> {
    // The nodes test a filter's text, so the parameters become part of that.
    let mut terms = Vec::new();
    if !filter.trim().is_empty() {
        if filter.len() > FILTER_BYTES_MAX || Expression::parse(filter).is_err() {
            return None;
        }
        terms.push(format!("({filter})"));
    }
    for Comparison { field, operand, .. } in Criteria::parse("", "", equal).ok()?.comparisons {
        let Operand::Parameter(text) = operand else { return None };
        // Only an index tells a field from an unknown parameter, and gives it a type.
        let indexed = map.indexes_of(collection.id).flat_map(|index| &index.fields);
        let mut kinds = indexed.filter(|own| own.path == field && !own.array).map(wire::IndexField::kind);
        let kind = kinds.find(|&kind| operand.as_kind(kind).is_some());
        let value = match kind.or((field == "id").then_some(wire::FieldKind::String))? {
            wire::FieldKind::String => json!(text).to_string(),
            wire::FieldKind::Timestamp => format!("TIMESTAMP {}", json!(text)),
            wire::FieldKind::Number | wire::FieldKind::Boolean => text.to_owned(),
            wire::FieldKind::Words => return None,
        };
        terms.push(format!("{} = {value}", json!(field)));
    }
    let (filter, order_by) = (Some(terms.join(" AND ")), Some(order_by.to_owned()));
    let search = Search::new(QueryRequest { filter, order_by, ..Default::default() }).ok()?;
    search.plan_in_named_partition(map, collection)?.ok().filter(|selection| selection.sort.is_none())
}

/// `None` unless the filter has a word search. Like any other index, a word index must serve the whole query.
fn by_words(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    partition: Option<&str>,
    (filter, order_by, equal): (&str, &str, &[(String, String)]),
) -> Option<Result<Selection, FullProblem>> {
    if filter.len() > FILTER_BYTES_MAX {
        return None;
    }
    let search = Search::new(QueryRequest { filter: Some(filter.to_owned()), ..Default::default() }).ok()?;
    let expression = search.filter.as_ref().filter(|expression| expression.has_search())?;
    if matches!(expression.root.terms().as_slice(), [Node::Words(_)])
        && order_by.trim().is_empty()
        && equal.is_empty()
    {
        match search.plan(map, collection, partition) {
            Ok(selection) if selection.has_word_index() => return Some(Ok(selection)),
            Err(problem) if ProblemKind::of(&problem) == Some(ProblemKind::INDEX_BUILDING) => {
                return Some(Err(problem));
            }
            Ok(_) | Err(_) => {}
        }
    }
    let detail = format!(
        "a word search in a URL needs a word index, and no other condition or order; POST /v1/{}:query takes any filter",
        collection.name
    );
    Some(Err(FullProblem { needs_query: true, ..bad(Invalid::new("filter", detail)) }))
}

fn is_no_index(problem: &FullProblem) -> bool {
    ProblemKind::of(problem) == Some(ProblemKind::NO_INDEX)
}

fn search(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    filter: &str,
    order_by: &str,
    equal: &[(String, String)],
) -> Result<Search, FullProblem> {
    let (filter, order_by) = (Some(filter.to_owned()), Some(order_by.to_owned()));
    let mut search = Search::new(QueryRequest { filter, order_by, ..Default::default() })?;
    for comparison in Criteria::parse("", "", equal).map_err(bad)?.comparisons {
        let mut fields = map.indexes_of(collection.id).flat_map(|index| &index.fields);
        let kind = fields
            .find(|field| field.path == comparison.field && field.kind() != wire::FieldKind::Words)
            .map(wire::IndexField::kind)
            .unwrap_or_default();
        let value = comparison.operand.as_kind(kind).map(Value::into_owned).ok_or_else(|| {
            bad(Invalid::new(&*comparison.field, "does not have the type of this field in its index"))
        })?;
        let test = Test::Compare(Operator::Equal, value);
        let test = if kind == wire::FieldKind::Timestamp { Test::Time(Box::new(test)) } else { test };
        search.filter = Some(Expression::and(search.filter.take(), &comparison.field, test.clone()));
        search.parameters.push((comparison.field.into_owned(), test));
    }
    Ok(Search { exact: true, ..search })
}
