//! The full export format: a header, each collection followed by its records, and an end marker with counts.
//!
//! Each line is an object with one member that names its kind. Readers reject unknown kinds and fields, so later
//! additions are never dropped silently.
//!
//! The format has no checksum: the counts in the end marker reveal truncation, and gzip can add a checksum.
//! The records are those of the REST API's `full=true` and `restore`, so a change to one changes the other.

use std::collections::BTreeMap;

use borough_proto::rest::http_api::{
    ChangeOptions, Collection, CollectionOptions, IndexDefinition, Record, ReferenceDefinition,
};
use serde::{Deserialize, Serialize};

pub const VERSION: u64 = 1;

/// Conditions by name.
pub type Rules = BTreeMap<String, String>;
/// Definitions by name.
pub type References = BTreeMap<String, ReferenceDefinition>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Line {
    BoroughExport {
        version: u64,
        /// Whether it was written by `--all`. A name given to `import` then selects a collection instead of renaming it.
        all: bool,
    },
    Collection {
        name: String,
        options: CollectionOptions,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        changes: Option<ChangeOptions>,
        #[serde(default, skip_serializing_if = "Quotas::is_empty")]
        quotas: Quotas,
        #[serde(default, skip_serializing_if = "Rules::is_empty")]
        rules: Rules,
        /// Oldest first, because the oldest index that fits serves a query.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        indexes: Vec<NamedIndex>,
        #[serde(default, skip_serializing_if = "References::is_empty")]
        references: References,
    },
    Record(Record),
    End {
        collections: u64,
        documents: u64,
    },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Quotas {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_partition_bytes: Option<u64>,
}

impl Quotas {
    pub fn of(collection: &Collection) -> Self {
        Self { max_bytes: collection.max_bytes, max_partition_bytes: collection.max_partition_bytes }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedIndex {
    pub name: String,
    pub definition: IndexDefinition,
}

/// The format version, if `line` is the header of any version.
pub fn version(line: &[u8]) -> Option<u64> {
    #[derive(Deserialize)]
    struct Header {
        version: u64,
    }
    let members: BTreeMap<String, Header> = serde_json::from_slice(line).ok()?;
    Some(members.get("boroughExport")?.version)
}

pub fn options(collection: &Collection) -> CollectionOptions {
    let Collection { sort_key, default_ttl, require_preconditions, .. } = collection.clone();
    CollectionOptions { sort_key, default_ttl, require_preconditions }
}
