//! The deletions that take several requests: `:deleteAll` for the documents of one id, and `:deleteInSteps` for one
//! document and its cascade.

use axum::body::Body;
use axum::response::Response;
use borough_proto::rest::http_api::{DeleteAllRequest, DeleteInStepsRequest};
use borough_query::writes::write::delete_all::{self, Scope};
use borough_query::writes::write::status::Named;
use borough_query::writes::write::{Change, Write, in_steps, require_precondition};
use http::StatusCode;

use super::{Sent, cascades, send, traced};
use crate::api::call::{Call, check_sort};
use crate::api::preconditions::check_unconditional;
use crate::auth::Right;
use crate::http::answer::json_value;
use crate::http::headers::Conditions;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

const BODY_BYTES_MAX: usize = 4096;

/// 200 with the number of documents deleted, and whether that was all.
///
/// # Errors
/// A [`Refusal`] with the write's outcome.
pub async fn delete_all(
    call: &Call<'_>,
    body: &mut Body,
    collection: Option<&str>,
    id: &str,
) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    check_unconditional(&call.head.headers, ":deleteAll")?;
    let text = call.untyped_body(body, BODY_BYTES_MAX).await?;
    let request: DeleteAllRequest =
        if text.is_empty() { DeleteAllRequest::default() } else { call.parse(&text).await? };
    let mut info = None;
    let everywhere = call.caller.writes_everywhere(id);
    match collection {
        Some(name) => info = Some(call.collection(name).await?),
        // Rights are checked by name, so no collection may be missing from the map.
        None if !everywhere => call.app.catalog.catch_up(call.arrived, call.deadline).await?,
        None => {}
    }
    let map = call.map().await?;
    let scope = match &info {
        Some(info) => Scope::Collection(info),
        None if everywhere => Scope::All,
        None => {
            for info in &map.wire().collections {
                // The usual message would name a collection that the caller may not know of.
                call.may_access(Right::Write, &info.name, id).map_err(|refusal| {
                    refusal.reworded(
                        "deleting an id in every collection needs the right \"write\" on all of them",
                    )
                })?;
            }
            Scope::Known
        }
    };
    let (shard, mut unit) = delete_all::unit(&map, scope, id, call.key()?.as_ref(), request)?;
    cascades::authorize(call, &map, &mut unit, |refusal, _| refusal)?;
    let mut answer = call.app.forwarder.write(shard, vec![unit], call.deadline).await?;
    let mut trace = call.trace();
    trace.note_write(&answer);
    let reply = answer.body.units.pop().and_then(|mut unit| unit.ops.pop()).unwrap_or_default();
    let deletion = delete_all::conclude(&call.app.forwarder.watch().map(), id, &reply);
    traced(&trace, deletion.map(|deletion| json_value(StatusCode::OK, &deletion)).map_err(Refusal::from))
}

/// 200 with what the step has changed, and whether the document is gone.
///
/// # Errors
/// A [`Refusal`] with the step's outcome.
pub async fn delete_in_steps(
    call: &Call<'_>,
    body: &mut Body,
    collection: &str,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    let info = call.collection(collection).await?;
    check_sort(&info, sort)?;
    Query::parse(call.head.uri.query(), &[])?;
    let conditions = Conditions::read(&call.head.headers)?;
    require_precondition(&info, !conditions.is_empty(), "if-match")?;
    let text = call.untyped_body(body, BODY_BYTES_MAX).await?;
    let request = if text.is_empty() { DeleteInStepsRequest::default() } else { call.parse(&text).await? };
    let mut write = Write::new(id.to_owned(), sort.map(str::to_owned), Change::Delete)?;
    write.precondition = conditions.precondition();
    let unit = in_steps::unit(&info, write, call.key()?.as_ref(), request)?;
    let named = Named::new(&info.name, id, sort);
    let Sent { reply, trace, .. } = send(call, unit, &named).await?;
    let step = in_steps::conclude(&call.app.forwarder.watch().map(), named, &reply);
    traced(&trace, step.map(|step| json_value(StatusCode::OK, &step)).map_err(Refusal::from))
}
