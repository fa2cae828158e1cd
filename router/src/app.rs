//! Every request's way in and out: limits, dispatch by path and method, request id, metrics.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use borough_proto::error::ProblemType;
use borough_proto::exchange::admission::{Admission, Delayed};
use borough_proto::exchange::trace::Span;
use borough_proto::exchange::{Answer, Forwarder};
use borough_proto::metrics::recorder;
use borough_proto::wire::ReadReply;
use futures::FutureExt as _;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::error;

use crate::api::call::{Call, REQUEST_ID, check_sort, panicked};
use crate::api::{
    admin, batch_get, batch_write, diagnostics, document, indexes, list, operations, preconditions, query,
    refresh, subscriptions, tokens, transact, watch, write,
};
use crate::audit;
use crate::auth::Caller;
use crate::capacity::Capacity;
use crate::catalog::Catalog;
use crate::changes::Watches;
use crate::changes::watcher::Subject;
use crate::cluster_calls::ClusterCalls;
use crate::config::Config;
use crate::connections::Peer;
use crate::http::answer::{SHARD, without_body};
use crate::http::body;
use crate::http::headers::{explain_weak_tag, valid_request_id};
use crate::http::path::{SLASH_HINT, Target, WorkerMethod};
use crate::http::refusal::Refusal;
use crate::http::room::Room;
use crate::metrics::{Metrics, Route, refused};
use crate::overload;
use crate::rate::ClientLimit;
use crate::request_log::{self, RequestLog};
use crate::security::Security;
use crate::shared_reads::SharedReads;

/// An answer of this size is with the system at once, however slowly it is read.
const SMALL_ANSWER_BYTES_MAX: usize = 16 << 10;

/// What all requests share.
pub struct App {
    pub config: Config,
    pub capacity: Capacity,
    pub forwarder: Arc<Forwarder>,
    pub cluster: ClusterCalls,
    pub catalog: Catalog,
    pub metrics: Metrics,
    pub watches: Watches,
    pub security: Security,
    pub limit: ArcSwapOption<ClientLimit>,
    pub bodies: Room,
    pub answers: Arc<Room>,
    pub admission: Admission,
    pub shared_reads: SharedReads<Answer<ReadReply>>,
    pub refreshes: refresh::Asked,
    pub pulls: subscriptions::Pulls,
    /// The listener's permits, once it exists.
    pub free_connections: OnceLock<Arc<Semaphore>>,
    log: RequestLog,
    /// The router is stopping: `/readyz` says no.
    pub draining: AtomicBool,
    in_flight: AtomicUsize,
}

impl App {
    pub fn new(config: Config, forwarder: Arc<Forwarder>, security: Security) -> Self {
        let cluster = ClusterCalls::new(Arc::clone(&forwarder), config.nodes.clone(), security.channel);
        let limit = ArcSwapOption::from_pointee(ClientLimit::new(&config.rate_limit));
        let bodies = Room::new(config.limits.body_bytes_max, 0);
        let answers = Arc::new(Room::new(config.limits.answer_bytes_max, SMALL_ANSWER_BYTES_MAX));
        Self {
            admission: Admission::new(
                config.limits.queue_delay_max,
                config.limits.queue_length_min,
                Delayed::Most,
            ),
            watches: Watches::new(&config.limits),
            log: RequestLog::new(config.log_slow_after),
            capacity: Capacity::of_process(config.limits.connections_max),
            config,
            forwarder,
            cluster,
            catalog: Catalog::default(),
            metrics: Metrics::default(),
            security,
            limit,
            bodies,
            answers,
            shared_reads: SharedReads::default(),
            refreshes: refresh::Asked::default(),
            pulls: subscriptions::Pulls::default(),
            free_connections: OnceLock::new(),
            draining: AtomicBool::new(false),
            in_flight: AtomicUsize::new(0),
        }
    }

