//! Checks and plans `:aggregate`. It finds its documents as a query without an order does.

mod elements;
mod field;
mod groups;
mod partial;
mod ranking;
mod sum;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::value::RawValue;

pub use self::groups::Groups;
pub use self::ranking::Ranking;

use borough_proto::ClusterMap;
use borough_proto::cluster::format::{self, Feature};
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::limits::{AGGREGATE_NAME_BYTES_MAX, AGGREGATE_SELECT_MAX, GROUP_FIELDS_MAX, GROUPS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AggregateItem, AggregateRequest, Aggregation, QueryRequest};
use borough_proto::wire::{self, MeasureKind};

use self::partial::Partial;
use crate::Invalid;
use crate::language::filter::{list_within, parse_order_of, within};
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
    /// Each with whether it descends.
    order: Vec<(Column, bool)>,
    limit: Option<usize>,
}

/// What groups can be ordered by.
#[derive(Debug, Clone, Copy)]
enum Column {
    Value(Output),
    /// A position in `groupBy`.
    Field(usize),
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
    order: Vec<(Column, bool)>,
    /// The most groups to return. Without it, all must fit into the result.
    pub limit: Option<usize>,
}

impl Aggregate {
    /// # Errors
    /// `bad-parameter`, naming the member.
    pub fn new(request: AggregateRequest) -> Result<Self, Problem> {
        let AggregateRequest { filter, start, end, group_by, select, order_by, limit, scan, strict } =
            request;
        let search = Search::new(QueryRequest { filter, start, end, scan, strict, ..Default::default() })?;
        let limit = limit.map(|limit| limit as usize);
        let mut aggregate =
            Self { search, group_by, measures: Vec::new(), outputs: Vec::new(), order: Vec::new(), limit };
        let checked = aggregate.select(select).and_then(|()| aggregate.order(&order_by.unwrap_or_default()));
        checked.map_err(|invalid| Problem::invalid(ProblemType::BadParameter, invalid))?;
        Ok(aggregate)
    }

    /// As in SQL, a name in `select` comes before a field of the same name.
    fn order(&mut self, order_by: &str) -> Result<(), Invalid> {
        if self.limit.is_some_and(|limit| !(1..=GROUPS_MAX).contains(&limit)) {
            return Err(
                Invalid::new("limit", format!("must be a number from 1 to {GROUPS_MAX}")).limit(GROUPS_MAX)
            );
        }
        for key in parse_order_of(order_by, path::validate)? {
            let output = self.outputs.iter().find(|(name, _)| *name == key.written);
            let field = self.group_by.iter().position(|field| path::canonical(field) == key.field);
            let column = output.map(|&(_, output)| Column::Value(output)).or(field.map(Column::Field));
            let column = column.ok_or_else(|| {
                let names: Vec<_> = self.outputs.iter().map(|(name, _)| name).chain(&self.group_by).collect();
                let detail = format!(
                    "{:?} is neither a name in select nor a field of groupBy; use one of {names:?}",
                    key.written
                );
                Invalid::new("orderBy", detail)
            })?;
            self.order.push((column, key.descending));
        }
        Ok(())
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
        path::validate(field, member)?;
        let used = if kind == MeasureKind::Sum { wire::PathUse::Sum } else { wire::PathUse::AnyValue };
        self.search.check(field, member, used);
        let measure = (kind, field.to_owned());
        Ok(self.measures.iter().position(|known| *known == measure).unwrap_or_else(|| {
            self.measures.push(measure);
            self.measures.len() - 1
        }))
    }

    /// # Errors
    /// Those of [`Search::plan`], and `outdated-node`.
    pub fn plan(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<AggregatePlan, Problem> {
        if self.measures.iter().any(|(_, field)| path::has_each(field)) {
            format::check_nodes_for(map.wire(), Feature::ElementMeasures.format()).map_err(|detail| {
                Problem::new(ProblemType::OutdatedNode, format!("select has a path with [], but {detail}"))
            })?;
        }
        let key = |field: &str| self.search.sort_key(map, collection, partition, &path::canonical(field));
        let compared = |field: &str| {
            let mut own = key(field);
            // An index on `tags` decides how a filter compares the elements, so `.tags[]` must compare them alike.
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
            .map(|(kind, field)| wire::Measure { kind: (*kind).into(), field: Some(compared(field)) });
        Ok(AggregatePlan {
            selection: self.search.plan(map, collection, partition)?,
            request: wire::Aggregate {
                group_by: self.group_by.iter().map(|field| compared(field)).collect(),
                measures: measures.collect(),
            },
            group_by: self.group_by.clone(),
            outputs: self.outputs.clone(),
            order: self.order.clone(),
            limit: self.limit,
        })
    }

    /// Like [`Search::shape`].
    pub fn shape(&self, collection: &str, plan: &AggregatePlan) -> QueryShape {
        self.search.grouped_shape(collection, &plan.selection, Some(&self.group_by))
    }
}

impl AggregatePlan {
    /// Explains each `min` and `max` whose first value in the `result` is a number in a string, where "9.50" comes after "100.00".
    pub fn numbers_as_text(&self, groups: &Groups, result: &[usize]) -> Vec<Invalid> {
        let explain = |(name, output): &(String, Output)| {
            let Output::Extreme(at) = *output else { return None };
            let extreme =
                result.iter().find_map(|&group| groups.table().values(group).get(at)?.as_extreme())?;
            let text = extreme.json.strip_prefix('"')?.strip_suffix('"')?;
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
    pub fn item(&self, groups: &Groups, group: usize) -> AggregateItem {
        let (table, partials) = (groups.table(), groups.table().values(group));
        let sum = |at: usize| partials.get(at).and_then(Partial::as_sum);
        let value = |output: Output| match output {
            Output::Count => Some(table.documents(group).to_string()),
            Output::Sum(at) => Some(sum(at)?.total()?.to_string()),
            Output::Mean(at) => Some(sum(at)?.mean()?.to_string()),
            Output::Extreme(at) => Some(String::from(&*partials.get(at)?.as_extreme()?.json)),
        };
        let raw = |json: Option<String>| {
            json.and_then(|json| RawValue::from_string(json).ok())
                .unwrap_or_else(|| RawValue::NULL.to_owned())
        };
        let values = self.outputs.iter().map(|(name, output)| (name.clone(), raw(value(*output)))).collect();
        let skipped = self.outputs.iter().filter_map(|(name, output)| {
            let (Output::Sum(at) | Output::Mean(at)) = *output else { return None };
            let count = sum(at)?.skipped;
            (count > 0).then(|| (name.clone(), Some(count)))
        });
        let fields =
            self.group_by.iter().cloned().zip(table.fields(group).map(|json| raw(Some(json.to_owned()))));
        AggregateItem { group: fields.collect(), values, skipped: skipped.collect() }
    }
}
