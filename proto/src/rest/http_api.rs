//! JSON types of the REST API: what the router serves and clients read.
//!
//! Documents themselves are not here: they travel as raw JSON ([`serde_json::value::RawValue`]).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{ClusterMap, wire};

mod access;
mod aggregate;
mod changes;
mod collection_patch;
mod definitions;
mod engine;
mod expand;
mod growth;
mod health;
mod index;
mod many;
mod object;
mod query;
mod record;
mod reference;
mod replicas;
mod revival;
mod size;
mod start;
mod subscription;
mod time_repair;
mod transaction;
mod update;
mod upgrade;

pub use access::{
    CreatedToken, Grant, TOKEN_PREFIX, Token, TokenList, TokenRequest, UsableCollection, Whoami,
    check_token_name,
};
pub use aggregate::{AggregateItem, AggregateReply, AggregateRequest, Aggregation};
pub use changes::{ChangeOptions, Images};
pub use collection_patch::CollectionPatch;
pub use definitions::{DefinitionBatch, DefinitionChange, DefinitionResult, DefinitionResults};
pub use engine::{SetEngine, StorageEngine};
pub use expand::Expand;
pub use growth::Growth;
pub use health::{
    ClusterDetails, ClusterEvent, ClusterEventList, EVENTS_MAX, EmbeddedRouter, LastBackup, StandbyInfo,
};
pub use index::{Count, FieldType, Folding, Index, IndexDefinition, IndexField, IndexList, IndexScope};
pub use many::{StoppedAt, WriteManyReply, WriteManyRequest};
pub use object::Object;
pub use query::{BatchGetKeysRequest, QueryItem, QueryPage, QueryPlan, QueryRequest, ReadKey};
pub use record::{BatchRestore, Record, parse_time};
pub use reference::{OnDelete, REFERENCE_INFIX, Reference, ReferenceDefinition, ReferenceList};
pub use replicas::SetReplicas;
pub use revival::{DoubtfulTransaction, Revival, RevivalDocument, Revive, RevivedShard, UniqueConflict};
pub use size::Size;
pub use start::StartProgress;
pub use subscription::{
    AcknowledgeRequest, Backlog, Delivery, DeliveryList, ExtendLeaseRequest, LeaseStatus, LeaseStatusList,
    PullRequest, RedriveRequest, RedriveResult, SeekRequest, SubscriptionList, SubscriptionOptions,
    SubscriptionStatus, WhenFull, WhenIdle,
};
pub use time_repair::{RepairTime, TIME_AHEAD_MS_MAX, TimeRepairPlan};
pub use transaction::{AddRequest, BatchAdd, Numbers, TransactionOp};
pub use update::{
    BatchUpdate, DeleteAllRequest, DeleteInStepsRequest, Deletion, Elements, OrCreate, StepwiseDeletion,
    UpdateRequest,
};
pub use upgrade::FormatUpgrade;

/// Header names of the contract, lower case.
pub mod headers {
    pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
    /// Optional behaviour that the caller asks for (RFC 7240).
    pub const PREFER: &str = "prefer";
    pub const PREFERENCE_APPLIED: &str = "preference-applied";
    /// The preference for a write's response without the document.
    pub const RETURN_MINIMAL: &str = "return=minimal";
    pub const SESSION: &str = "borough-session";
    pub const EXPIRES: &str = "borough-expires";
    /// `dropped` on a repeated write whose stored response body is gone.
    pub const BODY: &str = "borough-body";
    pub const REFRESH: &str = "borough-refresh";
    pub const SHARD: &str = "borough-shard";
    pub const NODE: &str = "borough-node";
    /// The base URL of the router that is embedded in the shard's leader, if that is another node.
    pub const LEADER: &str = "borough-leader";
    pub const REQUEST_ID: &str = "x-request-id";
    pub const CACHE_STATUS: &str = "cache-status";
    /// A caller's own deadline in milliseconds, at most [`crate::limits::DEADLINE_MAX`].
    pub const TIMEOUT: &str = "borough-timeout-ms";
    pub const MERGE_PATCH: &str = "application/merge-patch+json";
    pub const PROBLEM: &str = "application/problem+json";
}

