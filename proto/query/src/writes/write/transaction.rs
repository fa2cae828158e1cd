//! Transactions that write. The leader of the first operation's shard coordinates the others.

use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::data::document::present;
use borough_proto::data::idempotency::{CLAIM, Key, only_delete, position_of};
use borough_proto::data::work::Work;
use borough_proto::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AddRequest, TransactionOp};
use borough_proto::wire::{self, OpStatus};

use super::status::{Item, Named, Refused};
use super::{Change, Write, check_key, check_sort, check_ttls, collection, precondition, raw_bytes, ttl};
use crate::language::path::Lookup;
use crate::writes::{add, update};

/// Gives each operation a valid `id`: its own, or the `partition` that the path names.
///
/// # Errors
/// 400 naming the operation.
pub fn resolve_ids(ops: &mut [TransactionOp], partition: Option<&str>) -> Result<(), Problem> {
    let malformed = |detail| Err(Problem::new(ProblemType::MalformedJson, detail).at("id"));
    for (position, op) in ops.iter_mut().enumerate() {
        let checked = match (partition, &op.id) {
            (Some(id), None) => {
                op.id = Some(id.to_owned());
                Ok(())
            }
            (None, Some(id)) => check_key(id, "id", ID_BYTES_MAX),
            (Some(_), Some(_)) => malformed("the path names the id; use /v1:transact for several ids"),
            (None, None) => malformed("missing field `id`"),
        };
        checked.map_err(|problem| problem.within_op(position))?;
    }
    if partition.is_none()
        && let Some((position, earlier)) = TransactionOp::repeated(ops)
    {
        let detail = format!("ops[{earlier}] names the same document; the limit is 1 operation per document");
        return Err(Problem::new(ProblemType::BadRequest, detail).over(1).within_op(position));
    }
    Ok(())
}

/// A transaction on its way. Send the claim, if there is one, then the unit, and [`conclude`](Self::conclude).
#[derive(Debug)]
pub struct Transaction {
    /// With their collections' names.
    sent: Vec<(String, Item)>,
    pub unit: wire::Unit,
    pub claim: Option<wire::Idempotency>,
}

impl Transaction {
    /// `ops` have passed [`resolve_ids`]. `key` comes with the request's body.
    ///
    /// # Errors
    /// The problem of the first operation that is not valid.
    pub fn new(
        map: &ClusterMap,
        ops: Vec<TransactionOp>,
        partition: Option<&str>,
        key: Option<(&Key, &[u8])>,
    ) -> Result<Self, Problem> {
        let (mut sent, mut unit) = (Vec::with_capacity(ops.len()), wire::Unit::default());
        for (position, op) in ops.into_iter().enumerate() {
            let collection = op.collection.clone();
            let action = match (&op.update, &op.add) {
                (Some(_), _) => "update",
                (None, Some(_)) => "add",
                (None, None) => "patch",
            };
            let op = plan(map, op).map_err(|problem| problem.within_op(position))?;
            let item = Item { added: add::fields(&op), ..Item::new(&op.id, op.sort.as_deref(), action) };
            sent.push((collection, item));
            unit.ops.push(op);
        }
        unit.idempotency = key.map(|(key, body)| {
            let first = unit.ops.first().map_or("", |op| &op.id);
            let position = partition.map_or(0, |id| position_of(&[id]));
            let used = key.used(position, "POST", &[b"transact", first.as_bytes(), body]);
            wire::Idempotency { omit_documents: true, ..used }
        });
        let claims = partition.is_none() && key.is_some_and(|(key, _)| !key.is_random());
        let claim = unit.idempotency.clone().filter(|_| claims).map(|used| wire::Idempotency {
            position: CLAIM,
            only_deletes: only_delete(unit.ops.iter()),
            ..used
        });
        Ok(Self { sent, unit, claim })
    }

    /// The results of all operations.
    ///
    /// # Errors
    /// The problem of the operation that failed, not of those that were aborted because of it.
    pub fn conclude(self, map: &ClusterMap, replies: &[wire::OpReply]) -> Result<Vec<Item>, Refused> {
        let has_cause = replies.iter().any(|reply| !reply.succeeded() && reply.status() != OpStatus::Aborted);
        let mut items = Vec::with_capacity(replies.len());
        for (position, (reply, (collection, mut item))) in replies.iter().zip(self.sent).enumerate() {
            if has_cause && reply.status() == OpStatus::Aborted {
                continue;
            }
            let status =
                item.named(&collection).status(reply, map).map_err(|Refused { problem, version }| {
                    let action = item.action;
                    let mut problem = match reply.status() {
                        // A document that is missing fails the transaction as a precondition does.
                        OpStatus::NotFound => Problem::new(ProblemType::PreconditionFailed, &problem.detail),
                        OpStatus::InvalidMerge => problem.within(&format!("ops[{position}].{action}")),
                        _ => problem,
                    };
                    problem.op = u32::try_from(position).ok();
                    Refused {
                        problem: problem.and(&format!("nothing was applied because of ops[{position}]")),
                        version,
                    }
                })?;
            item.result = Ok((status, reply.version));
            item.document = reply.returned.then(|| {
                let flags = if reply.document.is_empty() { 0 } else { reply.flags };
                present(&item.id, item.sort.as_deref(), flags, &reply.document)
            });
            items.push(item);
        }
        Ok(items)
    }
}

