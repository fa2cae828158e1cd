//! What the API answers when it does not do what was asked: `application/problem+json`, with the write's outcome (I9).

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::ForwardError;
use borough_proto::data::document::{DocumentError, etag};
use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::rest::http_api::{TtlError, headers as names};
use borough_query::Invalid;
use borough_query::writes::write::status::Refused;
use http::header::{ALLOW, CONTENT_TYPE, ETAG, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

/// When to try again after a refusal that names no time.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(1);
/// A refusal reserves no memory, so it keeps only this many bytes at each end of a long text.
const TEXT_END_BYTES: usize = 4 << 10;

/// A problem and the headers that go with it.
#[derive(Debug)]
pub struct Refusal(Box<Parts>);

#[derive(Debug)]
struct Parts {
    problem: Problem,
    headers: HeaderMap,
}

impl Refusal {
    /// A problem of that kind, outcome not-applied.
    pub fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        Problem::new(kind, detail).into()
    }

    /// Adds a sentence to the detail.
    pub fn detail(mut self, more: &str) -> Self {
        self.0.problem = self.0.problem.and(more);
        self
    }

    /// Replaces the detail.
    pub fn reworded(mut self, detail: &str) -> Self {
        self.0.problem.detail = detail.to_owned();
        self
    }

    /// See [`Problem::naming`].
    pub fn naming(mut self, collection: &str, instead: &str) -> Self {
        self.0.problem = self.0.problem.naming(&[collection], instead);
        self
    }

    /// See [`Problem::conceal`].
    pub fn conceal(mut self, knows: impl Fn(&str) -> bool, reads: impl Fn(&str, &str) -> bool) -> Self {
        self.0.problem.conceal(knows, reads);
        self
    }

    pub fn field(mut self, field: &str) -> Self {
        self.0.problem.field = Some(field.to_owned());
        self
    }

    /// Whether that field is at fault.
    pub fn is_of(&self, field: &str) -> bool {
        self.0.problem.field.as_deref() == Some(field)
    }

    /// Takes the field for a place of what lies at `outer`; what names no field is at fault as a whole.
    pub fn within(mut self, outer: &str) -> Self {
        self.0.problem = self.0.problem.within(outer);
        self
    }

    pub fn limit(mut self, limit: usize) -> Self {
        self.0.problem.limit = u64::try_from(limit).ok();
        self
    }

    /// Position of the operation at fault in a transaction.
    pub fn op(mut self, op: usize) -> Self {
        self.0.problem.op = u32::try_from(op).ok();
        self
    }

    /// Locates the problem inside one operation of a transaction.
    pub fn within_op(mut self, op: usize) -> Self {
        self.0.problem = self.0.problem.within_op(op);
        self
    }

    /// Says whether the cluster did not answer because a node's certificate has expired.
    pub fn certificate_expired(mut self, expired: bool) -> Self {
        self.0.problem.certificate_expired = Some(expired);
        self
    }

    pub fn blames_expired_certificate(&self) -> bool {
        self.0.problem.certificate_expired == Some(true)
    }

    pub fn outcome(mut self, outcome: Outcome) -> Self {
        self.0.problem.outcome = outcome;
        self
    }

    /// Whole seconds, rounded up: a caller that waits this long is not early.
    pub fn retry_after(self, pause: Duration) -> Self {
        let seconds = pause.as_secs() + u64::from(pause.subsec_nanos() > 0);
        self.header(RETRY_AFTER, HeaderValue::from(seconds.max(1)))
    }

    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.insert(name, value);
        self
    }

    /// Headers of the answer, to be added to.
    pub fn headers_mut(&mut self) -> &mut HeaderMap {
        &mut self.0.headers
    }

    /// 405, and what the resource allows instead.
    pub fn method(allowed: &'static str, detail: impl Into<String>) -> Self {
        Self::new(ProblemType::MethodNotAllowed, detail).header(ALLOW, HeaderValue::from_static(allowed))
    }

    pub fn status(&self) -> u16 {
        self.0.problem.status
    }

    pub fn problem(&self) -> &Problem {
        &self.0.problem
    }

    /// The problem alone, for the items of a batch.
    pub fn into_problem(self) -> Problem {
        self.0.problem
    }

    pub fn into_response(self) -> Response {
        let Parts { mut problem, headers } = *self.0;
        problem.field.iter_mut().for_each(shorten);
        shorten(&mut problem.detail);
        // A struct of strings and numbers always serialises.
        let body = serde_json::to_vec(&problem).unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() =
            StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        *response.headers_mut() = headers;
        if matches!(problem.status, 429 | 503) && !response.headers().contains_key(RETRY_AFTER) {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_DEFAULT.as_secs()));
        }
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(names::PROBLEM));
        response
    }
}

