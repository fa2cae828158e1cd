//! JSON types of transactions and counters.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::UpdateRequest;
use super::object::optional_object;

/// Numbers by field path, kept as JSON text so that no digit is lost.
pub type Numbers = BTreeMap<String, Box<RawValue>>;

/// The body of `:add`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct AddRequest {
    /// The amount for each field path.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub add: Numbers,
    /// Inclusive lower bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_least: Numbers,
    /// Inclusive upper bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_most: Numbers,
}

impl AddRequest {
    pub fn new(add: Numbers, at_least: Numbers, at_most: Numbers) -> Self {
        Self { add, at_least, at_most }
    }
}

/// The `add` write of a `:batchWrite`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchAdd {
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    /// The amount for each field path.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub add: Numbers,
    /// Inclusive lower bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_least: Numbers,
    /// Inclusive upper bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_most: Numbers,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// One operation of a transaction. Exactly one of `put`, `patch`, `add`, `update`, `delete`, `check` and `get` is set.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct TransactionOp {
    pub collection: String,
    /// Required, unless the path names a partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::rest::openapi::Document>))]
    pub put: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::rest::openapi::Document>))]
    pub patch: Option<Box<RawValue>>,
    /// The amount for each field path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, f64>>))]
    pub add: Option<Numbers>,
    /// Inclusive lower bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_least: Numbers,
    /// Inclusive upper bounds on the results of `add`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub at_most: Numbers,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub check: bool,
    /// Reads the document. All other operations must be reads too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub get: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    #[serde(default, deserialize_with = "optional_object", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = UpdateRequest, required = false))]
    pub update: Option<UpdateRequest>,
    /// An expression that the stored document must match. Needs the `read` right.
    #[serde(rename = "if", default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// The item has the new `document`, or the deleted one. Needs the `read` right.
    #[serde(rename = "return", default, skip_serializing_if = "std::ops::Not::not")]
    pub returns: bool,
    /// A missing document gives the item status 404, and the transaction goes on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_exists: bool,
}

impl TransactionOp {
    /// Whether its result depends on the document's fields or shows them, so that it needs the `read` right.
    pub fn reads(&self) -> bool {
        let tests = self.update.as_ref().is_some_and(|update| update.condition.is_some());
        self.get || self.returns || self.condition.is_some() || tests
    }

    /// The position of the first operation whose document an earlier one names too, and of that earlier one.
    pub fn repeated(ops: &[Self]) -> Option<(usize, usize)> {
        let mut seen = BTreeMap::new();
        ops.iter().enumerate().find_map(|(position, op)| {
            Some((position, seen.insert((&op.collection, &op.id, &op.sort), position)?))
        })
    }
}
