//! The workloads: their names and properties.

/// A kind of load, each for one promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    Register,
    Ttl,
    Set,
    Counter,
    Idempotent,
    Append,
    Session,
    Stale,
    Scan,
    Transfer,
    AppendAcross,
    Claims,
    Indexed,
    Queue,
    Mixed,
    Backup,
    Feed,
    Combined,
    Rules,
}

impl Workload {
    pub const ALL: [Self; 19] = [
        Self::Register,
        Self::Ttl,
        Self::Set,
        Self::Counter,
        Self::Idempotent,
        Self::Append,
        Self::Session,
        Self::Stale,
        Self::Scan,
        Self::Transfer,
        Self::AppendAcross,
        Self::Claims,
        Self::Indexed,
        Self::Queue,
        Self::Mixed,
        Self::Backup,
        Self::Feed,
        Self::Combined,
        Self::Rules,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Ttl => "ttl",
            Self::Set => "set",
            Self::Counter => "counter",
            Self::Idempotent => "idempotent",
            Self::Append => "append",
            Self::Session => "session",
            Self::Stale => "stale",
            Self::Scan => "scan",
            Self::Feed => "feed",
            Self::Transfer => "transfer",
            Self::AppendAcross => "append-across",
            Self::Claims => "claims",
            Self::Indexed => "indexed",
            Self::Queue => "queue",
            Self::Mixed => "mixed",
            Self::Backup => "backup",
            Self::Combined => "combined",
            Self::Rules => "rules",
        }
    }

    /// The promise it is for.
    pub fn about(self) -> &'static str {
        match self {
            Self::Register => "documents are linearizable: read, write, create, compare-and-set, delete",
            Self::Ttl => "documents with a TTL are visible until they expire and never after",
            Self::Set => "items added to a partition are in every later listing of it",
            Self::Counter => "compare-and-set increments count once when retried with an idempotency key",
            Self::Idempotent => "a write resent under its Idempotency-Key is applied once",
            Self::Append => "transactions within a partition are strict-serializable",
            Self::Session => "sessions get read-your-writes and monotonic reads from any replica",
            Self::Stale => "a max-stale read is at most that stale",
            Self::Scan => "a paginated listing neither skips nor repeats documents that exist throughout",
            Self::Feed => "watchers get every acknowledged change in order, and no other",
            Self::Transfer => "transfers between shards keep the total and apply exactly once",
            Self::AppendAcross => "transactions across shards are strict-serializable",
            Self::Claims => "a unique value has at most one owner, and is free when it has none",
            Self::Indexed => "queries and counts match the documents while indexes are created and dropped",
            Self::Queue => "every job ends done or dead, and an id has one worker at a time, in order",
            Self::Mixed => "register, transfer, append-across, claims and indexed share one cluster",
            Self::Backup => "every backup is one moment, and restores into a cluster of another size",
            Self::Rules => "rules and a partial unique index hold for every kind of write",
            Self::Combined => {
                "all features agree on the same documents through a split, merge, move and restore"
            }
        }
    }

    /// The workload of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|workload| workload.name() == name)
    }

    /// The workloads that its callers run. In `mixed`, each one's keys start with its name.
    pub fn parts(self) -> Vec<Self> {
        if self == Self::Mixed {
            vec![Self::Transfer, Self::Claims, Self::Register, Self::AppendAcross, Self::Indexed]
        } else {
            vec![self]
        }
    }

    /// Whether it runs transactions across shards.
    pub fn spans_shards(self) -> bool {
        matches!(
            self,
            Self::Transfer
                | Self::AppendAcross
                | Self::Backup
                | Self::Claims
                | Self::Indexed
                | Self::Queue
                | Self::Mixed
                | Self::Feed
                | Self::Combined
                | Self::Rules
        )
    }

    /// Whether the cluster is backed up throughout the run, and one cut restored.
    pub fn takes_backups(self) -> bool {
        matches!(self, Self::Backup | Self::Combined)
    }

    /// Whether it moves on to new keys as time passes.
    pub(super) fn rotates_keys(self) -> bool {
        matches!(self, Self::Register | Self::Ttl | Self::Claims)
    }

    /// The function of the history that reads.
    pub fn read_function(self) -> &'static str {
        match self {
            Self::Backup => "cut",
            Self::Append | Self::AppendAcross => "txn",
            Self::Scan | Self::Indexed => "scan",
            Self::Queue => "pull",
            Self::Combined => "events",
            Self::Feed => "watch",
            Self::Transfer | Self::Rules => "audit",
            Self::Register
            | Self::Ttl
            | Self::Set
            | Self::Counter
            | Self::Idempotent
            | Self::Session
            | Self::Stale
            | Self::Claims
            | Self::Mixed => "read",
        }
    }
}
