//! The part of the node that its reports to the meta leader are made from.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwapOption;
use borough_proto::health::diagnostics::OpenFiles;
use borough_proto::rest::http_api::EmbeddedRouter;
use borough_proto::{ReplicaId, wire};
use borough_state::revive::Holdings;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A replica's first unapplied entry, its last committed one, and the term and index of its last.
type LogState = (u64, u64, (u64, u64));

/// What the node's tasks tell the meta leader, and what they have heard back.
#[derive(Default)]
pub(crate) struct Reports {
    /// The sizes of collections in the shards that have no replica here, once the meta leader has told them.
    pub remote_sizes: ArcSwapOption<wire::RemoteSizes>,
    /// Sends the next report now.
    pub send_now: Notify,
    /// Whether a report has been sent since the node caught up. It need not have arrived: the meta group may be down.
    pub told_caught_up: AtomicBool,
    /// Tells the meta leader's loop that a report has a built index.
    pub index_built: Notify,
    /// The progress of this node's turn in a change of the engine.
    pub conversion: Mutex<Option<wire::ConversionReport>>,
    /// The progress of this node's part in a purge.
    pub purge: Mutex<Option<wire::PurgeReport>>,
    /// What the revival that this node directs waits for, and why its last attempt at a successor's seed has failed.
    pub revival_waits: Mutex<Option<String>>,
    pub seed_failure: Mutex<Option<String>>,
    /// What this node's replicas of lost shards hold. It is locked while a log is replayed.
    pub survivors: Mutex<BTreeMap<ReplicaId, (LogState, Holdings)>>,
    /// The number of open files, while it is near its limit.
    pub open_files: Mutex<Option<OpenFiles>>,
    /// The scrub's age, while it is overdue.
    pub scrub_overdue_seconds: Mutex<Option<u64>>,
    /// The router in this process, and whether it has begun to drain.
    pub router: OnceLock<EmbeddedRouter>,
    pub router_drains: AtomicBool,
}
