//! The JSON types of the cluster status with its conditions, and of `GET /admin/v1/events`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ClusterStatus, Growth, OperationStatus, REFERENCE_INFIX, StartProgress};
use crate::health::conditions::{self, Condition, Severity, text};
use crate::text::age::seconds_since;
use crate::wire;
use crate::wire::standby::Phase;

/// The most events that a cluster keeps.
pub const EVENTS_MAX: usize = 500;

/// The whole document of `GET /admin/v1/cluster`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterDetails {
    #[serde(flatten)]
    pub base: ClusterStatus,
    /// By operation id, the `COLLECTION/INDEX` of each index build.
    #[serde(default, rename = "indexBuilds", skip_serializing_if = "BTreeMap::is_empty")]
    pub index_builds: BTreeMap<String, String>,
    /// The newest finished backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<LastBackup>,
    /// Present while the cluster is a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyInfo>,
    /// The progress of each node whose state is `starting`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub starting: Vec<StartProgress>,
    /// Errors first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conditions: Option<Vec<Condition>>,
    /// The storage engine of new nodes: `sled` or `fjall`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    /// Whether the cluster was created with `--start-small`, however many shards it has now.
    #[serde(default, rename = "startedSmall", skip_serializing_if = "std::ops::Not::not")]
    pub started_small: bool,
    /// The routers inside the nodes that are up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<EmbeddedRouter>,
    /// By collection, the number of rules and indexes that need data format 4. `borough export` of release 0.7 reads it.
    #[serde(default, rename = "format4Definitions", skip_serializing_if = "BTreeMap::is_empty")]
    pub format4_definitions: BTreeMap<String, u64>,
    /// An RFC 3339 time: no member's files hold what was deleted before it. `None` until a purge is done.
    #[serde(default, rename = "erasedThrough", skip_serializing_if = "Option::is_none")]
    pub erased_through: Option<String>,
    /// A sentence for people that says which failures the cluster survives now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survives: Option<String>,
    /// How many nodes may fail now, whichever they are, while the rest keep serving.
    #[serde(default, rename = "spareNodes", skip_serializing_if = "Option::is_none")]
    pub spare_nodes: Option<u64>,
    /// The meta leader's `placement.split-bytes`, or 0 if automatic splits are off.
    #[serde(default, rename = "splitBytes", skip_serializing_if = "Option::is_none")]
    pub split_bytes: Option<u64>,
    /// The meta leader's `placement.first-split-bytes`, if it has a value.
    #[serde(default, rename = "firstSplitBytes", skip_serializing_if = "Option::is_none")]
    pub first_split_bytes: Option<u64>,
    /// By shard id, about what it stores besides its documents.
    #[serde(default, rename = "otherBytes", skip_serializing_if = "BTreeMap::is_empty")]
    pub other_bytes: BTreeMap<String, u64>,
    /// Present while new nodes are getting their share of the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<Growth>,
}

impl ClusterDetails {
    /// The reported conditions or, if it has none, those that follow from its nodes, shards and operations.
    pub fn conditions_at(&self, now_ms: u64) -> Vec<Condition> {
        self.conditions
            .clone()
            .unwrap_or_else(|| conditions::of_status(&self.base, &self.index_builds, None, now_ms))
    }
}

impl OperationStatus {
    /// The kind, followed by the index or reference if [`ClusterDetails::index_builds`] names one.
    pub fn title(&self, index_builds: &BTreeMap<String, String>) -> String {
        self.built(index_builds).map_or_else(|| self.kind.clone(), |(kind, name)| format!("{kind} {name}"))
    }

    /// Whether it builds an index or checks a reference, and the `COLLECTION/NAME` of that.
    pub(crate) fn built(&self, index_builds: &BTreeMap<String, String>) -> Option<(&str, String)> {
        let name = index_builds.get(&self.id)?;
        let kind = if name.contains(REFERENCE_INFIX) { "reference" } else { self.kind.as_str() };
        Some((kind, name.replace(REFERENCE_INFIX, "/")))
    }
}

/// A router that runs inside a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EmbeddedRouter {
    pub node: u64,
    /// The address that it is bound to.
    pub listen: String,
    /// What other embedded routers put into `Borough-Leader`. Absent if it advertises none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub url: Option<String>,
}

impl std::fmt::Display for EmbeddedRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in node {}", self.url.as_ref().unwrap_or(&self.listen), self.node)
    }
}

/// The newest backup that was stored completely, in any location.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LastBackup {
    pub chain: String,
    pub cut: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl From<&wire::LastBackup> for LastBackup {
    fn from(last: &wire::LastBackup) -> Self {
        Self { chain: last.chain.clone(), cut: last.cut, time_ms: last.time_ms }
    }
}

/// How far a standby has followed its primary.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct StandbyInfo {
    /// `loading` (a full backup), `installing`, `installed` or `promoting`.
    pub state: String,
    /// The id of the cluster that it follows.
    pub primary: String,
    /// The number of the backup that is installed or being installed.
    pub cut: u64,
    /// The time of that backup, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The age of the last completely installed backup. Absent while there is none, or it is dated in the future.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = f64, required = false))]
    pub lag_seconds: Option<f64>,
}

impl StandbyInfo {
    /// `None` unless the cluster with this map is a standby.
    pub fn of(map: &wire::ClusterMap, now_ms: u64) -> Option<Self> {
        let standby = map.restores.iter().find_map(|restore| restore.standby.as_ref())?;
        let (round, installed_ms) = (standby.round.as_ref()?, standby.installed_time_ms);
        let state = match standby.phase() {
            Phase::Installing if round.full => "loading",
            Phase::Installing => "installing",
            Phase::Installed => "installed",
            Phase::Promoting => "promoting",
        };
        Some(Self {
            state: state.to_owned(),
            primary: round.primary.clone(),
            cut: round.cut,
            time_ms: round.time_ms,
            lag_seconds: seconds_since(installed_ms, now_ms).filter(|_| installed_ms > 0),
        })
    }
}

impl std::fmt::Display for StandbyInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "standby of cluster {}; {} backup {}; ", self.primary, self.state, self.cut)?;
        match self.lag_seconds {
            Some(seconds) => write!(f, "lag {}", text::duration(seconds as u64)),
            None if self.state == "loading" => f.write_str("no complete backup yet"),
            None => f.write_str("lag unknown"),
        }
    }
}

/// Something that happened in the cluster. Events are ordered by time.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ClusterEvent {
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// `node_joined`, `node_restarted`, `node_removed`, `meta_leader_elected`, `operation_started`,
    /// `operation_ended`, `backup_failed`, `backup_overflowed`, `condition_raised` or `condition_cleared`. Later releases add kinds.
    pub kind: String,
    /// What it concerns, for example `cluster`, `node 3` or `operation 7`.
    pub subject: String,
    /// The kind of the condition that was raised or cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub condition: Option<String>,
    /// Present if the event is bad news.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Severity, required = false))]
    pub severity: Option<Severity>,
    pub message: String,
}

/// Response of `GET /admin/v1/events`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ClusterEventList {
    /// The newest first.
    pub items: Vec<ClusterEvent>,
    /// Nodes that did not respond.
    pub unreachable: Vec<u64>,
}
