//! JSON types of `:aggregate`.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

/// The body of `POST /v1/{collection}:aggregate`. It needs `select`, `groupBy` or both.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AggregateRequest {
    /// As in `:query`.
    #[serde(default, deserialize_with = "super::query::condition", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 65536))]
    pub filter: Option<String>,
    /// As in `:query`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub start: Option<String>,
    /// As in `:query`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub end: Option<String>,
    /// Fields whose distinct values form the groups. Without it, all matches form one group. One may have `[]`, as in
    /// `.tags[]`: a document then counts once for each distinct element, or as null if it has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 8))]
    pub group_by: Vec<String>,
    /// Up to 16 values to compute for each group, under names of your choice. A path with `[]`, as in
    /// `.lines[].qty`, stands for all elements. If `groupBy` goes through the same array, each belongs to its own group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub select: BTreeMap<String, Aggregation>,
    /// Names in `select` and fields of `groupBy`, as in `sold desc, sku`. Groups that tie are in ascending order.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 65536))]
    pub order_by: Option<String>,
    /// Returns only the first groups. There may then be more groups than a result can hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, minimum = 1, maximum = 10000))]
    pub limit: Option<u32>,
    /// As in `:query`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub scan: Option<bool>,
    /// `true` refuses every likely mistake with 400, and `false` only warns, as in a query.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub strict: Option<bool>,
}

/// One value to compute for each group. It has exactly one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Aggregation {
    /// `true` counts the documents.
    #[serde(default, deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub count: Option<bool>,
    /// The exact sum of the numbers in this field, or null if there are none.
    #[serde(default, deserialize_with = "field", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub sum: Option<String>,
    /// The mean of the numbers in this field, to 40 significant digits, or null if there are none.
    #[serde(default, deserialize_with = "field", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub avg: Option<String>,
    /// The first value of this field in ascending order, apart from null.
    #[serde(default, deserialize_with = "field", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub min: Option<String>,
    /// The last value of this field in ascending order.
    #[serde(default, deserialize_with = "field", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub max: Option<String>,
}

/// Other databases take `*` or a field here, so the error has an example.
fn flag<'de, D: Deserializer<'de>>(member: D) -> Result<Option<bool>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "must be true; to count the values of a field, add the filter \"note != null\""
    )]
    enum Count {
        Flag(bool),
    }
    Ok(Option::<Count>::deserialize(member)?.map(|Count::Flag(flag)| flag))
}

fn field<'de, D: Deserializer<'de>>(member: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "must be a field, such as \"price\"; to count documents, write \"count\": true"
    )]
    enum Field {
        Path(String),
    }
    Ok(Option::<Field>::deserialize(member)?.map(|Field::Path(path)| path))
}

impl Aggregation {
    /// The number of documents.
    pub fn count() -> Self {
        Self { count: Some(true), ..Self::default() }
    }

    /// The exact sum of the numbers in `field`. A number that is written as text fails the request, as in a mean.
    pub fn sum(field: impl Into<String>) -> Self {
        Self { sum: Some(field.into()), ..Self::default() }
    }

    /// The mean of the numbers in `field`.
    pub fn avg(field: impl Into<String>) -> Self {
        Self { avg: Some(field.into()), ..Self::default() }
    }

    /// The least value of `field`, apart from null.
    pub fn min(field: impl Into<String>) -> Self {
        Self { min: Some(field.into()), ..Self::default() }
    }

    /// The greatest value of `field`.
    pub fn max(field: impl Into<String>) -> Self {
        Self { max: Some(field.into()), ..Self::default() }
    }
}

/// The result of `:aggregate`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AggregateReply {
    /// The groups, in the order of `orderBy`, or else ascending.
    pub items: Vec<AggregateItem>,
    /// Likely mistakes in the request, each with the right spelling.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AggregateItem {
    /// Its value in each field of `groupBy`, named as in the request.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document))]
    pub group: BTreeMap<String, Box<RawValue>>,
    /// The result for each name in `select`.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document))]
    pub values: BTreeMap<String, Box<RawValue>>,
    /// For each sum or mean that left out values other than null, such as the string `"n/a"`: how many.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub skipped: BTreeMap<String, Option<u64>>,
}
