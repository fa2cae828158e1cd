//! Many changes of collections, indexes and references in one request.

use serde::{Deserialize, Serialize};

use super::{CollectionPatch, IndexDefinition, ReferenceDefinition};

/// The body of `POST /admin/v1/definitions:batchChange`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DefinitionBatch {
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 5000))]
    pub definitions: Vec<DefinitionChange>,
}

/// Each has the effect of the request for that collection, index or reference.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum DefinitionChange {
    /// Patches the collection if it exists.
    CreateCollection {
        collection: String,
        options: CollectionPatch,
    },
    PatchCollection {
        collection: String,
        options: CollectionPatch,
    },
    PutIndex {
        collection: String,
        name: String,
        definition: IndexDefinition,
    },
    PutReference {
        collection: String,
        name: String,
        definition: ReferenceDefinition,
    },
    DeleteIndex {
        collection: String,
        name: String,
    },
    DeleteReference {
        collection: String,
        name: String,
    },
}

/// The response to a [`DefinitionBatch`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DefinitionResults {
    /// One for each change that was made, in order, and at least one. Send the others again.
    pub items: Vec<DefinitionResult>,
}

/// A change that was made.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DefinitionResult {
    /// Likely mistakes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
