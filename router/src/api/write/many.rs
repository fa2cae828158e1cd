//! `:updateMany` and `:deleteMany`, in a collection or in one partition.
//!
//! The rights for the path cover every document that a step can name, so they are checked once for each request.

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::Why;
use borough_net::load::costly::check_request;
use borough_proto::limits::BATCH_BYTES_MAX;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::WriteManyRequest;
use borough_query::writes::write::many::WriteMany;
use http::StatusCode;

use super::{cascades, own_id, traced};
use crate::api::call::Call;
use crate::api::preconditions::check_unconditional;
use crate::api::query::{Planner, advice, reader};
use crate::auth::Right;
use crate::http::answer::json_value;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// 200 with the number of documents that this request has changed, and the steps that are left.
///
/// # Errors
/// A [`Refusal`] with the outcome of this request.
pub async fn write_many(
    call: &Call<'_>,
    body: &mut Body,
    collection: &str,
    partition: Option<&str>,
    deletes: bool,
) -> Result<Response, Refusal> {
    call.may_access_all(Right::Read, collection, partition)?;
    let info = call.collection(collection).await?;
    Query::parse(call.head.uri.query(), &[])
        .map_err(|refusal| refusal.detail("put the filter and the options in the JSON body"))?;
    check_unconditional(&call.head.headers, "a write by filter")?;
    let text = call.body(body, BATCH_BYTES_MAX, &["application/json"]).await?;
    let request: Box<WriteManyRequest> = call.parse(&text).await?;
    if deletes != request.update.is_none() {
        let detail = if deletes { ":deleteMany takes no \"update\"" } else { "missing field `update`" };
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("update"));
    }
    // A request with a key may be repeated, and only a step can be.
    let goes_on = call.key()?.is_none() && request.step.is_none();
    let map = call.map().await?;
    let check = || -> Result<_, Refusal> {
        let (mut write, step) = WriteMany::new(&map, info, partition, *request, rand::random)?;
        own_id::authorize(call.caller, &map, &write.template.ops, |refusal, _| refusal)?;
        cascades::authorize(call, &map, &mut write.template, |refusal, _| refusal)?;
        Ok(Box::new((write, step)))
    };
    let (write, step) = *check_request(text.len(), call.deadline, check).await??;
    let cursor = step.cursor().cloned();
    let plan = || match &cursor {
        Some(cursor) => write.plan(&call.app.forwarder.watch().map(), cursor).map(drop),
        None => Ok(()),
    };
    let planner = Planner { call, info: &write.info, plan };
    if step.batches.is_empty() {
        planner.plan().await?;
    }
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let caller = call.caller.token().unwrap_or(0);
    let result = match Box::pin(reader.write_many(&write, step, caller, goes_on)).await {
        Ok(reply) => reply.map(|reply| json_value(StatusCode::OK, &reply)).map_err(Refusal::from),
        Err(error) if error.why == Why::UnknownCollection && error.outcome == Outcome::NotApplied => {
            Err(planner.explain(error))
        }
        Err(error) => Err(error.into()),
    };
    // Its time is mostly that of the writes, so only a scan counts.
    if reader.context.rows_read > 0
        && let Some((shape, selection)) = write.shape(&map).filter(|(shape, _)| shape.scanned)
    {
        Box::pin(advice::record(call, shape, &selection, reader.context.rows_read)).await;
    }
    traced(&reader.context.trace, result)
}
