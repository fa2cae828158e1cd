//! Transactions: `/v1:transact` over any documents, and `/v1/partitions/{id}:transact` over those of one id.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use borough_net::load::costly::check_request;
use borough_proto::ClusterMap;
use borough_proto::limits::{BATCH_BYTES_MAX, TRANSACTION_OPS_MAX};
use borough_proto::rest::http_api::headers::BODY;
use borough_proto::rest::http_api::{TransactRequest, TransactionOp};
use borough_query::writes::write::status::Item;
use borough_query::writes::write::transaction::{Transaction, resolve_ids};
use http::{HeaderValue, StatusCode};

use super::batch_write::render;
use super::{cascades, own_id, traced};
use crate::api::call::{Call, shard_of};
use crate::api::read::batch_get::check_count;
use crate::api::read::snapshot;
use crate::auth::Right;
use crate::http::answer::json;
use crate::http::json::Object;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// 200 if all operations were applied. Otherwise none was, and `op` names the one that failed.
///
/// # Errors
/// A [`Refusal`] with the outcome of the whole.
pub async fn transact(
    call: &Call<'_>,
    body: &mut Body,
    partition: Option<&str>,
) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let body = call.body(body, BATCH_BYTES_MAX, &["application/json"]).await?;
    let requested = operations(call.parse(&body).await?, partition)?;
    authorize(call, &requested)?;
    let map = map_with_collections(call, &requested).await?;
    if requested.iter().any(|op| op.get) {
        return Box::pin(snapshot::read(call, &map, &requested)).await;
    }
    let key = call.key()?;
    let locate = |refusal: Refusal, position: usize| refusal.detail(&format!("ops[{position}]")).op(position);
    let plan = || -> Result<_, Refusal> {
        let transaction =
            Transaction::new(&map, requested, partition, key.as_ref().map(|key| (key, &*body)))?;
        own_id::authorize(call.caller, &map, &transaction.unit.ops, locate)?;
        Ok(transaction)
    };
    let mut transaction = check_request(body.len(), call.deadline, plan).await??;
    // Its documents have been copied, and the write may take long.
    drop(body);
    let mut unit = std::mem::take(&mut transaction.unit);
    cascades::authorize(call, &map, &mut unit, locate)?;
    let (collection, id) = unit.ops.first().map_or((0, ""), |op| (op.collection, &op.id));
    let shard = shard_of(&map, id)?;
    call.claim(collection, transaction.claim.take()).await?;
    let mut answer = call.app.forwarder.write(shard, vec![unit], call.deadline).await?;
    let mut trace = call.trace();
    trace.note_write(&answer);
    let replies = answer.body.units.pop().unwrap_or_default().ops;
    let items = transaction.conclude(&call.app.forwarder.watch().map(), &replies);
    traced(&trace, items.map(|items| committed(&items)).map_err(Refusal::from))
}

fn committed(items: &[Item]) -> Response {
    let mut response = json(StatusCode::OK, render(items));
    if items.iter().any(|item| item.document.as_ref().is_some_and(|document| document.is_empty())) {
        response.headers_mut().insert(BODY, HeaderValue::from_static("dropped"));
    }
    response
}

/// The request's operations, each with a valid `id`.
fn operations(request: TransactRequest, partition: Option<&str>) -> Result<Vec<TransactionOp>, Refusal> {
    check_count("ops", request.ops.len(), TRANSACTION_OPS_MAX)?;
    let mut ops: Vec<_> = request.ops.into_iter().map(|Object(op)| op).collect();
    resolve_ids(&mut ops, partition)?;
    Ok(ops)
}

fn authorize(call: &Call<'_>, ops: &[TransactionOp]) -> Result<(), Refusal> {
    for (position, op) in ops.iter().enumerate() {
        let needed = [(!op.get).then_some(Right::Write), op.reads().then_some(Right::Read)];
        for right in needed.into_iter().flatten() {
            let allowed = call.may_access(right, &op.collection, op.id.as_deref().unwrap_or_default());
            allowed.map_err(|refusal| refusal.detail(&format!("ops[{position}]")).op(position))?;
        }
    }
    Ok(())
}

async fn map_with_collections(call: &Call<'_>, ops: &[TransactionOp]) -> Result<Arc<ClusterMap>, Refusal> {
    let mut map = call.map().await?;
    for (position, op) in ops.iter().enumerate() {
        if map.collection(&op.collection).is_none() {
            let found = call.collection(&op.collection).await;
            found.map_err(|refusal| refusal.detail(&format!("ops[{position}]")).op(position))?;
            map = call.map().await?;
        }
    }
    Ok(map)
}
