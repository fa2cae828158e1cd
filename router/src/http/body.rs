//! Request bodies: read within bounds of bytes, for each and for all together, and the request's deadline.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use borough_net::load::memory::{Allowance, Limit};
use borough_proto::rest::error::ProblemType;
use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, EXPECT};
use http_body_util::BodyExt as _;
use tokio::time::Instant;

use super::patience::CHECK_EVERY;
use super::refusal::Refusal;

/// What is read of a body that is refused, so that its sender gets to read the answer on a connection that stays.
const DRAIN_BYTES_MAX: usize = 8 << 20;
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// An unread body up to this size is awaited briefly, because many clients send it just after the head.
const SMALL_BYTES_MAX: u64 = 4096;
const SMALL_WAIT_MAX: Duration = Duration::from_millis(100);
/// While other requests lack its memory, an upload must bring this much in each check's time.
const PROGRESS_BYTES_MIN: usize = 64 << 10;

/// Why a body was not read to its end.
enum Unread {
    TooLarge,
    NoRoom(Limit),
    BrokeOff,
}

/// Reads and forgets the rest of a body that is refused. A connection that is closed on a sender takes the answer with it.
async fn drain(body: &mut Body, deadline: Instant) {
    let deadline = deadline.min(Instant::now() + DRAIN_MAX);
    let mut left = DRAIN_BYTES_MAX;
    while left > 0 {
        match tokio::time::timeout_at(deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len)),
            Ok(None) => {
                *body = Body::empty();
                return;
            }
            Ok(Some(Err(_))) | Err(_) => return,
        }
    }
}

/// Drops the body of a refused request, so that its connection can be reused.
pub async fn discard(headers: &HeaderMap, body: &mut Body, deadline: Instant) {
    // Who asks before sending is told before: reading would say "go on".
    let asks =
        headers.get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if !asks {
        drain(body, deadline).await;
    }
}

/// Whether the unread part of `body` is large or of unknown size.
pub fn is_large(body: &Body) -> bool {
    !body.is_end_stream() && body.size_hint().upper().is_none_or(|left| left > SMALL_BYTES_MAX)
}

/// Drops a small unread body. Any other unread body ends its connection.
pub async fn discard_small(headers: &HeaderMap, body: &mut Body) {
    if !is_large(body) {
        discard(headers, body, Instant::now() + SMALL_WAIT_MAX).await;
    }
}

fn too_large(bytes_max: usize) -> Refusal {
    Refusal::new(ProblemType::TooLarge, format!("the body is larger than {bytes_max} bytes")).limit(bytes_max)
}

/// The network or a stalled router can be the cause. Released clients retry a 503, but not a 408.
fn late(detail: &str) -> Refusal {
    Refusal::new(ProblemType::Unavailable, format!("{detail}; retry, or raise Borough-Timeout-Ms"))
}

/// A query is not to blame for missing its deadline if it has `waited` for most of the time `allowed`, as for a slow body.
pub fn excuse_delay(refusal: Refusal, waited: Duration, allowed: Duration) -> Refusal {
    if waited > allowed / 2 && refusal.problem().kind == ProblemType::QueryTooCostly.urn() {
        return late("most of the deadline had passed before the query could start");
    }
    refusal
}

/// The whole body, if it has at most `bytes_max` bytes, there is room for them, and it arrives before `deadline`. What has been
/// read to its end is an empty one afterwards: a body of unknown length does not tell.
///
/// # Errors
/// 413 or 503, keeping nothing; 400 if the caller breaks the body off.
pub async fn read(
    headers: &HeaderMap,
    body: &mut Body,
    bytes_max: usize,
    memory: &Allowance,
    deadline: Instant,
) -> Result<Bytes, Refusal> {
    let announced = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let announced = announced.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    if announced.is_some_and(|bytes| bytes > bytes_max) {
        discard(headers, body, deadline).await;
        return Err(too_large(bytes_max));
    }
    let collecting = collect(body, announced.unwrap_or(bytes_max), bytes_max, memory, deadline);
    let refusal = match tokio::time::timeout_at(deadline, collecting).await {
        Ok(Ok(collected)) => {
            *body = Body::empty();
            return Ok(collected);
        }
        Ok(Err(Unread::TooLarge)) => too_large(bytes_max),
        Ok(Err(Unread::NoRoom(limit))) => limit.into(),
        Ok(Err(Unread::BrokeOff)) => {
            return Err(Refusal::new(ProblemType::BadRequest, "the body is incomplete"));
        }
        Err(_) => return Err(late("the deadline passed while the router waited for the body")),
    };
    memory.clear();
    drain(body, deadline).await;
    Err(refusal)
}

/// All data of a body that should have no more than `expected` bytes.
async fn collect(
    body: &mut Body,
    expected: usize,
    bytes_max: usize,
    memory: &Allowance,
    deadline: Instant,
) -> Result<Bytes, Unread> {
    let (mut first, mut whole, mut count) = (Bytes::new(), Vec::new(), 0);
    let (mut next_check, mut checked) = (Instant::now() + CHECK_EVERY, 0);
    loop {
        let frame = tokio::time::timeout_at(next_check, body.frame()).await;
        let Ok(frame) = frame else {
            if memory.must_give_way(count - checked < PROGRESS_BYTES_MIN) {
                return Err(Unread::NoRoom(Limit::Memory));
            }
            (next_check, checked) = (Instant::now() + CHECK_EVERY, count);
            continue;
        };
        let Some(frame) = frame else { break };
        // Trailers are passed over.
        let Ok(data) = frame.map_err(|_| Unread::BrokeOff)?.into_data() else { continue };
        count += data.len();
        if count > bytes_max {
            return Err(Unread::TooLarge);
        }
        let expected = expected.max(count);
        let mut counting = pin!(memory.receive_body(count, expected, deadline));
        if let Poll::Ready(counted) = futures::poll!(counting.as_mut()) {
            counted.map_err(Unread::NoRoom)?;
        } else {
            counting.await.map_err(Unread::NoRoom)?;
            // The wait for memory was not the sender's fault.
            (next_check, checked) = (Instant::now() + CHECK_EVERY, count);
        }
        // Most bodies come at once, and are not copied.
        if count == data.len() {
            first = data;
            continue;
        }
        if count > whole.capacity() {
            whole.reserve_exact(expected.min(2 * count) - whole.len());
        }
        whole.extend_from_slice(&std::mem::take(&mut first));
        whole.extend_from_slice(&data);
    }
    // A body without a `Content-Length` was expected to reach the limit. Its real size is known only now.
    if count < expected {
        memory.receive_body(count, count, deadline).await.map_err(Unread::NoRoom)?;
    }
    Ok(if whole.is_empty() { first } else { whole.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_started_late_is_not_too_costly() {
        let status = |kind: ProblemType, waited_ms| {
            excuse_delay(Refusal::new(kind, ""), Duration::from_millis(waited_ms), Duration::from_secs(2))
                .status()
        };
        assert_eq!(status(ProblemType::QueryTooCostly, 1900), 503);
        assert_eq!(status(ProblemType::QueryTooCostly, 100), 400);
        assert_eq!(status(ProblemType::NoIndex, 1900), 400);
    }
}
