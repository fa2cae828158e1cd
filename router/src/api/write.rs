//! `POST`, `PUT`, `PATCH` and `DELETE` of one document.

pub mod batch_write;
mod cascades;
pub mod delete_all;
mod exact_expiry;
pub mod many;
mod own_id;
pub mod transact;

use axum::body::Body;
use axum::response::Response;
use borough_proto::data::document::present;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::http_api::UpdateRequest;
use borough_proto::rest::http_api::headers::{BODY, MERGE_PATCH, PREFERENCE_APPLIED, RETURN_MINIMAL};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, CollectionInfo};
use borough_query::writes::add;
use borough_query::writes::update::check_conditions;
use borough_query::writes::write::create::{self, Create};
use borough_query::writes::write::status::{Named, is_body_dropped};
use borough_query::writes::write::{Change, Write, check_ttls, omit_documents, require_precondition};
use bytes::Bytes;
use http::header::{CONTENT_LOCATION, HeaderValue, LOCATION};
use http::{Method, StatusCode};
use uuid::Uuid;

use super::call::{Call, shard_of};
use crate::auth::Right;
use crate::http::answer::{Trace, empty, json, put_etag, put_expires};
use crate::http::headers::{Conditions, prefers_minimal};
use crate::http::path::document_path;
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

const JSON: &[&str] = &["application/json"];
const MERGE: &[&str] = &[MERGE_PATCH, "application/json"];

/// `PUT`, `PATCH`, `DELETE` or `POST :add` of a document that the path names.
///
/// # Errors
/// A [`Refusal`] with the write's outcome.
pub async fn change(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    let method = &call.head.method;
    let params: &[Param] = if *method == Method::DELETE { &[] } else { &[Param::Ttl] };
    let query = Query::parse(call.head.uri.query(), params)?;
    let conditions = Conditions::read(&call.head.headers)?;
    require_precondition(info, !conditions.is_empty(), "if-match")?;
    let change = if *method == Method::PUT {
        Change::Put(call.body(body, DOCUMENT_BYTES_MAX, JSON).await?)
    } else if *method == Method::PATCH {
        Change::Patch(call.body(body, DOCUMENT_BYTES_MAX, MERGE).await?)
    } else if *method == Method::POST {
        let text = call.body(body, DOCUMENT_BYTES_MAX, JSON).await?;
        Change::Add(call.parse(&text).await?, text)
    } else {
        Change::Delete
    };
    let mut write = Write::new(id.to_owned(), sort.map(str::to_owned), change)?;
    (write.precondition, write.ttl_ms) = (conditions.precondition(), query.ttl_ms);
    let unit = write.into_unit(info, call.key()?.as_ref())?;
    run(call, unit, Named::new(&info.name, id, sort)).await
}

/// `POST :update`.
///
/// # Errors
/// A [`Refusal`] with the write's outcome.
pub async fn update(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::Ttl])?;
    let conditions = Conditions::read(&call.head.headers)?;
    require_precondition(info, !conditions.is_empty(), "if-match")?;
    let text = call.body(body, DOCUMENT_BYTES_MAX, JSON).await?;
    let request: Box<UpdateRequest> = call.parse(&text).await?;
    if request.condition.is_some() {
        call.may_access(Right::Read, &info.name, id).map_err(|refusal| refusal.field("if"))?;
    }
    let mut write = Write::new(id.to_owned(), sort.map(str::to_owned), Change::Update(request, text))?;
    (write.precondition, write.ttl_ms) = (conditions.precondition(), query.ttl_ms);
    let unit = write.into_unit(info, call.key()?.as_ref())?;
    check_conditions(&*call.map().await?, &unit.ops)?;
    run(call, unit, Named::new(&info.name, id, sort)).await
}

/// `POST` to a collection: the id is in the body, or made.
///
/// # Errors
/// A [`Refusal`] with the write's outcome.
pub async fn create(call: &Call<'_>, body: &mut Body, info: &CollectionInfo) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::Ttl])?;
    let document = call.body(body, DOCUMENT_BYTES_MAX, JSON).await?;
    let own = call.caller.own_partition(&info.name);
    let create = Create::new(info, &document, own, || Uuid::now_v7().to_string())?;
    let mut id = create.id().to_owned();
    call.may_access(Right::Write, &info.name, &id)?;
    let planned = call.key().and_then(|key| Ok((create.unit(query.ttl_ms, key.as_ref())?, key)));
    let ((mut unit, claim), key) = planned.map_err(|refusal| call.app.concerning(&id, refusal))?;
    if let Some((id, unit)) = create.with_claim(&*call.map().await?, &unit, key.as_ref()) {
        call.may_access(Right::Write, &info.name, &id)?;
        let mut named = Named::new(&info.name, &id, None);
        named.create = true;
        let sent = send(call, unit, &named).await?;
        if !create::must_claim(&sent.reply) {
            return respond(call, sent, named);
        }
    }
    if let Some(note) = call.claim(info.id, claim).await? {
        id = create::resume(&mut unit, note)?;
        call.may_access(Right::Write, &info.name, &id)?;
    }
    let sort = unit.ops.first().and_then(|op| op.sort.clone());
    let mut named = Named::new(&info.name, &id, sort.as_deref());
    named.create = true;
    run(call, unit, named).await
}

