//! `:batchWrite`: the writes of each shard travel in one command, in request order. Not atomic: each item has its own status.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::response::Response;
use borough_proto::document::{etag, flags, inspect};
use borough_proto::error::ProblemType;
use borough_proto::exchange::{Answer, ForwardError};
use borough_proto::http_api::{AddRequest, parse_ttl};
use borough_proto::limits::BATCH_BYTES_MAX;
use borough_proto::problem::FullProblem;
use borough_proto::wire::{self, CollectionInfo, OpStatus, op::Action};
use borough_proto::{ShardId, add};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::join_all;
use http::StatusCode;
use serde_json::value::RawValue;

use super::batch_get::{check_count, check_item, put_problem};
use super::call::{Call, require_precondition, shard_of};
use super::exact_expiry;
use super::settle::{Named, settle_write};
use crate::auth::Right;
use crate::http::answer::{Items, json, put_json};
use crate::http::headers::{Tags, idempotency_key};
use crate::http::json::{BatchWriteBody, Object, WriteBody, parse};
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Key of an item and what became of it: status and version.
struct Item {
    id: String,
    sort: Option<String>,
    done: Result<(u16, u64), FullProblem>,
    added: Vec<wire::AddField>,
}

/// 200 with a status for each write, in request order.
///
/// # Errors
/// A [`Refusal`] for a request that is malformed as a whole.
pub async fn batch_write(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let body = call.body(body, BATCH_BYTES_MAX, &["application/json"]).await?;
    let request: BatchWriteBody = parse(&body)?;
    idempotency_key(&call.head.headers)?;
    check_count("writes", request.writes.len())?;
    let map = call.map().await?;
    let mut items = Vec::with_capacity(request.writes.len());
    let mut shards: BTreeMap<ShardId, (Vec<usize>, Vec<wire::Unit>)> = BTreeMap::new();
    for (position, write) in request.writes.into_iter().enumerate() {
        let (id, sort) = key(&write);
        let (id, sort) = (id.to_owned(), sort.map(str::to_owned));
        let place = format!("writes[{position}].{}", kind(&write));
        call.may_access(Right::Write, &info.name, &id).map_err(|refusal| refusal.within(&place))?;
        let planned = unit(call, info, position, write).map_err(|refusal| refusal.within(&place));
        let added = planned.iter().flat_map(|unit| &unit.ops).flat_map(add::fields).collect();
        let planned = planned.and_then(|unit| Ok((shard_of(&map, &id)?, unit)));
        let done = match planned {
            Ok((shard, unit)) => {
                let (positions, units) = shards.entry(shard).or_default();
                positions.push(position);
                units.push(unit);
                Ok((0, 0))
            }
            Err(refusal) => Err(refusal.into_problem()),
        };
        items.push(Item { id, sort, done, added });
    }
    if !shards.is_empty() {
        call.claim(info, &[b"batchWrite", info.name.as_bytes(), &body], None).await?;
    }
    // Its documents have been copied, and the writes may take long.
    drop(body);
    let mut trace = call.trace();
    let writes = shards.into_iter().map(async |(shard, (positions, units))| {
        let mut answer =
            exact_expiry::write(units, |units| call.app.forwarder.write(shard, units, call.deadline)).await;
        if let Ok(answer) = &mut answer {
            // Merged documents are shown to nobody here, and other shards may take long.
            let ops = answer.body.units.iter_mut().flat_map(|unit| &mut unit.ops);
            ops.for_each(|op| op.document = Bytes::new());
        }
        (positions, answer)
    });
    for (positions, answer) in join_all(writes).await {
        match &answer {
            Ok(answer) => trace.note_write(answer),
            Err(error) => trace.note_failed(error),
        }
        fill(call, info, &mut items, positions, answer);
    }
    let mut response = json(StatusCode::OK, render(&items));
    trace.write(response.headers_mut());
    Ok(response)
}

