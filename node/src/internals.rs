//! The node's private state.
//!
//! It cannot be in `Node`, because that struct was released with only public fields, and a new field would break
//! programs that construct it.
//!
//! Add new state here, and reach it only through an accessor on `Node`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use borough_proto::ReplicaId;
use borough_proto::diagnostics::OpenFiles;
use borough_proto::exchange::memory::MemoryBudget;
use borough_proto::http_api::EmbeddedRouter;
use borough_proto::wire;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::blocking::Scans;
use crate::certificates::Register;
use crate::clock::Standing;
use crate::pace::Pacer;
use crate::raft::{Groups, Reserve};
use crate::state::revive::Holdings;

pub(crate) struct Internals {
    pub pacer: Arc<Pacer>,
    pub reserve: Arc<Reserve>,
    pub clock: Arc<Standing>,
    pub scans: Arc<Scans>,
    pub reports: Arc<Reports>,
    pub certificates: Arc<Mutex<Register>>,
    pub memory: OnceLock<Arc<MemoryBudget>>,
    pub router_memory: OnceLock<Arc<MemoryBudget>>,
    pub has_caught_up: AtomicBool,
}

impl Internals {
    pub fn new(groups: &Groups) -> Self {
        let (pacer, reserve, clock) = groups.shared();
        let (reports, certificates, memory, router_memory, has_caught_up) = Default::default();
        Self {
            pacer,
            reserve,
            clock,
            scans: Scans::new(),
            reports,
            certificates,
            memory,
            router_memory,
            has_caught_up,
        }
    }
}

/// A replica's first unapplied entry, its last committed one, and the term and index of its last.
type LogState = (u64, u64, (u64, u64));

/// What the node's tasks tell the meta leader, and what they have heard back.
#[derive(Default)]
pub(crate) struct Reports {
    /// The sizes of collections in the shards that have no replica here, once the meta leader has told them.
    pub remote_sizes: ArcSwapOption<wire::RemoteSizes>,
    /// When the meta leader last replied that it has no newer map.
    pub map_confirmed: Mutex<Option<tokio::time::Instant>>,
    /// By address, why a seed did not admit this node at the last attempt.
    pub not_admitted: Mutex<BTreeMap<String, String>>,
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
    /// Cancelled when a member says that a revival has removed this node. The node then exits.
    pub given_up: CancellationToken,
    /// The number of open files, while it is near its limit.
    pub open_files: Mutex<Option<OpenFiles>>,
    /// The scrub's age, while it is overdue.
    pub scrub_overdue_seconds: Mutex<Option<u64>>,
    /// The router in this process, and whether it has begun to drain.
    pub router: OnceLock<EmbeddedRouter>,
    pub router_drains: AtomicBool,
}
