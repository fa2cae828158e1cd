//! Transactions. The leader of the first operation's shard coordinates the others.

use borough_proto::add;
use borough_proto::error::ProblemType;
use borough_proto::http_api::{AddRequest, TransactionOp};
use borough_proto::idempotency::{CLAIM, position_of};
use borough_proto::wire::{self, OpStatus};

use super::batch::{blank, condition, found, text, ttl, wrote};
use super::ops::{self, Refused};
use super::{Direct, Way};
use crate::error::Result;
use crate::request::encode;
use crate::transport::{Action, BatchItem, BatchReply, Call, Key, WriteRule};

impl Direct {
    pub async fn transact(
        &self,
        call: &Call,
        partition: Option<&str>,
        ops: Vec<TransactionOp>,
    ) -> Result<BatchReply> {
        let keys = keys(call, partition, &ops)?;
        let mut way = self.way(call).await?;
        let Some(first) = keys.first().filter(|_| ops.iter().any(|op| !op.get)) else {
            return Box::pin(way.snapshot(keys)).await;
        };
        let position = partition.map_or(0, |id| position_of(&[id]));
        let idempotency =
            ops::idempotency(call, position, "TRANSACT", &first.id, &encode(&call.operation, &ops)?);
        let mut unit = wire::Unit { idempotency, ..Default::default() };
        for (position, (op, key)) in ops.into_iter().zip(&keys).enumerate() {
            let collection = way.collection(&key.collection, key.sort.is_some()).await?;
            unit.ops.push(
                transact_op(&collection, &key.id, op).map_err(|refused| at(refused, position).of(call))?,
            );
        }
        if let (None, Some(key)) = (partition, &unit.idempotency) {
            way.claim(&first.collection, wire::Idempotency { position: CLAIM, ..key.clone() }).await?;
        }
        let added: Vec<_> = unit.ops.iter().map(add::fields).collect();
        let replies = way.write_one(&first.id, unit).await?.ops;
        way.conclude(keys, &added, replies).map_err(|refused| refused.of(call))
    }
}

impl Way<'_> {
    /// Reports the operation that failed, not those that were aborted because of it.
    fn conclude(
        &self,
        keys: Vec<Key>,
        added: &[Vec<wire::AddField>],
        replies: Vec<wire::OpReply>,
    ) -> Result<BatchReply, Refused> {
        let has_cause = replies.iter().any(|reply| !reply.succeeded() && reply.status() != OpStatus::Aborted);
        let mut items = Vec::with_capacity(keys.len());
        for (position, ((key, added), reply)) in keys.into_iter().zip(added).zip(replies).enumerate() {
            let mut item = blank(key.id, key.sort);
            let result = match reply.status() {
                OpStatus::Aborted if has_cause => continue,
                OpStatus::NotFound => {
                    Err(Refused::new(ProblemType::PreconditionFailed, "there is no such document"))
                }
                _ => wrote(&mut item, reply, added, self),
            };
            result.map_err(|refused| at(refused, position))?;
            items.push(item);
        }
        Ok(BatchReply { items })
    }

    async fn snapshot(&mut self, named: Vec<Key>) -> Result<BatchReply> {
        let mut keys = Vec::with_capacity(named.len());
        for Key { collection, id, sort } in named {
            let collection = self.collection(&collection, sort.is_some()).await?.id;
            keys.push(wire::DocumentKey { collection, id, sort });
        }
        let documents = self.reader().snapshot(&keys).await.map_err(|error| self.failed(error))?;
        let mut items = Vec::with_capacity(keys.len());
        for (key, document) in keys.into_iter().zip(documents) {
            let mut item = BatchItem { status: 404, ..blank(key.id, key.sort) };
            if let Some(document) = document {
                found(&mut item, document, self)?;
            }
            items.push(item);
        }
        Ok(BatchReply { items })
    }
}

fn keys(call: &Call, partition: Option<&str>, ops: &[TransactionOp]) -> Result<Vec<Key>> {
    if partition.is_none()
        && let Some((position, earlier)) = TransactionOp::repeated(ops)
    {
        let detail = format!("ops[{earlier}] names the same document; the limit is 1 operation per document");
        return Err(at(Refused::new(ProblemType::BadRequest, detail), position).of(call));
    }
    let checked = |op: &TransactionOp| {
        let id = partition.or(op.id.as_deref()).unwrap_or_default().to_owned();
        let key = Key { collection: op.collection.clone(), id, sort: op.sort.clone() };
        key.check(&call.operation).map(|()| key)
    };
    ops.iter().map(checked).collect()
}

fn transact_op(collection: &wire::CollectionInfo, id: &str, op: TransactionOp) -> Result<wire::Op, Refused> {
    let TransactionOp { sort, put, patch, delete, check, if_match, if_absent, ttl: after, .. } = op;
    let rule = WriteRule { condition: condition(if_match, if_absent), ttl: ttl(after) };
    let action = match (put, patch, op.add, delete, check) {
        (None, None, Some(add), false, false) => Action::Add(AddRequest::new(add, op.at_least, op.at_most)),
        (Some(document), None, None, false, false) => Action::Put(text(document)),
        (None, Some(merge), None, false, false) => Action::Patch(text(merge)),
        (None, None, None, true, false) => Action::Delete,
        (None, None, None, false, true) => {
            return Ok(wire::Op {
                collection: collection.id,
                id: id.to_owned(),
                sort,
                action: Some(wire::op::Action::Check(wire::Check::default())),
                precondition: ops::precondition(&rule.condition)?,
                ttl_ms: None,
                expires_ms: None,
            });
        }
        _ => {
            return Err(Refused::new(
                ProblemType::BadRequest,
                "expected exactly one of put, patch, add, delete or check",
            ));
        }
    };
    ops::op(collection, id, sort.as_deref(), &action, &rule)
}

fn at(mut refused: Refused, position: usize) -> Refused {
    refused.problem.op = u32::try_from(position).ok();
    refused
}
