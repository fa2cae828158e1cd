//! Applies log entries to an overlay. An entry's session is checked first, and then each unit is applied atomically.
//!
//! An entry's effects form one batch (I4). Time comes from the entry's stamp and only a repair sets it back (I5).
//! A duplicate gets its first outcome, or is reported as stale (I9).

pub(crate) mod budget;
pub(crate) mod effort;
mod invariants;
pub(crate) mod outcome;
pub(crate) mod overlay;
pub(crate) mod validate;
pub(crate) mod visit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_proto::format::Feature;
use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use self::budget::Budget;
use self::overlay::Overlay;
use crate::changes::Rules;
use crate::dedup::retention::TrimmedKeys;
use crate::dedup::sessions::{Lookup, Sessions};
use crate::documents::quota::Quotas;
use crate::documents::size::Sizes;
use crate::fault::defect::{self, Defect};
use crate::index::{Indexes, Referring};
use crate::maintenance::expire::Swept;
use crate::planted;
use crate::reshard::Phase;
use crate::store::{Batch, StoreError};
use crate::subscriptions::{Queues, Windows};
use crate::txn::{self, Event, Table};
use crate::{Header, View, keys};

/// Builds one batch from any number of log entries, in log order.
#[derive(Debug)]
pub struct Apply<'v, V: View + ?Sized> {
    pub(super) overlay: Overlay<'v, V>,
    pub(super) header: Header,
    pub(super) sessions: Sessions,
    pub(super) swept: Swept,
    pub(super) expired: u64,
    pub(super) trimmed_keys: TrimmedKeys,
    pub(super) recorded: BTreeSet<u32>,
    pub(super) sizes: Sizes,
    pub(super) quotas: Quotas,
    pub(super) budget: Budget,
    /// What the documents that the current entry's units store must meet, by collection.
    pub(super) document_rules: BTreeMap<u32, wire::Rules>,
    /// Whether `indexes`, `transactions`, `queues` and `rules` were read from the view.
    pub(super) loaded: bool,
    pub(super) indexes: Arc<Indexes>,
    /// What a rollback restores, if the current unit has changed `indexes`.
    pub(super) indexes_before: Option<Arc<Indexes>>,
    pub(super) transactions: Table,
    pub(super) events: Vec<Event>,
    pub(super) rules: Arc<Rules>,
    pub(super) queues: Arc<Queues>,
    pub(super) windows: Windows,
    /// The cross-shard transaction that the current unit commits, for its change records.
    pub(super) transaction: Option<u64>,
    /// The log index of the current entry, and the position of the current unit's first operation in it.
    pub(super) entry: u64,
    pub(super) position: usize,
    /// Documents of the current entry's blocked units. Later units must not overtake those.
    pub(super) deferred: BTreeSet<Bytes>,
    /// What the current unit does to unique values.
    pub(super) changes: Vec<wire::ValueChange>,
    pub(super) referring: Referring,
    /// See [`begin_trial`].
    is_trial: bool,
}

/// Records that stay decoded between batches. The default is valid for any view.
#[derive(Debug, Default)]
pub struct Memory {
    sessions: Sessions,
    sizes: Sizes,
    /// `None` until the first entry is applied.
    tables: Option<Tables>,
    pub(super) windows: Windows,
    /// The log index of the last entry applied.
    entry: u64,
    /// By the last batch.
    #[doc(hidden)]
    pub trimmed_keys: TrimmedKeys,
    /// How many expired documents the last batch has removed.
    #[doc(hidden)]
    pub expired: u64,
    /// The collections for which the last batch may have recorded changes.
    #[doc(hidden)]
    pub recorded: BTreeSet<u32>,
}

type Tables = (Arc<Indexes>, Table, Arc<Queues>, Arc<Rules>);

impl Memory {
    /// One that keeps so many full windows of queues besides the one in use.
    #[doc(hidden)]
    pub fn with_other_windows(others_max: usize) -> Self {
        Self { windows: Windows::new(others_max), ..Self::default() }
    }

    /// The collections that the last batch has changed, with their sizes.
    #[doc(hidden)]
    pub fn resized(&self) -> impl Iterator<Item = (u32, u64)> {
        self.sizes.changed()
    }

    pub fn indexes(&self) -> Option<&Arc<Indexes>> {
        self.tables.as_ref().map(|(indexes, ..)| indexes)
    }

    pub fn queues(&self) -> Option<&Arc<Queues>> {
        self.tables.as_ref().map(|(_, _, queues, _)| queues)
    }

