//! `:redrive`: walks the hash space like a listing, and has each shard queue its dead letters a page at a time.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use borough_proto::ShardId;
use borough_proto::cluster::key::hash_id;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{RedriveRequest, RedriveResult};
use borough_proto::wire::{self, SubscriptionInfo, subscription_call};
use http::StatusCode;
use tokio::time::{Instant, sleep};

use super::{find, read_body};
use crate::api::call::Call;
use crate::api::query::page_token::Place;
use crate::http::answer::json_value;
use crate::http::refusal::Refusal;

/// The pause after a shard was replaced, for the new map to arrive.
const REPLACED_PAUSE: Duration = Duration::from_millis(50);

/// Takes steps for up to a quarter of the request's time.
///
/// # Errors
/// 400, 404, 409, 503, 504.
pub async fn redrive(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    let request: RedriveRequest = read_body(call, body).await?;
    let info = find(call, name).await?;
    if info.dead_letters == 0 {
        let detail = format!("subscription {name:?} has no \"deadLetters\", so there is nothing to redrive");
        return Err(Refusal::new(ProblemType::Conflict, detail));
    }
    let fingerprint = info.id.rotate_left(32) ^ u64::from(info.dead_letters);
    let start = request.page_token.map_or(Ok(Place::START), |token| Place::decode(&token, fingerprint))?;
    let until = call.arrived + (call.deadline - call.arrived) / 4;
    let mut result = RedriveResult::default();
    let mut next = step(call, &info, start, &mut result).await?;
    while let Some(place) = next.clone().filter(|_| Instant::now() < until) {
        // The caller learns what was done, and meets the error again with its next request.
        let Ok(after) = step(call, &info, place, &mut result).await else { break };
        next = after;
    }
    result.next_page_token = next.map(|place| place.encode(fingerprint));
    Ok(json_value(StatusCode::OK, &result))
}

/// Redrives one page, and returns where to continue.
async fn step(
    call: &Call<'_>,
    info: &SubscriptionInfo,
    place: Place,
    result: &mut RedriveResult,
) -> Result<Option<Place>, Refusal> {
    let map = call.map().await?;
    let Some((shard, last)) = map.shard_of_hash(place.hash).map(|shard| (ShardId(shard.id), shard.last))
    else {
        return Ok(None);
    };
    let (after_id, after_sort) = place.last.clone().unwrap_or_default();
    let hashes = Some(wire::HashRange { first: place.hash, last });
    let page = wire::RedrivePage { hashes, after_id, after_sort: after_sort.unwrap_or_default() };
    let redrive = subscription_call::Call::Redrive(page);
    let Some(outcome) = call.app.forwarder.subscription(shard, info, redrive, call.deadline).await?.redrive
    else {
        // Or the subscription was deleted, which the next request reports.
        sleep(REPLACED_PAUSE).await;
        return Ok(Some(place));
    };
    result.queued += outcome.queued;
    result.skipped += outcome.skipped;
    Ok(match outcome.next {
        Some(next) => {
            Some(Place { hash: hash_id(&next.after_id), last: Some((next.after_id, Some(next.after_sort))) })
        }
        None => last.checked_add(1).map(|hash| Place { hash, last: None }),
    })
}
