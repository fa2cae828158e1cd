//! JSON types of `GET /admin/v1/hot-keys`, `GET /admin/v1/query-shapes` and `GET /admin/v1/diagnostics`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::health::build_info::Build;
use crate::rest::http_api::{EmbeddedRouter, IndexDefinition};

/// The most keys that a node or router reports as hot.
pub const HOT_KEYS_MAX: usize = 64;
/// A replica is behind if a committed entry waits this long to be applied.
pub const APPLY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The most used keys of the last 10 to 20 seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HotKeys {
    /// The busiest first.
    pub items: Vec<HotKey>,
    /// Nodes that did not respond.
    pub unreachable: Vec<u64>,
}

/// A key and its request rates, estimated from a sample.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct HotKey {
    pub collection: String,
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub sort: Option<String>,
    pub shard: u32,
    /// The nodes that received the requests.
    pub nodes: Vec<u64>,
    pub reads_per_second: f64,
    pub writes_per_second: f64,
}

/// The cluster's recent aggregates, and the queries that were slow, scanned or sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueryShapes {
    /// The greatest `totalMs` first.
    pub items: Vec<QueryShape>,
    /// Nodes that did not respond.
    #[serde(default)]
    pub unreachable: Vec<u64>,
}

/// Requests that differ only in their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct QueryShape {
    pub collection: String,
    /// The filter with `?` for each value, and the order or the groups.
    pub shape: String,
    /// The documents were read without an index.
    pub scanned: bool,
    /// The nodes sorted the matches.
    pub sorted: bool,
    /// The index that found the matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub index: Option<String>,
    pub requests: u64,
    pub rows_read: u64,
    pub total_ms: u64,
    /// The index to create, if one would help.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub advice: Option<String>,
    /// The definition of that index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = IndexDefinition, required = false))]
    pub suggested_index: Option<IndexDefinition>,
    /// A free name for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub suggested_name: Option<String>,
    /// What to know before creating that index, or why none is possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub caveat: Option<String>,
}

/// What `borough doctor` checks besides the cluster status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Diagnostics {
    pub router_version: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Build, required = false))]
    pub router_build: Option<Build>,
    /// The cluster's data format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u32, required = false))]
    pub data_format: Option<u32>,
    /// The router's system clock, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    pub router_clock_ms: Option<u64>,
    /// The state of the router that responded.
    pub router_tls: Exposure,
    pub nodes: Vec<NodeDiagnostics>,
    /// Nodes that did not respond.
    pub unreachable: Vec<u64>,
}

/// What one node reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeDiagnostics {
    pub id: u64,
    /// Its system clock minus the router's.
    pub clock_offset_ms: i64,
    /// The largest possible error of `clockOffsetMs`.
    pub clock_error_ms: i64,
    /// `sled` or `fjall`. A node that has both reports `sled`.
    pub engine: String,
    pub engine_cache_bytes: u64,
    /// Whether it rejects writes for lack of space.
    pub disk_full: bool,
    /// When it will, at the rate of the last hours; `null` if free space is not shrinking.
    pub disk_full_in_seconds: Option<u64>,
    /// Whether its disk is too full to free the space of deleted data.
    #[serde(default)]
    pub reclaim_blocked: bool,
    /// Present while its disk is slow: about how long an fsync takes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    pub slow_fsync_ms: Option<u64>,
    pub tls: Exposure,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = IdempotencyKeys, required = false))]
    pub idempotency: Option<IdempotencyKeys>,
    /// Its slowest link to each zone, for up to 16 zones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub round_trips: Vec<RoundTrip>,
    /// Up to 16 shards whose committed writes wait more than 10 seconds to be applied on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards_behind: Vec<u32>,
    /// Present while files of its data directory are lost, and for an hour after it has restored them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = LostFiles, required = false))]
    pub lost_files: Option<LostFiles>,
    /// Present while it uses over three quarters of its limit on open files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = OpenFiles, required = false))]
    pub open_files: Option<OpenFiles>,
    /// Present while its scrub is overdue: the longest that any of its data has gone unverified or uncompared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    pub scrub_overdue_seconds: Option<u64>,
    /// Present while it ignores its system clock: that clock minus the time that it uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = i64, required = false))]
    pub ignored_clock_offset_seconds: Option<i64>,
    /// Present if it has an embedded router.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = EmbeddedRouter, required = false))]
    pub router: Option<EmbeddedRouter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Build, required = false))]
    pub build: Option<Build>,
}

impl NodeDiagnostics {
    /// Whether it has lost files and not restored them yet. It then rejects writes, as on a full disk.
    pub fn lacks_files(&self) -> bool {
        self.lost_files.as_ref().is_some_and(|lost| !lost.restored)
    }
}

/// Files that were deleted or replaced under a running node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LostFiles {
    /// The path of one of them.
    pub file: String,
    /// Whether the node has written them again, from its open descriptors.
    pub restored: bool,
    /// Why its last attempt to do so failed; otherwise `null`.
    pub error: Option<String>,
}

/// A process's file descriptors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenFiles {
    pub open: u64,
    pub limit: u64,
}

/// The measured round trip from a node to one of its peers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct RoundTrip {
    pub peer: u64,
    pub ms: u64,
    /// The longest round trip that suits the node's `raft` settings.
    pub ms_max: u64,
}

/// The idempotency keys on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct IdempotencyKeys {
    /// The shards that it leads have evicted no key younger than this. At most 24 hours.
    pub window_seconds: u64,
    /// The size of the keys in all its replicas, and the room for them.
    pub bytes: u64,
    pub bytes_max: u64,
    /// Whether `limits.idempotency-bytes-max` is set, so that keys of any age can be evicted.
    pub explicit_limit: bool,
    /// Whether callers above their fair share are refused new keys.
    pub refusing: bool,
}

/// A process's TLS state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Exposure {
    /// Whether other machines can reach it without TLS.
    pub exposed: bool,
    pub certificates: Vec<Certificate>,
    /// The `--address` of a process that `borough serve` runs, for which `borough invite --renew` renews its certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub serve_address: Option<String>,
    /// Whether it takes the renewals that the cluster delivers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_renewals: bool,
    /// The certificate of its CA and, from a node, those of an admin and of a backup job that expire first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub related: Vec<Certificate>,
}

/// A certificate in use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// `cluster` or `rest`. In `related`: `ca`, `admin` or `backup`.
    #[serde(rename = "use")]
    pub purpose: String,
    /// Milliseconds since the Unix epoch.
    pub expires_ms: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub issuer: String,
    /// Such as `node`. Absent if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// Of an admin or a backup job: the IP address that used it last.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub used_from: String,
    /// Of an admin or a backup job: whether the cluster has a renewal that it has not used.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_renewed: bool,
    /// How long the certificate that expires at that time is valid in all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_ms: Option<u64>,
}