/// The body of `PUT /admin/v1/collections/{name}`. It keeps `changes`, the quotas and `rules` unless it has them, and
/// `null` removes them. A body with nothing else keeps the other options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct CollectionOptions {
    pub sort_key: bool,
    /// Seconds with an `s`, for example `"3600s"`.
    pub default_ttl: Option<String>,
    pub require_preconditions: bool,
}

/// A collection and its options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Collection {
    pub name: String,
    pub sort_key: bool,
    pub default_ttl: Option<String>,
    pub require_preconditions: bool,
    /// Absent unless changes are recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<ChangeOptions>,
    /// The quota of the whole collection, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The quota of each of its partitions, if they have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_partition_bytes: Option<u64>,
    /// Conditions, by name, on the document that a write would store.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: BTreeMap<String, String>,
    /// It belongs to an unfinished restore, so requests to it get 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// Only in the response to a change: the likely mistakes in new rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Collection {
    pub fn new(info: &wire::CollectionInfo, map: &ClusterMap) -> Self {
        Self {
            name: info.name.clone(),
            sort_key: info.sort_key,
            default_ttl: info.default_ttl_ms.map(format_ttl),
            require_preconditions: info.require_preconditions,
            changes: map.changes_of(info.id).map(|images| Images::from(images).into()),
            max_bytes: info.max_bytes,
            max_partition_bytes: info.max_partition_bytes,
            rules: info.rules_by_name(),
            restoring: map.restore_of(info.id).is_some_and(|restore| restore.standby.is_none()),
            warnings: Vec::new(),
        }
    }
}

/// `GET /admin/v1/collections`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct CollectionList {
    pub items: Vec<Collection>,
}

/// A page of documents.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Page {
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<crate::rest::openapi::Document>))]
    pub items: Vec<Box<RawValue>>,
    /// Absent on the last page.
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
    /// Likely mistakes in a query.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchGetRequest {
    /// Ids; in a sorted collection objects `{"id","sort"}`.
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 100))]
    pub ids: Vec<BatchKey>,
}

/// One key of a `:batchGet`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum BatchKey {
    Id(String),
    Sorted { id: String, sort: String },
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchWriteRequest {
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 100))]
    pub writes: Vec<BatchOp>,
}

/// One write of a `:batchWrite`: an object with one member that says what is done.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BatchWrite))]
#[serde(rename_all = "camelCase")]
pub enum BatchOp {
    #[cfg_attr(feature = "openapi", schema(value_type = BatchPut))]
    Put(Object<BatchPut>),
    #[cfg_attr(feature = "openapi", schema(value_type = BatchPatch))]
    Patch(Object<BatchPatch>),
    #[cfg_attr(feature = "openapi", schema(value_type = BatchDelete))]
    Delete(Object<BatchDelete>),
    #[cfg_attr(feature = "openapi", schema(value_type = BatchRestore))]
    Restore(Object<BatchRestore>),
    #[cfg_attr(feature = "openapi", schema(value_type = BatchAdd))]
    Add(Object<BatchAdd>),
    #[cfg_attr(feature = "openapi", schema(value_type = BatchUpdate))]
    Update(Object<Box<BatchUpdate>>),
}

impl BatchOp {
    /// The name of its member, its id and its sort key.
    pub fn outline(&self) -> (&'static str, &str, Option<&str>) {
        match self {
            Self::Put(Object(put)) => ("put", &put.id, put.sort.as_deref()),
            Self::Patch(Object(patch)) => ("patch", &patch.id, patch.sort.as_deref()),
            Self::Delete(Object(delete)) => ("delete", &delete.id, delete.sort.as_deref()),
            Self::Restore(Object(restore)) => ("restore", &restore.record.id, restore.record.sort.as_deref()),
            Self::Add(Object(add)) => ("add", &add.id, add.sort.as_deref()),
            Self::Update(Object(update)) => ("update", &update.id, update.sort.as_deref()),
        }
    }

    /// Whether it has a condition on fields, and so needs the `read` right.
    pub fn reads(&self) -> bool {
        matches!(self, Self::Update(Object(update)) if update.condition.is_some())
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BatchPut {
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document))]
    pub document: Box<RawValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BatchPatch {
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document))]
    pub merge: Box<RawValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BatchDelete {
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
}

