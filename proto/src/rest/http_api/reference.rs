//! JSON types of references.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::data::field_path::canonical;

/// Stands between the collection and the reference in the name of the operation that checks it. The catalog stores it.
pub const REFERENCE_INFIX: &str = "/references/";

/// The body of `PUT /admin/v1/collections/{name}/references/{reference}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct ReferenceDefinition {
    /// The field that holds a target's id, or an array of them. For a sorted target, it holds sort keys under the
    /// document's own id. `id` and `sort` stand for the document's key. A path such as `.lines[].product` leads through
    /// an array of objects.
    pub field: String,
    /// The target collection.
    pub to: String,
    /// Enforces the reference, and says what deleting a target does. Without it, the reference only serves `expand`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub on_delete: Option<OnDelete>,
    /// A new reference binds writes at once, while the existing documents are still being checked. `false` postpones that
    /// until they have passed. With `true`, commands do not wait for the check, like PostgreSQL's `NOT VALID`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub enforce_at_once: Option<bool>,
}

impl ReferenceDefinition {
    pub fn new(field: impl Into<String>, to: impl Into<String>) -> Self {
        Self { field: field.into(), to: to.into(), on_delete: None, enforce_at_once: None }
    }

    /// Enforces the reference.
    #[must_use]
    pub fn on_delete(self, action: OnDelete) -> Self {
        Self { on_delete: Some(action), ..self }
    }

    /// `true` accepts older orphans, so that creating the reference does not wait for its check. `false` lets writes
    /// ignore the reference until that check has passed.
    #[must_use]
    pub fn enforce_at_once(self, enforce_at_once: bool) -> Self {
        Self { enforce_at_once: Some(enforce_at_once), ..self }
    }

    /// Unlike `==`, it disregards how the path is written, and how enforcement starts.
    pub fn is_same_as(&self, other: &Self) -> bool {
        (canonical(&self.field), &self.to, self.on_delete)
            == (canonical(&other.field), &other.to, other.on_delete)
    }

    /// Whether commands succeed without waiting for the check of the existing documents.
    pub fn accepts_orphans(&self) -> bool {
        self.enforce_at_once == Some(true)
    }
}

/// What deleting a target does: `restrict` refuses while a document refers to it, `cascade` deletes those documents
/// but refuses if one has other targets, and `unset` removes the field or the array's element.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum OnDelete {
    Restrict,
    Cascade,
    Unset,
}

impl fmt::Display for OnDelete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A reference and the state of its enforcement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Reference {
    pub name: String,
    pub field: String,
    pub to: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub on_delete: Option<OnDelete>,
    /// Only while it is `checking`: it binds new writes already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforce_at_once: bool,
    /// `declared` without `onDelete`. Otherwise `checking`, and `enforced` once the existing documents have passed.
    pub state: String,
    /// The id of the operation that checks the existing documents, and lists the orphans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub operation: Option<String>,
    /// Only in the response to a `PUT`: likely mistakes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Reference {
    /// Whether its existing documents are still being checked.
    pub fn is_checking(&self) -> bool {
        self.state == "checking"
    }

    pub fn definition(&self) -> ReferenceDefinition {
        ReferenceDefinition {
            field: self.field.clone(),
            to: self.to.clone(),
            on_delete: self.on_delete,
            enforce_at_once: self.enforce_at_once.then_some(true),
        }
    }
}

/// The references of a collection, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ReferenceList {
    pub items: Vec<Reference>,
}

impl FromIterator<Reference> for ReferenceList {
    fn from_iter<I: IntoIterator<Item = Reference>>(items: I) -> Self {
        Self { items: items.into_iter().collect() }
    }
}
