//! The JSON types of `POST /admin/v1/cluster:revive`. Times are RFC 3339.

use serde::{Deserialize, Serialize};

use crate::wire;

/// A request to remove lost nodes, and to revive the shards that have no quorum without them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Revive {
    /// The ids of the lost nodes. They must never run again.
    pub nodes: Vec<u64>,
    /// A shard without an intact replica starts empty.
    #[serde(default)]
    pub allow_empty: bool,
}

impl Revive {
    pub fn new(nodes: impl IntoIterator<Item = u64>) -> Self {
        Self { nodes: nodes.into_iter().collect(), allow_empty: false }
    }
}

/// The preview, progress or report of a revival.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Revival {
    /// `preview`, `reviving`, `checking` (the shards serve, and indexes are being checked) or `done`.
    pub state: String,
    /// The lost nodes.
    pub nodes: Vec<u64>,
    /// Why it makes no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    pub shards: Vec<RevivedShard>,
    /// Transactions across shards that a commit record has completed.
    pub transactions_completed: u64,
    pub transactions: Vec<DoubtfulTransaction>,
    /// Repeat the request after correcting them, until none is left. Each request restores the protection of their values.
    pub conflicts: Vec<UniqueConflict>,
    /// Other shards' logs begin only then. If earlier writes are lost, their transactions are partial without being listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked_until: Option<String>,
    /// How many transactions and conflicts did not fit into the report.
    pub omitted: u64,
}

/// A shard that has lost its quorum, and how much of it is left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RevivedShard {
    pub shard: u32,
    /// The shard that takes its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<u32>,
    /// Its first hash, in hexadecimal.
    pub first: String,
    /// Its last hash.
    pub last: String,
    /// The node of its best replica. Absent if it starts empty, or while that is being chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survivor: Option<u64>,
    /// The survivor has the writes up to this version, except those of reported transactions. Later ones may be lost.
    pub position: u64,
    /// The survivor has the writes up to at least this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change: Option<String>,
    /// About how many documents the survivor has.
    pub documents: u64,
}

/// A transaction across shards that is not known to be whole. The lists have the documents that are known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct DoubtfulTransaction {
    pub time: String,
    /// It committed, and a part of it is lost. Otherwise that could be neither shown nor ruled out.
    pub partial: bool,
    /// Documents that have its writes.
    pub written: Vec<RevivalDocument>,
    /// Documents that lack them.
    pub unwritten: Vec<RevivalDocument>,
    /// The shards that lack their part, or may.
    pub shards: Vec<u32>,
}

/// Documents that share a unique value. Lookups find only the last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct UniqueConflict {
    /// `COLLECTION/INDEX`.
    pub index: String,
    pub documents: Vec<RevivalDocument>,
}

/// The key of a document in the report of a revival.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RevivalDocument {
    pub collection: String,
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
}

impl RevivalDocument {
    pub fn new(collection: String, key: wire::DocumentKey) -> Self {
        Self { collection, id: key.id, sort: key.sort }
    }
}

impl std::fmt::Display for RevivalDocument {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.collection, self.id)?;
        self.sort.iter().try_for_each(|sort| write!(f, "/{sort}"))
    }
}