/// Response of `:batchGet`, `:batchWrite` and `:transact`: a status for each item, in request order.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchReply {
    pub items: Vec<BatchItem>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchItem {
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    /// The status code that this item would get as a single request.
    pub status: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Document, required = false))]
    pub document: Option<Box<RawValue>>,
    /// Takes the place of `document` with `full=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Record, required = false))]
    pub record: Option<Record>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::Expanded, required = false))]
    pub expanded: Option<Box<RawValue>>,
    /// Set when the item failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::error::ProblemMembers, required = false))]
    pub problem: Option<crate::rest::error::Problem>,
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TransactRequest {
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<crate::rest::openapi::TransactOp>, min_items = 1, max_items = 1000))]
    pub ops: Vec<Object<TransactionOp>>,
}

/// The status document (`GET /admin/v1/cluster`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub epoch: u64,
    pub replication_factor: u32,
    pub nodes: Vec<NodeStatus>,
    pub shards: Vec<ShardStatus>,
    /// Running and recently finished operations, without their moves.
    pub operations: Vec<OperationStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub id: u64,
    pub addr: String,
    /// The `host:port` of its admin listener.
    #[serde(default)]
    pub admin_addr: String,
    pub zone: String,
    pub version: String,
    /// `up`, `starting`, `suspect`, `down`, `draining` or `removed`.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::node_states))]
    pub state: String,
    pub replicas: u32,
    pub leaders: u32,
    /// Bytes of documents in its replicas.
    pub bytes: u64,
    /// Documents in its replicas.
    pub keys: u64,
    pub disk_free_bytes: u64,
    pub cache: CacheStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct CacheStatus {
    pub bytes: u64,
    /// Hits per lookup since the node started, 0 to 1.
    pub hit_ratio: f64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ShardStatus {
    pub id: u32,
    /// First and last hash, inclusive, as `0x` and 16 hex digits.
    pub range: [String; 2],
    pub epoch: u64,
    /// The leader node; `null` while there is none.
    pub leader: Option<u64>,
    /// Nodes with a voting replica.
    pub replicas: Vec<u64>,
    /// Nodes with a replica that is being caught up.
    pub learners: Vec<u64>,
    /// `healthy`, `moving`, `underReplicated` or `unavailable`.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::shard_states))]
    pub state: String,
    pub keys: u64,
    pub bytes: u64,
    pub applied_index: u64,
    pub reads_per_second: f64,
    pub writes_per_second: f64,
}

/// An operation that moves replicas, builds an index, or splits or merges shards (`GET /admin/v1/operations/{id}`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct OperationStatus {
    pub id: String,
    /// `rebalance`, `drain`, `repair`, `index`, `split`, `merge`, `replicas`, `engine` or `purge`. An index build counts
    /// shards as its moves. The moves of a split or merge are its new shards, without `from` and `to`. Those of a change
    /// of the engine or a purge are the nodes, in `from` and `to`.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::operation_kinds))]
    pub kind: String,
    /// `running`, `paused`, `done`, `failed` or `cancelled`.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::operation_states))]
    pub state: String,
    pub moves_done: u64,
    pub moves_total: u64,
    /// Document bytes copied so far.
    pub bytes_done: u64,
    pub bytes_total: u64,
    /// The node that is drained.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub started_ms: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Why the operation is waiting, or why it failed or was cancelled.
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// Left out of the status document.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<MoveStatus>, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<Vec<MoveStatus>>,
}

/// The move of one replica between nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// `null`: the meta group, which keeps the catalog.
    pub shard: Option<u32>,
    /// `null`: the shard gets one replica more.
    pub from: Option<u64>,
    /// `null`: the shard has one replica too many.
    pub to: Option<u64>,
    pub bytes: u64,
    /// `planned`, `copying`, `undoing`, `done` or `cancelled`.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::move_steps))]
    pub step: String,
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
}

/// Response of `GET /admin/v1/operations`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OperationList {
    /// The newest first.
    pub items: Vec<OperationStatus>,
}

/// What a rebalance would do (`POST /admin/v1/rebalances?validateOnly=true`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct RebalancePlan {
    pub moves: Vec<MoveStatus>,
    /// Leaderships that change nodes afterwards.
    pub transfers: u64,
    /// Bytes of documents to copy.
    pub bytes: u64,
    pub nodes: Vec<PlannedNode>,
    /// Shards that cannot reach the replication factor because there are too few nodes.
    pub short: Vec<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct PlannedNode {
    pub id: u64,
    pub before: PlannedShare,
    pub after: PlannedShare,
}

