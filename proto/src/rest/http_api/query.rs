//! JSON types of `:query` and `/v1:batchGet`.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::Expand;
use crate::data::document::{etag, present};
use crate::wire;

/// The body of `POST /v1/{collection}:query`. All members are optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct QueryRequest {
    /// Comparisons, `IN` and `:`, joined by `AND`, `OR` and `NOT`: `author IN ("a", "b") AND draft != true`.
    /// `WORDS(subject, body) MATCH "cafe log"` needs every word in one of up to four fields. The last may be a prefix.
    #[serde(default, deserialize_with = "condition", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 65536))]
    pub filter: Option<String>,
    /// In a partition: only items from this sort key on. The range is read in place of an index.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub start: Option<String>,
    /// In a partition: only items before this sort key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub end: Option<String>,
    /// Fields separated by commas, each optionally with `desc`. If no index serves them, the nodes sort the matches.
    /// With a word search, `MATCH desc` puts the best matches first.
    #[serde(default, deserialize_with = "order", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub order_by: Option<String>,
    /// The most items of the page: 100 unless given.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, minimum = 1, maximum = 1000))]
    pub page_size: Option<u32>,
    /// The `nextPageToken` of the same query.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub page_token: Option<String>,
    /// Matches to leave out before the first page. It has no effect with `pageToken`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub skip: Option<u32>,
    /// Returns only these fields of each document, such as `author.name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_items = 64))]
    pub fields: Option<Vec<String>>,
    /// Also returns the targets of these references. They count towards the size of the page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Expand, required = false))]
    pub expand: Option<BTreeMap<String, Expand>>,
    /// Also counts the matches of all pages.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub total_size: Option<bool>,
    /// Reads the whole collection instead of an index.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub scan: Option<bool>,
    /// Also says how the query was run.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub explain: Option<bool>,
    /// `true` refuses every likely mistake with 400, and `false` only warns. By default, a mistake is refused if an index
    /// or a reference proves it, or if nothing matches and the documents hold another type.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub strict: Option<bool>,
    /// The caller accepts matches in any order, and more than once. It travels as `Prefer: any-order`, because older
    /// routers refuse unknown members.
    #[serde(skip)]
    pub any_order: bool,
    /// The matches will be deleted. That makes `strict` true unless it is set.
    #[serde(skip)]
    pub deletes: bool,
    /// The paths that will be changed in the matches. The filter may test them although no document has them.
    #[serde(skip)]
    pub changes: Vec<String>,
}

/// Other databases take an object here, so the error has an example.
pub(super) fn condition<'de, D: Deserializer<'de>>(member: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "must be a string, such as \"age > 18 AND active = true\"")]
    enum Condition {
        Text(String),
    }
    Ok(Option::<Condition>::deserialize(member)?.map(|Condition::Text(text)| text))
}

fn order<'de, D: Deserializer<'de>>(member: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "must be a string, such as \"price desc, name\"")]
    enum Order {
        Text(String),
    }
    Ok(Option::<Order>::deserialize(member)?.map(|Order::Text(text)| text))
}

/// One page of a `:query`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct QueryPage {
    pub items: Vec<QueryItem>,
    /// Absent on the last page. A page that has one may be short, or even empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub next_page_token: Option<String>,
    /// The number of matches of all pages, if it was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub total_size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub plan: Option<QueryPlan>,
    /// Likely mistakes in the request, each with the right spelling.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A document that matches a query.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueryItem {
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub sort: Option<String>,
    /// That of the whole document, also with `fields`.
    pub etag: String,
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document))]
    pub document: Box<RawValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Expanded, required = false))]
    pub expanded: Option<Box<RawValue>>,
}

impl TryFrom<wire::Document> for QueryItem {
    type Error = serde_json::Error;

    fn try_from(
        wire::Document { id, sort, version, flags, body, .. }: wire::Document,
    ) -> serde_json::Result<Self> {
        let document = serde_json::from_slice(&present(&id, sort.as_deref(), flags, &body))?;
        Ok(Self { id, sort, etag: etag(version), document, expanded: None })
    }
}

/// How a query was run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct QueryPlan {
    /// Absent if the documents were read without an index, or for the branches of an `OR`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub index: Option<String>,
    /// The number of shards that were asked.
    pub shards: u32,
    /// Index rows or documents that the request read, including those for `skip` and `totalSize`.
    pub rows_read: u64,
    /// The indexes that served the branches of an `OR`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<String>,
    /// The nodes sorted the matches, because no index had their order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sorted: bool,
    /// Nothing narrowed the collection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scanned: bool,
    /// The filter may leave out a document that a write's `if` with the same text accepts, because it ignores the case of
    /// text or reads it as a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stricter_than_if: bool,
}

/// The body of `POST /v1:batchGet`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchGetKeysRequest {
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 100))]
    pub keys: Vec<ReadKey>,
}

impl From<Vec<ReadKey>> for BatchGetKeysRequest {
    fn from(keys: Vec<ReadKey>) -> Self {
        Self { keys }
    }
}

/// A document to read, in any collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReadKey {
    pub collection: String,
    pub id: String,
    /// Required in a sorted collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub sort: Option<String>,
    /// Returns only these fields of the document.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_items = 64))]
    pub fields: Option<Vec<String>>,
    /// Also returns the targets of these references. If one cannot be read, the whole batch fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Expand, required = false))]
    pub expand: Option<BTreeMap<String, Expand>>,
}

impl ReadKey {
    pub fn new(collection: impl Into<String>, id: impl Into<String>) -> Self {
        Self { collection: collection.into(), id: id.into(), sort: None, fields: None, expand: None }
    }

    #[must_use]
    pub fn sort(self, sort: impl Into<String>) -> Self {
        Self { sort: Some(sort.into()), ..self }
    }

    #[must_use]
    pub fn fields(self, fields: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { fields: Some(fields.into_iter().map(Into::into).collect()), ..self }
    }

    /// Also returns the targets of a reference.
    #[must_use]
    pub fn expand(mut self, reference: impl Into<String>, targets: Expand) -> Self {
        self.expand.get_or_insert_default().insert(reference.into(), targets);
        self
    }
}