async fn run(call: &Call<'_>, unit: wire::Unit, named: Named<'_>) -> Result<Response, Refusal> {
    let sent = send(call, unit, &named).await?;
    respond(call, sent, named)
}

/// A shard's reply, and what the response needs of the request.
struct Sent {
    reply: wire::OpReply,
    trace: Trace,
    put: Option<wire::Put>,
    /// Whether the response has the document.
    shows: bool,
    added: Vec<wire::AddField>,
}

async fn send(call: &Call<'_>, mut unit: wire::Unit, named: &Named<'_>) -> Result<Sent, Refusal> {
    let put = match unit.ops.first().and_then(|op| op.action.as_ref()) {
        Some(Action::Put(put)) => Some(put.clone()),
        _ => None,
    };
    // Where no path can name a new document, only the body tells its key.
    let is_minimal = prefers_minimal(&call.head.headers)
        && (!named.create || document_path(named.collection, named.id, named.sort).is_some());
    // The merged document shows what was there before: not to a caller who may only write.
    let shows = (put.is_some() || call.caller.can_read(named.collection, named.id)) && !is_minimal;
    let shard = {
        let map = call.map().await?;
        check_ttls(&map, &unit.ops)?;
        own_id::authorize(call.caller, &map, &unit.ops, |refusal, _| refusal)?;
        cascades::authorize(call, &map, &mut unit, |refusal, _| refusal)?;
        if !shows {
            omit_documents(&map, &mut unit);
        }
        shard_of(&map, named.id)?
    };
    let added = unit.ops.first().map(add::fields).unwrap_or_default();
    let mut answer = call.app.forwarder.write(shard, vec![unit], call.deadline).await?;
    let mut trace = call.trace();
    trace.note_write(&answer);
    let reply = answer.body.units.pop().and_then(|mut unit| unit.ops.pop()).unwrap_or_default();
    Ok(Sent { reply, trace, put, shows, added })
}

fn respond(call: &Call<'_>, sent: Sent, named: Named<'_>) -> Result<Response, Refusal> {
    let Sent { reply, trace, put, shows, added } = sent;
    let mut named = named;
    named.added = &added;
    let status = named.status(&reply, call.app.forwarder.watch().topology().map());
    let result = status.map_err(Refusal::from).map(|status| {
        let dropped = shows && put.is_none() && is_body_dropped(&reply);
        let document = match put {
            _ if status == 204 || !shows || dropped => None,
            Some(put) => Some(present(named.id, named.sort, put.flags, &put.document)),
            None => Some(present(named.id, named.sort, reply.flags, &reply.document)),
        };
        let mut response = done(status, document, &reply, named);
        if dropped {
            response.headers_mut().insert(BODY, HeaderValue::from_static("dropped"));
        } else if !shows && prefers_minimal(&call.head.headers) {
            response.headers_mut().insert(PREFERENCE_APPLIED, HeaderValue::from_static(RETURN_MINIMAL));
        }
        response
    });
    traced(&trace, result)
}

fn traced(trace: &Trace, mut result: Result<Response, Refusal>) -> Result<Response, Refusal> {
    trace.write(match &mut result {
        Ok(response) => response.headers_mut(),
        Err(refusal) => refusal.headers_mut(),
    });
    result
}

fn done(status: u16, document: Option<Bytes>, reply: &wire::OpReply, named: Named<'_>) -> Response {
    let has_document = document.is_some();
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::OK);
    let mut response = match document {
        None if status == StatusCode::NO_CONTENT => return empty(status),
        None => empty(status),
        Some(document) => json(status, document),
    };
    let headers = response.headers_mut();
    put_etag(headers, reply.version);
    put_expires(headers, reply.expires_ms);
    if (has_document || named.create)
        && let Some(path) = document_path(named.collection, named.id, named.sort)
        && let Ok(path) = HeaderValue::try_from(path)
    {
        if named.create {
            headers.insert(LOCATION, path.clone());
        }
        if has_document {
            // Says that the ETag belongs to the response body, which may have gained an `id` (RFC 9110 §8.7).
            headers.insert(CONTENT_LOCATION, path);
        }
    }
    response
}
