//! The fields that an index must start with to serve a query, and the error that names such an index.

use serde_json::json;

use crate::ClusterMap;
use crate::error::{Problem, ProblemType};
use crate::http_api::FieldType;
use crate::limits::{INDEX_FIELDS_MAX, INDEX_NAME_BYTES_MAX};
use crate::query::filter::{Criteria, Operand, Operator, within};
use crate::query::value::Value;
use crate::query::{Invalid, path};
use crate::wire;

pub(crate) const GUESSED_TYPES: &str =
    "check the guessed types, because an index rejects writes of any other type, then ";

pub(crate) struct Shape<'a> {
    criteria: &'a Criteria<'a>,
    /// The index's first fields, in any order.
    pub equal: Vec<&'a str>,
    /// The index's next fields, in this order.
    ordered: Vec<&'a str>,
    pub reverse: bool,
}

impl<'a> Shape<'a> {
    /// Fails if no index could serve the query.
    pub fn of(criteria: &'a Criteria<'a>) -> Result<Self, Invalid> {
        let Criteria { comparisons, order } = criteria;
        if !comparisons.is_empty()
            && comparisons.iter().all(|term| term.operand == Operand::Literal(Value::Null))
        {
            let detail = "needs a comparison with a value other than null: an index leaves out documents that have none of its fields";
            return Err(Invalid::new("filter", detail));
        }
        let equal = distinct(
            comparisons.iter().filter(|term| term.operator == Operator::Equal).map(|term| &*term.field),
        );
        let ranges =
            distinct(comparisons.iter().map(|term| &*term.field).filter(|field| !equal.contains(field)));
        let sorting: Vec<_> = order.iter().filter(|key| !equal.contains(&&*key.field)).collect();
        let reverse = sorting.first().copied().or(order.first()).is_some_and(|key| key.descending);
        if sorting.iter().any(|key| key.descending != reverse) {
            return Err(Invalid::new("orderBy", "all fields must have the same direction"));
        }
        if let [first, second, ..] = ranges.as_slice() {
            return Err(Invalid::new(
                "filter",
                format!("only one field can have a range, not both {first:?} and {second:?}"),
            ));
        }
        if let (Some(range), Some(key)) = (ranges.first(), sorting.first())
            && key.field != *range
        {
            return Err(Invalid::new(
                "orderBy",
                format!("must start with {range:?}, which has a range in the filter"),
            ));
        }
        let ordered = distinct(ranges.into_iter().chain(sorting.into_iter().map(|key| &*key.field)));
        within("filter", equal.len() + ordered.len(), INDEX_FIELDS_MAX, "fields, counting those of orderBy")?;
        Ok(Self { criteria, equal, ordered, reverse })
    }

    pub fn fits(&self, index: &wire::IndexInfo) -> bool {
        index.fields.split_at_checked(self.equal.len()).is_some_and(|(first, next)| {
            first.iter().all(|field| self.equal.contains(&field.path.as_str()))
                && next
                    .iter()
                    .take(self.ordered.len())
                    .map(|field| field.path.as_str())
                    .eq(self.ordered.iter().copied())
        })
    }

    /// The problem for a query without an index. It spells out the request that creates one.
    pub fn missing_index(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: bool,
    ) -> Problem {
        let indexed = |path: &str| {
            let indexes = map.indexes_of(collection.id).filter(|index| !index.has_words());
            indexes.flat_map(|index| &index.fields).find(|field| field.path == path)
        };
        let paths = [self.equal.as_slice(), &self.ordered].concat();
        let fields = paths.iter().map(|&path| {
            let kind = indexed(path).map(wire::IndexField::kind).or_else(|| self.compared_kind(path));
            json!({"field": path, "type": FieldType::from(kind.unwrap_or_default())})
        });
        let fields: Vec<_> = fields.collect();
        let body = if partition {
            json!({"fields": fields, "scope": "partition"})
        } else {
            json!({"fields": fields})
        };
        let advice = format!(
            "PUT /admin/v1/collections/{}/indexes/{} {body}",
            collection.name,
            suggested_name(map, collection.id, &paths)
        );
        let caution = if paths.iter().all(|path| indexed(path).is_some()) { "" } else { GUESSED_TYPES };
        let mut parameters =
            self.criteria.comparisons.iter().filter(|term| matches!(term.operand, Operand::Parameter(_)));
        if let Some(unknown) = parameters.find(|term| indexed(&term.field).is_none()) {
            let detail = format!(
                "unknown parameter, and no index has this field; to query by it, {caution}create one with {advice}"
            );
            return Problem::invalid(ProblemType::BadParameter, Invalid::new(&*unknown.field, detail));
        }
        let parameter = if self.criteria.comparisons.is_empty() { "orderBy" } else { "filter" };
        let detail = format!("needs an index on ({}); {caution}create it with {advice}", paths.join(", "));
        let problem = Problem::invalid(ProblemType::NoIndex, Invalid::new(parameter, detail));
        let guess = paths.iter().find_map(|path| path::guess(path));
        guess.iter().fold(problem, |problem, guess| problem.and(guess))
    }

    fn compared_kind(&self, path: &str) -> Option<wire::FieldKind> {
        self.criteria.comparisons.iter().filter(|term| term.field == path).find_map(|term| {
            match &term.operand {
                Operand::Literal(value) => value.kind(),
                Operand::Parameter(text) => Value::from_json(text)?.kind(),
            }
        })
    }
}

fn distinct<'a>(fields: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for field in fields {
        if !seen.contains(&field) {
            seen.push(field);
        }
    }
    seen
}

/// `byAddressCity` for `address.city`, or `byAddressCity2` if that is taken.
pub(crate) fn suggested_name(map: &ClusterMap, collection: u32, paths: &[&str]) -> String {
    let mut name = "by".to_owned();
    for word in paths.iter().flat_map(|path| path.split(|letter: char| !letter.is_ascii_alphanumeric())) {
        let mut letters = word.chars();
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(letters);
    }
    name.truncate(INDEX_NAME_BYTES_MAX);
    let (mut free, mut number) = (name.clone(), 1_u32);
    while map.indexes_of(collection).any(|index| index.name == free) {
        number += 1;
        let suffix = number.to_string();
        name.truncate(INDEX_NAME_BYTES_MAX - suffix.len());
        free = format!("{name}{suffix}");
    }
    free
}
