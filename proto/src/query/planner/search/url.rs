//! Plans the queries of `GET` and `:count`. The planner of `:query` serves them, but must not scan.
//!
//! Earlier releases served only some queries in a URL. Those keep their plans, because a plan decides the order of the
//! results and their page tokens, which must work on the routers of every release. In order of preference:
//!
//! 1. A single range of an index, which nodes of every release can read.
//! 2. An index that serves the whole filter.
//! 3. The partition that the filter names with `id = "..."`.

#[cfg(test)]
mod tests;

use serde_json::json;

use super::scope::Scope;
use super::terms::Terms;
use super::{Join, Omission, Search, Selection, advice, bad, text_times};
use crate::error::{Problem, ProblemType};
use crate::http_api::QueryRequest;
use crate::limits::FILTER_BYTES_MAX;
use crate::query::expression::Test;
use crate::query::filter::{Comparison, Criteria, Operand, Operator};
use crate::query::plan::{Plan, is_for_ranges};
use crate::query::{Expression, Invalid};
use crate::wire::FieldKind;
use crate::{ClusterMap, wire};

/// How to run a query that is given as URL parameters.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum UrlPlan {
    Range(Box<Plan>),
    Selection(Box<Selection>),
    /// Runs like a `:query`, so the nodes may test documents, sort them, or read the branches of an `OR`.
    Query(Box<Selection>),
}

/// A query in a URL, and where it runs.
struct Url<'a> {
    map: &'a ClusterMap,
    collection: &'a wire::CollectionInfo,
    partition: Option<&'a str>,
    filter: &'a str,
    order_by: &'a str,
    /// The `FIELD=VALUE` parameters.
    equal: &'a [(String, String)],
}

impl UrlPlan {
    /// Plans the first page of `parameters`, which are the filter, the order and the `FIELD=VALUE` pairs.
    ///
    /// # Errors
    /// Those of [`Search::plan`].
    pub fn new(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        parameters: (&str, &str, &[(String, String)]),
    ) -> Result<Self, Problem> {
        Self::for_page(map, collection, partition, parameters, None)
    }

    /// Plans the page that `token` names.
    ///
    /// # Errors
    /// Those of [`Search::plan`].
    #[doc(hidden)]
    pub fn for_page(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        (filter, order_by, equal): (&str, &str, &[(String, String)]),
        token: Option<&str>,
    ) -> Result<Self, Problem> {
        let url = Url { map, collection, partition, filter, order_by, equal };
        let resume = |mut plan: Self| token.map_or(Ok(()), |token| plan.resume(token)).map(|()| plan);
        let released = url.released_plan();
        if token.is_none() && released.as_ref().is_ok_and(|plan| url.may_omit(plan)) {
            let search = Search { is_in_url: true, ..url.search(String::new(), None)? };
            return Ok(Self::Query(Box::new(search.plan(map, collection, partition)?)));
        }
        // A token may be older than the index that now serves the whole filter. The planner of `:query` continues it.
        released.and_then(resume).or_else(|refusal| url.query_plan(token, refusal))
    }

    /// Plans a count, which prefers keys to an index that serves only a part of the filter.
    ///
    /// # Errors
    /// Those of [`Search::plan`].
    #[doc(hidden)]
    pub fn for_count(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        filter: &str,
        equal: &[(String, String)],
    ) -> Result<Self, Problem> {
        let url = Url { map, collection, partition: None, filter, order_by: "", equal };
        url.released_plan().or_else(|refusal| {
            let by_key = Self::counting_by_key(map, collection, filter).filter(|_| equal.is_empty());
            by_key.map_or_else(|| url.query_plan(None, refusal), Ok)
        })
    }

    /// Plans a count that reads by key, if `filter` lists the ids that can match or names a partition.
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
    /// `bad-page-token` if the token belongs to another query.
    pub fn resume(&mut self, token: &str) -> Result<(), Problem> {
        match self {
            Self::Range(plan) => plan.resume(token),
            Self::Selection(selection) => selection.resume(token),
            Self::Query(selection) => {
                // Only a first page may change to another plan.
                (selection.omission, selection.sorted_instead) = (None, None);
                selection.resume(token)
            }
        }
    }
}