/// Cuts the middle out of a text that repeats a long input. The cause is at its start, and the advice at its end.
fn shorten(text: &mut String) {
    if text.len() > 2 * TEXT_END_BYTES {
        let end = text.ceil_char_boundary(text.len() - TEXT_END_BYTES);
        text.replace_range(text.floor_char_boundary(TEXT_END_BYTES)..end, "...");
    }
}

impl From<Problem> for Refusal {
    fn from(problem: Problem) -> Self {
        Self(Box::new(Parts { problem, headers: HeaderMap::new() }))
    }
}

impl From<Invalid> for Refusal {
    fn from(invalid: Invalid) -> Self {
        Problem::from(invalid).into()
    }
}

impl From<ForwardError> for Refusal {
    fn from(error: ForwardError) -> Self {
        let unknown = error.outcome == Outcome::Unknown;
        if error.why == borough_net::exchange::Why::Overloaded && !unknown && error.attempts > 0 {
            crate::metrics::refused("node");
        }
        let mut refusal = Self::new(error.kind(), error.detail).outcome(error.outcome);
        refusal
            .headers_mut()
            .insert(HeaderName::from_static(names::SHARD), HeaderValue::from(error.shard.get()));
        if let Some(node) = error.node {
            refusal.headers_mut().insert(HeaderName::from_static(names::NODE), HeaderValue::from(node.get()));
        }
        match error.retry_after {
            Some(pause) => refusal.retry_after(pause),
            None if unknown => refusal.retry_after(RETRY_AFTER_DEFAULT),
            None => refusal,
        }
    }
}

impl From<DocumentError> for Refusal {
    fn from(error: DocumentError) -> Self {
        Problem::from(error).into()
    }
}

impl From<TtlError> for Refusal {
    fn from(error: TtlError) -> Self {
        Problem::from(error).into()
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        let mut refusal = Self::from(refused.problem);
        if refused.version != 0
            && let Ok(etag) = HeaderValue::try_from(etag(refused.version))
        {
            refusal.headers_mut().insert(ETAG, etag);
        }
        refusal
    }
}

#[cfg(test)]
mod tests {
    use borough_net::exchange::Why;
    use borough_proto::{NodeId, ShardId};

    use super::*;

    #[test]
    fn a_503_always_promises_that_nothing_was_applied() {
        let whys = [
            Why::Unavailable,
            Why::Overloaded,
            Why::DiskFull,
            Why::DeadlineExceeded,
            Why::UnknownCollection,
            Why::Invalid,
            Why::Internal,
            Why::Forgotten,
        ];
        for why in whys {
            for outcome in [Outcome::NotApplied, Outcome::Unknown] {
                let error = ForwardError {
                    shard: ShardId(3),
                    node: Some(NodeId(2)),
                    why,
                    outcome,
                    detail: "x".to_owned(),
                    retry_after: None,
                    attempts: 1,
                };
                let response = Refusal::from(error).into_response();
                if outcome == Outcome::Unknown {
                    assert!(matches!(response.status().as_u16(), 500 | 504), "{why:?}");
                }
                if response.status() == 503 {
                    assert_eq!(response.headers()["retry-after"], "1", "{why:?}");
                }
                assert_eq!(response.headers()["content-type"], "application/problem+json");
                assert_eq!(response.headers()["borough-shard"], "3");
                assert_eq!(response.headers()["borough-node"], "2");
            }
        }
    }
}
