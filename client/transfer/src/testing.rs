//! Support for unit tests that script a router.

use axum::http::HeaderValue;
use axum::response::Response;
use borough_proto::rest::http_api::headers;

/// Adds the header by which the client recognises a router.
pub async fn as_router(mut response: Response) -> Response {
    response.headers_mut().insert(headers::NODE, HeaderValue::from_static("none"));
    response
}
