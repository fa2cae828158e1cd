//! Checks and plans `:aggregate`. It finds its documents as a query without an order does.

mod groups;
mod sum;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::value::RawValue;

pub use self::groups::Groups;

use borough_proto::ClusterMap;
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::limits::{AGGREGATE_NAME_BYTES_MAX, AGGREGATE_SELECT_MAX, GROUP_FIELDS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AggregateItem, AggregateRequest, Aggregation, QueryRequest};
use borough_proto::wire::{self, MeasureKind};

use crate::Invalid;
use crate::language::filter::{list_within, within};
use crate::language::path;
use crate::planner::search::{Search, Selection};

/// An aggregate that was checked, but not planned yet.
#[derive(Debug, Clone)]
pub struct Aggregate {
    search: Search,
    /// As the request spells them.
    group_by: Vec<String>,
    /// What nodes compute, each only once, with its path.
    measures: Vec<(MeasureKind, String)>,
    outputs: Vec<(String, Output)>,
}

/// Where an entry of `select` gets its value. The numbers are positions among the measures.
#[derive(Debug, Clone, Copy)]
enum Output {
    Count,
    Sum(usize),
    Mean(usize),
    Extreme(usize),
}

/// How to run an [`Aggregate`].
#[derive(Debug, Clone)]
pub struct AggregatePlan {
    pub selection: Selection,
    pub request: wire::Aggregate,
    group_by: Vec<String>,
    outputs: Vec<(String, Output)>,
}

impl Aggregate {
    /// # Errors
    /// `bad-parameter`, naming the member.
    pub fn new(request: AggregateRequest) -> Result<Self, Problem> {
        let AggregateRequest { filter, start, end, group_by, select, scan, strict } = request;
        let search = Search::new(QueryRequest { filter, start, end, scan, strict, ..Default::default() })?;
        let mut aggregate = Self { search, group_by, measures: Vec::new(), outputs: Vec::new() };
        aggregate.select(select).map_err(|invalid| Problem::invalid(ProblemType::BadParameter, invalid))?;
        Ok(aggregate)
    }

