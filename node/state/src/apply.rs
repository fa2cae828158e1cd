//! Applies log entries to an overlay. An entry's session is checked first, and then each unit is applied atomically.
//!
//! An entry's effects form one batch (I4). Time comes from the entry's stamp and only a repair sets it back (I5).
//! A duplicate gets its first outcome, or is reported as stale (I9).

pub(crate) mod budget;
pub(crate) mod effort;
mod invariants;
pub(crate) mod outcome;
pub(crate) mod overlay;
pub(crate) mod parts;
mod plan;
pub(crate) mod reads;
pub(crate) mod refusal;
pub(crate) mod validate;
pub(crate) mod visit;

use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{Batch, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use borough_proto::wire::command_reply::Ignored;
use bytes::Bytes;
use prost::Message;

use self::overlay::Overlay;
use self::parts::{BatchState, EntryState, ShardState, UnitState};
use self::plan::{Plan, Step};
use self::refusal::Stop;
use crate::changes::Rules;
use crate::dedup::KeyUse;
use crate::dedup::sessions::Lookup;
use crate::index::{Indexes, is_claim_row};
use crate::reshard::Phase;
use crate::subscriptions::{Queues, Windows};
use crate::txn::{self, Event};
use crate::{Header, Swept, View, keys, planted};

/// Builds one batch from any number of log entries, in log order.
#[derive(Debug)]
pub struct Apply<'v, V: View + ?Sized> {
    /// The shard's records and its header, with the changes of this batch so far.
    pub(super) overlay: Overlay<'v, V>,
    pub(super) header: Header,
    pub(super) shard: ShardState,
    pub(super) batch: BatchState,
    pub(super) entry: EntryState,
    pub(super) unit: UnitState,
}

/// Records that stay decoded between batches. The default is valid for any view.
#[derive(Debug, Default)]
pub struct Memory {
    /// `None` in the default, which the node makes for each batch and which must therefore not allocate.
    shard: Option<ShardState>,
    /// How many documents the last batch has removed from idempotency records to make room.
    pub bodies_dropped: u64,
    /// How many expired documents the last batch has removed.
    pub expired: u64,
    /// The collections for which the last batch may have recorded changes.
    pub recorded: BTreeSet<u32>,
}

impl Memory {
    /// An empty memory that keeps up to `others_max` full windows of queues besides the one in use.
    pub fn with_other_windows(others_max: usize) -> Self {
        let shard = ShardState { windows: Windows::new(others_max), ..ShardState::default() };
        Self { shard: Some(shard), ..Self::default() }
    }

    fn loaded(&self) -> Option<&ShardState> {
        self.shard.as_ref().filter(|shard| shard.applied.is_some())
    }

    pub(super) fn windows(&mut self) -> &mut Windows {
        &mut self.shard.get_or_insert_default().windows
    }

    /// The collections that the last batch has changed, with their sizes.
    pub fn resized(&self) -> impl Iterator<Item = (u32, u64)> {
        self.shard.iter().flat_map(|shard| shard.sizes.changed())
    }

    pub fn indexes(&self) -> Option<&Arc<Indexes>> {
        self.loaded().map(|shard| &shard.indexes)
    }

    pub fn queues(&self) -> Option<&Arc<Queues>> {
        self.loaded().map(|shard| &shard.queues)
    }

    /// Whether a peek found all of the subscription's oldest events leased or waiting, and none of them has left since.
    pub fn is_stalled(&self, subscription: u64) -> bool {
        self.shard.as_ref().is_some_and(|shard| shard.windows.is_stalled(subscription))
    }

    pub fn rules(&self) -> Option<&Arc<Rules>> {
        self.loaded().map(|shard| &shard.rules)
    }
}

/// The effects of several log entries, as one atomic batch (I4).
#[derive(Debug)]
pub struct Applied {
    /// The changed records, sorted by key, with each key once.
    pub batch: Batch,
    /// The shard's header after the batch (which contains it).
    pub header: Header,
    /// The documents and claim rows that were written or removed, with their new records, for the cache (I7).
    pub touched: Vec<(Bytes, Option<Bytes>)>,
    /// What sweeps removed.
    pub swept: Swept,
    /// Changes of locks and commit records, in order.
    pub events: Vec<Event>,
    /// The memory to pass to [`resume`], once the batch is in the view.
    pub memory: Memory,
}