impl Url<'_> {
    fn criteria(&self) -> Result<Criteria<'_>, Problem> {
        Criteria::parse(self.filter, self.order_by, self.equal).map_err(bad)
    }

    fn search(&self, filter: String, token: Option<&str>) -> Result<Search, Problem> {
        let (filter, order_by) = (Some(filter), Some(self.order_by.to_owned()));
        let page_token = token.map(str::to_owned);
        Search::new(QueryRequest { filter, order_by, page_token, ..Default::default() })
    }

    /// The plan that earlier releases choose, or else the reason why no single range serves the query.
    fn released_plan(&self) -> Result<UrlPlan, Problem> {
        self.single_range().or_else(|refusal| {
            if self.filter.len() > FILTER_BYTES_MAX {
                return Err(refusal);
            }
            let whole = if refusal.limit.is_none() { self.whole_index() } else { None };
            let selection = whole.or_else(|| self.named_partition()).ok_or(refusal)?;
            Ok(UrlPlan::Selection(Box::new(selection)))
        })
    }

    /// Whether `plan` reads a whole index that may lack documents. Only a `:query` can make up for those.
    fn may_omit(&self, plan: &UrlPlan) -> bool {
        let index = match plan {
            UrlPlan::Range(plan) => Some(&plan.index),
            UrlPlan::Selection(selection) | UrlPlan::Query(selection) => selection.index.as_ref(),
        };
        self.filter.trim().is_empty()
            && self.equal.is_empty()
            && index.is_some_and(|index| Omission::of(self.collection, index).is_some())
    }

    fn single_range(&self) -> Result<UrlPlan, Problem> {
        let criteria = self.criteria()?;
        let mut plan = Plan::new(self.map, self.collection, self.partition, &criteria)?;
        // The planner of `:query` refuses it, and says why.
        let mut fields = plan.index.fields.iter();
        if let Some(join) =
            fields.find_map(|field| Join::of(self.map, self.collection.id, &field.path, "filter"))
        {
            return Err(bad(join.invalid));
        }
        plan.text_times = text_times::of_range(&criteria, &plan.index);
        Ok(UrlPlan::Range(Box::new(plan)))
    }

    /// The query as one that a single index must serve whole.
    fn exact_search(&self) -> Option<Search> {
        let mut search = Search { exact: true, ..self.search(self.filter.to_owned(), None).ok()? };
        for Comparison { field, operand, .. } in Criteria::parse("", "", self.equal).ok()?.comparisons {
            let kind = self.indexed(&field).next().map(wire::IndexField::kind).unwrap_or_default();
            // The planner decides whether such a field is a time, and reads only a filter's text for that.
            if self.indexed(&field).any(|other| other.kind() != kind) {
                return None;
            }
            let test = Test::Compare(Operator::Equal, operand.as_kind(kind)?.into_owned());
            let test = if kind == FieldKind::Timestamp { Test::Time(Box::new(test)) } else { test };
            search.filter = Some(Expression::and(search.filter.take(), &field, test.clone()));
            search.parameters.push((field.into_owned(), test));
        }
        has_only_terms(&search).then_some(search)
    }

    fn whole_index(&self) -> Option<Selection> {
        let search = self.exact_search()?;
        let selection = search.plan(self.map, self.collection, self.partition).ok()?;
        let was_refused_as_range =
            selection.index.as_ref().is_some_and(is_for_ranges) && self.criteria().is_ok();
        (!was_refused_as_range).then_some(selection)
    }

    /// `None` if the filter names no partition, or if the nodes would have to sort.
    fn named_partition(&self) -> Option<Selection> {
        if self.partition.is_some() {
            return None;
        }
        let search = self.search(self.joined_filter().ok()?, None).ok()?;
        let planned = search.plan_in_named_partition(self.map, self.collection)?;
        planned.ok().filter(|selection| selection.sort.is_none())
    }

    /// Asks the planner of `:query`. `refusal` says why [`Self::released_plan`] does not serve this page.
    fn query_plan(&self, token: Option<&str>, refusal: Problem) -> Result<UrlPlan, Problem> {
        let is_within_limits = refusal.limit.is_none();
        self.plan_or_refuse(token, refusal).map_err(|problem| {
            let advised = (is_within_limits && is_bad_parameter(&problem)).then(|| self.unfit_index());
            advised.flatten().unwrap_or(problem)
        })
    }

    /// The refusal that says why an index of the query's fields does not serve it. Earlier releases prefer that one.
    fn unfit_index(&self) -> Option<Problem> {
        let search = self.exact_search()?;
        let scope = Scope::new(&search, self.map, self.collection, self.partition);
        let terms = Terms::new(search.filter.as_ref(), &search.order);
        advice::hint(&scope, &terms).or_else(|| advice::partial(&scope, &terms))?;
        search.plan(self.map, self.collection, self.partition).err()
    }

    fn plan_or_refuse(&self, token: Option<&str>, refusal: Problem) -> Result<UrlPlan, Problem> {
        if self.filter.len() > FILTER_BYTES_MAX {
            return Err(refusal);
        }
        if let Some(mistake) = self.mistake(&refusal) {
            return Err(mistake);
        }
        let filter = if self.equal.is_empty() { self.filter.to_owned() } else { self.joined_filter()? };
        let search = Search { is_in_url: true, ..self.search(filter, token)? };
        let problem = match search.plan(self.map, self.collection, self.partition) {
            Ok(selection) => return Ok(UrlPlan::Query(Box::new(selection))),
            Err(problem) if ProblemType::of(&problem) == Some(ProblemType::NoIndex) => problem,
            Err(problem) => return Err(problem),
        };
        // A refusal that names another parameter, such as a misspelled one, is the more precise.
        if !matches!(refusal.field.as_deref(), None | Some("filter" | "orderBy")) {
            return Err(refusal);
        }
        // Error types are a promise, and earlier releases give `no-index` only if one index could serve the whole query.
        let is_no_index = match self.criteria() {
            Ok(_) => !is_bad_parameter(&refusal),
            Err(_) => refusal.limit.is_none() && has_only_terms(&search),
        };
        if is_no_index {
            return Err(problem);
        }
        let mut retyped = Problem::new(ProblemType::BadParameter, problem.detail.clone());
        retyped.field.clone_from(&problem.field);
        retyped.needs_query = problem.needs_query;
        Err(retyped)
    }

    /// Refuses what would otherwise silently match nothing: a parameter that is not an indexed field, such as `page=2`,
    /// or a value whose type differs from that of its field's indexes.
    fn mistake(&self, refusal: &Problem) -> Option<Problem> {
        let is_unknown =
            |term: &Comparison<'_>| term.field != "id" && self.indexed(&term.field).next().is_none();
        let Some(unknown) =
            Criteria::parse("", "", self.equal).ok()?.comparisons.into_iter().find(is_unknown)
        else {
            let fits = |term: &Comparison<'_>| {
                // A time may also be compared as text.
                let kinds = self.indexed(&term.field).map(wire::IndexField::kind);
                kinds.map(|kind| kind == FieldKind::Timestamp || term.operand.as_kind(kind).is_some()).max()
            };
            let is_mistyped = self.criteria().ok()?.comparisons.iter().any(|term| fits(term) == Some(false));
            return (is_mistyped && is_bad_parameter(refusal)).then(|| refusal.clone());
        };
        let advice = meant_by(&unknown.field, &self.collection.name);
        if advice.is_none() && refusal.field.as_deref() == Some(&*unknown.field) {
            return Some(refusal.clone().and("or compare it in filter, beside an indexed field"));
        }
        let advice = advice.as_deref().unwrap_or("to compare a field that has no index, use filter");
        // Earlier releases give `no-index` beside a filter such as `IN`.
        let is_beyond_range = self.criteria().is_err()
            && self.search(self.filter.to_owned(), None).is_ok_and(|it| has_only_terms(&it));
        let kind = if is_beyond_range { ProblemType::NoIndex } else { ProblemType::BadParameter };
        Some(Problem::invalid(kind, Invalid::new(&*unknown.field, format!("unknown parameter; {advice}"))))
    }

    /// The filter with the `FIELD=VALUE` parameters as conditions, because the nodes test only a filter's text. An index
    /// gives a parameter its type.
    fn joined_filter(&self) -> Result<String, Problem> {
        let mut terms = Vec::new();
        if !self.filter.trim().is_empty() {
            // A filter with unbalanced parentheses could otherwise escape the parameters.
            Expression::parse(self.filter).map_err(bad)?;
            terms.push(format!("({})", self.filter));
        }
        for Comparison { field, operand, .. } in Criteria::parse("", "", self.equal).map_err(bad)?.comparisons
        {
            let Operand::Parameter(text) = operand else { continue };
            let mut kinds = self.indexed(&field).filter(|own| !own.array).map(wire::IndexField::kind);
            let kind = kinds.find(|&kind| operand.as_kind(kind).is_some());
            let test = match kind.or((field == "id").then_some(FieldKind::String)) {
                Some(FieldKind::String) => format!("= {}", json!(text)),
                Some(FieldKind::Timestamp) => format!("= TIMESTAMP {}", json!(text)),
                Some(FieldKind::Number | FieldKind::Boolean | FieldKind::Words) => format!("= {text}"),
                None => {
                    return Err(bad(Invalid::new(
                        &*field,
                        "does not have the type of this field in its index",
                    )));
                }
            };
            terms.push(format!("{} {test}", json!(field)));
        }
        Ok(terms.join(" AND "))
    }

    /// The definitions of the field at `path` in the collection's indexes. A word index gives a field no type.
    fn indexed<'s>(&'s self, path: &'s str) -> impl Iterator<Item = &'s wire::IndexField> {
        let fields = self.map.indexes_of(self.collection.id).flat_map(|index| &index.fields);
        fields.filter(move |field| field.path == path && field.kind() != FieldKind::Words)
    }
}

/// Advice for a parameter that is probably not meant as a field, because other APIs or other routes have it.
fn meant_by(parameter: &str, collection: &str) -> Option<String> {
    let in_query = |member| format!("set {member:?} in the body of POST /v1/{collection}:query");
    match parameter {
        "limit" => Some("use pageSize to limit the number of items".to_owned()),
        "offset" | "skip" => Some(format!("use pageToken for the next page, or {}", in_query("skip"))),
        "fields" | "expand" | "totalSize" | "explain" | "scan" => Some(in_query(parameter)),
        _ => None,
    }
}

fn is_bad_parameter(problem: &Problem) -> bool {
    ProblemType::of(problem) == Some(ProblemType::BadParameter)
}

/// Whether `AND` joins all conditions of the filter, and an index could serve each of them.
fn has_only_terms(search: &Search) -> bool {
    let terms = Terms::new(search.filter.as_ref(), &search.order);
    !terms.has_others && !terms.has_or
}
