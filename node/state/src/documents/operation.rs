//! Runs operations on documents: preconditions, the new record, and the counters and expiry entries that follow it.

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::work::Work;
use borough_proto::limits;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, OpStatus};
use borough_query::language::path::Lookup;
use bytes::Bytes;

use super::filter::Filter;
use super::merge::Valid;
use super::record::{CLAIM, Record};
use super::size::{document_bytes, size_of_record};
use super::{add, merge, update};
use crate::apply::budget::FREE_PER_OPERATION;
use crate::apply::outcome::first_excess_return;
use crate::apply::refusal::{Refusal, Stop};
use crate::apply::{Apply, bytes_u64};
use crate::changes::{Change, kind_of};
use crate::{SLOT_MAX, View, keys};

/// The reply to an edit keeps its own copy of a document up to this size. A larger one shares the stored record.
const COPIED_BYTES_MAX: usize = 4 << 10;

impl<V: View + ?Sized> Apply<'_, V> {
    /// Runs the unit's operations until one fails, and returns a reply for each. Unless all have succeeded, the caller rolls the unit back.
    pub(crate) fn run(&mut self, unit: &wire::Unit) -> Result<Vec<wire::OpReply>, StoreError> {
        let (ops, filter) = (unit.ops.as_slice(), unit.filter.as_deref().map(Filter::new));
        assert!(
            self.overlay.in_unit || self.batch.is_trial,
            "entry {} runs operations outside a unit",
            self.entry.index
        );
        self.unit.free_work = FREE_PER_OPERATION * bytes_u64(ops.len());
        let mut replies = Vec::with_capacity(ops.len());
        let (others, mut cause) = match self.run_all(ops, filter.as_ref(), &mut replies) {
            Ok(()) => return Ok(replies),
            Err(Stop::Refused(Refusal::Operation(cause))) => (OpStatus::Aborted, *cause),
            Err(Stop::Refused(Refusal::Blocked)) => (OpStatus::Blocked, status(OpStatus::Blocked)),
            Err(Stop::Store(error)) => return Err(error),
        };
        if !self.header.has(Feature::NamedCulprits) {
            cause.culprit = None;
        }
        replies.clear();
        replies.resize(ops.len(), status(others));
        if let Some(reply) = replies.get_mut(self.unit.op) {
            *reply = cause;
        }
        Ok(replies)
    }

    fn run_all(
        &mut self,
        ops: &[wire::Op],
        filter: Option<&Filter<'_>>,
        replies: &mut Vec<wire::OpReply>,
    ) -> Result<(), Stop> {
        let mut touched_bytes = 0;
        for (op, slot) in ops.iter().zip(self.entry.slot..) {
            if filter.is_some_and(|filter| filter.is_full(&self.unit, replies.len(), touched_bytes)) {
                replies.resize(ops.len(), wire::OpReply { more: true, ..status(OpStatus::Skipped) });
                break;
            }
            self.unit.op = replies.len();
            // Slots are in the order of the changes, so a cascade moves those of the later operations.
            let mut reply = self.run_one(slot + self.unit.cascaded.len(), op, filter, &mut touched_bytes)?;
            if !reply.succeeded() {
                return Err(reply.into());
            }
            if reply.status() == OpStatus::Deleted && !op.is_stepwise() {
                self.cascade(op)?;
            }
            // Up to this many operations, the limits of one document bound the bytes. Larger units need format 4.
            if ops.len() > limits::BATCH_ITEMS_MAX
                && (touched_bytes > limits::TRANSACTION_STORED_BYTES_MAX
                    || self.unit.changes.len() > limits::TRANSACTION_CLAIMS_MAX)
            {
                return Err(status(OpStatus::TooMuchWork).into());
            }
            if !reply.document.is_empty() && self.header.has(Feature::Erasure) {
                (reply.owner_hash, reply.owner_collection) = (hash_id(&op.id), op.collection);
            }
            replies.push(reply);
        }
        if let Some(op) = first_excess_return(replies) {
            self.unit.op = op;
            return Err(status(OpStatus::ReturnsTooMuch).into());
        }
        self.check_references()?;
        self.check_quotas()?;
        if ops.len() + self.unit.cascaded.len() > 1 {
            crate::txn::drop_superseded(&mut self.unit.changes);
        }
        Ok(())
    }

    /// Runs one operation. Adds the bytes of the old and the new document, and of changed index rows, to `touched_bytes`.
    fn run_one(
        &mut self,
        slot: usize,
        op: &wire::Op,
        filter: Option<&Filter<'_>>,
        touched_bytes: &mut usize,
    ) -> Result<wire::OpReply, Stop> {
        let version = self.header.position(self.entry.index, slot);
        let is_valid = slot <= SLOT_MAX && is_well_formed(&op.id, op.sort.as_deref());
        let action = op.action.as_ref().filter(|_| is_valid).ok_or_else(|| status(OpStatus::Unspecified))?;
        let key = keys::document_key(op.collection, &op.id, op.sort.as_deref());
        let old = if self.unit.has_new_id { None } else { self.stored(&key)? };
        *touched_bytes += old.as_ref().map_or(0, |record| record.body.len());
        let live = old.as_ref().filter(|record| record.is_visible(self.header.time_ms));
        let format = self.header.format;
        let (share, body) = (self.entry.budget.for_operation(), live.map_or(&[][..], |live| &live.body[..]));
        let rewrites = matches!(action, Action::Merge(_) | Action::Add(_) | Action::Update(_));
        let lookup = if rewrites { Lookup::paid(body, &share.work) } else { Lookup::new(body, &share.work) };
        let names_state = |wanted: &wire::Precondition| wanted.if_absent || !wanted.if_match.is_empty();
        let stopped = if let Some(filter) = filter {
            (!filter.admits(op, live, &lookup, format)).then(|| status(OpStatus::Skipped))
        } else {
            let was_read = op.precondition.as_ref().is_some_and(names_state);
            let read = if was_read { self.unit.before_cascades(&key) } else { None };
            unmet(op, action, live, read, &lookup, format)
        };
        self.entry.budget.settle(&share)?;
        if let Some(reply) = stopped {
            return Ok(reply);
        }
        let deadline = op.ttl_ms.map(|ttl_ms| self.header.time_ms.saturating_add(ttl_ms));
        let kept = live.filter(|_| rewrites && !op.clears_expiry()).map(|live| self.repaired_deadline(live));
        let expires_ms = deadline.or(kept.transpose()?.flatten());
        let patched = |merged: merge::Merged| {
            (OpStatus::Merged, Some(Record { flags: merged.flags, version, expires_ms, body: merged.body }))
        };
        let valid =
            live.filter(|_| self.header.has(Feature::MinimalEdits)).map(|live| Valid { flags: live.flags });
        let result = match (action, live) {
            (Action::Put(put), _) if put.document.len() > limits::DOCUMENT_BYTES_MAX => {
                Err(status(OpStatus::TooLarge))
            }
            (Action::Put(put), _) => Ok((
                if live.is_some() { OpStatus::Replaced } else { OpStatus::Created },
                Some(Record { flags: put.flags, version, expires_ms: deadline, body: put.document.clone() }),
            )),
            (Action::Merge(merge), Some(live)) => {
                merge::all(&live.body, valid, [&merge.patch[..]], &op.id, op.sort.as_deref())
                    .map(patched)
                    .map_err(|refused| status(refused.into()))
            }
            (Action::Add(add), Some(_)) => {
                match update::misread(&lookup, add.fields.iter().map(|field| &field.path), format) {
                    Some(refusal) => Err(refusal),
                    None => add::document(&lookup, valid, add, op).map(patched),
                }
            }
            (Action::Update(update), Some(_)) => {
                update::document(&lookup, valid, update, op, format).map(patched)
            }
            (Action::Update(update), None) => match &update.create {
                Some(start) => {
                    update::document(&Lookup::paid(&start.document, &share.work), None, update, op, format)
                        .map(|merged| {
                            let expires_ms =
                                update.create_ttl_ms.map(|ttl_ms| self.header.time_ms.saturating_add(ttl_ms));
                            (
                                OpStatus::Created,
                                Some(Record { flags: merged.flags, version, expires_ms, body: merged.body }),
                            )
                        })
                }
                None => Err(status(OpStatus::NotFound)),
            },
            (Action::DeleteAll(all), _) => return self.delete_all(op, all),
            (Action::Delete(_), Some(_)) if let Some(steps) = op.in_steps() => {
                return self.delete_in_steps(key, steps);
            }
            (Action::Delete(_), Some(_)) => Ok((OpStatus::Deleted, None)),
            (Action::Merge(_) | Action::Add(_) | Action::Delete(_), None) => Err(status(OpStatus::NotFound)),
            (Action::Reindex(index), Some(live)) => return self.reindex(*index, &key, live),
            (Action::Check(check), Some(found))
                if (1..=check.return_bytes_max as usize).contains(&found.body.len()) =>
            {
                let (document, flags) = (found.body.clone(), found.flags);
                return Ok(wire::OpReply { document, flags, ..success(OpStatus::Checked, live) });
            }
            (Action::Check(_) | Action::Reindex(_), _) => {
                return Ok(with_document(success(OpStatus::Checked, live), op, live));
            }
        };
        self.entry.budget.settle(&share)?;
        let (done, record) = result?;
        if let Some(record) = &record {
            if record.expires_ms.is_some() && (op.ttl_ms.is_some() || live.is_none()) {
                self.shard.indexes.check_ttl(op.collection)?;
            }
            self.check_rules(op, record)?;
            if let Some(kind) = kind_of(done) {
                self.check_job_time(op, kind, live, record)?;
            }
        }
        debug_assert!(
            !self.shard.transactions.conflicts(&key, true),
            "entry {} writes {key:?}, which is locked by {:?}",
            self.entry.index,
            self.shard.transactions.holders(&key)
        );
        if let Some(kind) = kind_of(done) {
            let (old, new, restored) = (old.as_ref(), record.as_ref(), self.mark_of(op));
            self.record_change(slot, &Change { kind, key: &key, old, new, restored });
        }
        let changed_before = self.overlay.changed_bytes;
        let is_large = record.as_ref().is_some_and(|new| new.body.len() > COPIED_BYTES_MAX);
        let shared_key = (is_large && op.shows_edited_document()).then(|| key.clone());
        self.replace_checked(key, old.as_ref(), record.as_ref())?;
        *touched_bytes += self.overlay.changed_bytes - changed_before;
        if filter.is_some() {
            return Ok(success(done, None));
        }
        let record = shared_key.map_or(Ok(record), |key| self.stored(&key))?;
        Ok(with_document(success(done, record.as_ref()), op, record.as_ref().or(live)))
    }

    /// The record under `key`, even if it has expired.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.overlay.get(key)?.as_ref().map(Record::decode).transpose()
    }

    /// Changes a document together with its index rows (I13), even if a new value does not fit an index.
    pub(crate) fn replace(
        &mut self,
        key: Bytes,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> Result<(), StoreError> {
        self.replace_within(key, old, new, &Work::unlimited()).map(drop)
    }

    /// [`Self::replace`] for a change that can be refused. It counts against the entry's quotas and budget. After a
    /// refusal, the document has changed and rows may be missing, so the unit must be rolled back.
    pub(crate) fn replace_checked(
        &mut self,
        key: Bytes,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> Result<(), Stop> {
        self.note_growth(&key, old, new);
        let bytes = old.into_iter().chain(new).map(|record| record.body.len()).sum();
        let share = self.entry.budget.for_write(bytes, new.is_none());
        let fits = self.replace_within(key, old, new, &share.work)?;
        Ok(self.entry.budget.settle(&share).and(fits)?)
    }

    fn replace_within(
        &mut self,
        key: Bytes,
        old: Option<&Record>,
        new: Option<&Record>,
        work: &Work,
    ) -> Result<Result<(), Refusal>, StoreError> {
        let fits =
            if self.shard.indexes.is_empty() { Ok(()) } else { self.update_indexes(&key, old, new, work)? };
        match (old, new) {
            (_, Some(new)) => self.write(key, old, new)?,
            (Some(old), None) => self.remove(key, old, old.body.len())?,
            (None, None) => {}
        }
        Ok(fits)
    }

    fn write(&mut self, key: Bytes, old: Option<&Record>, record: &Record) -> Result<(), StoreError> {
        self.resize(&key, size_of_record(&key, old), size_of_record(&key, Some(record)))?;
        let expired_at = old.and_then(|old| old.expires_ms);
        if expired_at != record.expires_ms {
            if let Some(expires_ms) = expired_at {
                self.overlay.remove(keys::expiry(expires_ms, &key));
            }
            if let Some(expires_ms) = record.expires_ms {
                self.overlay.put(keys::expiry(expires_ms, &key), Bytes::new());
            }
        }
        if let Some(old) = old {
            self.uncount(&key, old, old.body.len());
        }
        self.header.documents += u64::from(record.flags & CLAIM == 0);
        self.header.document_bytes += document_bytes(&key, record.body.len());
        self.overlay.put(key, record.encode());
        Ok(())
    }

    /// Removes a document but not its index rows. `old` need not have its body.
    pub(crate) fn remove(&mut self, key: Bytes, old: &Record, body_bytes: usize) -> Result<(), StoreError> {
        if old.flags & CLAIM == 0 {
            self.resize(&key, document_bytes(&key, body_bytes).cast_signed(), 0)?;
        }
        if let Some(expires_ms) = old.expires_ms {
            self.overlay.remove(keys::expiry(expires_ms, &key));
        }
        self.uncount(&key, old, body_bytes);
        self.overlay.remove(key);
        Ok(())
    }

    fn uncount(&mut self, key: &[u8], old: &Record, body_bytes: usize) {
        self.header.documents = self.reduced(self.header.documents, u64::from(old.flags & CLAIM == 0));
        self.header.document_bytes =
            self.reduced(self.header.document_bytes, document_bytes(key, body_bytes));
    }
}

/// Whether a key can be stored. No node proposes other keys (see `validate`), but log entries are not trusted either (I10).
pub(crate) fn is_well_formed(id: &str, sort: Option<&str>) -> bool {
    u16::try_from(id.len()).is_ok() && sort != Some("")
}

/// The reply to an operation whose options or precondition stop it.
///
/// `read` is the document before the unit's own cascades, if the operation names a version or needs it to be absent.
/// No sender can know a later state.
fn unmet<'a>(
    op: &'a wire::Op,
    action: &Action,
    live: Option<&Record>,
    read: Option<&Record>,
    lookup: &Lookup<'a, '_>,
    format: u32,
) -> Option<wire::OpReply> {
    let creates = matches!(action, Action::Update(update) if update.create.is_some());
    let needs_document = !creates
        && matches!(action, Action::Merge(_) | Action::Add(_) | Action::Update(_) | Action::Delete(_));
    let refused = op.precondition.as_ref().and_then(|precondition| refusal(precondition, read.or(live)));
    let condition = op.options.as_ref().and_then(|options| options.condition.as_ref());
    match live {
        None if read.is_some() && refused.is_some() => return refused,
        // A cascade has deleted its referrers with it, so it must not seem to have been replaced.
        None if read.is_some() && (creates || matches!(action, Action::Put(_))) => {
            return Some(status(OpStatus::PreconditionFailed));
        }
        None if op.if_exists() => return Some(status(OpStatus::Skipped)),
        // A cascade has already deleted the document.
        None if read.is_some() && condition.is_none() && matches!(action, Action::Delete(_)) => {
            return Some(with_document(status(OpStatus::Deleted), op, read));
        }
        None if needs_document => return Some(status(OpStatus::NotFound)),
        None | Some(_) => {}
    }
    refused.or_else(|| {
        let condition = condition?;
        let holds = live.map_or(Ok(creates), |live| update::holds(condition, op, live.flags, lookup, format));
        let version = live.map_or(0, |live| live.version);
        (holds != Ok(true)).then(|| {
            wire::OpReply { version, ..status(OpStatus::ConditionFailed) }.with_misread(holds.err(), format)
        })
    })
}

