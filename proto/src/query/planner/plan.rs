//! Chooses the index that serves a query, and the range of row positions to read. There is no fallback to a full scan.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ClusterMap;
use crate::error::{Problem, ProblemType};
use crate::http_api::FieldType;
use crate::query::filter::{Criteria, Operand, Operator};
use crate::query::shape::Shape;
use crate::query::value::Value;
use crate::query::{Case, Invalid, row};
use crate::wire::{self, IndexState};

/// How to run a query.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub index: wire::IndexInfo,
    /// Set when only this partition's shard has matching rows.
    pub partition: Option<String>,
    /// Positions from `start` (inclusive) to `end` (exclusive).
    pub start: Vec<u8>,
    pub end: Vec<u8>,
    pub reverse: bool,
    /// Set when the query names one unique value, whose claim leads to the document.
    pub claim: Option<wire::DocumentKey>,
    pub(crate) text_times: Vec<crate::query::search::TextTime>,
    /// Ties page tokens to the query.
    fingerprint: u64,
}

impl Plan {
    /// Prefers a lookup by a unique value, then the oldest index, so that a new index does not disturb paging.
    ///
    /// # Errors
    /// `no-index` with the definition that is needed, `index-building`, or `bad-parameter`.
    pub fn new(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        criteria: &Criteria<'_>,
    ) -> Result<Self, Problem> {
        let bad = |invalid| Problem::invalid(ProblemType::BadParameter, invalid);
        let shape = Shape::of(criteria).map_err(bad)?;
        let indexes = map.indexes_of(collection.id);
        let fitting = indexes.filter(|index| {
            is_for_ranges(index)
                && index.partition_scope == partition.is_some()
                && shape.fits(index)
                && compares_like_queries(map, index, criteria)
        });
        let plans = fitting.map(|index| Self::on(index, partition, criteria, &shape));
        let rank = |plan: &Self| (false, plan.index.state() != IndexState::Ready, plan.claim.is_none());
        let Some(best) = plans.min_by_key(|plan| plan.as_ref().map_or((true, true, true), rank)) else {
            return Err(shape.missing_index(map, collection, partition.is_some()));
        };
        let plan = best.map_err(bad)?;
        if plan.index.state() == IndexState::Ready {
            return Ok(plan);
        }
        Err(building(&plan.index))
    }

    /// Intersects the ranges of all comparisons, each taken under the equal values of the fields before it.
    fn on(
        index: &wire::IndexInfo,
        partition: Option<&str>,
        criteria: &Criteria<'_>,
        shape: &Shape<'_>,
    ) -> Result<Self, Invalid> {
        let mut prefix = partition.map(row::partition_prefix).unwrap_or_default();
        let (mut start, mut end) = (prefix.clone(), after(&prefix));
        if criteria.comparisons.is_empty() && !index.keeps_nulls {
            // Only some of the documents without the first field have a row. Such a plan only continues a page token.
            start = after(&extended(&prefix, &Value::Null, Case::Exact));
        }
        let mut lookup = index.unique && partition.is_none() && shape.equal.len() == index.fields.len();
        for field in &index.fields {
            let mut equal = None;
            for comparison in criteria.comparisons.iter().filter(|comparison| comparison.field == field.path)
            {
                let value = comparison
                    .operand
                    .as_kind(field.kind())
                    .ok_or_else(|| wrong_type(index, field, &comparison.operand))?;
                lookup &= value != Value::Null;
                let at = extended(&prefix, &value, field.case());
                let not_null = || after(&extended(&prefix, &Value::Null, Case::Exact));
                let (from, to) = match comparison.operator {
                    Operator::Equal => (equal.insert(at.clone()).clone(), after(&at)),
                    Operator::Less => (not_null(), at),
                    Operator::AtMost => (not_null(), after(&at)),
                    Operator::Greater => (after(&at), after(&prefix)),
                    Operator::AtLeast => (at, after(&prefix)),
                };
                (start, end) = (start.max(from), end.min(to));
            }
            let Some(equal) = equal else { break };
            prefix = equal;
        }
        let seed = u64::from(index.id) << 1 | u64::from(shape.reverse);
        Ok(Self {
            fingerprint: xxh3_64_with_seed(&end, xxh3_64_with_seed(&start, seed)),
            claim: lookup.then(|| row::claim_key(index, "", &prefix)),
            text_times: Vec::new(),
            index: index.clone(),
            partition: partition.map(str::to_owned),
            reverse: shape.reverse,
            start,
            end,
        })
    }

