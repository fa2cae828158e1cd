//! `:batchGet`: the keys of each shard travel together.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::body::Body;
use axum::response::Response;
use borough_proto::ShardId;
use borough_proto::data::document::put_presented;
use borough_proto::limits::{BATCH_BYTES_MAX, BATCH_ITEMS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{BatchKey, ReadKey, Record};
use borough_proto::wire::data_request::Op;
use borough_proto::wire::{self, CollectionInfo};
use borough_query::Projection;
use borough_query::planner::expansion::Expansion;
use borough_query::writes::write::check_item;
use borough_query::writes::write::status::Named;
use borough_reader::{Referrer, costly};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::StatusCode;

use super::expand::{self, put_expanded};
use crate::api::call::{Call, shard_of};
use crate::auth::Right;
use crate::http::answer::{Items, Trace, json, put_etag_json, put_json};
use crate::http::json::{BatchGetBody, BatchGetKeysBody, KeyBody, Object};
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

/// Keys of one read: even the largest documents then fit into one message between processes.
const READ_KEYS_MAX: usize = 32;

/// What became of one key.
pub(super) enum Got {
    Document(wire::Document),
    Absent,
    Refused(Problem),
}

/// 200 with a status for each key, in request order.
///
/// # Errors
/// A [`Refusal`] for a request that is malformed as a whole.
pub async fn batch_get(call: &Call<'_>, body: &mut Body, info: &CollectionInfo) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::View, Param::Full])?;
    let request: BatchGetBody = call.json(body, BATCH_BYTES_MAX).await?;
    check_count("ids", request.ids.len(), BATCH_ITEMS_MAX)?;
    let mut wanted = Vec::with_capacity(request.ids.len());
    for (position, KeyBody(key)) in request.ids.into_iter().enumerate() {
        let (id, sort) = match key {
            BatchKey::Id(id) => (id, None),
            BatchKey::Sorted { id, sort } => (id, Some(sort)),
        };
        call.may_access(Right::Read, &info.name, &id)
            .map_err(|refusal| refusal.within(&format!("ids[{position}]")))?;
        // A plain id is the item itself; in an object it is a field.
        let is_id = |refusal: &Refusal| sort.is_none() && refusal.is_of("id");
        check_item(info, &id, sort.as_deref()).map_err(Refusal::from).map_err(|refusal| {
            let place = format!("ids[{position}]");
            let refusal = refusal.detail(&place);
            if is_id(&refusal) { refusal.field(&place) } else { refusal.within(&place) }
        })?;
        let key = wire::DocumentKey { collection: info.id, id, sort };
        wanted.push(Wanted { collection: &info.name, key, projection: None, expansion: None });
    }
    read(call, &wanted, &query).await
}

/// The same for `/v1:batchGet`, whose keys name their collections.
///
/// # Errors
/// Also 404 if a collection does not exist.
pub async fn across_collections(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[])?;
    let request: BatchGetKeysBody = call.json(body, BATCH_BYTES_MAX).await?;
    check_count("keys", request.keys.len(), BATCH_ITEMS_MAX)?;
    let at = |position: usize, refusal: Refusal| {
        let place = format!("keys[{position}]");
        refusal.detail(&place).within(&place)
    };
    // Rights come first, so that nobody learns which other collections exist.
    for (position, Object(key)) in request.keys.iter().enumerate() {
        call.may_access(Right::Read, &key.collection, &key.id).map_err(|refusal| at(position, refusal))?;
    }
    let mut wanted = Vec::with_capacity(request.keys.len());
    for (position, Object(asked)) in request.keys.iter().enumerate() {
        let ReadKey { collection, id, sort, fields, .. } = asked;
        let info = call.collection(collection).await.map_err(|refusal| at(position, refusal))?;
        check_item(&info, id, sort.as_deref()).map_err(|problem| at(position, problem.into()))?;
        let projection = fields.as_deref().map(Projection::new).transpose();
        let projection = projection.map_err(|invalid| at(position, invalid.into()))?;
        let key = wire::DocumentKey { collection: info.id, id: id.clone(), sort: sort.clone() };
        let mut expansion = None;
        if let Some(names) = &asked.expand {
            let checked = Box::pin(expand::check(call, &info, names)).await;
            expansion = Some(checked.map_err(|refusal| at(position, refusal))?);
        }
        wanted.push(Wanted { collection, key, projection, expansion });
    }
    read(call, &wanted, &query).await
}

struct Wanted<'a> {
    collection: &'a str,
    key: wire::DocumentKey,
    projection: Option<Projection>,
    expansion: Option<Expansion>,
}