/// Adds the document to the reply of an operation that shows it.
fn with_document(mut reply: wire::OpReply, op: &wire::Op, record: Option<&Record>) -> wire::OpReply {
    if let Some(record) = record.filter(|_| op.has_return() || op.shows_edited_document()) {
        (reply.document, reply.flags, reply.returned) = (record.body.clone(), record.flags, op.has_return());
    }
    reply
}

/// The refusal if the precondition does not hold for the `live` record.
fn refusal(precondition: &wire::Precondition, live: Option<&Record>) -> Option<wire::OpReply> {
    let version = live.map(|record| record.version);
    let among = |versions: &[u64]| version.is_some_and(|version| versions.contains(&version));
    let failed = if precondition.if_absent && live.is_some() {
        OpStatus::Exists
    } else if (precondition.if_present && live.is_none())
        || (!precondition.if_match.is_empty() && !among(&precondition.if_match))
        || among(&precondition.if_none_match)
    {
        OpStatus::PreconditionFailed
    } else {
        return None;
    };
    let mut reply = status(failed);
    reply.version = version.unwrap_or_default();
    Some(reply)
}

/// The reply to an operation that leaves `record`.
fn success(done: OpStatus, record: Option<&Record>) -> wire::OpReply {
    let mut reply = status(done);
    if let Some(record) = record {
        (reply.version, reply.expires_ms) = (record.version, record.expires_ms);
    }
    reply
}

/// A reply with only a status.
pub fn status(status: OpStatus) -> wire::OpReply {
    wire::OpReply { status: status.into(), ..Default::default() }
}

/// The replies to `count` operations of which the one at `position` was refused.
pub fn refused_at(count: usize, position: usize, refusal: wire::OpReply) -> Vec<wire::OpReply> {
    let mut replies = vec![status(OpStatus::Aborted); count];
    if let Some(reply) = replies.get_mut(position) {
        *reply = refusal;
    }
    replies
}