    /// Whether a peek found all of the subscription's oldest events leased or waiting, and none of them has left since.
    #[doc(hidden)]
    pub fn is_stalled(&self, subscription: u64) -> bool {
        self.windows.is_stalled(subscription)
    }

    pub fn rules(&self) -> Option<&Arc<Rules>> {
        self.tables.as_ref().map(|(.., rules)| rules)
    }
}

/// The effects of several log entries, as one atomic batch (I4).
#[derive(Debug)]
pub struct Applied {
    /// Sorted by key; each key once.
    pub batch: Batch,
    /// The shard's header after the batch (which contains it).
    pub header: Header,
    /// The documents that were written or removed, with their new records, for the cache (I7).
    pub touched: Vec<(Bytes, Option<Bytes>)>,
    /// What sweeps removed.
    pub swept: Swept,
    /// Changes of locks and commit records, in order.
    pub events: Vec<Event>,
    /// For [`resume`], once the batch is in the view.
    pub memory: Memory,
}

/// Starts a batch on top of `view`, whose header is `header`.
pub fn begin<V: View + ?Sized>(view: &V, header: Header) -> Apply<'_, V> {
    resume(view, header, Memory::default())
}

/// Starts a batch that is never written. Entries are applied meanwhile, so `view` may be newer than `header`.
pub(super) fn begin_trial<V: View + ?Sized>(view: &V, header: Header) -> Apply<'_, V> {
    Apply { is_trial: true, ..begin(view, header) }
}

