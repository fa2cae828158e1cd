//! `:batchWrite`. It is not atomic: each item has its own status.

use axum::body::Body;
use axum::response::Response;
use borough_net::load::costly::check_request;
use borough_proto::data::document::etag;
use borough_proto::limits::{BATCH_BYTES_MAX, BATCH_ITEMS_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::BatchWriteRequest;
use borough_proto::wire::CollectionInfo;
use borough_query::writes::write::batch::{Batch, deletions};
use borough_query::writes::write::status::Item;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::join_all;
use http::StatusCode;

use super::{cascades, exact_expiry, own_id};
use crate::api::call::Call;
use crate::api::read::batch_get::{check_count, put_problem};
use crate::auth::Right;
use crate::http::answer::{Items, json, put_json};
use crate::http::query::Query;
use crate::http::refusal::Refusal;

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
    let request: BatchWriteRequest = call.parse(&body).await?;
    let key = call.key()?;
    check_count("writes", request.writes.len(), BATCH_ITEMS_MAX)?;
    let map = call.map().await?;
    for (position, write) in request.writes.iter().enumerate() {
        let (kind, id, _) = write.outline();
        let mut allowed = call.may_access(Right::Write, &info.name, id);
        if write.reads() {
            allowed = allowed.and_then(|()| call.may_access(Right::Read, &info.name, id));
        }
        allowed.map_err(|refusal| refusal.within(&format!("writes[{position}].{kind}")))?;
    }
    let plan = || -> Result<_, Refusal> {
        let batch = Batch::new(&map, info, request.writes, key.as_ref().map(|key| (key, &*body)));
        for (position, unit) in
            batch.parts.values().flat_map(|(positions, units)| positions.iter().zip(units))
        {
            let locate = |refusal: Refusal, _: usize| refusal.within(&format!("writes[{position}]"));
            own_id::authorize(call.caller, &map, &unit.ops, locate)?;
        }
        Ok(batch)
    };
    let mut batch = check_request(body.len(), call.deadline, plan).await??;
    // Its documents have been copied, and the writes may take long.
    drop(body);
    for (positions, units) in batch.parts.values_mut() {
        for (position, unit) in positions.iter().zip(units) {
            let locate = |refusal: Refusal, _: usize| refusal.within(&format!("writes[{position}].delete"));
            cascades::authorize(call, &map, unit, locate)?;
        }
    }
    call.claim(info.id, batch.claim.take()).await?;
    let mut trace = call.trace();
    let writes = std::mem::take(&mut batch.parts).into_iter().map(async |(shard, (positions, units))| {
        let deletions = deletions(&positions, &units);
        let mut answer =
            exact_expiry::write(units, |units| call.app.forwarder.write(shard, units, call.deadline)).await;
        if let Ok(answer) = &mut answer {
            // Merged documents are shown to nobody here, and other shards may take long.
            let ops = answer.body.units.iter_mut().flat_map(|unit| &mut unit.ops);
            ops.for_each(|op| op.document = Bytes::new());
        }
        // This kind promises that nothing was applied.
        let is_full = answer.as_ref().is_err_and(|error| error.kind() == ProblemType::ChangesFull);
        let mut answers = vec![(positions, answer)];
        if let Some((positions, units)) = deletions.filter(|_| is_full) {
            answers.push((positions, Box::pin(call.app.forwarder.write(shard, units, call.deadline)).await));
        }
        answers
    });
    for (positions, answer) in join_all(writes).await.into_iter().flatten() {
        match &answer {
            Ok(answer) => trace.note_write(answer),
            Err(error) => trace.note_failed(error),
        }
        let replies =
            answer.map(|answer| answer.body.units).map_err(|error| Refusal::from(error).into_problem());
        batch.fill(&call.app.forwarder.watch().map(), positions, replies);
    }
    for refused in batch.items.iter_mut().filter_map(|item| item.result.as_mut().err()) {
        refused.problem.conceal(|name| call.caller.knows(name), |name, id| call.caller.can_read(name, id));
    }
    let mut response = json(StatusCode::OK, render(&batch.items));
    trace.write(response.headers_mut());
    Ok(response)
}

/// The body of a batch's or a transaction's response.
pub(super) fn render(items: &[Item]) -> Bytes {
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
    match &item.result {
        Ok((status, version)) => {
            out.put_slice(b",\"status\":");
            put_json(out, status);
            if *status != 204 && *version != 0 {
                out.put_slice(b",\"etag\":");
                put_json(out, &etag(*version));
            }
            if let Some(document) = item.document.as_ref().filter(|document| !document.is_empty()) {
                out.put_slice(b",\"document\":");
                out.put_slice(document);
            }
        }
        Err(refused) => put_problem(out, &refused.problem),
    }
    out.put_u8(b'}');
}
