//! What calls answer when they do not do what was asked.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::error;
use utoipa::{IntoResponses, ToResponse};

/// An error (RFC 9457). `type` identifies it, and `outcome` says whether a write took effect. If present, `field` names the
/// invalid input and `limit` the exceeded limit. Batches have at most 100 items, transactions 1,000.
/// A 503 can be retried, and is also the response to a body that misses the deadline.
#[derive(ToResponse)]
#[response(content_type = "application/problem+json")]
pub struct Problem(error::ProblemMembers);

/// Of every call.
#[derive(IntoResponses)]
pub enum CallProblems {
    #[response(status = 400)]
    Malformed(#[ref_response] Problem),
    #[response(status = 401)]
    Unauthorized(#[ref_response] Problem),
    #[response(status = 403)]
    Forbidden(#[ref_response] Problem),
    #[response(status = 414)]
    TargetTooLong(#[ref_response] Problem),
    #[response(status = 431)]
    HeadTooLarge(#[ref_response] Problem),
    #[response(status = 429)]
    TooManyRequests(#[ref_response] Problem),
    #[response(status = 500)]
    Internal(#[ref_response] Problem),
    #[response(status = 503)]
    Unavailable(#[ref_response] Problem),
    #[response(status = 504)]
    DeadlineExceeded(#[ref_response] Problem),
}

/// Of every call with a body, besides those of every call.
#[derive(IntoResponses)]
pub enum BodyProblems {
    #[response(status = 413)]
    TooLarge(#[ref_response] Problem),
    #[response(status = 415)]
    UnsupportedMediaType(#[ref_response] Problem),
}

/// Of every read, likewise.
#[derive(IntoResponses)]
pub enum ReadProblems {
    #[response(status = 404)]
    NotFound(#[ref_response] Problem),
}

/// Of every write, likewise.
#[derive(IntoResponses)]
pub enum WriteProblems {
    #[response(status = 404)]
    NotFound(#[ref_response] Problem),
    #[response(status = 409)]
    Conflict(#[ref_response] Problem),
    #[response(status = 422)]
    KeyReused(#[ref_response] Problem),
    #[response(status = 507)]
    QuotaExceeded(#[ref_response] Problem),
}

/// Of writes of one document, which may be conditional.
#[derive(IntoResponses)]
pub enum ConditionProblems {
    #[response(status = 412)]
    Failed(#[ref_response] Problem),
    #[response(status = 428)]
    Required(#[ref_response] Problem),
}
