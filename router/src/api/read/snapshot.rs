//! Read-only transactions: several documents as they were at one moment.

use std::sync::Arc;

use axum::response::Response;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::TransactionOp;
use borough_proto::{ClusterMap, wire};
use borough_query::writes::write::check_item;
use borough_reader::costly;
use http::StatusCode;

use super::batch_get::{Got, put_item};
use crate::api::call::{Call, collection};
use crate::api::query::reader;
use crate::http::answer::{Items, json};
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// 200 with the items of a `:batchGet`, each 200 or 404.
///
/// # Errors
/// 400 if an operation does more than read.
pub async fn read(
    call: &Call<'_>,
    map: &Arc<ClusterMap>,
    ops: &[TransactionOp],
) -> Result<Response, Refusal> {
    let keys = ops
        .iter()
        .enumerate()
        .map(|(position, op)| key(map, op).map_err(|refusal| refusal.within_op(position)));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let mut reader = reader(call, map);
    let documents = reader.snapshot(&keys).await?;
    costly::test_reads(map, ops, &documents, call.deadline).await??;
    let mut items =
        Items::new(documents.iter().map(|found| found.as_ref().map_or(0, |it| it.body.len()) + 128).sum());
    for ((op, key), document) in ops.iter().zip(&keys).zip(documents) {
        let got = document.map_or(Got::Absent, Got::Document);
        items.push(|out| put_item(out, &op.collection, key, got, None, &Query::default()));
    }
    let mut response = json(StatusCode::OK, items.finish(None));
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

fn key(map: &ClusterMap, op: &TransactionOp) -> Result<wire::DocumentKey, Refusal> {
    let writes = op.put.is_some()
        || op.patch.is_some()
        || op.add.is_some()
        || op.update.is_some()
        || op.delete
        || op.check;
    let bounds = !op.at_least.is_empty() || !op.at_most.is_empty();
    if !op.get || writes || bounds || op.if_match.is_some() || op.if_absent || op.ttl.is_some() {
        let detail = "\"get\" takes no precondition or TTL and cannot be mixed with other operations; to read while writing, use \"check\" with \"return\"";
        return Err(Refusal::new(ProblemType::BadRequest, detail));
    }
    let (info, id) = (collection(map, &op.collection)?, op.id.clone().unwrap_or_default());
    check_item(&info, &id, op.sort.as_deref())?;
    Ok(wire::DocumentKey { collection: info.id, id, sort: op.sort.clone() })
}
