//! The router's part in `expand`: the caller's rights and limits, and the `GET` of a document with its targets.

use std::collections::BTreeMap;

use axum::response::Response;
use borough_proto::limits::BATCH_ITEMS_MAX;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::Expand;
use borough_proto::wire::{self, CollectionInfo};
use borough_query::planner::expansion::Expansion;
use borough_query::writes::write::status::Named;
use borough_reader::{Expanded, Referrer};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::StatusCode;
use tokio::time::Instant;

use super::document::mismatch;
use crate::api::call::{Call, shard_of};
use crate::api::preconditions::Evaluated;
use crate::api::query::search::put_match;
use crate::api::query::{Planner, reader};
use crate::auth::{Ids, Right};
use crate::fair::is_light_load;
use crate::fair::window::{LOAD_MIN, MANY_FACTOR};
use crate::http::answer::{Trace, json, put_expires};
use crate::http::headers::{Conditions, Tags};
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;
use crate::socket::listener::Peer;

const MEMBER: &[u8] = b",\"expanded\":";

/// Checks the names, and the caller's right to read each target collection. The reader checks each target's id.
///
/// # Errors
/// 400 or 403.
pub async fn check(
    call: &Call<'_>,
    info: &CollectionInfo,
    wanted: &BTreeMap<String, Expand>,
) -> Result<Expansion, Refusal> {
    let plan = || Expansion::new(&call.app.forwarder.watch().map(), info, wanted);
    let planner = Planner { call, info, plan };
    let expansion = planner.plan().await?;
    for collection in expansion.collections() {
        let allowed = call.caller.may(Right::Read, Some(collection), Ids::InBody);
        allowed.map_err(|denied| {
            let instead = "expand needs a token with the right \"read\" on the reference's target collection";
            call.app.deny(call.head, call.caller, denied).naming(collection, instead).field("expand")
        })?;
    }
    Ok(expansion)
}

/// Adds the weight of a batch read to the request's own in the window.
///
/// # Errors
/// 503 if it gets no place there.
pub async fn admit(call: &Call<'_>) -> Result<(), Refusal> {
    let weight = call.ticket.leave(false) + MANY_FACTOR;
    call.enter_window(weight.min(LOAD_MIN)).await
}

/// Counts a batch of targets like a `:batchGet` of the caller's. The request has paid the rate limit for the first.
///
/// # Errors
/// 429.
pub fn count_batch(call: &Call<'_>, is_first: bool) -> Result<(), Refusal> {
    let app = call.app;
    if !is_light_load(app.in_flight(), app.config.limits.queue_length_min) {
        let now = Instant::now();
        app.offered.record(call.client, 1, now);
        if let Some(node) = app.forwarder.likely_node(None, false) {
            app.offered_to_nodes.record(node, call.client, 1, now);
        }
    }
    let Some(limit) = app.limit.load_full().filter(|_| !is_first) else { return Ok(()) };
    let peer = call.head.extensions.get::<Peer>().map(|peer| peer.0);
    limit.check(call.caller.token(), peer, &call.head.headers).map(drop).map_err(|refusal| {
        refusal.detail(&format!("expand counts one request for every {BATCH_ITEMS_MAX} distinct targets"))
    })
}

/// The result for each item. `trace` has the answers that gave the documents, and gets those of the targets.
///
/// # Errors
/// 400 past a limit, or the first error of a shard.
pub async fn load(
    call: &Call<'_>,
    referrers: &[Referrer<'_>],
    trace: &mut Trace,
) -> Result<Vec<Expanded>, Refusal> {
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    reader.context.trace = std::mem::take(trace);
    let expanded = reader.expand(referrers).await;
    *trace = reader.context.trace;
    expanded?.map_err(|problem| refusal(call, problem, reader.context.batches_needed))
}

/// The refusal of an `expand`. After a 429, it asks the caller to wait until the rate limit admits all its `batches`.
/// An earlier retry would use up the allowance again, and never succeed.
pub fn refusal(call: &Call<'_>, problem: Problem, batches: usize) -> Refusal {
    match call.app.limit.load_full().filter(|_| problem.status == 429) {
        Some(limit) => Refusal::from(problem).retry_after(limit.pause_for(batches)),
        None => problem.into(),
    }
}

/// `GET` of one document with `expand`. The response has no ETag, because the targets change apart from the document.
///
/// # Errors
/// Those of a `GET`, of [`check`] and of [`load`].
pub async fn get(
    call: &Call<'_>,
    info: &CollectionInfo,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::View, Param::Expand])?;
    let conditions = Conditions::read(&call.head.headers)?;
    if matches!(conditions.if_none_match, Some(Tags::Any)) {
        let detail = "`If-None-Match: *` cannot be combined with expand";
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("if-none-match"));
    }
    let wanted = Expand::parse_list(query.expand.as_deref().unwrap_or_default());
    let expansion = check(call, info, &wanted).await?;
    admit(call).await?;
    let shard = shard_of(&*call.map().await?, id)?;
    let key = wire::DocumentKey { collection: info.id, id: id.to_owned(), sort: sort.map(str::to_owned) };
    let read = wire::Read { keys: vec![key], freshness: call.freshness(shard), ..Default::default() };
    let mut answer = call.app.forwarder.read(shard, read, call.deadline).await?;
    let mut trace = call.trace();
    trace.note(&answer);
    let Some(mut document) = answer.body.items.pop().and_then(|item| item.document) else {
        let mut refusal = Refusal::from(Named::new(&info.name, id, sort).not_found());
        trace.write(refusal.headers_mut());
        return Err(refusal);
    };
    if conditions.read_fails(document.version) {
        let mut refusal = mismatch(document.version);
        trace.write(refusal.headers_mut());
        return Err(refusal);
    }
    let referrers = [Referrer { document: Some(&document), expansion: Some(&expansion) }];
    let expanded = Box::pin(load(call, &referrers, &mut trace)).await?;
    let expanded = expanded.into_iter().collect::<Result<Vec<_>, _>>()?;
    if query.stored {
        document.flags = 0;
    }
    let mut body = BytesMut::with_capacity(document.body.len() + 128 + bytes_of(&expanded));
    put_match(&mut body, &document, expanded.first().and_then(Option::as_ref));
    let mut response = json(StatusCode::OK, body.freeze());
    response.extensions_mut().insert(Evaluated);
    put_expires(response.headers_mut(), document.expires_ms);
    trace.write(response.headers_mut());
    Ok(response)
}

/// Appends an item's last member, if it has one.
pub fn put_expanded(out: &mut BytesMut, expanded: Option<&Bytes>) {
    if let Some(json) = expanded {
        out.put_slice(MEMBER);
        out.put_slice(json);
    }
}

/// What [`put_expanded`] adds to a response.
pub fn bytes_of(expanded: &[Option<Bytes>]) -> usize {
    expanded.iter().flatten().map(|json| MEMBER.len() + json.len()).sum()
}
