//! Every request's way in and out: rights, limits, its handler, metrics and the log.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use borough_net::exchange::trace::Span;
use borough_net::load::memory::Rule;
use borough_proto::rest::error::ProblemType;
use futures::FutureExt as _;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request};
use tokio::time::Instant;
use tracing::error;

use super::overload;
use crate::api::call::{Call, panicked};
use crate::api::dispatch::dispatch;
use crate::api::preconditions;
use crate::app::{App, rate};
use crate::auth::Caller;
use crate::fair;
use crate::http::answer::{SHARD, plain, without_body};
use crate::http::body;
use crate::http::headers::explain_weak_tag;
use crate::http::memory::{count_refusal, pass_on};
use crate::http::path::Target;
use crate::http::refusal::Refusal;
use crate::logs::{audit, request_log};
use crate::metrics::{Route, refused};
use crate::routes::{Spec, reads};
use crate::socket::listener::Peer;

/// Answers one request; on an `overflow` connection only probes and `/metrics` get what they ask for. Never fails and never
/// panics: what goes wrong is a problem with an outcome (I9).
pub async fn handle(app: &Arc<App>, request: Request<Body>, overflow: bool) -> Response {
    let arrived = Instant::now();
    let (mut head, mut body) = request.into_parts();
    let _place = app.begin_request();
    let mut extra = HeaderMap::new();
    let target;
    let routed = match Target::of(&head.method, head.uri.path()) {
        Ok(parsed) => {
            target = parsed;
            Ok((&target, Spec::of(&target, &head.method)))
        }
        Err(refusal) => Err(refusal),
    };
    if matches!(routed, Ok((Target::Query { .. } | Target::Aggregate { .. } | Target::WriteMany { .. }, _))) {
        head.extensions.insert(request_log::ShapeSlot::default());
    }
    let spec = routed.as_ref().ok().map(|&(_, spec)| spec);
    let route = spec.map_or(Route::Other, |spec| spec.label);
    let (answer, span) = {
        let work = std::pin::pin!(answer(app, &head, routed, &mut body, arrived, overflow, &mut extra));
        let work = AssertUnwindSafe(work).catch_unwind();
        match spec.and_then(|spec| request_log::start_span(&head, &spec)) {
            Some(span) => {
                let collection = spec.and_then(|spec| spec.collection).map(str::to_owned);
                (span.0.context.scope(collection, work).await, Some(span))
            }
            None => (work.await, None),
        }
    };
    let answer = answer.unwrap_or_else(|_| {
        error!(method = %head.method, route = route.name(), "panic while handling a request");
        Err(panicked())
    });
    let mut response = finish(app, &head, route, arrived, span, answer);
    if head.method == Method::HEAD {
        response = without_body(response);
    }
    if let Some(id) = spec.and_then(|spec| spec.id).filter(|_| route != Route::Watch) {
        name_shard(app, id, response.headers_mut());
    }
    app.name_leader(response.headers_mut());
    response.headers_mut().extend(extra);
    if !body.is_end_stream() {
        Box::pin(body::discard_small(&head.headers, &mut body)).await;
    }
    // What is left of a body ends its connection; and while the router drains, callers open their next one elsewhere. Told so,
    // they send no request on a connection that is about to close.
    if !body.is_end_stream() || app.draining.load(Ordering::Relaxed) {
        response.headers_mut().insert(http::header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// `routed` is the refusal of a path that is no route. Only an authorized caller gets to see it.
async fn answer(
    app: &Arc<App>,
    head: &Parts,
    routed: Result<(&Target<'_>, Spec<'_>), Refusal>,
    body: &mut Body,
    arrived: Instant,
    overflow: bool,
    extra: &mut HeaderMap,
) -> Result<Response, Refusal> {
    if let Ok((target @ (Target::Livez | Target::Readyz | Target::Metrics), spec)) = &routed {
        spec.methods.check(&head.method)?;
        if **target == Target::Readyz {
            app.ready()?;
        }
        return Ok(if **target == Target::Metrics { plain(app.metrics_page().await) } else { plain("ok\n") });
    }
    if overflow {
        refused("connections");
        let detail = app.capacity.exceeded();
        return Err(Refusal::new(ProblemType::Overloaded, detail).retry_after(Duration::from_secs(1)));
    }
    // Opening the data can take minutes, and the client may have other routers.
    if app.local.is_some_and(|node| !node.is_open()) {
        return Err(app.no_cluster());
    }
    app.check_certificate()?;
    let principal = app.authorize(head, routed.as_ref().ok().map(|(_, spec)| spec)).await?;
    let caller = Caller(principal.as_deref());
    let (target, spec) = routed?;
    let peer = head.extensions.get::<Peer>().map(|peer| peer.0);
    let mut trust_forwarded = app.config.rate_limit.trust_forwarded;
    // The rate limit follows authorization, so a request that `authorize` refuses with 401 or 403 does not
    // count against it. A request that a handler refuses after reading its body does count.
    if let Some(limit) = &*app.limit.load() {
        *extra = limit.check(caller.token(), peer, &head.headers)?;
        trust_forwarded = limit.config.trust_forwarded;
    }
    let client = rate::client(caller.token(), trust_forwarded, peer, &head.headers).unwrap_or_default();
    let client = fair::Client(borough_net::load::caller::name(client.0, caller.is_end_user()));
    let _held = app.requests.hold(client);
    if !fair::allows(app.config.limits.requests_max, app.in_flight(), || app.requests.of(client)) {
        refused("requests");
        let refusal =
            Refusal::new(ProblemType::Overloaded, "too many requests in flight (limits.requests-max)");
        return Err(refusal.retry_after(Duration::from_secs(1)));
    }
    let call = Call::new(app, head, arrived, caller, client)?;
    let body_bytes = body.size_hint().lower();
    if let Err(refusal) = overload::admit(&call, &spec, body_bytes).await {
        if body::is_large(body) {
            Box::pin(body::discard(&head.headers, body, call.deadline)).await;
        }
        return Err(refusal);
    }
    let change = audit::Change::begin(head, caller);
    let result = match spec.methods.check(&head.method) {
        Ok(()) => tokio::select! {
            biased;
            result = call.scope(dispatch(&call, target, body)) => {
                result.map_err(|refusal| body::excuse_delay(refusal, call.idle_time(), call.deadline - arrived))
            }
            refusal = overload::abandoned(&call) => Err(refusal),
        },
        Err(refusal) => Err(refusal),
    };
    // What is written is told, whether there is room or not.
    let rule = if reads(&head.method) { Rule::Growth } else { Rule::Always };
    let result = result.and_then(|response| pass_on(&call.memory, response, rule));
    if let Some(limit) = call.memory.shortage().filter(|_| result.is_err()) {
        count_refusal(limit);
    }
    overload::record(&call, spec.label, &result);
    if let Some(change) = change {
        change.end(&result);
    }
    let result = result
        .map_err(|refusal| refusal.conceal(|name| caller.knows(name), |name, id| caller.can_read(name, id)));
    let mut response = result.map_err(|refusal| explain_weak_tag(&head.headers, refusal))?;
    if reads(&head.method) {
        preconditions::check_read(&head.headers, &mut response)?;
    }
    Ok(response)
}

/// Builds the response and records it in metrics, the log and the trace.
fn finish(
    app: &App,
    head: &Parts,
    route: Route,
    arrived: Instant,
    span: Option<Span>,
    answer: Result<Response, Refusal>,
) -> Response {
    let took = arrived.elapsed();
    let problem = answer.as_ref().err().map(Refusal::problem);
    let logged = app.log.wants(route, problem, took).then(|| problem.cloned());
    let response = answer.unwrap_or_else(Refusal::into_response);
    app.metrics.request(route, response.status(), took);
    if let Some(problem) = logged {
        request_log::write(head, route, problem.as_ref(), took, span.as_ref(), &response);
    }
    if let Some(span) = span {
        request_log::end_span(span, &response);
    }
    response
}

/// Names the shard of `id` if the request was refused before any shard was asked.
fn name_shard(app: &App, id: &str, headers: &mut HeaderMap) {
    if !headers.contains_key(SHARD)
        && let Some(shard) = app.forwarder.watch().map().shard_of_id(id)
    {
        headers.insert(SHARD, HeaderValue::from(shard.id));
    }
}