    /// Requests in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Stops counting the calling request as in flight until the guard is dropped. For long polls.
    pub fn waiting(&self) -> Waiting<'_> {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        Waiting(&self.in_flight)
    }

    /// Answers one request; on an `overflow` connection only probes and `/metrics` get what they ask for. Never fails and never
    /// panics: what goes wrong is a problem with an outcome (I9).
    pub async fn handle(self: &Arc<Self>, request: Request<Body>, overflow: bool) -> Response {
        let arrived = Instant::now();
        let (head, mut body) = request.into_parts();
        let _place = Place::take(&self.in_flight);
        let mut extra = HeaderMap::new();
        let mut route = Route::Other;
        let (answer, span) = {
            let work =
                std::pin::pin!(self.answer(&head, &mut body, arrived, overflow, &mut route, &mut extra));
            let work = AssertUnwindSafe(work).catch_unwind();
            match request_log::start_span(&head) {
                Some((span, collection)) => (span.0.context.scope(collection, work).await, Some(span)),
                None => (work.await, None),
            }
        };
        let answer = answer.unwrap_or_else(|_| {
            error!(method = %head.method, route = route.name(), "panic while handling a request");
            Err(panicked())
        });
        let mut response = self.finish(&head, route, arrived, span, answer);
        if head.method == Method::HEAD {
            response = without_body(response);
        }
        self.name_shard(&head, response.headers_mut());
        response.headers_mut().extend(extra);
        if !body.is_end_stream() {
            Box::pin(body::discard_small(&head.headers, &mut body)).await;
        }
        // What is left of a body ends its connection; and while the router drains, callers open their next one elsewhere. Told so,
        // they send no request on a connection that is about to close.
        if !body.is_end_stream() || self.draining.load(Ordering::Relaxed) {
            response.headers_mut().insert(http::header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Builds the response and records it in metrics, the log and the trace.
    fn finish(
        &self,
        head: &Parts,
        route: Route,
        arrived: Instant,
        span: Option<Span>,
        answer: Result<Response, Refusal>,
    ) -> Response {
        let took = arrived.elapsed();
        let problem = answer.as_ref().err().map(Refusal::problem);
        let logged = self.log.wants(route, problem, took).then(|| problem.cloned());
        let response = answer.unwrap_or_else(Refusal::into_response);
        self.metrics.request(route, response.status(), took);
        if let Some(problem) = logged {
            request_log::write(head, route, problem.as_ref(), took, span.as_ref(), &response);
        }
        if let Some(span) = span {
            request_log::end_span(span, &response);
        }
        response
    }

    /// Names the shard of the id in the path, where no shard was asked: the request was refused before.
    fn name_shard(&self, head: &Parts, headers: &mut HeaderMap) {
        if headers.contains_key(SHARD) {
            return;
        }
        if let Ok(
            Target::Document { id, .. }
            | Target::Item { id, .. }
            | Target::Add { id, .. }
            | Target::Transact { id },
        ) = Target::of(&head.method, head.uri.path())
            && let Some(shard) = self.forwarder.watch().map().shard_of_id(&id)
        {
            headers.insert(SHARD, HeaderValue::from(shard.id));
        }
    }

    /// A refusal of a request whose body names the document.
    pub fn concerning(&self, id: &str, mut refusal: Refusal) -> Refusal {
        if let Some(shard) = self.forwarder.watch().map().shard_of_id(id) {
            refusal.headers_mut().insert(SHARD, HeaderValue::from(shard.id));
        }
        refusal
    }

    async fn answer(
        self: &Arc<Self>,
        head: &Parts,
        body: &mut Body,
        arrived: Instant,
        overflow: bool,
        route: &mut Route,
        extra: &mut HeaderMap,
    ) -> Result<Response, Refusal> {
        let target = Target::of(&head.method, head.uri.path());
        if let Ok(target) = &target {
            *route = route_of(target, &head.method);
        }
        match target {
            Ok(Target::Livez) => return get_only(head).map(|()| plain("ok\n")),
            Ok(Target::Readyz) => return get_only(head).and_then(|()| self.ready()),
            Ok(Target::Metrics) => return get_only(head).map(|()| self.metrics_page()),
            _ => {}
        }
        if overflow {
            refused("connections");
            let detail = self.capacity.exceeded();
            return Err(Refusal::new(ProblemType::Overloaded, detail).retry_after(Duration::from_secs(1)));
        }
        let principal = self.authorize(head, target.as_ref().ok()).await?;
        let caller = Caller(principal.as_deref());
        let target = target?;
        if let Some(limit) = &*self.limit.load() {
            let peer = head.extensions.get::<Peer>().map(|peer| peer.0);
            *extra = limit.check(caller.token(), peer, &head.headers)?;
        }
        if self.in_flight() > self.config.limits.requests_max {
            refused("requests");
            let refusal =
                Refusal::new(ProblemType::Overloaded, "too many requests in flight (limits.requests-max)");
            return Err(refusal.retry_after(Duration::from_secs(1)));
        }
        let call = Call::new(self, head, arrived, caller)?;
        if let Err(refusal) = overload::admit(&call, &target, *route) {
            if body::is_large(body) {
                Box::pin(body::discard(&head.headers, body, call.deadline)).await;
            }
            return Err(refusal);
        }
        let change = audit::Change::begin(head, caller);
        let result = dispatch(&call, target, body).await;
        overload::record(&call, *route, &result);
        if let Some(change) = change {
            change.end(&result);
        }
        let mut response = result.map_err(|refusal| explain_weak_tag(&head.headers, refusal))?;
        if matches!(head.method, Method::GET | Method::HEAD) {
            preconditions::check_read(&head.headers, &mut response)?;
        }
        Ok(response)
    }

    pub fn ready(&self) -> Result<Response, Refusal> {
        let refuse =
            |why: &str| Err(Refusal::new(ProblemType::Unavailable, why).retry_after(Duration::from_secs(1)));
        if self.draining.load(Ordering::Relaxed) {
            return refuse("the router is stopping");
        }
        if self.forwarder.watch().map().shards().is_empty() {
            return refuse("no cluster was found among the configured nodes");
        }
        Ok(plain("ok\n"))
    }

    fn metrics_page(&self) -> Response {
        #[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
        {
            self.metrics.in_flight.set(self.in_flight() as f64);
            self.metrics.map_epoch.set(self.forwarder.watch().map().epoch() as f64);
            self.metrics.nodes_connected.set(self.forwarder.pool().connected() as f64);
        }
        let free =
            self.free_connections.get().map_or(self.capacity.connections, |free| free.available_permits());
        for (limit, ratio) in [
            ("requests", self.in_flight() as f64 / self.config.limits.requests_max as f64),
            ("connections", 1.0 - free as f64 / self.capacity.connections as f64),
            ("bodies", self.bodies.used_ratio()),
            ("answers", self.answers.used_ratio()),
            ("watches", self.watches.used_ratio()),
            ("events", self.watches.unsent.used_ratio()),
        ] {
            metrics::gauge!("borough_router_limit_used_ratio", "limit" => limit).set(ratio);
        }
        self.admission.publish();
        self.forwarder.pool().publish();
        let mut response = plain("");
        *response.body_mut() = Body::from(recorder::render(&self.forwarder.watch().map()));
        response
    }
}

/// What is asked for. All but single documents is boxed: each request would take the room of the largest.
async fn dispatch(call: &Call<'_>, target: Target<'_>, body: &mut Body) -> Result<Response, Refusal> {
    let method = &call.head.method;
    let reads = *method == Method::GET || *method == Method::HEAD;
    let changes = matches!(*method, Method::PUT | Method::PATCH | Method::DELETE);
    match target {
        Target::Document { collection: name, id } => {
            let info = call.collection(&name).await?;
            match info.sort_key {
                false if reads => document::get(call, &info, &id, None).await,
                false if changes => write::change(call, body, &info, &id, None).await,
                true if reads => Box::pin(list::partition(call, &info, &id)).await,
                true if changes => Err(Refusal::method("GET, HEAD", sorted(&name))),
                false => Err(Refusal::method(
                    "GET, HEAD, PUT, PATCH, DELETE",
                    "documents do not support this method",
                )),
                true => Err(Refusal::method("GET, HEAD", "partitions are read-only")),
            }
        }
        Target::Item { collection: name, id, sort } => {
            let info = call.collection(&name).await?;
            if !info.sort_key {
                let detail =
                    format!("collection {name:?} is not sorted: its documents are /v1/{name}/{{id}}");
                return Err(Refusal::new(ProblemType::NotFound, detail).detail(SLASH_HINT));
            }
            match (reads, changes) {
                (true, _) => document::get(call, &info, &id, Some(&sort)).await,
                (_, true) => write::change(call, body, &info, &id, Some(&sort)).await,
                _ => {
                    Err(Refusal::method("GET, HEAD, PUT, PATCH, DELETE", "items do not support this method"))
                }
            }
        }
        Target::Collection { collection: name } => {
            let info = call.collection(&name).await?;
            if reads {
                Box::pin(list::collection(call, &info)).await
            } else if *method == Method::POST {
                preconditions::check_post(&call.head.headers)?;
                Box::pin(write::create(call, body, &info)).await
            } else {
                Err(Refusal::method(
                    "GET, HEAD, POST",
                    "use GET to list documents or POST to add one; manage collections at /admin/v1/collections",
                ))
            }
        }
        Target::BatchGet { collection: name } => {
            post_only(method)?;
            let info = call.collection(&name).await?;
            preconditions::check_post(&call.head.headers)?;
            Box::pin(batch_get::batch_get(call, body, &info)).await
        }
        Target::BatchWrite { collection: name } => {
            post_only(method)?;
            let info = call.collection(&name).await?;
            preconditions::check_batch(&call.head.headers)?;
            Box::pin(batch_write::batch_write(call, body, &info)).await
        }
        Target::Transact { id } => {
            post_only(method)?;
            preconditions::check_batch(&call.head.headers)?;
            Box::pin(transact::transact(call, body, Some(&id))).await
        }
        Target::Watch { collection } => {
            get_only(call.head)?;
            Box::pin(watch::watch(call, Subject::Collection(collection.into()))).await
        }
        Target::WatchPartition { id } => {
            get_only(call.head)?;
            Box::pin(watch::watch(call, Subject::Partition(id.into()))).await
        }
        Target::Transaction => {
            post_only(method)?;
            preconditions::check_batch(&call.head.headers)?;
            Box::pin(transact::transact(call, body, None)).await
        }
        Target::Count { collection: name } => {
            get_only(call.head)?;
            let info = call.collection(&name).await?;
            Box::pin(query::count(call, &info)).await
        }
        Target::Add { collection: name, id, sort } => {
            let info = call.collection(&name).await?;
            check_sort(&info, sort.as_deref())?;
            write::change(call, body, &info, &id, sort.as_deref()).await
        }
        Target::Indexes { name } => {
            get_only(call.head)?;
            Box::pin(indexes::list(call, &name)).await
        }
        Target::Index { name, index } => Box::pin(indexes::one(call, body, &name, &index)).await,
        Target::Worker { collection, method: custom } => {
            post_only(method)?;
            Box::pin(subscriptions::work(call, body, &collection, custom)).await
        }
        Target::Subscriptions => {
            get_only(call.head)?;
            Box::pin(subscriptions::list(call)).await
        }
        Target::Subscription { name } => Box::pin(subscriptions::one(call, body, &name)).await,
        Target::Seek { name } => {
            post_only(method)?;
            Box::pin(subscriptions::seek(call, body, &name)).await
        }
        Target::Cluster => {
            get_only(call.head)?;
            Box::pin(admin::cluster(call)).await
        }
        Target::HotKeys => {
            get_only(call.head)?;
            Box::pin(diagnostics::hot_keys(call)).await
        }
        Target::Diagnostics => {
            get_only(call.head)?;
            Box::pin(diagnostics::diagnostics(call)).await
        }
        Target::AdminCollections => {
            get_only(call.head)?;
            Box::pin(admin::list(call)).await
        }
        Target::AdminCollection { name } => Box::pin(admin::one(call, body, &name)).await,
        Target::Rebalances => {
            post_only(method)?;
            preconditions::check_post(&call.head.headers)?;
            Box::pin(operations::rebalance(call)).await
        }
        Target::Tokens => Box::pin(tokens::all(call, body)).await,
        Target::Token { name } => Box::pin(tokens::revoke(call, &name)).await,
        Target::Whoami => get_only(call.head).and_then(|()| tokens::whoami(call)),
        Target::RequireTokens { guard } => {
            post_only(method)?;
            Box::pin(tokens::require(call, guard)).await
        }
        Target::Operations => {
            get_only(call.head)?;
            Box::pin(operations::show(call, None)).await
        }
        Target::Operation { id } => {
            get_only(call.head)?;
            Box::pin(operations::show(call, Some(id))).await
        }
        Target::OperationControl { id, control } => {
            post_only(method)?;
            preconditions::check_post(&call.head.headers)?;
            Box::pin(operations::control(call, id, control)).await
        }
        Target::NodeChange { id, change } => {
            post_only(method)?;
            preconditions::check_post(&call.head.headers)?;
            Box::pin(operations::change_node(call, id, change)).await
        }
        Target::Reshard { id, merge } => {
            post_only(method)?;
            preconditions::check_post(&call.head.headers)?;
            Box::pin(operations::reshard(call, id, merge)).await
        }
        // Answered before a call is made of the request.
        Target::Livez | Target::Readyz | Target::Metrics => Ok(plain("")),
    }
}

fn sorted(name: &str) -> String {
    format!("collection {name:?} is sorted: its items are /v1/{name}/{{id}}/{{sort}}")
}

fn get_only(head: &Parts) -> Result<(), Refusal> {
    match head.method {
        Method::GET | Method::HEAD => Ok(()),
        _ => Err(Refusal::method("GET, HEAD", "this resource is read-only")),
    }
}

fn post_only(method: &Method) -> Result<(), Refusal> {
    if *method == Method::POST {
        Ok(())
    } else {
        Err(Refusal::method("POST", "this resource supports only POST"))
    }
}

fn plain(text: &'static str) -> Response {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = StatusCode::OK;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

/// The caller's own id if it can be echoed, else a new one.
pub fn request_id(headers: &HeaderMap) -> HeaderValue {
    let given = headers.get(REQUEST_ID).filter(|value| valid_request_id(value));
    given.cloned().unwrap_or_else(|| {
        let made = format!("{:016x}", rand::random::<u64>());
        HeaderValue::from_str(&made).unwrap_or(HeaderValue::from_static("none"))
    })
}

fn route_of(target: &Target<'_>, method: &Method) -> Route {
    match target {
        Target::Document { .. } | Target::Item { .. } => match *method {
            Method::GET | Method::HEAD => Route::Get,
            Method::PUT => Route::Put,
            Method::PATCH => Route::Patch,
            Method::DELETE => Route::Delete,
            _ => Route::Other,
        },
        Target::Collection { .. } if *method == Method::POST => Route::Post,
        Target::Collection { .. } => Route::List,
        Target::Watch { .. } | Target::WatchPartition { .. } => Route::Watch,
        Target::BatchGet { .. } => Route::BatchGet,
        Target::BatchWrite { .. } => Route::BatchWrite,
        Target::Transaction | Target::Transact { .. } => Route::Transact,
        Target::Add { .. } => Route::Add,
        Target::Count { .. } => Route::Count,
        Target::Worker { method: WorkerMethod::Pull, .. } => Route::Pull,
        Target::Worker { .. } => Route::Lease,
        Target::Cluster
        | Target::HotKeys
        | Target::Diagnostics
        | Target::AdminCollections
        | Target::AdminCollection { .. }
        | Target::Indexes { .. }
        | Target::Index { .. }
        | Target::Rebalances
        | Target::Subscriptions
        | Target::Subscription { .. }
        | Target::Seek { .. }
        | Target::Tokens
        | Target::Token { .. }
        | Target::Whoami
        | Target::RequireTokens { .. }
        | Target::Operations
        | Target::Operation { .. }
        | Target::OperationControl { .. }
        | Target::Reshard { .. }
        | Target::NodeChange { .. } => Route::Admin,
        Target::Livez | Target::Readyz | Target::Metrics => Route::Other,
    }
}

/// See [`App::waiting`].
pub struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// One of the places for requests in flight.
struct Place<'a>(&'a AtomicUsize);

impl<'a> Place<'a> {
    fn take(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