    /// Whether no row can match.
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    /// Narrows the range to what follows `position`. It never widens, so a forged token reveals nothing.
    pub fn skip_past(&mut self, position: &[u8]) {
        if self.reverse {
            self.end = position.min(&self.end).to_vec();
        } else if position >= self.start.as_slice() {
            self.start = [position, &[0]].concat();
        }
    }

    /// The token of the page after `position`. It names no shard, so it survives rebalancing.
    pub fn token(&self, position: &[u8]) -> String {
        let checksum = xxh3_64_with_seed(position, self.fingerprint).to_be_bytes();
        URL_SAFE_NO_PAD.encode([position, &checksum].concat())
    }

    /// Continues from a [`Self::token`].
    ///
    /// # Errors
    /// `bad-page-token` if it belongs to another query.
    pub fn resume(&mut self, token: &str) -> Result<(), Problem> {
        let bytes = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        let Some((position, _)) =
            bytes.split_last_chunk::<8>().filter(|(position, _)| self.token(position) == token)
        else {
            return Err(bad_token());
        };
        self.skip_past(position);
        Ok(())
    }
}

/// Whether a [`Plan`] may use it. Only a search can tell whether a partial index has all matches, and
/// knows the order of ids.
pub(crate) fn is_for_ranges(index: &wire::IndexInfo) -> bool {
    index.is_plain() && index.condition.is_empty() && !index.orders_ids
}

/// Whether `index` has the fields of `criteria` as queries compare them. Other indexes may decide on their case, or say
/// that they are times.
fn compares_like_queries(map: &ClusterMap, index: &wire::IndexInfo, criteria: &Criteria<'_>) -> bool {
    let is_used = |field: &&wire::IndexField| {
        criteria.comparisons.iter().any(|term| term.field == field.path)
            || criteria.order.iter().any(|key| key.field == field.path)
    };
    index.fields.iter().filter(is_used).all(|field| {
        map.case_of(index.collection, &field.path).is_none_or(|case| case == field.case())
            && !map.indexes_of(index.collection).any(|other| other.says_time(&field.path))
    })
}

pub(crate) fn building(index: &wire::IndexInfo) -> Problem {
    let wire::IndexInfo { name, operation, .. } = index;
    let detail = format!("index {name} is still being built; see /admin/v1/operations/{operation}");
    let mut problem = Problem::new(ProblemType::IndexBuilding, detail);
    problem.index = Some(name.clone());
    problem
}

pub(crate) fn bad_token() -> Problem {
    let detail =
        "does not belong to this query; start again without it, or repeat the first page's parameters";
    Problem::invalid(ProblemType::BadPageToken, Invalid::new("pageToken", detail))
}

fn extended(prefix: &[u8], value: &Value<'_>, case: Case) -> Vec<u8> {
    let mut position = prefix.to_vec();
    value.encode(case, &mut position);
    position
}

/// The first position after all that start with `prefix`.
pub(crate) fn after(prefix: &[u8]) -> Vec<u8> {
    let mut position = prefix.to_vec();
    while let Some(last) = position.pop() {
        if let Some(next) = last.checked_add(1) {
            position.push(next);
            return position;
        }
    }
    // Only the empty prefix gets here, and no value starts with this byte.
    vec![u8::MAX]
}

fn wrong_type(index: &wire::IndexInfo, field: &wire::IndexField, operand: &Operand<'_>) -> Invalid {
    let parameter = if matches!(operand, Operand::Parameter(_)) { field.path.as_str() } else { "filter" };
    let kind = FieldType::from(field.kind());
    Invalid::new(
        parameter,
        format!("{:?} is a {kind} in index {}, so it must be compared with a {kind}", field.path, index.name),
    )
}

#[cfg(test)]
mod tests;