    fn select(&mut self, select: BTreeMap<String, Aggregation>) -> Result<(), Invalid> {
        if select.is_empty() && self.group_by.is_empty() {
            return Err(Invalid::new("select", r#"is needed without groupBy, such as {"n":{"count":true}}"#));
        }
        list_within("groupBy", self.group_by.len(), GROUP_FIELDS_MAX, "fields")?;
        list_within("select", select.len(), AGGREGATE_SELECT_MAX, "members")?;
        let arrays = self.group_by.iter().filter(|field| path::has_each(field)).count();
        within("groupBy", arrays, 1, "paths with []")?;
        for field in &self.group_by {
            path::validate(field, "groupBy")?;
            self.search.check(field, "groupBy", wire::PathUse::AnyValue);
        }
        for (name, Aggregation { count, sum, avg, min, max }) in select {
            within("select", name.len(), AGGREGATE_NAME_BYTES_MAX, "bytes in a name")?;
            let member = format!("select.{name}");
            let output = match (count, sum, avg, min, max) {
                (Some(true), None, None, None, None) => Output::Count,
                (None, Some(field), None, None, None) => {
                    Output::Sum(self.measure(MeasureKind::Sum, &field, &member)?)
                }
                (None, None, Some(field), None, None) => {
                    Output::Mean(self.measure(MeasureKind::Sum, &field, &member)?)
                }
                (None, None, None, Some(field), None) => {
                    Output::Extreme(self.measure(MeasureKind::Min, &field, &member)?)
                }
                (None, None, None, None, Some(field)) => {
                    Output::Extreme(self.measure(MeasureKind::Max, &field, &member)?)
                }
                _ => {
                    let detail =
                        r#"must be either {"count":true}, or one of sum, avg, min and max with a field"#;
                    return Err(Invalid::new(member, detail));
                }
            };
            self.outputs.push((name, output));
        }
        Ok(())
    }

    /// Returns its position.
    fn measure(&mut self, kind: MeasureKind, field: &str, member: &str) -> Result<usize, Invalid> {
        path::validate_single(field, member)?;
        let used = if kind == MeasureKind::Sum { wire::PathUse::Sum } else { wire::PathUse::AnyValue };
        self.search.check(field, member, used);
        let measure = (kind, field.to_owned());
        Ok(self.measures.iter().position(|known| *known == measure).unwrap_or_else(|| {
            self.measures.push(measure);
            self.measures.len() - 1
        }))
    }

    /// # Errors
    /// Those of [`Search::plan`].
    pub fn plan(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<AggregatePlan, Problem> {
        let key = |field: &str| self.search.sort_key(map, collection, partition, &path::canonical(field));
        let group = |field: &str| {
            let mut own = key(field);
            // An index on `tags` decides how a filter compares the elements, so `.tags[]` must group them alike.
            if let Some(array) = field.strip_suffix("[]").filter(|_| path::is_extended(field)).map(key) {
                own.ignore_case |= array.ignore_case;
                own.folds_unicode |= array.folds_unicode;
                own.as_time |= array.as_time;
            }
            own
        };
        let measures = self
            .measures
            .iter()
            .map(|(kind, field)| wire::Measure { kind: (*kind).into(), field: Some(key(field)) });
        Ok(AggregatePlan {
            selection: self.search.plan(map, collection, partition)?,
            request: wire::Aggregate {
                group_by: self.group_by.iter().map(|field| group(field)).collect(),
                measures: measures.collect(),
            },
            group_by: self.group_by.clone(),
            outputs: self.outputs.clone(),
        })
    }

    /// Like [`Search::shape`].
    pub fn shape(&self, collection: &str, plan: &AggregatePlan) -> Option<QueryShape> {
        self.search.grouped_shape(collection, &plan.selection, Some(&self.group_by))
    }
}

impl AggregatePlan {
    /// Explains each `min` and `max` that has found a number in a string, where "9.50" comes after "100.00".
    pub fn numbers_as_text(&self, groups: &[wire::AggregateGroup]) -> Vec<Invalid> {
        let explain = |(name, output): &(String, Output)| {
            let Output::Extreme(at) = *output else { return None };
            let text = groups.first()?.values.get(at)?.json.strip_prefix('"')?.strip_suffix('"')?;
            serde_json::from_str::<serde_json::Number>(text).ok()?;
            let path = &self.request.measures.get(at)?.field.as_ref().filter(|field| !field.by_id)?.path;
            let detail = format!(
                r#"{path:?} is a string in the documents, so min and max compare it as text, where "9.50" comes after "100.00"; store numbers there"#
            );
            Some(Invalid::new(format!("select.{name}"), detail))
        };
        self.outputs.iter().filter_map(explain).collect()
    }

    /// The result for a group that holds all of its documents.
    pub fn item(&self, group: wire::AggregateGroup) -> AggregateItem {
        let value = |output: Output| match output {
            Output::Count => Some(group.count.to_string()),
            Output::Sum(at) => sum::total(group.values.get(at)?),
            Output::Mean(at) => sum::mean(group.values.get(at)?),
            Output::Extreme(at) => Some(group.values.get(at)?.json.clone()),
        };
        let raw = |json: Option<String>| {
            json.and_then(|json| RawValue::from_string(json).ok())
                .unwrap_or_else(|| RawValue::NULL.to_owned())
        };
        let values = self.outputs.iter().map(|(name, output)| (name.clone(), raw(value(*output)))).collect();
        let skipped = self.outputs.iter().filter_map(|(name, output)| {
            let (Output::Sum(at) | Output::Mean(at)) = *output else { return None };
            let count = group.values.get(at)?.skipped;
            (count != Some(0)).then(|| (name.clone(), count))
        });
        let skipped = skipped.collect();
        let fields = self.group_by.iter().cloned().zip(group.fields.into_iter().map(|json| raw(Some(json))));
        AggregateItem { group: fields.collect(), values, skipped }
    }
}
