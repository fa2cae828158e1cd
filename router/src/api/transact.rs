//! Transactions: `/v1:transact` over any documents, and `/v1/partitions/{id}:transact` over those of one id.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use borough_proto::document::{etag, flags, inspect};
use borough_proto::error::ProblemType;
use borough_proto::http_api::{AddRequest, BatchItem, BatchReply, TransactionOp};
use borough_proto::idempotency::position_of;
use borough_proto::limits::{BATCH_BYTES_MAX, ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::wire::{self, OpStatus, op::Action};
use borough_proto::{ClusterMap, add};
use http::StatusCode;

use super::batch_get::check_count;
use super::batch_write::{precondition, raw_bytes, ttl};
use super::call::{Call, check_sort, collection, require_precondition, shard_of};
use super::settle::{Named, settle_write};
use super::snapshot;
use crate::auth::Right;
use crate::http::answer::json_value;
use crate::http::json::{Object, TransactBody, parse};
use crate::http::path::check_key;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// What is kept of an operation to report its result.
#[derive(Clone)]
struct Sent {
    collection: String,
    id: String,
    sort: Option<String>,
    added: Vec<wire::AddField>,
}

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
    let requested = operations(&body, partition)?;
    authorize(call, &requested)?;
    let map = map_with_collections(call, &requested).await?;
    if requested.iter().any(|op| op.get) {
        return Box::pin(snapshot::read(call, &map, &requested)).await;
    }
    let (mut ops, mut sent) = (Vec::new(), Vec::new());
    for (position, mut op) in requested.into_iter().enumerate() {
        let (collection, id) = (op.collection.clone(), op.id.take().unwrap_or_default());
        let op = plan(&map, &id, op).map_err(|refusal| refusal.within_op(position))?;
        sent.push(Sent { collection, id, sort: op.sort.clone(), added: add::fields(&op) });
        ops.push(op);
    }
    let (name, id) = sent.first().map_or(("", ""), |first| (&first.collection, &first.id));
    let parts: &[&[u8]] = &[b"transact", id.as_bytes(), &body];
    if partition.is_none() {
        call.claim(&*collection(&map, name)?, parts, None).await?;
    }
    let idempotency = call.idempotency(partition.map_or(0, |id| position_of(&[id])), parts)?;
    // Its documents have been copied, and the write may take long.
    drop(body);
    let unit = wire::Unit { ops, idempotency, ..Default::default() };
    let mut answer = call.app.forwarder.write(shard_of(&map, id)?, vec![unit], call.deadline).await?;
    let mut trace = call.trace();
    trace.note_write(&answer);
    let replies = answer.body.units.pop().unwrap_or_default().ops;
    let mut settled = conclude(&call.app.forwarder.watch().map(), &sent, &replies);
    trace.write(match &mut settled {
        Ok(response) => response.headers_mut(),
        Err(refusal) => refusal.headers_mut(),
    });
    settled
}

/// The request's operations, each with a valid `id`.
fn operations(body: &[u8], partition: Option<&str>) -> Result<Vec<TransactionOp>, Refusal> {
    let request: TransactBody = parse(body)?;
    check_count("ops", request.ops.len())?;
    let mut ops: Vec<_> = request.ops.into_iter().map(|Object(op)| op).collect();
    for (position, op) in ops.iter_mut().enumerate() {
        let malformed =
            |detail| Err(Refusal::new(ProblemType::MalformedJson, detail).field("id").within_op(position));
        match (partition, &op.id) {
            (Some(id), None) => op.id = Some(id.to_owned()),
            (None, Some(id)) => {
                check_key(id, "id", ID_BYTES_MAX).map_err(|refusal| refusal.within_op(position))?
            }
            (Some(_), Some(_)) => {
                return malformed("the path names the id; use /v1:transact for several ids");
            }
            (None, None) => return malformed("missing field `id`"),
        }
    }
    if partition.is_none()
        && let Some((position, earlier)) = TransactionOp::repeated(&ops)
    {
        let detail = format!("ops[{earlier}] names the same document; the limit is 1 operation per document");
        return Err(Refusal::new(ProblemType::BadRequest, detail).limit(1).within_op(position));
    }
    Ok(ops)
}

