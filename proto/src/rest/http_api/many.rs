//! JSON types of `:updateMany` and `:deleteMany`.

use serde::{Deserialize, Serialize};

use super::UpdateRequest;
use super::object::optional_object;
use super::query::condition;

/// A write to all documents that match a filter.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WriteManyRequest {
    /// As in `:query`. Without it, the request needs a partition or `scan`.
    #[serde(default, deserialize_with = "condition", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 65536))]
    pub filter: Option<String>,
    /// In a partition: only items from this sort key on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub start: Option<String>,
    /// In a partition: only items before this sort key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, max_length = 1024))]
    pub end: Option<String>,
    /// Reads the whole collection instead of an index.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub scan: Option<bool>,
    /// `false` writes even if the filter is likely to be mistaken.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub strict: Option<bool>,
    /// The changes of `:updateMany`, without `if` and `orCreate`.
    #[serde(default, deserialize_with = "optional_object", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = UpdateRequest, required = false))]
    pub update: Option<UpdateRequest>,
    /// With `update`: the new time to live of each document, such as `60s`, or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ttl: Option<String>,
    /// One of the `steps` of an earlier response. The other members must be the same as in that request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub step: Option<String>,
}

/// What one request of a write by filter has done, and what it has left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WriteManyReply {
    /// The number of documents that this request changed, without cascades.
    pub count: u64,
    /// Send each as the `step` of a request, in this order, and before any that are left from earlier responses.
    pub steps: Vec<String>,
    /// Likely mistakes in the filter, each with the right spelling.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The document that has stopped a write by filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoppedAt {
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub sort: Option<String>,
}
