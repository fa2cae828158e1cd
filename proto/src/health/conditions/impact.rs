//! What each kind of condition means for the promise that the cluster survives the failure of a node.

use super::{Condition, Id, Kind, Severity};

/// How a condition limits that promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impact {
    None,
    /// No quorum may rely on the node that is its subject. The words follow that node's name.
    Node(&'static str),
    /// Nothing is promised. The words follow "while".
    Cluster(&'static str),
}

impl Condition {
    /// A kind that this build does not know may mean anything.
    pub fn impact(&self) -> Impact {
        let kind = Kind::ALL.iter().find(|kind| self.is(**kind));
        kind.map_or(Impact::Cluster("an unknown condition is raised"), |kind| of(kind.id, self.severity))
    }
}

/// It has no wildcard, so a new kind does not compile until somebody has decided.
fn of(id: Id, severity: Severity) -> Impact {
    match id {
        Id::NO_QUORUM => Impact::Cluster("the meta group has no quorum"),
        Id::SHARDS_UNAVAILABLE => Impact::Cluster("shards are unavailable"),
        Id::WRITES_BLOCKED => Impact::Cluster("full disks block writes"),
        Id::REPAIR_BLOCKED => Impact::Cluster("a damaged replica cannot be rebuilt"),
        Id::REPLICAS_DIFFER => Impact::Cluster("replicas differ"),
        Id::PROMOTION_UNFINISHED => Impact::Cluster("its promotion is unfinished"),
        // Writes slow down to its speed if it is the last follower.
        Id::SHARDS_BEHIND => Impact::Cluster("a node applies writes too slowly"),

        Id::NODE_DOWN => Impact::Node("is out of service"),
        Id::NODE_STARTING => Impact::Node("is starting"),
        Id::DISK_FULL => Impact::Node("has a full disk"),
        Id::DISK_SLOW => Impact::Node("has a slow disk"),
        Id::KEYS_REFUSED => Impact::Node("has no room for idempotency keys"),
        Id::REPLICA_DAMAGED => Impact::Node("has a damaged replica"),
        Id::FILES_LOST => match severity {
            Severity::Error => Impact::Node("lacks files"),
            // It has restored them.
            Severity::Warning => Impact::None,
        },
        Id::LINK_SLOW => Impact::Node("has a slow link"),
        // It would take over connections and replicas from the node that fails.
        Id::OPEN_FILES_HIGH => Impact::Node("is near its limit on open files"),
        // It judges certificates by that clock, and could not be outvoted with one right clock fewer.
        Id::CLOCK_WRONG => Impact::Node("has a wrong clock"),

        // The promise counts each group's voters itself, without those that are catching up.
        Id::SHARDS_UNDER_REPLICATED | Id::LOW_REDUNDANCY | Id::COPY_RESTARTED => Impact::None,
        // These callers fare the same whether or not a node fails.
        Id::QUOTA_FULL
        | Id::TOKEN_EXPIRING
        | Id::CERTIFICATE_EXPIRING
        | Id::INDEX_BLOCKED
        | Id::PATH_SUSPECT
        | Id::CASCADE_UNSAFE
        | Id::JOB_TIMES_UNREADABLE
        | Id::JOBS_HELD_BACK
        | Id::JOBS_AT_RISK
        | Id::BACKLOG_FILLING
        | Id::KEYS_EVICTED
        | Id::RESTORE_RUNNING
        | Id::RESTORE_UNFINISHED
        | Id::TIME_AHEAD => Impact::None,
        // These concern the future, the speed, or the loss of more than single nodes.
        Id::DISK_FILLING
        | Id::QUOTA_NEAR
        | Id::SPLIT_LACKS_ROOM
        | Id::SHARDS_EXCESS
        | Id::OPERATION_STUCK
        | Id::OPERATION_WAITING
        | Id::SCRUB_OVERDUE
        | Id::ERASURE_OVERDUE
        | Id::ENGINE_CACHE_SMALL
        | Id::ENGINE_OUTGROWN
        | Id::CONVERSION_UNFINISHED
        | Id::SHARED_ZONE
        | Id::LEADER_ZONE_UNKNOWN
        | Id::BACKUP_MISSING
        | Id::BACKUP_STALE
        | Id::BACKUP_FAILING
        | Id::BACKUP_GAP
        | Id::STANDBY_BEHIND => Impact::None,
    }
}