async fn read(call: &Call<'_>, keys: &[Wanted<'_>], query: &Query) -> Result<Response, Refusal> {
    let expands = keys.iter().any(|wanted| wanted.expansion.is_some());
    if expands {
        expand::admit(call).await?;
    }
    let map = call.map().await?;
    let mut shards: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    for (position, wanted) in keys.iter().enumerate() {
        shards.entry(shard_of(&map, &wanted.key.id)?).or_default().push(position);
    }
    let parts: Vec<Part<'_>> = shards
        .iter()
        .flat_map(|(&shard, positions)| positions.chunks(READ_KEYS_MAX).map(move |chunk| (shard, chunk)))
        .collect();
    let mut trace = call.trace();
    let mut got: Vec<Got> = keys.iter().map(|_| Got::Absent).collect();
    let locked = read_parts(call, keys, &parts, &mut got, &mut trace).await?;
    if !locked.is_empty() {
        // Each now waits alone, so only its own item fails if its lock outlasts the deadline.
        Box::pin(read_parts(call, keys, &locked, &mut got, &mut trace)).await?;
    }
    let mut expanded = Vec::new();
    // Before the documents lose the fields of their references.
    if expands {
        let mut referrers = Vec::with_capacity(keys.len());
        for (wanted, got) in keys.iter().zip(&got) {
            let document = if let Got::Document(document) = got { Some(document) } else { None };
            referrers.push(Referrer { document, expansion: wanted.expansion.as_ref() });
        }
        let loaded = Box::pin(expand::load(call, &referrers, &mut trace)).await?;
        for (own, got) in loaded.into_iter().zip(&mut got) {
            expanded.push(own.unwrap_or_else(|problem| {
                *got = Got::Refused(problem);
                None
            }));
        }
    }
    let mut projected = Vec::new();
    for (wanted, got) in keys.iter().zip(&mut got) {
        if let (Some(projection), Got::Document(document)) = (&wanted.projection, got) {
            projected.push((projection, document));
        }
    }
    costly::project(projected, call.deadline).await?;
    let bytes =
        got.iter().map(|got| if let Got::Document(document) = got { document.body.len() + 128 } else { 64 });
    let mut items = Items::new(bytes.sum::<usize>() + expand::bytes_of(&expanded));
    for (position, (wanted, got)) in keys.iter().zip(got).enumerate() {
        let own = expanded.get(position).and_then(Option::as_ref);
        items.push(|out| put_item(out, wanted.collection, &wanted.key, got, own, query));
    }
    let mut response = json(StatusCode::OK, items.finish(None));
    trace.write(response.headers_mut());
    Ok(response)
}

/// A shard, and the positions of the keys that one read asks it for.
type Part<'a> = (ShardId, &'a [usize]);

/// Fills in `got` for the keys of `parts`. Returns a part for each key that was left out of its own because it is locked.
async fn read_parts<'a>(
    call: &Call<'_>,
    keys: &[Wanted<'_>],
    parts: &[Part<'a>],
    got: &mut [Got],
    trace: &mut Trace,
) -> Result<Vec<Part<'a>>, Refusal> {
    let asked: Vec<_> = parts.iter().map(|&(shard, _)| (shard, call.freshness(shard))).collect();
    let read = |part: usize, freshness| {
        let positions = parts.get(part).map_or(&[][..], |&(_, positions)| positions);
        let keys = positions.iter().filter_map(|&position| Some(keys.get(position)?.key.clone())).collect();
        Op::Read(wire::Read { keys, freshness, for_claim: false, skips_locked: positions.len() > 1 })
    };
    let came = |_: &wire::ReadReply| Ok::<_, Infallible>(());
    let Ok(answers) = call.app.forwarder.scatter(&asked, &[], read, came, call.deadline).await;
    // That is no fault of single keys.
    if let Some(limit) = call.memory.shortage() {
        return Err(limit.into());
    }
    let mut locked = Vec::new();
    for (&(shard, positions), answer) in parts.iter().zip(answers) {
        match answer {
            Ok(answer) => {
                trace.note(&answer);
                for (position, item) in positions.iter().zip(answer.body.items) {
                    if item.locked {
                        locked.push((shard, std::slice::from_ref(position)));
                    } else if let (Some(slot), Some(document)) = (got.get_mut(*position), item.document) {
                        *slot = Got::Document(document);
                    }
                }
            }
            Err(error) => {
                trace.note_failed(&error);
                let problem = Refusal::from(error).into_problem();
                for &position in positions {
                    if let Some(slot) = got.get_mut(position) {
                        *slot = Got::Refused(problem.clone());
                    }
                }
            }
        }
    }
    Ok(locked)
}

pub(super) fn put_item(
    out: &mut BytesMut,
    collection: &str,
    key: &wire::DocumentKey,
    got: Got,
    expanded: Option<&Bytes>,
    query: &Query,
) {
    out.put_slice(b"{\"id\":");
    put_json(out, &key.id);
    if let Some(sort) = &key.sort {
        out.put_slice(b",\"sort\":");
        put_json(out, sort);
    }
    match got {
        Got::Document(document) => {
            out.put_slice(b",\"status\":200,\"etag\":");
            put_etag_json(out, document.version);
            if query.full {
                out.put_slice(b",\"record\":");
                Record::put_stored(out, document);
            } else {
                out.put_slice(b",\"document\":");
                let flags = if query.stored { 0 } else { document.flags };
                put_presented(out, &key.id, key.sort.as_deref(), flags, &document.body);
            }
            put_expanded(out, expanded);
        }
        Got::Absent => {
            let named = Named::new(collection, &key.id, key.sort.as_deref());
            put_problem(out, &named.not_found());
        }
        Got::Refused(problem) => put_problem(out, &problem),
    }
    out.put_u8(b'}');
}

/// Appends `,"status":…,"problem":{…}`.
pub fn put_problem(out: &mut BytesMut, problem: &Problem) {
    out.put_slice(b",\"status\":");
    put_json(out, &problem.status);
    out.put_slice(b",\"problem\":");
    put_json(out, problem);
}

/// Checks how many items a batch has.
///
/// # Errors
/// 400 naming the field and the limit.
pub fn check_count(field: &'static str, count: usize, limit: usize) -> Result<(), Refusal> {
    if (1..=limit).contains(&count) {
        return Ok(());
    }
    // A longer list is not read to its end.
    let count = if count == 0 { "no" } else { "too many" };
    let detail = format!("{field:?} has {count} items; it must have 1 to {limit}");
    Err(Refusal::new(ProblemType::BadRequest, detail).field(field).limit(limit))
}
