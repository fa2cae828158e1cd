//! The state of [`Apply`](super::Apply), divided by how long it lives: as long as the shard, a batch, an entry or a unit.
//!
//! A part is replaced as a whole when its time ends, so a new field needs no code to reset it. Stored bytes may depend
//! on the shard's part only as a copy of stored records, and never on the batch's part: replicas batch differently (I5).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire;
use bytes::Bytes;

use super::budget::WorkBudget;
use super::plan::Plan;
use crate::changes::Rules;
use crate::dedup::recent::RecentKeys;
use crate::dedup::sessions::Sessions;
use crate::documents::quota::UnitGrowth;
use crate::documents::size::{PARTITIONS_STEP_BYTES, Sizes};
use crate::index::{Cascaded, Indexes, Notes};
use crate::subscriptions::{Queues, Windows};
use crate::txn::{Event, Table};
use crate::{Header, Swept, View};

/// Stored records that stay decoded from one batch to the next.
#[derive(Debug, Default)]
pub(crate) struct ShardState {
    /// The log index of the last entry applied. Until there is one, [`Self::load`] has not run.
    pub applied: Option<u64>,
    pub rules: Arc<Rules>,
    pub sizes: Sizes,
    pub indexes: Arc<Indexes>,
    pub transactions: Table,
    pub queues: Arc<Queues>,
    pub sessions: Sessions,
    pub recent_keys: RecentKeys,
    pub windows: Windows,
}

impl ShardState {
    /// Reads everything except sessions, recent keys and windows, which are read when they are used.
    pub fn load<V: View + ?Sized>(&mut self, view: &V, header: &Header) -> Result<(), StoreError> {
        self.rules = Rules::load(view, header)?;
        self.sizes = Sizes::load(view, header)?;
        if header.has_tables {
            self.indexes = Arc::new(Indexes::load(view)?);
            self.transactions = Table::load(view)?;
            self.queues = Arc::new(Queues::load(view)?);
        }
        Ok(())
    }
}

/// What a batch reports to the node, in [`Applied`](super::Applied) and [`Memory`](super::Memory).
#[derive(Debug, Default)]
pub(crate) struct BatchState {
    pub swept: Swept,
    pub expired: u64,
    /// Documents removed from idempotency records that stay.
    pub bodies_dropped: u64,
    pub recorded: BTreeSet<u32>,
    pub events: Vec<Event>,
    /// The batch is never written: see [`begin_trial`](super::begin_trial).
    pub is_trial: bool,
    /// An empty buffer for [`UnitState::changes`], which units reuse to save an allocation.
    pub spare_changes: Vec<wire::ValueChange>,
}

/// The limits that a log entry carries, and how much of them its units have used.
#[derive(Debug, Default)]
pub(crate) struct EntryState {
    pub index: u64,
    /// The slot of the current unit's first operation.
    pub slot: usize,
    pub budget: WorkBudget,
    /// The hashes of the claims that the entry may take without a transaction.
    pub own_hashes: Option<wire::HashRange>,
    /// The rules that stored documents must meet, by collection.
    pub rules: BTreeMap<u32, wire::Rules>,
    pub quotas: Vec<wire::Quota>,
    /// The bytes that the entry may still read to measure partitions for its quotas.
    pub measurable_bytes: u64,
    /// The documents of blocked units. Later units must not overtake those.
    pub deferred: BTreeSet<Bytes>,
    /// The size of the earlier units' cascades, even if those were rolled back.
    pub cascaded_documents: usize,
    pub cascaded_bytes: usize,
    /// The work and the rows that the entry has spent on listing orphans.
    pub listing_work: u64,
    pub listing_rows: usize,
    /// The revision of the seek that is changing a backlog right now, or 0.
    pub seek: u64,
}

impl EntryState {
    /// The state of the entry at `index`. Most entries repeat the last one's rules and quotas, so it reuses their memory.
    pub(super) fn next(self, index: u64, plan: &Plan<'_>) -> Self {
        let Self { mut rules, mut quotas, .. } = self;
        if rules != *plan.rules {
            rules.clone_from(plan.rules);
        }
        plan.quotas.clone_into(&mut quotas);
        let (budget, measurable_bytes) = (WorkBudget(plan.work_max), PARTITIONS_STEP_BYTES);
        Self {
            index,
            budget,
            own_hashes: plan.own_hashes,
            rules,
            quotas,
            measurable_bytes,
            ..Self::default()
        }
    }
}

/// What a unit has done so far. Outside its units, an entry has one for its tasks, such as a sweep.
#[derive(Debug, Default)]
pub(crate) struct UnitState {
    /// The number of the operation that is running or being checked. A refusal is reported for that one.
    pub op: usize,
    /// The cross-shard transaction that the unit commits, for its change records.
    pub transaction: Option<u64>,
    /// Whether its one document [cannot exist yet](super::Apply::writes_new_id).
    pub has_new_id: bool,
    /// It is no step of a transaction, so it takes its own claims.
    pub is_plain: bool,
    /// What the unit does to unique values.
    pub changes: Vec<wire::ValueChange>,
    /// The indexes that a rollback restores, if the unit has changed them.
    pub indexes_before: Option<Arc<Indexes>>,
    pub growth: UnitGrowth,
    /// The changes of the unit's cascades, in order. Each takes a slot.
    pub cascaded: Vec<Cascaded>,
    pub cascaded_bytes: usize,
    /// The work that the unit may still do for references before it counts against the entry's budget.
    pub free_work: u64,
    pub notes: Notes,
    /// The targets of references that the unit relies on.
    pub checked: BTreeSet<Bytes>,
}
