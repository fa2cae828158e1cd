//! JSON types of `:update`, `:deleteAll` and `:deleteInSteps`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::Numbers;
use super::object::optional_object;

/// Lists of JSON values by field path.
pub type Elements = BTreeMap<String, Vec<Box<RawValue>>>;

/// Declares a struct with its own fields and those of an update. serde cannot flatten raw values.
macro_rules! with_changes {
    ($(#[$doc:meta])* $name:ident { $($own:tt)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(rename_all = "camelCase", deny_unknown_fields)]
        #[non_exhaustive]
        pub struct $name {
            $($own)*
            /// A merge patch (RFC 7396).
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document, required = false))]
            pub merge: Option<Box<RawValue>>,
            /// The new value for each field path. It replaces the field whole, and `null` is stored as null.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, serde_json::Value>))]
            pub set: BTreeMap<String, Box<RawValue>>,
            /// The amount to add, for each field path.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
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
            /// Values to append to each array.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<serde_json::Value>>))]
            pub append: Elements,
            /// Values to append to each array unless it has them.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<serde_json::Value>>))]
            pub add_to_set: Elements,
            /// Values to remove from each array, wherever they occur.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<serde_json::Value>>))]
            pub remove: Elements,
            /// An expression that the stored document must match. Needs the `read` right.
            #[serde(rename = "if", default, skip_serializing_if = "Option::is_none")]
            pub condition: Option<String>,
            /// What the changes apply to if there is no document.
            #[serde(default, deserialize_with = "optional_object", skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = OrCreate, required = false))]
            pub or_create: Option<OrCreate>,
        }
    };
}

with_changes! {
    /// Changes to one document. They apply together or not at all.
    UpdateRequest {}
}

with_changes! {
    /// The `update` write of a `:batchWrite`.
    BatchUpdate {
        pub id: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub sort: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub if_match: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub ttl: Option<String>,
    }
}

impl BatchUpdate {
    pub fn new(id: String, sort: Option<String>, request: UpdateRequest) -> Self {
        let UpdateRequest {
            merge,
            set,
            add,
            at_least,
            at_most,
            append,
            add_to_set,
            remove,
            condition,
            or_create,
        } = request;
        let (if_match, ttl) = (None, None);
        Self {
            id,
            sort,
            if_match,
            ttl,
            merge,
            set,
            add,
            at_least,
            at_most,
            append,
            add_to_set,
            remove,
            condition,
            or_create,
        }
    }

    pub fn into_request(self) -> UpdateRequest {
        let Self {
            merge, set, add, at_least, at_most, append, add_to_set, remove, condition, or_create, ..
        } = self;
        UpdateRequest { merge, set, add, at_least, at_most, append, add_to_set, remove, condition, or_create }
    }
}

/// The document that an update starts from if there is none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OrCreate {
    /// Empty if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document, required = false))]
    pub document: Option<Box<RawValue>>,
    /// Its time to live, such as `60s`, or `none`. An existing document keeps its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// The options of `:deleteAll`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeleteAllRequest {
    /// Also removes the copies of the id's documents from stored responses, change records and backlogs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub erase: bool,
}

/// The response of `:deleteAll`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Deletion {
    /// The number of documents that this request deleted.
    pub deleted: u64,
    /// Whether none are left. If false, send another request.
    pub done: bool,
}

/// The options of `:deleteInSteps`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct DeleteInStepsRequest {
    /// Does not look ahead for a `restrict`, which saves time after the first step. A step that meets one is still refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_check: bool,
}

/// The response of `:deleteInSteps`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepwiseDeletion {
    /// The number of documents deleted, in all collections.
    pub deleted: u64,
    /// The number of links removed from documents: by `unset`, or to cut a long chain or cycle that is being deleted.
    pub unset: u64,
    /// Whether the document itself is gone. If false, send another request.
    pub done: bool,
}