fn authorize(call: &Call<'_>, ops: &[TransactionOp]) -> Result<(), Refusal> {
    for (position, op) in ops.iter().enumerate() {
        let right = if op.get { Right::Read } else { Right::Write };
        let allowed = call.may_access(right, &op.collection, op.id.as_deref().unwrap_or_default());
        allowed.map_err(|refusal| refusal.detail(&format!("ops[{position}]")).op(position))?;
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

fn conclude(map: &Arc<ClusterMap>, sent: &[Sent], replies: &[wire::OpReply]) -> Result<Response, Refusal> {
    let has_cause = replies.iter().any(|reply| !reply.succeeded() && reply.status() != OpStatus::Aborted);
    let mut items = Vec::with_capacity(replies.len());
    for (position, (reply, Sent { collection, id, sort, added })) in replies.iter().zip(sent).enumerate() {
        if has_cause && reply.status() == OpStatus::Aborted {
            continue;
        }
        let named = Named { collection, id, sort: sort.as_deref(), create: false };
        let status = settle_write(|| Arc::clone(map), reply, named, added).map_err(|refusal| {
            let action = if added.is_empty() { "patch" } else { "add" };
            let refusal = match reply.status() {
                // A document that is missing fails the transaction as a precondition does.
                OpStatus::NotFound => Refusal::new(
                    ProblemType::PreconditionFailed,
                    format!("there is no document {}", named.name()),
                ),
                OpStatus::InvalidMerge => refusal.within(&format!("ops[{position}].{action}")),
                _ => refusal,
            };
            refusal.detail(&format!("nothing was applied because of ops[{position}]")).op(position)
        })?;
        let etag = (status != 204 && reply.version != 0).then(|| etag(reply.version));
        items.push(BatchItem {
            id: id.clone(),
            sort: sort.clone(),
            status,
            etag,
            document: None,
            problem: None,
        });
    }
    Ok(json_value(StatusCode::OK, &BatchReply { items }))
}

fn plan(map: &ClusterMap, id: &str, op: TransactionOp) -> Result<wire::Op, Refusal> {
    let info = collection(map, &op.collection)?;
    check_sort(&info, op.sort.as_deref())?;
    if let Some(sort) = &op.sort {
        check_key(sort, "sort", SORT_BYTES_MAX)?;
    }
    let bad = |detail: &str, field: &str| Refusal::new(ProblemType::BadRequest, detail).field(field);
    let precondition = precondition(op.if_match.as_deref(), op.if_absent)?;
    let mut ttl_ms = ttl(op.ttl.as_deref())?;
    let counts = op.add.is_some() || !op.at_least.is_empty() || !op.at_most.is_empty();
    let counters = counts
        .then(|| add::from_request(&AddRequest::new(op.add.unwrap_or_default(), op.at_least, op.at_most)));
    let (action, keeps) = match (op.put, op.patch, counters.transpose()?, op.delete, op.check) {
        (Some(put), None, None, false, false) => {
            let document = raw_bytes(put);
            let inspected =
                inspect(&document).and_then(|inspected| flags(&inspected, id, op.sort.as_deref()));
            let flags = inspected.map_err(|error| Refusal::from(error).within("put"))?;
            ttl_ms = ttl_ms.or(info.default_ttl_ms);
            (Action::Put(wire::Put { document, flags }), true)
        }
        (None, Some(patch), None, false, false) => {
            let patch = raw_bytes(patch);
            inspect(&patch).map_err(|error| Refusal::from(error).within("patch"))?;
            (Action::Merge(wire::Merge { patch }), true)
        }
        (None, None, Some(counters), false, false) => (Action::Add(counters), true),
        (None, None, None, true, false) => (Action::Delete(wire::Delete {}), false),
        (None, None, None, false, true) if precondition.is_none() => {
            return Err(bad("\"check\" needs \"ifMatch\" or \"ifAbsent\"", "check"));
        }
        (None, None, None, false, true) => (Action::Check(wire::Check::default()), false),
        _ => {
            let detail =
                "exactly one of \"put\", \"patch\", \"add\", \"delete\", \"check\" and \"get\" must be set";
            return Err(Refusal::new(ProblemType::BadRequest, detail));
        }
    };
    if ttl_ms.is_some() && !keeps {
        return Err(bad("only \"put\", \"patch\" and \"add\" take a \"ttl\"", "ttl"));
    }
    require_precondition(&info, precondition.is_some(), "ifMatch")?;
    Ok(wire::Op {
        collection: info.id,
        id: id.to_owned(),
        sort: op.sort,
        action: Some(action),
        precondition,
        ttl_ms,
        expires_ms: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(status: OpStatus) -> wire::OpReply {
        wire::OpReply { status: status.into(), version: 5, ..Default::default() }
    }

    fn names(count: usize) -> Vec<Sent> {
        vec![
            Sent { collection: "users".to_owned(), id: "a".to_owned(), sort: None, added: Vec::new() };
            count
        ]
    }

    #[test]
    fn the_operation_that_failed_is_named_not_those_it_aborted() {
        for (status, code) in [
            (OpStatus::PreconditionFailed, 412),
            (OpStatus::Exists, 412),
            (OpStatus::NotFound, 412),
            (OpStatus::KeyReused, 422),
            (OpStatus::InvalidMerge, 400),
        ] {
            let replies = [reply(OpStatus::Aborted), reply(status), reply(OpStatus::Aborted)];
            let problem = conclude(&Arc::default(), &names(3), &replies).unwrap_err().into_problem();
            assert_eq!((problem.status, problem.op), (code, Some(1)), "{status:?}");
        }
        assert_eq!(conclude(&Arc::default(), &names(1), &[reply(OpStatus::Deleted)]).unwrap().status(), 200);
        let item =
            [Sent { collection: "posts".to_owned(), sort: Some("s".to_owned()), ..names(1).remove(0) }];
        let problem =
            conclude(&Arc::default(), &item, &[reply(OpStatus::NotFound)]).unwrap_err().into_problem();
        assert!(problem.detail.starts_with("there is no document posts/a/s;"), "{}", problem.detail);
    }

    #[test]
    fn an_operation_does_exactly_one_thing() {
        let users = wire::CollectionInfo { id: 1, name: "users".to_owned(), ..Default::default() };
        let map = ClusterMap::try_from(wire::ClusterMap { collections: vec![users], ..Default::default() })
            .unwrap();
        let op = |json: &str| plan(&map, "a", serde_json::from_str(json).unwrap());
        assert!(op(r#"{"collection":"users","delete":true}"#).is_ok());
        assert!(op(r#"{"collection":"users","put":{},"ttl":"5s"}"#).is_ok());
        for json in [
            r#"{"collection":"users"}"#,
            r#"{"collection":"users","delete":true,"check":true}"#,
            r#"{"collection":"users","put":{},"patch":{}}"#,
            r#"{"collection":"users","check":true}"#,
            r#"{"collection":"users","delete":true,"ttl":"5s"}"#,
            r#"{"collection":"users","put":{"id":"b"}}"#,
            r#"{"collection":"users","put":{},"sort":"s"}"#,
            r#"{"collection":"users","put":{},"ifMatch":"5"}"#,
            r#"{"collection":"users","put":{},"ifMatch":"\"5\"","ifAbsent":true}"#,
        ] {
            assert_eq!(op(json).unwrap_err().status(), 400, "{json}");
        }
        assert_eq!(op(r#"{"collection":"posts","put":{}}"#).unwrap_err().status(), 404);
    }
}
