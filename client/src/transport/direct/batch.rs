//! Batches: each shard gets its part at once, and what fails in one leaves the others alone.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::error::ProblemType;
use borough_proto::http_api::{AddRequest, BatchDelete, BatchKey, BatchPatch, BatchPut, parse_ttl};
use borough_proto::idempotency::CLAIM;
use borough_proto::{ShardId, add, wire};
use bytes::Bytes;
use futures::future::join_all;
use serde_json::value::RawValue;

use super::ops::{self, Refused};
use super::{Direct, Way};
use crate::document::{Etag, Json};
use crate::error::{Error, Result};
use crate::transport::{Action, AnyWrite, BatchItem, BatchReply, Call, Condition, Key, WriteRule};

/// Keys of one read: even the largest documents then fit into one message.
const READ_KEYS_MAX: usize = 32;

/// A write of a batch, taken apart.
struct Item {
    key: Key,
    action: Action,
    rule: WriteRule,
}

impl Direct {
    pub async fn batch_get(&self, call: &Call, collection: &str, keys: Vec<BatchKey>) -> Result<BatchReply> {
        let mut way = self.way(call).await?;
        let sorted = matches!(keys.first(), Some(BatchKey::Sorted { .. }));
        let collection = way.collection(collection, sorted).await?.id;
        let keys: Vec<wire::DocumentKey> =
            keys.into_iter().map(|key| document_key(collection, key)).collect();
        let mut shards: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (position, key) in keys.iter().enumerate() {
            shards.entry(way.shard(&key.id)?).or_default().push(position);
        }
        let parts: Vec<(ShardId, &[usize])> = shards
            .iter()
            .flat_map(|(&shard, positions)| positions.chunks(READ_KEYS_MAX).map(move |part| (shard, part)))
            .collect();
        let asked: Vec<ShardId> = parts.iter().map(|(shard, _)| *shard).collect();
        let part = |part: usize| match parts.get(part) {
            Some((_, positions)) => {
                positions.iter().filter_map(|&position| keys.get(position).cloned()).collect()
            }
            None => Vec::new(),
        };
        let answers = way.read_many(&asked, part).await;
        let mut items: Vec<BatchItem> =
            keys.iter().map(|key| blank(key.id.clone(), key.sort.clone())).collect();
        for ((_, positions), answer) in parts.iter().zip(answers) {
            let mut answers = answer.map(|answer| answer.body.items.into_iter());
            for &position in *positions {
                let Some(item) = items.get_mut(position) else { continue };
                match &mut answers {
                    Ok(answers) => match answers.next().and_then(|answer| answer.document) {
                        Some(document) => found(item, document, &way)?,
                        None => fail(
                            item,
                            Refused::new(ProblemType::DocumentNotFound, "there is no such document"),
                        ),
                    },
                    Err(error) => fail(item, of_error(error)),
                }
            }
        }
        Ok(BatchReply { items })
    }

    pub async fn batch_write(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<AnyWrite>,
    ) -> Result<BatchReply> {
        let mut way = self.way(call).await?;
        let mut items = Vec::with_capacity(writes.len());
        let mut shards: BTreeMap<ShardId, (Vec<_>, Vec<wire::Unit>)> = BTreeMap::new();
        let mut content = String::new();
        for (position, write) in writes.into_iter().enumerate() {
            let Item { key, action, rule } = take_apart(collection, write)
                .ok_or_else(|| Error::NeedsRouter { operation: call.operation.clone() })?;
            let mut item = blank(key.id.clone(), key.sort.clone());
            if call.idempotency_key.is_some() {
                content.push_str(&format!("{key:?} {action:?} {rule:?}\n"));
            }
            match way.unit(&key, &action, &rule, position).await {
                Ok(unit) => {
                    let (positions, units) = shards.entry(way.shard(&key.id)?).or_default();
                    positions.push((position, unit.ops.first().map(add::fields).unwrap_or_default()));
                    units.push(unit);
                }
                Err(error) => fail(&mut item, of_error(&error)),
            }
            items.push(item);
        }
        if let Some(claim) = ops::idempotency(call, CLAIM, "BATCH", collection, content.as_bytes())
            && !shards.is_empty()
        {
            way.claim(collection, claim).await?;
        }
        let way = &way;
        let parts = shards
            .into_iter()
            .map(|(shard, (positions, units))| async move { (positions, way.write(shard, units).await) });
        for (positions, answer) in join_all(parts).await {
            let mut units = answer.map(|answer| answer.body.units.into_iter());
            for (position, added) in positions {
                let Some(item) = items.get_mut(position) else { continue };
                match &mut units {
                    Ok(units) => match units.next().and_then(|unit| unit.ops.into_iter().next()) {
                        Some(reply) => {
                            wrote(item, reply, &added, way).unwrap_or_else(|refused| fail(item, refused))
                        }
                        None => fail(item, of_error(&way.misanswered())),
                    },
                    Err(error) => fail(item, of_error(error)),
                }
            }
        }
        Ok(BatchReply { items })
    }
}

