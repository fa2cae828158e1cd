//! The JSON types of `POST /admin/v1/cluster:repairTime`.

use serde::{Deserialize, Serialize};

/// A stored time or a clock that is further ahead than this is wrong.
pub const TIME_AHEAD_MS_MAX: u64 = 60_000;

/// A request to set back the stored times that lie in the future.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct RepairTime {
    /// Documents that have at most this long left by the wrong time keep only that. The others keep their expiry time,
    /// as do those with more left than the error. One hour if absent.
    #[serde(default = "hour_ms")]
    pub ttl_max_ms: u64,
}

fn hour_ms() -> u64 {
    3_600_000
}

impl Default for RepairTime {
    fn default() -> Self {
        Self { ttl_max_ms: hour_ms() }
    }
}

/// What a time repair would find.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct TimeRepairPlan {
    /// The cluster's time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// How far the latest stored time is ahead of it; 0 if there is nothing to repair.
    pub ahead_ms: u64,
    /// The shards whose time is ahead.
    pub shards: Vec<u32>,
    /// Whether tokens that were created at a future time start their lifetime again.
    #[serde(default)]
    pub repairs_tokens: bool,
    /// The id of a repair that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub operation: Option<String>,
}