/// What a node holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedShare {
    pub replicas: u64,
    pub leaders: u64,
    pub bytes: u64,
}

/// An invalid time to live.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid TTL: expected seconds such as \"3600s\", above 0 and at most {}s", crate::limits::TTL_MAX.as_secs())]
pub struct TtlError {
    text: String,
    /// The bound in seconds, when the text is a duration that is not within it.
    pub limit: Option<u64>,
}

/// Reads a time to live: a number of seconds with `s`, at most three decimals (AIP-142), as milliseconds.
///
/// # Errors
/// [`TtlError`].
pub fn parse_ttl(text: &str) -> Result<u64, TtlError> {
    let limit = crate::limits::TTL_MAX.as_secs();
    let bad = || TtlError { text: text.to_owned(), limit: None };
    let out = || TtlError { text: text.to_owned(), limit: Some(limit) };
    let number = text.strip_suffix('s').ok_or_else(bad)?;
    let (seconds, decimals) = number.split_once('.').unwrap_or((number, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if seconds.is_empty()
        || !digits(seconds)
        || !digits(decimals)
        || decimals.len() > 3
        || number.ends_with('.')
    {
        return Err(bad());
    }
    let seconds: u64 = seconds.parse().map_err(|_| out())?;
    let millis: u64 = format!("{decimals:0<3}").parse().map_err(|_| bad())?;
    let total = seconds.checked_mul(1000).and_then(|ms| ms.checked_add(millis)).ok_or_else(out)?;
    if total == 0 || total > limit * 1000 { Err(out()) } else { Ok(total) }
}

/// The form that [`parse_ttl`] reads.
pub fn format_ttl(ttl_ms: u64) -> String {
    match ttl_ms % 1000 {
        0 => format!("{}s", ttl_ms / 1000),
        millis => format!("{}.{millis:03}s", ttl_ms / 1000),
    }
}

/// `Borough-Expires`: RFC 3339 in UTC with milliseconds.
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| unix_ms.to_string(), |time| format!("{time:.3}"))
}

/// Whether `name` can be a collection's: `[a-z][a-z0-9_-]*` within the limit, and not a fixed path.
pub fn valid_collection_name(name: &str) -> bool {
    let rest = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    name.len() <= crate::limits::COLLECTION_NAME_BYTES_MAX
        && name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase())
        && name.bytes().all(rest)
        && name != "partitions"
}

/// Whether `text` can be a bearer token: RFC 6750's `b64token` within the limit.
pub fn valid_bearer_token(text: &str) -> bool {
    let body = text.trim_end_matches('=');
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/".contains(&byte);
    text.len() <= crate::limits::BEARER_TOKEN_BYTES_MAX && !body.is_empty() && body.bytes().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_tokens_are_b64tokens() {
        for token in ["a", "mF_9.B5f-4.1JqM", "a+/~==", &"x".repeat(16_384)] {
            assert!(valid_bearer_token(token), "{token}");
        }
        for token in ["", "=", "a=b", "a b", "a,b", "a\"", "\u{e9}", &"x".repeat(16_385)] {
            assert!(!valid_bearer_token(token), "{token}");
        }
    }

    #[test]
    fn ttls_round_trip_and_bad_ones_are_refused() {
        for (text, ms) in [("3600s", 3_600_000), ("0.5s", 500), ("1.25s", 1250), ("0.001s", 1)] {
            assert_eq!(parse_ttl(text), Ok(ms));
            assert_eq!(parse_ttl(&format_ttl(ms)), Ok(ms));
        }
        for text in
            ["", "s", "0s", "-1s", "1", "1m", "1.s", ".5s", "1.2345s", "99999999999999999999s", "+1s", "1e3s"]
        {
            let error = parse_ttl(text).unwrap_err();
            let bound =
                matches!(text, "0s" | "99999999999999999999s").then(|| crate::limits::TTL_MAX.as_secs());
            assert_eq!(error.limit, bound, "{text}");
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn times_are_rfc_3339() {
        assert_eq!(format_time(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
    }

    #[test]
    fn collection_names() {
        for name in ["users", "a", "a-b_c1"] {
            assert!(valid_collection_name(name), "{name}");
        }
        for name in ["", "Users", "1a", "a:b", "a/b", "ä", "partitions", &"a".repeat(65)] {
            assert!(!valid_collection_name(name), "{name}");
        }
    }
}