/// Starts a batch on top of `view`, whose header is `header`.
pub fn begin<V: View + ?Sized>(view: &V, header: Header) -> Apply<'_, V> {
    resume(view, header, Memory::default())
}

/// Starts a batch that is never written. Entries are applied meanwhile, so `view` may be newer than `header`.
pub(super) fn begin_trial<V: View + ?Sized>(view: &V, header: Header) -> Apply<'_, V> {
    Apply { batch: BatchState { is_trial: true, ..BatchState::default() }, ..begin(view, header) }
}

/// Like [`begin`], with the memory of the previous batch, which must have been written to `view`.
pub fn resume<V: View + ?Sized>(view: &V, header: Header, memory: Memory) -> Apply<'_, V> {
    let mut shard = memory.shard.unwrap_or_default();
    shard.sizes.begin_batch();
    let (batch, entry, unit) = Default::default();
    Apply { overlay: Overlay::new(view), header, shard, batch, entry, unit }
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
        if let Some(last) = self.shard.applied {
            assert!(index > last, "entry {index} is applied after entry {last}");
        }
        #[cfg(any(test, feature = "testing"))]
        crate::tests::recording::note_shard_entry(self.overlay.view, index, command);
        let before = self.header;
        let reply = self.apply_entry(index, command)?;
        self.overlay.reserve(0)?;
        self.check_invariants(&before, command);
        Ok(reply)
    }

    pub(super) fn apply_entry(
        &mut self,
        index: u64,
        command: &wire::Command,
    ) -> Result<wire::CommandReply, StoreError> {
        if self.shard.applied.replace(index).is_none() {
            self.shard.load(self.overlay.view, &self.header)?;
        }
        let plan = Plan::of(command);
        (self.entry, self.unit) = (take(&mut self.entry).next(index, &plan), UnitState::default());
        if !self.header.has(Feature::Erasure) && Feature::Erasure.is_in(plan.format) {
            // Nothing is known about the responses that were stored so far.
            self.header.keys_mixed_ms = self.header.time_ms;
            self.header.keys_unlisted_ms = self.header.time_ms;
        }
        self.header.format = self.header.format.max(plan.format);
        self.skip_measuring_if_empty();
        if let Some(task) = plan.reshard {
            return self.reshard_task(task).map(|()| wire::CommandReply::default());
        }
        self.overlay.changed = (self.header.phase() == Phase::Journaling).then(Vec::new);
        let result = self.apply_command(command, &plan);
        if let Some(changed) = self.overlay.changed.take() {
            self.journal(changed);
        }
        match result {
            Ok(reply) => Ok(reply),
            Err(Stop::Refused(why)) => {
                Ok(wire::CommandReply { sealed: true, ignored: Some(why), ..Default::default() })
            }
            Err(Stop::Store(error)) => Err(error),
        }
    }

    /// Advances the shard's time and forgets decisions, unless the entry is ignored. A closed collection or newer rules
    /// stop the entry only after that, as they did in earlier releases (I5).
    fn admit(&mut self, command: &wire::Command, plan: &Plan<'_>) -> Result<(), Ignored> {
        if self.header.is_closed() {
            return Err(Ignored::Reshard(self.header.reshard));
        }
        if self.header.outdates(command) {
            return Err(Ignored::Repair(self.header.repair));
        }
        self.header.time_ms = self.header.time_ms.max(plan.stamp_ms);
        plan.forget.iter().for_each(|&txn| self.forget_decision(txn));
        let closed = self.shard.indexes.closed();
        if let Some(collection) = closed.used_by(command) {
            return Err(Ignored::ClosedCollection(collection));
        }
        if self.shard.indexes.may_lack_rules(command) {
            return Err(Ignored::RulesEpoch(closed.rules_epoch));
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        command: &wire::Command,
        plan: &Plan<'_>,
    ) -> Result<wire::CommandReply, Stop<Ignored>> {
        self.admit(command, plan).map_err(Stop::Refused)?;
        let mut reply = wire::CommandReply::default();
        if let Some(session) = plan.session {
            match self.shard.sessions.look_up(&mut self.overlay, &mut self.header, session)? {
                Lookup::New => {}
                Lookup::Duplicate(mut first) => {
                    first.units.iter_mut().for_each(|unit| unit.replayed = true);
                    if !first.units.iter().any(wire::UnitReply::is_blocked) {
                        return Ok(first);
                    }
                    reply.units = first.units;
                }
                Lookup::Stale => return Ok(wire::CommandReply { stale_duplicate: true, ..reply }),
            }
        }
        let changes_bytes = self.header.changes_bytes;
        for &step in plan.steps.iter().flatten() {
            self.apply_step(step, &mut reply.units)?;
        }
        self.trim_as_written(changes_bytes)?;
        if let Some(session) = plan.session {
            self.record_outcome(session, command, &reply)?;
        }
        Ok(reply)
    }

    /// At first, `replies` holds the units' replies to an earlier attempt of the same command, if there was one.
    fn apply_step(&mut self, step: Step<'_>, replies: &mut Vec<wire::UnitReply>) -> Result<(), StoreError> {
        match step {
            Step::Units(units) => *replies = self.apply_units(units, take(replies))?,
            Step::Install(install) => self.install(install)?,
            Step::Raise(raise) => self.raise(raise)?,
            Step::Sweep(sweep) => self.sweep(sweep)?,
            Step::Measure { is_requested } => self.measure_collections(is_requested)?,
            Step::Index(task) => self.index_task(task, replies)?,
            Step::Subscription(task) => replies.push(self.subscription_task(task)?),
            Step::Enqueue => self.enqueue_changes()?,
            Step::Changes(task) => self.change_task(task)?,
        }
        Ok(())
    }

    /// The batch of everything applied since [`begin`].
    pub fn finish(self) -> Applied {
        let Self { mut overlay, header, mut shard, batch, .. } = self;
        shard.sessions.write_back(&mut overlay);
        shard.sizes.write_back(&mut overlay);
        shard.sessions = shard.sessions.into_cache();
        // The header is always written: whether it changed depends on how entries were grouped, and the bytes must not (I5).
        overlay.put(Bytes::from_static(&keys::HEADER), header.encode_to_vec().into());
        let changes = overlay.into_changes();
        let is_cached = |key: &[u8]| key.first() == Some(&keys::DOCUMENT) || is_claim_row(key);
        let touched = changes.iter().filter(|(key, _)| is_cached(key)).cloned().collect();
        let BatchState { swept, expired, bodies_dropped, recorded, events, .. } = batch;
        let memory = Memory { shard: Some(shard), bodies_dropped, expired, recorded };
        Applied { batch: Batch { changes }, header, touched, swept, events, memory }
    }

    /// Runs `work` with a [`UnitState`] of its own, and then moves past the slots of its `ops` and their cascades.
    pub(super) fn as_unit<T>(
        &mut self,
        ops: usize,
        work: impl FnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let outer = take(&mut self.unit);
        self.unit.changes = take(&mut self.batch.spare_changes);
        let result = work(self)?;
        self.check_unit_ended();
        let UnitState { cascaded, cascaded_bytes, mut changes, .. } = replace(&mut self.unit, outer);
        self.entry.slot += ops + cascaded.len();
        self.entry.cascaded_documents += cascaded.len();
        self.entry.cascaded_bytes += cascaded_bytes;
        changes.clear();
        self.batch.spare_changes = changes;
        Ok(result)
    }

    /// The position of the entry's current slot.
    pub(super) fn position(&self) -> u64 {
        self.header.position(self.entry.index, self.entry.slot)
    }

    /// Applies the units that have no outcome among the `earlier` replies to the same command.
    fn apply_units(
        &mut self,
        units: &[wire::Unit],
        earlier: Vec<wire::UnitReply>,
    ) -> Result<Vec<wire::UnitReply>, StoreError> {
        let mut earlier = earlier.into_iter();
        let mut replies = Vec::with_capacity(units.len());
        for (number, unit) in units.iter().enumerate() {
            if defect::has(Defect::ApplyTwice) {
                self.as_unit(0, |apply| apply.apply_unit(number, unit))?;
            }
            let kept = earlier.next().filter(|reply| !reply.is_blocked());
            let reply = self
                .as_unit(unit.ops.len(), |apply| kept.map_or_else(|| apply.apply_unit(number, unit), Ok))?;
            if reply.is_blocked() {
                self.entry.deferred.extend(txn::locks_of(unit).into_keys());
            }
            replies.push(reply);
        }
        Ok(replies)
    }

    /// Applies an operation of a task as a unit of its own, and returns whether it succeeded.
    pub(super) fn apply_op(&mut self, op: wire::Op) -> Result<bool, StoreError> {
        let unit = wire::Unit { ops: vec![op], ..Default::default() };
        Ok(self.as_unit(1, |apply| apply.attempt(&unit))?.ops.iter().all(wire::OpReply::succeeded))
    }

    fn apply_unit(&mut self, number: usize, unit: &wire::Unit) -> Result<wire::UnitReply, StoreError> {
        let Some(idempotency) = &unit.idempotency else { return self.attempt(unit) };
        match self.look_up_key(idempotency, txn::operation_count(unit))? {
            KeyUse::First => self.unit.has_new_id = self.writes_new_id(unit, idempotency),
            KeyUse::Undone => self.forget_key(idempotency)?,
            KeyUse::Repeat(kept) => return Ok(kept),
        }
        let mut reply = self.attempt(unit)?;
        if !reply.is_blocked() {
            reply.note = idempotency.note.clone().filter(|_| !idempotency.with_claim);
            self.store_outcome(number, unit, idempotency, &reply)?;
            self.record_idempotency(unit)?;
            if idempotency.with_claim && !self.joins_claim(idempotency) {
                self.store_claim(number, idempotency)?;
            }
        }
        Ok(reply)
    }

    fn attempt(&mut self, unit: &wire::Unit) -> Result<wire::UnitReply, StoreError> {
        if !self.prepare_quotas(&unit.ops)? {
            return Ok(txn::blocked(unit));
        }
        if let Some(step) = &unit.step {
            return self.step(unit, step);
        }
        if self.is_locked(unit)? {
            return Ok(txn::blocked(unit));
        }
        let before = self.begin_unit();
        self.unit.is_plain = true;
        let ops = self.run(unit)?;
        let succeeded = ops.iter().all(wire::OpReply::succeeded);
        let needs_claims = succeeded && !self.claim_gained()?;
        self.end_unit(before, succeeded && !needs_claims);
        Ok(if needs_claims { txn::blocked(unit) } else { wire::UnitReply { ops, ..Default::default() } })
    }

    /// Starts the changes of a unit that can be rolled back. Returns the header to pass to [`Self::end_unit`].
    pub(super) fn begin_unit(&mut self) -> Header {
        self.overlay.begin_unit();
        self.shard.sizes.begin_unit();
        self.header
    }

    pub(super) fn end_unit(&mut self, before: Header, keep: bool) {
        self.shard.sizes.end_unit(keep);
        if let Some(indexes) = self.unit.indexes_before.take().filter(|_| !keep) {
            self.shard.indexes = indexes;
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
    /// are documents that the caller does not get, or culprits.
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
        if reply.units.iter().flat_map(|unit| &unit.ops).any(|op| op.culprit.is_some()) {
            stored.to_mut().units.iter_mut().for_each(wire::UnitReply::omit_culprits);
        }
        if self.header.has(Feature::CompactSessions)
            && reply.units.iter().flat_map(|unit| &unit.ops).any(|op| !op.document.is_empty())
            && !shows_merged_document(command)
        {
            stored.to_mut().omit_merged_documents();
        }
        self.shard.sessions.record(&mut self.overlay, &mut self.header, session, &stored)
    }

    /// [`subtract`] for a counter of the header, which in a trial may not have counted what the view holds.
    #[track_caller]
    pub(super) fn reduced(&self, counter: u64, amount: u64) -> u64 {
        if self.batch.is_trial { counter.saturating_sub(amount) } else { subtract(counter, amount) }
    }
}

/// Whether the caller gets the merged document. Only a request of one operation does, counting those in other shards.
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

/// Converts a length in memory, which always fits.
pub(super) fn bytes_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
