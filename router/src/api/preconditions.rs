//! `If-Match` and `If-None-Match` on collections, and on resources without an `ETag`: lists, status pages and POST targets.
//!
//! A precondition is evaluated or rejected, never ignored (RFC 9110 §13.2.1). No entity tag matches a resource without
//! one, and `*` tests whether it exists.
//!
//! The router checks these preconditions, so a check is not atomic across routers. Checking them in the
//! catalog would make the replicas of old and new releases apply an entry differently (I5).

use axum::response::Response;
use borough_proto::rest::error::ProblemType;
use http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};

use crate::http::headers::{Conditions, Tags};
use crate::http::refusal::Refusal;

/// Rejects `If-Match` on a POST, whose target has no version.
///
/// # Errors
/// 400 naming the header.
pub fn check_post(headers: &HeaderMap) -> Result<(), Refusal> {
    if headers.contains_key(IF_MATCH) {
        let detail =
            "POST does not support If-Match; to change a document conditionally, use PUT, PATCH or DELETE";
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("if-match"));
    }
    Ok(())
}

/// Rejects both headers on `:batchWrite` and `:transact`, which take their preconditions in the body.
///
/// # Errors
/// 400 naming the header.
pub fn check_batch(headers: &HeaderMap) -> Result<(), Refusal> {
    for (header, field) in [(IF_MATCH, "ifMatch"), (IF_NONE_MATCH, "ifAbsent")] {
        if headers.contains_key(&header) {
            let detail = format!(
                "the {header} header is not supported here; set {field:?} on each operation in the body"
            );
            return Err(Refusal::new(ProblemType::BadRequest, detail).field(header.as_str()));
        }
    }
    Ok(())
}

/// Evaluates the preconditions of a change to a collection, which has a `version` if it exists.
///
/// The router evaluates them before it asks the catalog for the change, so two requests that race through
/// different routers can both pass.
///
/// # Errors
/// 412 naming the header.
pub fn check_collection(conditions: &Conditions, name: &str, version: Option<u64>) -> Result<(), Refusal> {
    let (header, state) = match version {
        None if conditions.if_match.is_some() => ("if-match", "does not exist"),
        Some(version) if conditions.read_fails(version) => ("if-match", "has changed since it was read"),
        Some(version) if conditions.not_modified(version) => ("if-none-match", "already exists"),
        None | Some(_) => return Ok(()),
    };
    Err(Refusal::new(ProblemType::PreconditionFailed, format!("collection {name:?} {state}")).field(header))
}

/// Evaluates the preconditions of a change to something that must exist, such as a token.
///
/// # Errors
/// 412 naming the header.
pub fn check_unversioned(headers: &HeaderMap) -> Result<(), Refusal> {
    match Conditions::read(headers)? {
        Conditions { if_match: Some(Tags::List(_)), .. } => Err(no_etag()),
        Conditions { if_none_match: Some(Tags::Any), .. } => {
            let detail = "this request needs its resource to exist, so `If-None-Match: *` cannot hold";
            Err(Refusal::new(ProblemType::PreconditionFailed, detail).field("if-none-match"))
        }
        _ => Ok(()),
    }
}

/// Marks a response that has a document but no `ETag` header. Its handler has evaluated the preconditions.
#[derive(Debug, Clone, Copy)]
pub struct Evaluated;

/// Evaluates the preconditions of a successful GET or HEAD, unless it returned a document.
///
/// # Errors
/// 412 naming the header.
pub fn check_read(headers: &HeaderMap, response: &mut Response) -> Result<(), Refusal> {
    if response.headers().contains_key(ETAG) || response.extensions().get::<Evaluated>().is_some() {
        return Ok(());
    }
    if headers.get(IF_MATCH).is_some_and(|tags| tags != "*") {
        return Err(no_etag());
    }
    if headers.get(IF_NONE_MATCH).is_some_and(|tags| tags == "*") {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = axum::body::Body::empty();
        response.headers_mut().remove(CONTENT_TYPE);
    }
    Ok(())
}

fn no_etag() -> Refusal {
    let detail = "this resource has no ETag, so only `If-Match: *` can match it";
    Refusal::new(ProblemType::PreconditionFailed, detail).field("if-match")
}
