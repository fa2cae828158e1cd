//! Logs slow and failed requests, and starts the spans of sampled ones. Both name the route and never the
//! path, because ids can be personal data.

use std::num::NonZeroU32;
use std::sync::OnceLock;
use std::time::Duration;

use axum::response::Response;
use borough_net::exchange::trace::{self, Context, Span, SpanKind};
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::headers;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use http::request::Parts;
use tokio::time::Instant;

use super::slow_queries::SlowQueries;
use crate::metrics::Route;
use crate::routes::Spec;

const LINES_PER_SECOND: NonZeroU32 = NonZeroU32::new(10).unwrap();

/// The extension in which a query leaves its shape for the log line.
#[derive(Clone, Default)]
pub struct ShapeSlot(OnceLock<QueryShape>);

pub struct RequestLog {
    slow_after: Duration,
    limiter: DefaultDirectRateLimiter,
    pub slow_queries: SlowQueries,
}

impl RequestLog {
    /// A zero `slow_after` logs only failures.
    pub fn new(slow_after: Duration) -> Self {
        let slow_after = if slow_after.is_zero() { Duration::MAX } else { slow_after };
        let limiter = RateLimiter::direct(Quota::per_second(LINES_PER_SECOND));
        Self { slow_after, limiter, slow_queries: SlowQueries::default() }
    }

    /// Records one request of a costly query.
    pub fn note_shape(&self, head: &Parts, shape: QueryShape, took: Duration) {
        if let Some(slot) = head.extensions.get::<ShapeSlot>() {
            slot.0.get_or_init(|| shape.clone());
        }
        self.slow_queries.unreported.add(QueryShape { requests: 1, ..shape }, took, Instant::now());
    }

    /// Whether a finished request gets a log line.
    pub fn wants(&self, route: Route, problem: Option<&Problem>, took: Duration) -> bool {
        let failed = problem.is_some_and(|problem| is_failure(problem.status));
        let slow = took >= self.slow_after && !route.waits();
        (failed || slow) && route != Route::Other && self.limiter.check().is_ok()
    }
}

/// A write past a quota gets 507, but nothing has failed.
fn is_failure(status: u16) -> bool {
    status >= 500 && status != 507
}

/// Writes the line for a request.
pub fn write(
    head: &Parts,
    route: Route,
    problem: Option<&Problem>,
    took: Duration,
    span: Option<&Span>,
    response: &Response,
) {
    let header = |name| response.headers().get(name)?.to_str().ok();
    let context = span.map(|span| span.0.context).or_else(|| parent(head));
    let outcome = problem.and_then(|problem| serde_json::to_value(problem.outcome).ok());
    let shape = head.extensions.get::<ShapeSlot>().and_then(|slot| slot.0.get());
    tracing::warn!(
        request_id = head.headers.get(headers::REQUEST_ID).and_then(|id| id.to_str().ok()),
        trace_id = context.map(|context| format!("{:032x}", context.trace_id)),
        route = route.name(),
        status = response.status().as_u16(),
        ms = took.as_millis() as u64,
        node = header(headers::NODE),
        shard = header(headers::SHARD),
        problem = problem.and_then(|problem| problem.kind.rsplit(':').next()),
        outcome = outcome.as_ref().and_then(|outcome| outcome.as_str()),
        collection = shape.map(|shape| shape.collection.as_str()),
        shape = shape.map(|shape| shape.shape.as_str()),
        rows_read = shape.map(|shape| shape.rows_read),
        advice = shape.and_then(|shape| shape.advice.as_deref()),
        "{}",
        if is_failure(response.status().as_u16()) { "request failed" } else { "slow request" }
    );
}

fn parent(head: &Parts) -> Option<Context> {
    Context::parse(head.headers.get("traceparent")?.to_str().ok()?)
}

/// The span of a sampled data request.
pub fn start_span(head: &Parts, route: &Spec<'_>) -> Option<Span> {
    if !trace::is_enabled() || !route.template.starts_with("/v1") {
        return None;
    }
    let parent = Context::of_request(parent(head))?;
    let mut span = parent.child(&format!("{} {}", head.method, route.template), SpanKind::Server)?;
    span.set("http.request.method", head.method.as_str());
    span.set("http.route", route.template);
    Some(span)
}

pub fn end_span(mut span: Span, response: &Response) {
    let status = response.status();
    span.set("http.response.status_code", status.as_u16());
    span.0.error = is_failure(status.as_u16()).then(|| status.as_str().to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_a_slow_query_has_its_shape_and_index() {
        let (mut head, ()) = http::Request::new(()).into_parts();
        head.extensions.insert(ShapeSlot::default());
        let mut shape = QueryShape::default();
        (shape.shape, shape.advice) = ("a = ?".to_owned(), Some("needs an index on (a)".to_owned()));
        RequestLog::new(Duration::ZERO).note_shape(&head, shape, Duration::ZERO);
        let logged = crate::tests::log::warnings(|| {
            write(&head, Route::List, None, Duration::from_secs(2), None, &Response::default());
        });
        assert!(logged.contains("a = ?") && logged.contains("needs an index on (a)"), "{logged}");
    }
}
