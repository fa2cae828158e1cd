//! Turns the parameters of `GET` and `:count` into a [`Search`] that must not scan.

#[cfg(test)]
mod tests;

use borough_proto::ClusterMap;
use borough_proto::data::time::Time;
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::limits::{FILTER_BYTES_MAX, FILTER_COMPARISONS_MAX};
use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::QueryRequest;
use borough_proto::wire::{self, FieldKind};
use bytes::Bytes;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Search, Selection, bad};
use crate::index::row;
use crate::index::value::Value;
use crate::language::filter::{list_within, within};
use crate::language::path;
use crate::{Expression, Invalid};

/// A query that is given as URL parameters.
#[derive(Debug, Clone, Copy, Default)]
pub struct UrlQuery<'a> {
    pub filter: &'a str,
    pub order_by: &'a str,
    /// The `FIELD=VALUE` parameters.
    pub equal: &'a [(String, String)],
    pub page_size: Option<u32>,
    pub page_token: Option<&'a str>,
}

impl UrlQuery<'_> {
    /// Plans a page. A partition that the filter names is preferred to an index that serves only a part of the filter.
    ///
    /// # Errors
    /// Those of [`Search::plan`].
    pub fn plan(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<Selection, Problem> {
        let search = self.search(map, collection)?;
        let selection = search.plan(map, collection, partition)?;
        if selection.partition.is_none()
            && selection.after.is_none()
            && !selection.select.filter.is_empty()
            && let Some(Ok(named)) = search.plan_in_named_partition(map, collection)
            && named.sort.is_none()
        {
            return Ok(named);
        }
        Ok(selection)
    }

    /// Plans a count, which also prefers a list of ids to such an index.
    ///
    /// # Errors
    /// Those of [`Search::plan`].
    pub fn plan_count(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
    ) -> Result<Selection, Problem> {
        let selection = self.plan(map, collection, None)?;
        if collection.sort_key || selection.select.filter.is_empty() {
            return Ok(selection);
        }
        let mut by_key = Search { is_in_url: false, ..self.search(map, collection)? };
        by_key.request.scan = Some(true);
        Ok(by_key.plan(map, collection, None).ok().filter(|own| own.ids.is_some()).unwrap_or(selection))
    }

    /// See [`Search::shape`].
    pub fn shape(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        selection: &Selection,
    ) -> Option<QueryShape> {
        Some(self.search(map, collection).ok()?.shape(&collection.name, selection))
    }

    fn search(&self, map: &ClusterMap, collection: &wire::CollectionInfo) -> Result<Search, Problem> {
        let search = Search::new(QueryRequest {
            filter: Some(self.joined_filter(map, collection).map_err(bad)?),
            order_by: Some(self.order_by.to_owned()),
            page_size: self.page_size,
            page_token: self.page_token.map(str::to_owned),
            ..Default::default()
        })?;
        Ok(Search { is_in_url: true, ..search })
    }

    /// The filter with the `FIELD=VALUE` parameters as conditions.
    fn joined_filter(&self, map: &ClusterMap, collection: &wire::CollectionInfo) -> Result<String, Invalid> {
        within("filter", self.filter.len(), FILTER_BYTES_MAX, "bytes")?;
        list_within("filter", self.equal.len(), FILTER_COMPARISONS_MAX, "comparisons")?;
        if self.equal.is_empty() {
            return Ok(self.filter.to_owned());
        }
        let mut terms = Vec::new();
        if !self.filter.trim().is_empty() {
            // A filter with unbalanced parentheses could otherwise escape the parameters.
            Expression::parse(self.filter)?;
            terms.push(format!("({})", self.filter));
        }
        for (field, value) in self.equal {
            terms.push(condition(map, collection, field, value)?);
        }
        Ok(terms.join(" AND "))
    }
}

/// The condition for `FIELD=VALUE`, whose type an index gives. Any other parameter, such as `page=2`, is refused, because
/// it would silently match nothing.
fn condition(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    field: &str,
    value: &str,
) -> Result<String, Invalid> {
    path::validate_single(field, field)?;
    within(field, value.len(), FILTER_BYTES_MAX, "bytes")?;
    let canonical = path::canonical(field);
    let field: &str = &canonical;
    let indexed =
        map.indexes_of(collection.id).flat_map(|index| &index.fields).filter(|own| own.path == field);
    let mut kinds: Vec<_> =
        indexed.map(wire::IndexField::kind).filter(|&kind| kind != FieldKind::Words).collect();
    let is_in_where = |index: &wire::IndexInfo| {
        Expression::parse(&index.condition).is_ok_and(|own| own.fields.iter().any(|own| own.path == field))
    };
    if field == "id" || (kinds.is_empty() && map.indexes_of(collection.id).any(is_in_where)) {
        kinds.push(FieldKind::String);
    }
    if kinds.is_empty() {
        return Err(Invalid::new(field, format!("unknown parameter; {}", meant_by(field, &collection.name))));
    }
    let literal = kinds.into_iter().find_map(|kind| match kind {
        FieldKind::String => Some(json!(value).to_string()),
        FieldKind::Timestamp => Time::parse(value).map(|_| format!("TIMESTAMP {}", json!(value))),
        _ => (Value::from_json(value)?.kind() == Some(kind)).then(|| value.to_owned()),
    });
    let mistyped = || Invalid::new(field, "does not have the type of this field in its index");
    Ok(format!("{} = {}", json!(field), literal.ok_or_else(mistyped)?))
}

/// Advice for a parameter that is no indexed field. Some are known from other APIs or other routes.
fn meant_by(parameter: &str, collection: &str) -> String {
    let in_query = |member| format!("set {member:?} in the body of POST /v1/{collection}:query");
    match parameter {
        "limit" => "use pageSize to limit the number of items".to_owned(),
        "offset" | "skip" => format!("use pageToken for the next page, or {}", in_query("skip")),
        "fields" | "expand" | "totalSize" | "explain" | "scan" => in_query(parameter),
        _ => "to query by this field, create an index on it, or compare it in filter beside an indexed field"
            .to_owned(),
    }
}

impl Selection {
    /// The rank in a page token of the form that a router of release 0.7 gives to a `GET` of one range of an index: a
    /// row's position, and a checksum that covers the range. `None` unless this selection reads that same range.
    pub(super) fn rank_in_range_token(&self, token: &[u8]) -> Option<Bytes> {
        let (index, scan) = (self.index.as_ref()?, &self.scan);
        let mut prefix = Vec::new();
        for choice in &self.select.choices {
            let ([value], None) = (choice.values.as_slice(), choice.rank) else { return None };
            prefix.extend_from_slice(value);
        }
        let position = |rest: &[u8]| [&prefix[..], rest].concat();
        let end =
            if matches!(&scan.end[..], [] | [u8::MAX]) { row::after(&prefix) } else { position(&scan.end) };
        let seed = (u64::from(index.id) << 1) | u64::from(scan.reverse);
        let seed = xxh3_64_with_seed(&end, xxh3_64_with_seed(&position(&scan.start), seed));
        let (last, checksum) = token.split_last_chunk::<8>()?;
        let is_own = self.sort.is_none() && xxh3_64_with_seed(last, seed).to_be_bytes() == *checksum;
        last.strip_prefix(prefix.as_slice()).filter(|_| is_own).map(Bytes::copy_from_slice)
    }
}