fn kind(write: &WriteBody) -> &'static str {
    match write {
        WriteBody::Put(_) => "put",
        WriteBody::Patch(_) => "patch",
        WriteBody::Delete(_) => "delete",
        WriteBody::Restore(_) => "restore",
        WriteBody::Add(_) => "add",
    }
}

fn key(write: &WriteBody) -> (&str, Option<&str>) {
    match write {
        WriteBody::Put(Object(put)) => (&put.id, put.sort.as_deref()),
        WriteBody::Patch(Object(patch)) => (&patch.id, patch.sort.as_deref()),
        WriteBody::Delete(Object(delete)) => (&delete.id, delete.sort.as_deref()),
        WriteBody::Restore(Object(restore)) => (&restore.record.id, restore.record.sort.as_deref()),
        WriteBody::Add(Object(add)) => (&add.id, add.sort.as_deref()),
    }
}

/// Takes what one shard answered into the items that were sent there.
fn fill(
    call: &Call<'_>,
    info: &CollectionInfo,
    items: &mut [Item],
    positions: Vec<usize>,
    answer: Result<Answer<wire::CommandReply>, ForwardError>,
) {
    match answer {
        Ok(answer) => {
            for (position, unit) in positions.into_iter().zip(answer.body.units) {
                let Some(item) = items.get_mut(position) else { continue };
                let reply = unit.ops.into_iter().next().unwrap_or_default();
                let named =
                    Named { collection: &info.name, id: &item.id, sort: item.sort.as_deref(), create: false };
                let settled = settle_write(|| call.app.forwarder.watch().map(), &reply, named, &item.added);
                let settled = settled.map_err(|refusal| match reply.status() {
                    OpStatus::InvalidMerge if item.added.is_empty() => {
                        refusal.within(&format!("writes[{position}].patch.merge"))
                    }
                    _ => refusal,
                });
                item.done = settled.map(|status| (status, reply.version)).map_err(Refusal::into_problem);
            }
        }
        Err(error) => {
            let problem = Refusal::from(error).into_problem();
            for position in positions {
                if let Some(item) = items.get_mut(position) {
                    item.done = Err(problem.clone());
                }
            }
        }
    }
}

fn render(items: &[Item]) -> Bytes {
    let mut rendered = Items::new(items.len() * 64);
    for item in items {
        rendered.push(|out| put_item(out, item));
    }
    rendered.finish(None)
}

fn put_item(out: &mut BytesMut, item: &Item) {
    out.put_slice(b"{\"id\":");
    put_json(out, &item.id);
    if let Some(sort) = &item.sort {
        out.put_slice(b",\"sort\":");
        put_json(out, sort);
    }
    match &item.done {
        Ok((status, version)) => {
            out.put_slice(b",\"status\":");
            put_json(out, status);
            if *status != 204 && *version != 0 {
                out.put_slice(b",\"etag\":");
                put_json(out, &etag(*version));
            }
        }
        Err(problem) => put_problem(out, problem),
    }
    out.put_u8(b'}');
}

