//! Keeps the memory of a response reserved until its last byte is written (I8).

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use borough_net::load::memory::{Allowance, Limit, Reservation, Rule, SMALL_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use bytes::Bytes;
use futures::FutureExt as _;
use http_body_util::BodyExt as _;

use super::patience::Holder;
use super::refusal::Refusal;

impl From<Limit> for Refusal {
    fn from(limit: Limit) -> Self {
        Self::new(ProblemType::Overloaded, limit.to_string()).retry_after(Duration::from_secs(1))
    }
}

/// Counts a request that `limit` has refused.
pub fn count_refusal(limit: Limit) {
    crate::metrics::refused(match limit {
        Limit::Memory | Limit::Early => "memory",
        Limit::Bodies => "bodies",
        Limit::Replies => "answers",
        Limit::Events => "watches",
    });
}

/// `bytes`, which hold `reservation` until they are written or given up.
pub fn held(bytes: Bytes, reservation: Reservation) -> Bytes {
    Bytes::from_owner(Held { bytes, _reservation: reservation })
}

struct Held {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Passes the memory of a request on to its response, unless that holds its own.
///
/// # Errors
/// 503 if the response is larger than what was reserved, and `rule` does not allow that.
pub fn pass_on(allowance: &Allowance, mut response: Response, rule: Rule) -> Result<Response, Refusal> {
    let is_large = response.body().size_hint().lower() > SMALL_BYTES_MAX as u64;
    if !is_large || response.extensions().get::<Holder>().is_some() {
        return Ok(response);
    }
    // Only a body that is one piece of memory has a size.
    let frame = response.body_mut().frame().now_or_never().flatten().and_then(Result::ok);
    let Some(bytes) = frame.and_then(|frame| frame.into_data().ok()) else {
        unreachable!("a response has a size, but no data");
    };
    let reservation = allowance.respond(bytes.len(), rule)?;
    response.extensions_mut().insert(Holder::new(reservation.budget(), reservation.caller()));
    *response.body_mut() = Body::from(held(bytes, reservation));
    Ok(response)
}
