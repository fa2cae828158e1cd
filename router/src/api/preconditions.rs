//! `If-Match` and `If-None-Match` on definitions, and on resources without an `ETag`: lists, status pages and POST targets.
//!
//! A precondition is evaluated or rejected, never ignored (RFC 9110 §13.2.1). No entity tag matches a resource without
//! one, and `*` tests whether it exists.

use axum::response::Response;
use borough_proto::rest::error::ProblemType;
use http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::http::answer::{empty, json_value, put_etag};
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

/// Rejects both headers on a write of many documents, which the message calls `label`.
///
/// # Errors
/// 400 naming the header.
pub fn check_unconditional(headers: &HeaderMap, label: &str) -> Result<(), Refusal> {
    if let Some(header) = [IF_MATCH, IF_NONE_MATCH].into_iter().find(|name| headers.contains_key(name)) {
        let detail = format!("{label} does not support the {header} header");
        return Err(Refusal::new(ProblemType::BadRequest, detail).field(header.as_str()));
    }
    Ok(())
}

/// The version of a collection, index or reference. The upper half is its `id`, which no later one of its name has. The
/// console relies on that.
pub fn version_of(id: u32, shown: &impl Serialize) -> u64 {
    (u64::from(id) << 32) | (xxh3_64(&serde_json::to_vec(shown).unwrap_or_default()) >> 32)
}

/// The response to a read of the definition that messages call `label`.
///
/// # Errors
/// 400 or 412 naming the header.
pub fn show_definition(
    headers: &HeaderMap,
    label: &str,
    id: u32,
    shown: &impl Serialize,
) -> Result<Response, Refusal> {
    let (mut conditions, version) = (Conditions::read(headers)?, version_of(id, shown));
    let mut response = if conditions.not_modified(version) {
        empty(StatusCode::NOT_MODIFIED)
    } else {
        json_value(StatusCode::OK, shown)
    };
    conditions.if_none_match = None;
    check_definition(&conditions, label, Some(version))?;
    put_etag(response.headers_mut(), version);
    Ok(response)
}

/// Evaluates the preconditions of a change to a definition, which has a `version` if it exists.
///
/// # Errors
/// 412 naming the header.
pub fn check_definition(conditions: &Conditions, label: &str, version: Option<u64>) -> Result<(), Refusal> {
    let (header, state) = match version {
        None if conditions.if_match.is_some() => ("if-match", "does not exist"),
        Some(version) if conditions.read_fails(version) => ("if-match", "has changed since it was read"),
        Some(version) if conditions.not_modified(version) => ("if-none-match", "already exists"),
        None | Some(_) => return Ok(()),
    };
    Err(Refusal::new(ProblemType::PreconditionFailed, format!("{label} {state}")).field(header))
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
