//! Cross-origin requests from browsers. Preflights need no token, and cookies are never allowed.

use axum::body::Body;
use axum::response::Response;
use borough_proto::rest::error::ProblemType;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};

use crate::config::CorsConfig;
use crate::http::answer::empty;
use crate::http::refusal::Refusal;

/// The wildcard covers every header but `Authorization`.
const ALLOWED: &str =
    "Authorization, Content-Type, If-Match, If-None-Match, Idempotency-Key, Last-Event-ID, *";
const EXPOSED: &str = "ETag, Location, Retry-After, RateLimit, X-Request-Id, Borough-Session, Borough-Expires, \
                       Borough-Shard, Borough-Node, Borough-Leader, Borough-Refresh, Borough-Body, *";

/// The decision for one request.
pub struct Cors {
    /// The request's origin, if it is allowed.
    origin: Option<HeaderValue>,
    is_preflight: bool,
}

impl Cors {
    /// `None` while CORS is off.
    pub fn of(config: &CorsConfig, request: &Request<Body>) -> Option<Self> {
        if config.origins.is_empty() {
            return None;
        }
        let allowed = |origin: &&HeaderValue| config.allows(origin.as_bytes());
        let headers = request.headers();
        Some(Self {
            origin: headers.get(header::ORIGIN).filter(allowed).cloned(),
            is_preflight: request.method() == Method::OPTIONS
                && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD),
        })
    }

    /// The response, if the request is a preflight.
    pub fn preflight(&self) -> Option<Response> {
        if !self.is_preflight {
            return None;
        }
        if self.origin.is_none() {
            return Some(
                Refusal::new(ProblemType::Forbidden, "this origin is not in cors.origins").into_response(),
            );
        }
        let mut response = empty(StatusCode::NO_CONTENT);
        for (name, value) in [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST, PUT, PATCH, DELETE"),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED),
            (header::ACCESS_CONTROL_MAX_AGE, "600"),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Some(response)
    }

    /// Lets the page read the response, including an error.
    pub fn write(self, headers: &mut HeaderMap) {
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        if let Some(origin) = self.origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED));
        }
    }
}