/// Like [`begin`], with the memory of the previous batch, which must have been written to `view`.
pub fn resume<V: View + ?Sized>(view: &V, header: Header, memory: Memory) -> Apply<'_, V> {
    let (sessions, loaded) = (memory.sessions, memory.tables.is_some());
    let (indexes, transactions, queues, rules) = memory.tables.unwrap_or_default();
    Apply {
        overlay: Overlay::new(view),
        header,
        sessions,
        swept: Swept::default(),
        expired: 0,
        trimmed_keys: TrimmedKeys::default(),
        recorded: BTreeSet::new(),
        sizes: memory.sizes.for_next_batch(),
        quotas: Quotas::default(),
        budget: Budget::default(),
        document_rules: BTreeMap::new(),
        loaded,
        indexes,
        indexes_before: None,
        transactions,
        events: Vec::new(),
        queues,
        windows: memory.windows,
        rules,
        transaction: None,
        entry: memory.entry,
        position: 0,
        deferred: BTreeSet::new(),
        changes: Vec::new(),
        referring: Referring::default(),
        is_trial: false,
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Applies the entry at `index`, which must be larger than all before it.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`. The batch is then unusable and must be dropped.
    ///
    /// # Panics
    /// If `index` is not above the previous one, or a bug breaks an invariant.
    pub fn apply(&mut self, index: u64, command: &wire::Command) -> Result<wire::CommandReply, StoreError> {
        assert!(!self.loaded || index > self.entry, "entry {index} is applied after entry {}", self.entry);
        #[cfg(any(test, feature = "testing"))]
        crate::tests::recording::note_shard_entry(self.overlay.view, index, command);
        let before = self.header;
        let reply = self.apply_entry(index, command)?;
        self.check_invariants(&before, command);
        Ok(reply)
    }

    pub(super) fn apply_entry(
        &mut self,
        index: u64,
        command: &wire::Command,
    ) -> Result<wire::CommandReply, StoreError> {
        if !self.loaded {
            self.rules = Rules::load(self.overlay.view, &self.header)?;
            self.sizes = Sizes::load(self.overlay.view, &self.header)?;
        }
        if !std::mem::replace(&mut self.loaded, true) && self.header.has_tables {
            self.indexes = Arc::new(Indexes::load(self.overlay.view)?);
            self.transactions = Table::load(self.overlay.view)?;
            self.queues = Arc::new(Queues::load(self.overlay.view)?);
        }
        self.entry = index;
        self.referring = Referring::default();
        if !self.header.has(Feature::Erasure) && Feature::Erasure.is_in(command.format) {
            // Nothing is known about the responses that were stored so far.
            self.header.keys_mixed_ms = self.header.time_ms;
            self.header.keys_unlisted_ms = self.header.time_ms;
        }
        self.header.format = self.header.format.max(command.format);
        self.skip_measuring_if_empty();
        if let Some(task) = &command.reshard_task {
            return self.reshard_task(task).map(|()| wire::CommandReply::default());
        }
        match self.header.phase() {
            Phase::Sealed | Phase::Filling => Ok(wire::CommandReply { sealed: true, ..Default::default() }),
            Phase::Journaling => {
                self.overlay.changed = Some(Vec::new());
                let reply = self.apply_command(command);
                let changed = self.overlay.changed.take();
                self.journal(changed.unwrap_or_default());
                reply
            }
            Phase::Idle | Phase::Overflowed | Phase::Rewound => self.apply_command(command),
        }
    }

    fn apply_command(&mut self, command: &wire::Command) -> Result<wire::CommandReply, StoreError> {
        if self.header.outdates(command) {
            return Ok(wire::CommandReply { sealed: true, ..Default::default() });
        }
        self.header.time_ms = self.header.time_ms.max(command.stamp_ms);
        command.forget.iter().for_each(|&txn| self.forget_decision(txn));
        if self.indexes.closed().used_by(command).is_some() || self.indexes.may_lack_rules(command) {
            return Ok(wire::CommandReply { sealed: true, ..Default::default() });
        }
        let mut earlier = Vec::new();
        if let Some(session) = &command.session {
            match self.sessions.look_up(&mut self.overlay, &mut self.header, session)? {
                Lookup::New => {}
                Lookup::Duplicate(mut reply) => {
                    reply.units.iter_mut().for_each(|unit| unit.replayed = true);
                    if !reply.units.iter().any(wire::UnitReply::is_blocked) {
                        return Ok(reply);
                    }
                    earlier = reply.units;
                }
                Lookup::Stale => {
                    return Ok(wire::CommandReply { stale_duplicate: true, ..Default::default() });
                }
            }
        }
        let changes_bytes = self.header.changes_bytes;
        self.quotas.begin_entry(&command.quotas);
        self.budget = Budget(command.work_max);
        if self.document_rules != command.rules {
            self.document_rules.clone_from(&command.rules);
        }
        let mut reply =
            wire::CommandReply { units: self.apply_units(&command.units, earlier)?, ..Default::default() };
        if let Some(install) = &command.install {
            self.install(install)?;
        }
        if let Some(raise) = &command.raise {
            self.raise(raise)?;
        }
        if let Some(sweep) = &command.sweep {
            self.sweep(sweep)?;
        }
        if command.measure || self.was_emptied_while_measuring() {
            self.measure_collections()?;
        }
        if let Some(task) = command.index_task.as_ref().and_then(|task| task.task.as_ref()) {
            self.index_task(task)?;
        }
        if let Some(task) = &command.subscription_task {
            reply.units.push(self.subscription_task(task)?);
        }
        self.enqueue_changes()?;
        if let Some(task) = &command.change_task {
            self.change_task(task)?;
        }
        self.trim_as_written(changes_bytes)?;
        if let Some(session) = &command.session {
            self.record_outcome(session, command, &reply)?;
        }
        Ok(reply)
    }

    /// The batch of everything applied since [`begin`].
    pub fn finish(mut self) -> Applied {
        self.sessions.write_back(&mut self.overlay);
        self.sizes.write_back(&mut self.overlay);
        // Always written: whether it changed depends on how entries were grouped, and the bytes must not (I5).
        self.overlay.put(Bytes::from_static(&keys::HEADER), self.header.encode_to_vec().into());
        let Self {
            overlay,
            header,
            sessions,
            swept,
            sizes,
            loaded,
            indexes,
            transactions,
            queues,
            windows,
            rules,
            events,
            entry,
            trimmed_keys,
            expired,
            recorded,
            ..
        } = self;
        let changes = overlay.into_changes();
        let touched =
            changes.iter().filter(|(key, _)| key.first() == Some(&keys::DOCUMENT)).cloned().collect();
        let memory = Memory {
            sessions: sessions.into_cache(),
            sizes,
            tables: loaded.then_some((indexes, transactions, queues, rules)),
            windows,
            entry,
            trimmed_keys,
            expired,
            recorded,
        };
        Applied { batch: Batch { changes }, header, touched, swept, events, memory }
    }

    /// Applies the units that have no outcome among the `earlier` replies to the same command.
    fn apply_units(
        &mut self,
        units: &[wire::Unit],
        earlier: Vec<wire::UnitReply>,
    ) -> Result<Vec<wire::UnitReply>, StoreError> {
        let mut earlier = earlier.into_iter();
        let mut replies = Vec::with_capacity(units.len());
        self.position = 0;
        self.deferred.clear();
        for (number, unit) in units.iter().enumerate() {
            if defect::has(Defect::ApplyTwice) {
                self.apply_unit(number, unit)?;
            }
            let reply = match earlier.next().filter(|reply| !reply.is_blocked()) {
                Some(reply) => reply,
                None => self.apply_unit(number, unit)?,
            };
            if reply.is_blocked() {
                self.deferred.extend(txn::locks_of(unit).into_keys());
            }
            replies.push(reply);
            self.pass_unit(unit.ops.len());
        }
        Ok(replies)
    }

    fn apply_unit(&mut self, number: usize, unit: &wire::Unit) -> Result<wire::UnitReply, StoreError> {
        let Some(idempotency) = &unit.idempotency else { return self.attempt(unit) };
        if let Some(kept) = self.stored_outcome(idempotency, txn::operation_count(unit))? {
            return Ok(kept);
        }
        let mut reply = self.attempt(unit)?;
        if !reply.is_blocked() {
            reply.note = idempotency.note.clone().filter(|_| !idempotency.with_claim);
            self.store_outcome(number, unit, idempotency, &reply)?;
            self.record_idempotency(unit)?;
            if idempotency.with_claim {
                self.store_claim(number, idempotency)?;
            }
        }
        Ok(reply)
    }

    pub(super) fn attempt(&mut self, unit: &wire::Unit) -> Result<wire::UnitReply, StoreError> {
        if !self.prepare_quotas(&unit.ops)? {
            return Ok(txn::blocked(unit));
        }
        if let Some(step) = &unit.step {
            let reply = self.step(unit, step);
            self.transaction = None;
            return reply;
        }
        if self.is_locked(unit)? {
            return Ok(txn::blocked(unit));
        }
        let before = self.begin_unit();
        let ops = self.run(&unit.ops)?;
        let succeeded = ops.iter().all(wire::OpReply::succeeded);
        let needs_claims = succeeded && !txn::covers(&[], &self.changes);
        self.end_unit(before, succeeded && !needs_claims);
        Ok(if needs_claims { txn::blocked(unit) } else { wire::UnitReply { ops, ..Default::default() } })
    }

    /// Starts a unit that can be rolled back. Returns the header to pass to [`Self::end_unit`].
    pub(super) fn begin_unit(&mut self) -> Header {
        self.changes.clear();
        self.overlay.begin_unit();
        self.sizes.begin_unit();
        self.header
    }

    pub(super) fn end_unit(&mut self, before: Header, keep: bool) {
        self.sizes.end_unit(keep);
        if let Some(indexes) = self.indexes_before.take().filter(|_| !keep) {
            self.indexes = indexes;
        }
        if keep {
            return self.overlay.end_unit(true);
        }
        let leaked = planted::leaked_records(|| self.changes_after(before.changes_last, usize::MAX));
        self.overlay.end_unit(false);
        self.header = before;
        leaked.iter().for_each(|record| self.store_change(record));
    }

    /// A replay must not tell a later coordinator that its own attempt committed, so step replies are not stored. Nor
    /// are documents that the caller does not get.
    fn record_outcome(
        &mut self,
        session: &wire::Session,
        command: &wire::Command,
        reply: &wire::CommandReply,
    ) -> Result<(), StoreError> {
        let mut stored = std::borrow::Cow::Borrowed(reply);
        if reply.units.iter().any(|unit| unit.step.is_some()) {
            stored.to_mut().units.iter_mut().for_each(|unit| unit.step = None);
        }
        if self.header.has(Feature::CompactSessions)
            && reply.units.iter().flat_map(|unit| &unit.ops).any(|op| !op.document.is_empty())
            && !shows_merged_document(command)
        {
            stored.to_mut().omit_merged_documents();
        }
        self.sessions.record(&mut self.overlay, &mut self.header, session, &stored)
    }

    /// [`subtract`] for a counter of the header, which in a trial may not have counted what the view holds.
    #[track_caller]
    pub(super) fn reduced(&self, counter: u64, amount: u64) -> u64 {
        if self.is_trial { counter.saturating_sub(amount) } else { subtract(counter, amount) }
    }
}

/// Only the response to a single operation does. Operations in other shards count too.
fn shows_merged_document(command: &wire::Command) -> bool {
    let [unit] = command.units.as_slice() else { return false };
    txn::operation_count(unit) <= 1 && unit.idempotency.as_ref().is_none_or(|key| !key.omit_documents)
}

/// Takes `amount` from an exact counter. Release builds stop at zero, because a counter that was damaged on disk must
/// not make apply panic (I10).
#[track_caller]
pub(super) fn subtract(counter: u64, amount: u64) -> u64 {
    debug_assert!(amount <= counter, "cannot subtract {amount} from a counter of {counter}");
    counter.saturating_sub(amount)
}

/// Lengths in memory always fit.
pub(super) fn bytes_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