fn plan(map: &ClusterMap, op: TransactionOp) -> Result<wire::Op, Problem> {
    let info = collection(map, &op.collection)?;
    check_sort(info, op.sort.as_deref())?;
    op.sort.as_ref().map_or(Ok(()), |sort| check_key(sort, "sort", SORT_BYTES_MAX))?;
    let bad = |detail: &str| Problem::new(ProblemType::BadRequest, detail);
    let (precondition, ttl_ms) =
        (precondition(op.if_match.as_deref(), op.if_absent)?, ttl(op.ttl.as_deref())?);
    let counts = op.add.is_some() || !op.at_least.is_empty() || !op.at_most.is_empty();
    if op.if_exists && (op.if_absent || op.update.as_ref().is_some_and(|update| update.or_create.is_some())) {
        return Err(bad("\"ifExists\" cannot be combined with \"ifAbsent\" or \"orCreate\"").at("ifExists"));
    }
    let has_purpose = precondition.is_some() || op.condition.is_some() || op.returns || op.if_exists;
    // The fingerprint covers the whole body, so an add or an update needs no text.
    let (change, member) = match (op.put, op.patch, op.update, counts, op.delete, op.check) {
        (Some(put), None, None, false, false, false) => (Change::Put(raw_bytes(put)), Some("put")),
        (None, Some(patch), None, false, false, false) => (Change::Patch(raw_bytes(patch)), Some("patch")),
        (None, None, Some(update), false, false, false) => {
            (Change::Update(Box::new(update), Default::default()), Some("update"))
        }
        (None, None, None, true, false, false) => {
            let request = AddRequest::new(op.add.unwrap_or_default(), op.at_least, op.at_most);
            (Change::Add(request, Default::default()), None)
        }
        (None, None, None, false, true, false) => (Change::Delete, None),
        (None, None, None, false, false, true) if !has_purpose => {
            return Err(bad("\"check\" needs \"ifMatch\", \"ifAbsent\", \"if\" or \"return\"").at("check"));
        }
        (None, None, None, false, false, true) => (Change::Check, None),
        _ => {
            return Err(bad(
                "exactly one of \"put\", \"patch\", \"add\", \"update\", \"delete\", \"check\" and \"get\" must be set",
            ));
        }
    };
    if ttl_ms.is_some() && matches!(change, Change::Delete | Change::Check) {
        return Err(bad("only \"put\", \"patch\", \"add\" and \"update\" take a \"ttl\"").at("ttl"));
    }
    let mut write = Write::new(op.id.unwrap_or_default(), op.sort, change)
        .map_err(|problem| member.into_iter().fold(problem, Problem::within))?;
    if let Some(condition) = op.condition
        && write.options.condition.replace(condition).is_some()
    {
        return Err(bad("\"if\" is given both in the operation and in its update").at("if"));
    }
    (write.options.if_exists, write.options.returns) = (op.if_exists, op.returns);
    let op = Write { precondition, ttl_ms, ..write }.into_op(info)?;
    check_ttls(map, std::slice::from_ref(&op))?;
    update::check_conditions(map, std::slice::from_ref(&op)).map(|()| op)
}

/// Tests the conditions of a transaction that only reads, on the `documents` that it has read.
///
/// # Errors
/// 400 or 412, naming the first operation whose condition is malformed or false.
pub fn test_reads(
    map: &ClusterMap,
    ops: &[TransactionOp],
    documents: &[Option<wire::Document>],
) -> Result<(), Refused> {
    let (mut reads, work) = (ops.iter().zip(documents).enumerate(), Work::unlimited());
    reads.try_for_each(|(position, (op, document))| test_read(map, position, op, document.as_ref(), &work))
}

/// One operation of [`test_reads`].
pub fn test_read(
    map: &ClusterMap,
    position: usize,
    op: &TransactionOp,
    document: Option<&wire::Document>,
    work: &Work,
) -> Result<(), Refused> {
    let Some(text) = &op.condition else { return Ok(()) };
    let collection = map.collection(&op.collection).map_or(0, |info| info.id);
    let condition =
        update::condition_in(map, collection, text).map_err(|problem| problem.within_op(position))?;
    let test = |found: &wire::Document| {
        condition.test_write(found.into(), &Lookup::new(&found.body, work), format::CURRENT)
    };
    let misread = match document.map_or(Ok(op.if_exists), test) {
        Ok(true) => return Ok(()),
        other => other.err(),
    };
    let version = document.map_or(0, |found| found.version);
    let reply = wire::OpReply { status: OpStatus::ConditionFailed.into(), version, ..Default::default() }
        .with_misread(misread, format::CURRENT);
    let named = Named::new(&op.collection, op.id.as_deref().unwrap_or_default(), op.sort.as_deref());
    named.status(&reply, map).map(drop).map_err(|mut refused| {
        refused.problem.op = u32::try_from(position).ok();
        refused
    })
}
