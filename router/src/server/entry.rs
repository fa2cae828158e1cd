//! Sends each request to the API, the API reference or the console, and completes its response.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use borough_net::tls::Credentials;
use borough_proto::rest::error::ProblemType;
use http::header::HOST;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Version};
use tower::ServiceExt as _;

use super::cors::Cors;
use super::request;
use crate::api::call::REQUEST_ID;
use crate::app::App;
use crate::http::answer::put_common;
use crate::http::headers::valid_request_id;
use crate::http::refusal::Refusal;
use crate::openapi;

/// Where every request comes in.
#[derive(Clone)]
pub struct Entry {
    app: Arc<App>,
    routes: Router,
}

impl Entry {
    pub fn new(app: &Arc<App>) -> Self {
        Self { app: Arc::clone(app), routes: service(app) }
    }

    pub fn tls(&self) -> Option<&Credentials> {
        self.app.security.rest_tls.as_deref()
    }

    /// Whether the cluster is known to require no tokens.
    pub fn needs_no_tokens(&self) -> bool {
        self.app.forwarder.watch().topology().map().epoch() > 0 && !self.app.requires_tokens()
    }

    /// Whether more than a tenth of the connections that the router may have are free.
    pub fn has_spare_connections(&self) -> bool {
        let free = self.app.free_connections.get();
        free.is_some_and(|free| free.available_permits() > self.app.capacity.connections / 10)
    }

    /// Answers plain HTTP on a TLS port.
    pub async fn refuse_plain(&self, request: Request<Body>) -> Response {
        let refusal =
            Refusal::new(ProblemType::BadRequest, "this port speaks https; use an https:// address");
        completed(&self.app, request, |_| std::future::ready(refusal.into_response())).await
    }

    /// Answers one request. Those of the data plane, which are nearly all, go straight to what answers them: looking for another
    /// route first costs as much as parsing them. What comes on an `overflow` connection does, too.
    pub async fn answer(&self, request: Request<Body>, overflow: bool) -> Response {
        // No slash, because of `/v1:transact` and the like.
        if overflow || request.uri().path().starts_with("/v1") {
            return completed(&self.app, request, |request| request::handle(&self.app, request, overflow))
                .await;
        }
        // No service of axum's fails.
        let Ok(response) = self.routes.clone().oneshot(request).await;
        response
    }
}

/// Everything that is served.
pub fn service(app: &Arc<App>) -> Router {
    openapi::router()
        .fallback(handle)
        .layer(from_fn_with_state(Arc::clone(app), complete))
        .with_state(Arc::clone(app))
}

/// [`completed`], for those that axum leads further.
async fn complete(State(app): State<Arc<App>>, request: Request<Body>, next: Next) -> Response {
    completed(&app, request, |request| next.run(request)).await
}

/// Gives every answer what each must have, whoever made it.
async fn completed<F: Future<Output = Response>>(
    app: &App,
    mut request: Request<Body>,
    answer: impl FnOnce(Request<Body>) -> F,
) -> Response {
    let id = request_id(request.headers());
    // Handlers log the id.
    request.headers_mut().insert(REQUEST_ID, id.clone());
    let cors = Cors::of(&app.security.cors.load(), &request);
    let early = host_fault(&request).map(Refusal::into_response).or_else(|| cors.as_ref()?.preflight());
    let mut response = match early {
        Some(response) => response,
        None => answer(request).await,
    };
    if let Some(cors) = cors {
        cors.write(response.headers_mut());
    }
    response.headers_mut().insert(REQUEST_ID, id);
    put_common(response.headers_mut());
    response
}

/// A request of HTTP/1.1 names one host (RFC 9112 §3.2): two readers of one with more could each believe another.
fn host_fault(request: &Request<Body>) -> Option<Refusal> {
    let mut values = request.headers().get_all(HOST).iter();
    let detail = match (values.next(), values.next()) {
        (None, _) if request.version() < Version::HTTP_11 => return None,
        (None, _) => "the Host header is missing".to_owned(),
        (Some(_), Some(_)) => "the request has more than one Host header".to_owned(),
        // Empty where the target has no authority.
        (Some(host), None) if host.is_empty() || is_host(host) => return None,
        (Some(host), None) => format!("{host:?} is not host or host:port"),
    };
    Some(Refusal::new(ProblemType::BadRequest, detail).field("Host"))
}

fn is_host(value: &HeaderValue) -> bool {
    let authority = Authority::try_from(value.as_bytes());
    authority.is_ok_and(|authority| !authority.as_str().contains('@'))
}

async fn handle(State(app): State<Arc<App>>, request: Request<Body>) -> Response {
    if app.config.console
        && let Some(response) = super::console::respond(&request)
    {
        return response;
    }
    request::handle(&app, request, false).await
}

/// The caller's own id if it can be echoed, else a new one.
fn request_id(headers: &HeaderMap) -> HeaderValue {
    let given = headers.get(REQUEST_ID).filter(|value| valid_request_id(value));
    given.cloned().unwrap_or_else(|| {
        let made = format!("{:016x}", rand::random::<u64>());
        HeaderValue::from_str(&made).unwrap_or(HeaderValue::from_static("none"))
    })
}
