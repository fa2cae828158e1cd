//! `GET` and `HEAD` of one document.

use axum::response::Response;
use borough_proto::data::document::present;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::headers::REFRESH;
use borough_proto::wire::{self, CollectionInfo};
use borough_query::writes::write::status::Named;
use http::{HeaderValue, StatusCode};

use super::{expand, refresh};
use crate::api::call::{Call, shard_of};
use crate::api::query::list::OF_PARTITION;
use crate::http::answer::{empty, json, put_cache_status, put_etag, put_expires};
use crate::http::headers::Conditions;
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

const PARAMS: &[Param] = &[Param::View, Param::RefreshAhead, Param::Expand];

/// 200, 304, 404, or 412 when `If-Match` fails. No JSON is parsed on the way.
///
/// # Errors
/// A [`Refusal`], with the shard and node that found it when one was asked.
pub async fn get(
    call: &Call<'_>,
    info: &CollectionInfo,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), PARAMS);
    let query =
        query.map_err(|refusal| if sort.is_none() { no_partition(info, refusal) } else { refusal })?;
    if query.expand.is_some() {
        return Box::pin(expand::get(call, info, id, sort)).await;
    }
    let conditions = Conditions::read(&call.head.headers)?;
    let shard = shard_of(&*call.map().await?, id)?;
    let key = wire::DocumentKey { collection: info.id, id: id.to_owned(), sort: sort.map(str::to_owned) };
    let freshness = call.freshness(shard);
    let hot = if freshness.is_none() { call.app.shared_reads.count(&key, call.arrived) } else { None };
    let read = |key| {
        call.app.forwarder.read(
            shard,
            wire::Read { keys: vec![key], freshness, ..Default::default() },
            call.deadline,
        )
    };
    let mut answer = match hot {
        Some(hot) => Box::pin(hot.read(call.deadline, || read(key.clone()))).await?,
        None => read(key).await?,
    };
    let mut trace = call.trace();
    trace.note(&answer);
    let item = answer.body.items.pop().unwrap_or_default();
    let named = Named::new(&info.name, id, sort);
    let due = query.refresh_ahead_ms.and_then(|ms| refresh::due(info.id, item.document.as_ref()?, ms));
    let mut shown = show(item.document, &query, &conditions, named);
    if let (Some(fingerprint), Ok(response)) = (due, &mut shown)
        && Box::pin(refresh::claim(call, &answer, fingerprint)).await
    {
        response.headers_mut().insert(REFRESH, HeaderValue::from_static("1"));
    }
    let headers = match &mut shown {
        Ok(response) => response.headers_mut(),
        Err(refusal) => refusal.headers_mut(),
    };
    trace.write(headers);
    put_cache_status(headers, item.cache_hit);
    shown
}

/// Says why a parameter is not known that would list the id's partition, were the collection sorted.
fn no_partition(info: &CollectionInfo, refusal: Refusal) -> Refusal {
    let mut of_lists = OF_PARTITION.iter().filter(|param| !PARAMS.contains(param)).map(|param| param.name());
    match of_lists.find(|name| refusal.is_of(name)) {
        Some(name) => {
            let detail = format!(
                "collection {:?} is not sorted: {name:?} applies only to partitions of sorted collections",
                info.name
            );
            Refusal::new(ProblemType::BadParameter, detail).field(name)
        }
        None => refusal,
    }
}

/// The 412 for a failed `If-Match`, with the current `ETag`.
pub(super) fn mismatch(version: u64) -> Refusal {
    let mut refusal =
        Refusal::new(ProblemType::PreconditionFailed, "If-Match does not match the current ETag");
    put_etag(refusal.headers_mut(), version);
    refusal
}

fn show(
    document: Option<wire::Document>,
    query: &Query,
    conditions: &Conditions,
    named: Named<'_>,
) -> Result<Response, Refusal> {
    // A 404 takes precedence over preconditions (RFC 9110 §13.2.1).
    let Some(document) = document else { return Err(named.not_found().into()) };
    if conditions.read_fails(document.version) {
        return Err(mismatch(document.version));
    }
    let mut response = if conditions.not_modified(document.version) {
        empty(StatusCode::NOT_MODIFIED)
    } else if query.stored {
        json(StatusCode::OK, document.body)
    } else {
        json(StatusCode::OK, present(named.id, named.sort, document.flags, &document.body))
    };
    put_etag(response.headers_mut(), document.version);
    put_expires(response.headers_mut(), document.expires_ms);
    Ok(response)
}