/// One write as the shard applies it, atomic by itself.
fn unit(
    call: &Call<'_>,
    info: &CollectionInfo,
    position: usize,
    write: WriteBody,
) -> Result<wire::Unit, Refusal> {
    let (id, sort) = key(&write);
    let (id, sort) = (id.to_owned(), sort.map(str::to_owned));
    check_item(info, &id, sort.as_deref())?;
    let kind = kind(&write);
    let put_action = |document: &Bytes, field: &str| {
        let inspected = inspect(document).and_then(|inspected| flags(&inspected, &id, sort.as_deref()));
        let flags = inspected.map_err(|error| Refusal::from(error).within(field))?;
        Ok::<_, Refusal>(Action::Put(wire::Put { document: document.clone(), flags }))
    };
    let mut expires_ms = None;
    let (action, bytes, precondition, ttl_ms) = match write {
        WriteBody::Put(Object(put)) => {
            let document = raw_bytes(put.document);
            let action = put_action(&document, "document")?;
            let precondition = precondition(put.if_match.as_deref(), put.if_absent)?;
            (action, document, precondition, ttl(put.ttl.as_deref())?)
        }
        WriteBody::Restore(Object(restore)) => {
            let document = Bytes::from(restore.record.text);
            let action = put_action(&document, "record.document")?;
            let precondition = precondition(restore.if_match.as_deref(), restore.if_absent)?;
            expires_ms = restore.record.expires_ms;
            // A leader that would ignore `expires_ms` rejects a TTL of 0.
            (action, document, precondition, expires_ms.map(|_| 0))
        }
        WriteBody::Patch(Object(patch)) => {
            let merge = raw_bytes(patch.merge);
            inspect(&merge).map_err(|error| Refusal::from(error).within("merge"))?;
            let precondition = precondition(patch.if_match.as_deref(), false)?;
            let action = Action::Merge(wire::Merge { patch: merge.clone() });
            (action, merge, precondition, ttl(patch.ttl.as_deref())?)
        }
        WriteBody::Add(Object(write)) => {
            let request = AddRequest::new(write.add, write.at_least, write.at_most);
            let action = Action::Add(add::from_request(&request)?);
            let bytes = serde_json::to_vec(&request).unwrap_or_default().into();
            (action, bytes, precondition(write.if_match.as_deref(), false)?, ttl(write.ttl.as_deref())?)
        }
        WriteBody::Delete(Object(delete)) => {
            let precondition = precondition(delete.if_match.as_deref(), false)?;
            (Action::Delete(wire::Delete {}), Bytes::new(), precondition, None)
        }
    };
    require_precondition(info, precondition.is_some(), "ifMatch")?;
    let parts: &[&[u8]] = &[
        b"batchWrite",
        kind.as_bytes(),
        info.name.as_bytes(),
        id.as_bytes(),
        sort.as_deref().unwrap_or_default().as_bytes(),
        &expires_ms.map(|time| time + 1).or(ttl_ms).unwrap_or(0).to_le_bytes(),
        &bytes,
    ];
    let idempotency = call.idempotency(u32::try_from(position).unwrap_or(u32::MAX), parts)?;
    // After the fingerprint: a retry is the same request whatever has become of the collection's default.
    let ttl_ms = if kind == "put" { ttl_ms.or(info.default_ttl_ms) } else { ttl_ms };
    let op =
        wire::Op { collection: info.id, id, sort, action: Some(action), precondition, ttl_ms, expires_ms };
    Ok(wire::Unit { ops: vec![op], idempotency, ..Default::default() })
}

/// The text of a JSON value, without a copy.
pub fn raw_bytes(value: Box<RawValue>) -> Bytes {
    Bytes::from(String::from(Box::<str>::from(value)))
}

/// What `ifMatch` and `ifAbsent` ask for.
///
/// # Errors
/// 400 naming the field.
pub fn precondition(if_match: Option<&str>, if_absent: bool) -> Result<Option<wire::Precondition>, Refusal> {
    if if_match.is_none() && !if_absent {
        return Ok(None);
    }
    if if_match.is_some() && if_absent {
        // No document can both stand at a version and be absent.
        let detail = "\"ifMatch\" and \"ifAbsent\" cannot be combined";
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("ifAbsent"));
    }
    let mut precondition = wire::Precondition::default();
    if let Some(text) = if_match {
        let tags = Tags::parse(text).ok_or_else(|| {
            let detail = format!("ifMatch must be \"*\" or a quoted ETag, not {text:?}");
            Refusal::new(ProblemType::BadRequest, detail).field("ifMatch")
        })?;
        precondition = tags.if_match();
    }
    precondition.if_absent = if_absent;
    Ok(Some(precondition))
}

/// A `ttl` field in milliseconds.
///
/// # Errors
/// 400 naming the field.
pub fn ttl(text: Option<&str>) -> Result<Option<u64>, Refusal> {
    let parsed = text.map(parse_ttl).transpose();
    parsed.map_err(|error| Refusal::from(error).field("ttl"))
}
