//! `:batchWrite`. The writes of each shard travel in one command, in request order, and each has its own result.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::data::idempotency::{CLAIM, Key, only_delete};
use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::{AddRequest, BatchOp, Object};
use borough_proto::wire::{self, CollectionInfo, OpStatus};
use borough_proto::{ClusterMap, ShardId};
use bytes::Bytes;

use super::status::{Item, Refused};
use super::{Change, Write, check_item, check_ttls, precondition, raw_bytes, shard_of, ttl};
use crate::writes::{add, update};

fn unit_of(
    op: BatchOp,
    info: &CollectionInfo,
    position: usize,
    key: Option<&Key>,
) -> Result<wire::Unit, Problem> {
    let (kind, id, sort) = op.outline();
    check_item(info, id, sort)?;
    let (id, sort) = (id.to_owned(), sort.map(str::to_owned));
    let mut expires_ms = None;
    let (change, member, if_match, if_absent, ttl_text) = match op {
        BatchOp::Put(Object(put)) => {
            (Change::Put(raw_bytes(put.document)), Some("document"), put.if_match, put.if_absent, put.ttl)
        }
        BatchOp::Restore(Object(restore)) => {
            expires_ms = restore.record.expires_ms;
            let change = Change::Put(Bytes::from(restore.record.text));
            (change, Some("record.document"), restore.if_match, restore.if_absent, None)
        }
        BatchOp::Patch(Object(patch)) => {
            (Change::Patch(raw_bytes(patch.merge)), Some("merge"), patch.if_match, false, patch.ttl)
        }
        BatchOp::Add(Object(add)) => (
            Change::add(AddRequest::new(add.add, add.at_least, add.at_most)),
            None,
            add.if_match,
            false,
            add.ttl,
        ),
        BatchOp::Update(Object(mut update)) => {
            let (if_match, ttl) = (update.if_match.take(), update.ttl.take());
            (Change::update(update.into_request()), None, if_match, false, ttl)
        }
        BatchOp::Delete(Object(delete)) => (Change::Delete, None, delete.if_match, false, None),
    };
    let mut write =
        Write::new(id, sort, change).map_err(|problem| member.into_iter().fold(problem, Problem::within))?;
    write.precondition = precondition(if_match.as_deref(), if_absent)?;
    write.ttl_ms = ttl(ttl_text.as_deref())?;
    let idempotency = key.map(|key| {
        let lifetime = expires_ms.map(|time| time + 1).or(write.ttl_ms).unwrap_or(0).to_le_bytes();
        let names = ["batchWrite", kind, &info.name, &write.id, write.sort_text()].map(str::as_bytes);
        let parts = [&names[..], &[&lifetime[..], &write.text[..]]].concat();
        let used = key.used(u32::try_from(position).unwrap_or(u32::MAX), "POST", &parts);
        wire::Idempotency { omit_documents: true, ..used }
    });
    let mut op = write.into_op(info)?;
    if kind == "restore" {
        // The default TTL does not apply. A leader that would ignore `expires_ms` rejects a TTL of 0.
        (op.expires_ms, op.ttl_ms) = (expires_ms, expires_ms.map(|_| 0));
    }
    Ok(wire::Unit { ops: vec![op], idempotency, ..Default::default() })
}

/// The writes for one shard, and their positions in the batch.
pub type Part = (Vec<usize>, Vec<wire::Unit>);

/// What to send again if a full backlog refuses a part that mixes deletions with other writes. The units keep their
/// idempotency keys. A deletion that follows another write to its id is left out, since a retry would reverse their order.
pub fn deletions(positions: &[usize], units: &[wire::Unit]) -> Option<Part> {
    let deletes = |unit: &wire::Unit| only_delete(unit.ops.iter());
    if units.iter().all(deletes) || !units.iter().any(deletes) {
        return None;
    }
    let mut written = BTreeSet::new();
    let mut part: Part = (Vec::new(), Vec::new());
    for (&position, unit) in positions.iter().zip(units) {
        let id = unit.ops.first().map(|op| op.id.as_str());
        if !deletes(unit) {
            written.insert(id);
        } else if !written.contains(&id) {
            part.0.push(position);
            part.1.push(unit.clone());
        }
    }
    (!part.0.is_empty()).then_some(part)
}

/// A batch on its way. Send the claim, if there is one, then each part, and [`fill`](Self::fill) in the replies.
#[derive(Debug)]
pub struct Batch<'a> {
    info: &'a CollectionInfo,
    /// In request order. Writes that are not valid have their result already.
    pub items: Vec<Item>,
    pub parts: BTreeMap<ShardId, Part>,
    pub claim: Option<wire::Idempotency>,
}

impl<'a> Batch<'a> {
    /// `key` comes with the request's body.
    pub fn new(
        map: &ClusterMap,
        info: &'a CollectionInfo,
        writes: Vec<BatchOp>,
        key: Option<(&Key, &[u8])>,
    ) -> Self {
        let (mut items, mut parts) = (Vec::with_capacity(writes.len()), BTreeMap::<_, Part>::new());
        for (position, write) in writes.into_iter().enumerate() {
            let (kind, id, sort) = write.outline();
            let mut item = Item::new(id, sort, kind);
            let unit = unit_of(write, info, position, key.map(|(key, _)| key));
            let unit = unit.and_then(|unit| update::check_conditions(map, &unit.ops).map(|()| unit));
            let unit = unit.and_then(|unit| check_ttls(map, &unit.ops).map(|()| unit));
            let unit = unit.map_err(|problem| problem.within(&format!("writes[{position}].{kind}")));
            match unit.and_then(|unit| Ok((shard_of(map, &item.id)?, unit))) {
                Ok((shard, unit)) => {
                    item.added = unit.ops.iter().flat_map(add::fields).collect();
                    let (positions, units) = parts.entry(shard).or_default();
                    positions.push(position);
                    units.push(unit);
                }
                Err(problem) => item.result = Err(problem.into()),
            }
            items.push(item);
        }
        let claim = key.filter(|(key, _)| !parts.is_empty() && !key.is_random()).map(|(key, body)| {
            wire::Idempotency {
                only_deletes: only_delete(
                    parts.values().flat_map(|(_, units)| units).flat_map(|unit| &unit.ops),
                ),
                ..key.used(CLAIM, "POST", &[b"batchWrite", info.name.as_bytes(), body])
            }
        });
        Self { info, items, parts, claim }
    }

    /// Takes one shard's replies, or its failure, into the items at `positions`.
    pub fn fill(
        &mut self,
        map: &ClusterMap,
        positions: Vec<usize>,
        replies: Result<Vec<wire::UnitReply>, Problem>,
    ) {
        let mut replies = replies.map(Vec::into_iter);
        for position in positions {
            let reply = match &mut replies {
                Ok(replies) => Ok(replies.next().and_then(|mut unit| unit.ops.pop()).unwrap_or_default()),
                Err(problem) => Err(Refused::from(problem.clone())),
            };
            let Some(item) = self.items.get_mut(position) else { continue };
            item.result = reply.and_then(|reply| match item.named(&self.info.name).status(&reply, map) {
                Ok(status) => Ok((status, reply.version)),
                Err(refused) if reply.status() == OpStatus::InvalidMerge && item.action != "add" => {
                    Err(refused.problem.within(&format!("writes[{position}].{}.merge", item.action)).into())
                }
                Err(refused) => Err(refused),
            });
        }
    }
}