impl Way<'_> {
    async fn unit(
        &mut self,
        key: &Key,
        action: &Action,
        rule: &WriteRule,
        position: usize,
    ) -> Result<wire::Unit> {
        key.check(&self.call.operation)?;
        let collection = self.collection(&key.collection, key.sort.is_some()).await?;
        let op = ops::op(&collection, &key.id, key.sort.as_deref(), action, rule)
            .map_err(|refused| refused.of(self.call))?;
        let position = u32::try_from(position).unwrap_or(u32::MAX);
        let content = format!("{key:?} {action:?} {rule:?}");
        let idempotency = ops::idempotency(self.call, position, "BATCH", &content, &[]);
        Ok(wire::Unit { ops: vec![op], idempotency, ..Default::default() })
    }
}

fn document_key(collection: u32, key: BatchKey) -> wire::DocumentKey {
    match key {
        BatchKey::Id(id) => wire::DocumentKey { collection, id, sort: None },
        BatchKey::Sorted { id, sort } => wire::DocumentKey { collection, id, sort: Some(sort) },
    }
}

pub(super) fn text(json: Json) -> Bytes {
    Bytes::from(String::from(Box::<str>::from(json)))
}

/// The typed API sends only what [`parse_ttl`] reads; what it doesn't is refused as a time to live of nothing.
pub(super) fn ttl(text: Option<String>) -> Option<Duration> {
    text.map(|text| Duration::from_millis(parse_ttl(&text).unwrap_or(0)))
}

pub(super) fn condition(if_match: Option<String>, if_absent: bool) -> Condition {
    match (if_match, if_absent) {
        (Some(tag), _) => Condition::Match(Etag::from(tag)),
        (None, true) => Condition::Absent,
        (None, false) => Condition::None,
    }
}

/// `None` for a write that only routers serve.
fn take_apart(collection: &str, write: AnyWrite) -> Option<Item> {
    let key = |id, sort| Key { collection: collection.to_owned(), id, sort };
    Some(match write {
        AnyWrite::Restore(_) => return None,
        AnyWrite::Add(write) => Item {
            key: key(write.id, write.sort),
            action: Action::Add(AddRequest::new(write.add, write.at_least, write.at_most)),
            rule: WriteRule { condition: condition(write.if_match, false), ttl: ttl(write.ttl) },
        },
        AnyWrite::Put(BatchPut { id, sort, document, if_match, if_absent, ttl: after }) => Item {
            key: key(id, sort),
            action: Action::Put(text(document)),
            rule: WriteRule { condition: condition(if_match, if_absent), ttl: ttl(after) },
        },
        AnyWrite::Patch(BatchPatch { id, sort, merge, if_match, ttl: after }) => Item {
            key: key(id, sort),
            action: Action::Patch(text(merge)),
            rule: WriteRule { condition: condition(if_match, false), ttl: ttl(after) },
        },
        AnyWrite::Delete(BatchDelete { id, sort, if_match }) => Item {
            key: key(id, sort),
            action: Action::Delete,
            rule: WriteRule { condition: condition(if_match, false), ttl: None },
        },
    })
}

pub(super) fn blank(id: String, sort: Option<String>) -> BatchItem {
    BatchItem { id, sort, status: 0, etag: None, document: None, problem: None }
}

pub(super) fn found(item: &mut BatchItem, document: wire::Document, way: &Way<'_>) -> Result<()> {
    let shown = ops::shown(document);
    let text = String::from_utf8(shown.json.into()).map_err(|_| way.misanswered())?;
    item.status = 200;
    item.etag = Some(shown.etag.as_str().to_owned());
    item.document = Some(RawValue::from_string(text).map_err(|_| way.misanswered())?);
    Ok(())
}

pub(super) fn wrote(
    item: &mut BatchItem,
    reply: wire::OpReply,
    added: &[wire::AddField],
    way: &Way<'_>,
) -> Result<(), Refused> {
    let deleted = reply.status() == wire::OpStatus::Deleted;
    let written = way.written(reply, &item.id, item.sort.as_deref(), added)?;
    item.status = match (written.created, deleted) {
        (true, _) => 201,
        (false, true) => 204,
        (false, false) => 200,
    };
    item.etag = Some(written.etag.as_str().to_owned());
    Ok(())
}

fn fail(item: &mut BatchItem, refused: Refused) {
    item.status = refused.problem.status;
    item.etag = refused.current.map(|etag| etag.as_str().to_owned());
    item.problem = Some(refused.problem);
}

/// One part's error, for each of its items.
fn of_error(error: &Error) -> Refused {
    match error.refusal() {
        Some(refusal) => {
            Refused { problem: refusal.problem.clone().into(), current: refusal.current.clone() }
        }
        None => Refused::new(ProblemType::Internal, error.to_string()).with_outcome(error.outcome()),
    }
}
