//! Conditions: what is wrong with a cluster, why it matters and how to fix it.
//!
//! The meta leader raises them (`node/src/control/conditions/`). The rules in this folder need only the status
//! document or one node's diagnostics, so routers and `borough doctor` also apply them, to a cluster that has no
//! meta leader.

use serde::{Deserialize, Serialize};

pub mod certificate;
mod cluster;
mod impact;
mod node;
mod quorum;
pub mod text;
mod token;

pub use cluster::of_status;
pub use impact::Impact;
pub use node::{of_node, slow_link_flags};
pub use quorum::{LOST_QUORUM_REMEDY, LOST_SHARD_REMEDY, lost_quorum};
pub use token::{first_token_expiry_ms, of_tokens};

/// What follows the number of documents that block an index build, if it is 1. Never reword it, because stored events and
/// release 0.7 use these words.
pub const DOCUMENT_NEEDS_REPAIR: &str = "document needs repair";
/// The same for any other number.
pub const DOCUMENTS_NEED_REPAIR: &str = "documents need repair";

/// `text` up to where an index build names the documents that block it. Those are the only ids in the status, its
/// conditions and the events. It goes by the wording, because release 0.7 and stored events have nothing else.
pub fn without_ids(text: &str) -> &str {
    let end = |phrase: &str| text.find(phrase).map(|start| start + phrase.len());
    let first = [DOCUMENT_NEEDS_REPAIR, DOCUMENTS_NEED_REPAIR].into_iter().filter_map(end).min();
    first.and_then(|end| text.get(..end)).unwrap_or(text)
}

/// How many documents block an index build that `waits` for this reason. It goes by the wording, like [`without_ids`].
pub fn documents_to_repair(waits: &str) -> Option<u64> {
    let shown = without_ids(waits);
    let before = shown.strip_suffix(DOCUMENT_NEEDS_REPAIR).or(shown.strip_suffix(DOCUMENTS_NEED_REPAIR))?;
    before.split_whitespace().next_back()?.parse().ok()
}

/// A kind of condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    /// `kind` in the API, and the label of `borough_cluster_conditions`.
    pub name: &'static str,
    /// The check of `borough doctor` that reports it.
    pub check: &'static str,
    id: Id,
}

macro_rules! kinds {
    ($($constant:ident $name:literal $check:literal;)*) => {
        /// The kinds as variants, so that a match over them is exhaustive.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(non_camel_case_types, reason = "named like the constants")]
        enum Id {
            $($constant),*
        }

        impl Kind {
            $(pub const $constant: Self = Self { name: $name, check: $check, id: Id::$constant };)*
            pub const ALL: &[Self] = &[$(Self::$constant),*];
        }
    };
}

// Each kind needs an entry in docs/reference/sources/conditions.toml, for the manual.
kinds! {
    NO_QUORUM "no_quorum" "status";

    NODE_DOWN "node_down" "nodes";
    NODE_STARTING "node_starting" "nodes";

    SHARDS_UNAVAILABLE "shards_unavailable" "shards";
    SHARDS_UNDER_REPLICATED "shards_under_replicated" "shards";
    SHARDS_EXCESS "shards_excess" "shards";
    COPY_RESTARTED "copy_restarted" "shards";
    SHARDS_BEHIND "shards_behind" "shards";

    REPLICA_DAMAGED "replica_damaged" "integrity";
    REPAIR_BLOCKED "repair_blocked" "integrity";
    REPLICAS_DIFFER "replicas_differ" "integrity";
    FILES_LOST "files_lost" "integrity";
    SCRUB_OVERDUE "scrub_overdue" "integrity";

    LOW_REDUNDANCY "low_redundancy" "redundancy";
    SHARED_ZONE "shared_zone" "zones";
    LEADER_ZONE_UNKNOWN "leader_zone_unknown" "zones";
    OPERATION_STUCK "operation_stuck" "operations";
    OPERATION_WAITING "operation_waiting" "operations";
    INDEX_BLOCKED "index_blocked" "operations";
    PATH_SUSPECT "path_suspect" "operations";
    CASCADE_UNSAFE "cascade_unsafe" "operations";
    ERASURE_OVERDUE "erasure_overdue" "operations";
    OPEN_FILES_HIGH "open_files_high" "engines";
    ENGINE_CACHE_SMALL "engine_cache_small" "engines";
    ENGINE_OUTGROWN "engine_outgrown" "engines";
    CONVERSION_UNFINISHED "conversion_unfinished" "engines";

    LINK_SLOW "link_slow" "latency";
    CLOCK_WRONG "clock_wrong" "clocks";
    TIME_AHEAD "time_ahead" "time";

    DISK_FULL "disk_full" "disks";
    WRITES_BLOCKED "writes_blocked" "disks";
    DISK_FILLING "disk_filling" "disks";
    DISK_SLOW "disk_slow" "disks";
    SPLIT_LACKS_ROOM "split_lacks_room" "disks";

    QUOTA_FULL "quota_full" "quotas";
    QUOTA_NEAR "quota_near" "quotas";

    JOB_TIMES_UNREADABLE "job_times_unreadable" "jobs";
    JOBS_HELD_BACK "jobs_held_back" "jobs";
    JOBS_AT_RISK "jobs_at_risk" "jobs";
    BACKLOG_FILLING "backlog_filling" "jobs";

    TOKEN_EXPIRING "token_expiring" "tokens";

    KEYS_REFUSED "keys_refused" "retries";
    KEYS_EVICTED "keys_evicted" "retries";

    CERTIFICATE_EXPIRING "certificate_expiring" "certificates";

    BACKUP_MISSING "backup_missing" "backups";
    BACKUP_STALE "backup_stale" "backups";
    BACKUP_FAILING "backup_failing" "backups";
    BACKUP_GAP "backup_gap" "backups";
    RESTORE_RUNNING "restore_running" "backups";
    RESTORE_UNFINISHED "restore_unfinished" "backups";
    STANDBY_BEHIND "standby_behind" "backups";
    PROMOTION_UNFINISHED "promotion_unfinished" "backups";
}

impl Kind {
    /// A condition that makes `borough doctor` fail.
    pub fn error(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        Condition { severity: Severity::Error, ..self.warning(subject, message, remedy) }
    }

    pub fn warning(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        Condition {
            kind: self.name.to_owned(),
            check: self.check.to_owned(),
            severity: Severity::Warning,
            subject: subject.into(),
            message: message.into(),
            remedy: remedy.into(),
        }
    }
}

/// Something that needs an operator's attention now. Its kind and subject identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Condition {
    /// For example `node_down`. Later releases add kinds.
    pub kind: String,
    /// The check of `borough doctor` that reports it.
    pub check: String,
    pub severity: Severity,
    /// What it concerns, for example `cluster`, `node 3` or `operation 7`.
    pub subject: String,
    /// What is wrong and why it matters.
    pub message: String,
    pub remedy: String,
}

impl Condition {
    pub fn is(&self, kind: Kind) -> bool {
        self.kind == kind.name
    }
}

/// An error needs action now. A warning can wait, or may be intended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    Warning,
    Error,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}
