//! Classifies a response: a router's success, a router's error, or a reply from some other server.
//!
//! Only a router can say that a document exists, is missing or has changed. Its successes carry the
//! `Borough-Node` and `Borough-Shard` headers, and its errors are problem documents with a Borough type.

use std::time::Duration;

use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::rest::http_api::headers;
use http::header::IF_NONE_MATCH;

use super::Outgoing;
use super::connection::Answer;
use super::endpoints::Endpoint;
use crate::document::Etag;
use crate::error::{Error, Refusal, Result, is_from_borough};
use crate::transport::Call;

/// How much of another server's response body an error quotes.
const EXCERPT_BYTES: usize = 200;

/// Returns the response if it is a router's success.
pub(super) fn classify(call: &Call, out: &Outgoing, endpoint: &Endpoint, answer: Answer) -> Result<Answer> {
    let from_router = answer.header(headers::NODE).or_else(|| answer.header(headers::SHARD)).is_some();
    let unchanged = answer.status == 304 && out.headers.iter().any(|(name, _)| *name == IF_NONE_MATCH);
    if from_router && ((200..300).contains(&answer.status) || (unchanged && !out.write)) {
        return Ok(answer);
    }
    let own = serde_json::from_slice(&answer.body).ok().filter(|problem: &Problem| is_from_borough(problem));
    let Some(mut problem) = own else {
        let refusal = refusal(call, out, &answer, foreign_problem(endpoint, &answer));
        return Err(match answer.status {
            // These statuses would be taken as statements about the data.
            ..400 | 404 | 409 | 412 => Error::NotBorough(Box::new(refusal)),
            // A gateway's 401, 413, 429 or 503 means the same to the caller as a router's.
            _ => Error::from_refusal(refusal),
        });
    };
    let kind = problem.problem_type();
    let missing_data = matches!(kind, Some(ProblemType::DocumentNotFound | ProblemType::CollectionNotFound));
    let missing_named = matches!(problem.field.as_deref(), Some("index" | "reference" | "subscription"));
    let missing_other = problem.status == 404 && !missing_data && !missing_named;
    // A wrong prefix such as `/v1` can turn a request into a valid one for another collection.
    if missing_other || endpoint.has_prefix {
        problem.detail = format!("{} (router address: {})", problem.detail, endpoint.base);
    }
    if problem.status == 404 && endpoint.base.ends_with("/v1") {
        problem = problem.and("leave /v1 out of the router address");
    }
    let refusal = refusal(call, out, &answer, problem);
    // Routers use one problem type for unknown paths and for unknown nodes, shards and operations.
    let by_id = ["/admin/v1/nodes/", "/admin/v1/shards/", "/admin/v1/operations/"]
        .iter()
        .any(|path| out.target.starts_with(path));
    Err(if missing_other && !by_id {
        Error::Invalid(Box::new(refusal))
    } else {
        Error::from_refusal(refusal)
    })
}

fn refusal(call: &Call, out: &Outgoing, answer: &Answer, mut problem: Problem) -> Refusal {
    if !out.write {
        problem.outcome = Outcome::NotApplied;
    }
    let seconds = answer.header("retry-after").and_then(|text| text.trim().parse().ok());
    Refusal {
        request_id: answer.header(headers::REQUEST_ID).map(str::to_owned),
        idempotency_key: call.idempotency_key.clone().filter(|_| out.write),
        retry_after: seconds.map(Duration::from_secs),
        current: answer.header("etag").filter(|_| is_from_borough(&problem)).map(Etag::from),
        ..Refusal::new(&call.operation, problem)
    }
}

/// Unless the other server rejected the request, it may have forwarded it to a router.
fn foreign_problem(endpoint: &Endpoint, answer: &Answer) -> Problem {
    let base = &endpoint.base;
    let detail = match (answer.status, answer.header("location")) {
        (300..400, Some(location)) => format!("{base} redirects to {location}"),
        // Errors get logged, and this may be a router's response with documents, whose headers a proxy has dropped.
        (200..300, _) if answer.body.starts_with(b"{") => {
            format!("{base} sent JSON, but no Borough-Node header")
        }
        (200..300, _) => format!("{base} sent no Borough-Node header and {}", excerpt(&answer.body)),
        _ => format!("{base} sent {}", excerpt(&answer.body)),
    };
    let mut problem = Problem::new(ProblemType::Internal, detail);
    problem.kind = "about:blank".to_owned();
    problem.title = "Response is not from a Borough router".to_owned();
    problem.status = answer.status;
    problem.with_outcome(if (400..500).contains(&answer.status) {
        Outcome::NotApplied
    } else {
        Outcome::Unknown
    })
}

/// The start of a body on one line, with control characters escaped.
fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body.get(..EXCERPT_BYTES).unwrap_or(body));
    match text.split_whitespace().collect::<Vec<_>>().join(" ").as_str() {
        "" => "an empty body".to_owned(),
        line => format!("the body {line:?}"),
    }
}
