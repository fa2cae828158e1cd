//! The routes of subscriptions, and what their handlers share.

mod admin;
mod leases;
mod pull;
pub(crate) mod redrive;

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::ForwardError;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::parse_ttl;
use borough_proto::wire::{self, SubscriptionInfo, subscription_call};
use borough_proto::{CollectionId, ShardId};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use admin::{list, one, seek};
pub use redrive::redrive;

use super::call::Call;
use super::preconditions;
use crate::auth::{Caller, Ids, Right};
use crate::http::path::{ANY_COLLECTION, WorkerMethod};
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Enough for the most ack ids, however they are indented.
const BODY_BYTES_MAX: usize = 128 << 10;

/// `:pull`, `:acknowledge` and `:extendLease`.
///
/// # Errors
/// 400, 403, 404, 410, 503, 504.
pub async fn work(
    call: &Call<'_>,
    body: &mut Body,
    collection: &str,
    method: WorkerMethod,
) -> Result<Response, Refusal> {
    preconditions::check_post(&call.head.headers)?;
    match method {
        WorkerMethod::Pull => pull::pull(call, collection, read_body(call, body).await?).await,
        WorkerMethod::Acknowledge => {
            leases::acknowledge(call, collection, read_body(call, body).await?).await
        }
        WorkerMethod::ExtendLease => leases::extend(call, collection, read_body(call, body).await?).await,
    }
}

async fn read_body<T: DeserializeOwned>(call: &Call<'_>, body: &mut Body) -> Result<T, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    call.json(body, BODY_BYTES_MAX).await
}

/// Also finds a subscription that another router has just created.
async fn find(call: &Call<'_>, name: &str) -> Result<SubscriptionInfo, Refusal> {
    if call.map().await?.subscription(name).is_none() {
        Box::pin(call.app.catalog.catch_up(call.arrived, call.deadline)).await?;
    }
    call.map().await?.subscription(name).cloned().ok_or_else(|| not_found(name))
}

/// The subscription that a worker names, if it belongs to the path's collection and the worker may consume it.
async fn find_for_worker(call: &Call<'_>, collection: &str, name: &str) -> Result<SubscriptionInfo, Refusal> {
    let named = if collection == ANY_COLLECTION { None } else { Some(call.collection(collection).await?.id) };
    let info = find(call, name).await?;
    if named.is_some_and(|id| id != info.collection) {
        let detail = format!("collection {collection:?} has no subscription {name:?}");
        return Err(Refusal::new(ProblemType::NotFound, detail).field("subscription"));
    }
    check_worker(call, call.caller, &info, call.deadline).await.map(|()| info)
}

/// Checks the right to read, and the subscription's current consumers, including one that another router has just added.
async fn check_worker(
    call: &Call<'_>,
    caller: Caller<'_>,
    info: &SubscriptionInfo,
    deadline: Instant,
) -> Result<(), Refusal> {
    let deny = |denied| call.app.deny(call.head, caller, denied);
    let map = call.map().await?;
    let source = map.collection_by_id(CollectionId(info.collection)).ok_or_else(|| not_found(&info.name))?;
    caller.may(Right::Read, Some(&source.name), Ids::All).map_err(|denied| {
        deny(denied)
            .naming(&source.name, "a worker needs the right \"read\" on the subscription's collection")
    })?;
    let check = || {
        let map = call.app.forwarder.watch().map();
        let auth = call.app.security.auth.load();
        map.subscription_by_id(info.id)
            .map_or(Ok(()), |info| caller.may_consume(info, &source.name, &auth.config.jwt))
    };
    if !call.app.requires_tokens() || check().is_ok() {
        return Ok(());
    }
    Box::pin(call.app.catalog.catch_up(call.arrived, deadline)).await?;
    check().map_err(deny)
}

fn not_found(name: &str) -> Refusal {
    let detail =
        format!("there is no subscription {name:?}; `borough subscription list` shows the existing ones");
    Refusal::new(ProblemType::NotFound, detail).field("subscription")
}

fn invalid(field: &str, rule: &str) -> Refusal {
    Refusal::new(ProblemType::BadRequest, format!("{field:?} {rule}")).field(field)
}

/// Parses a duration from zero to `max`.
fn duration_ms(field: &str, text: &str, max: Duration) -> Result<u64, Refusal> {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
    let parsed = units.into_iter().find_map(|(unit, ms): (_, u64)| match text.strip_suffix(unit)? {
        number if number.parse::<f64>().is_ok_and(|number| number == 0.0) => Some(0),
        number => Some(parse_ttl(&format!("{number}s")).ok()?.saturating_mul(ms) / 1000),
    });
    parsed.filter(|&ms| Duration::from_millis(ms) <= max).ok_or_else(|| {
        let seconds = max.as_secs();
        invalid(field, &format!("must be a duration such as \"30s\", of at most {seconds}s"))
            .limit(seconds as usize)
    })
}

/// A shard's backlog, with what a pull of `max` events would get. `None` if the subscription was deleted.
async fn peek(
    call: &Call<'_>,
    info: &SubscriptionInfo,
    shard: ShardId,
    max: u32,
    deadline: Instant,
) -> Result<Option<wire::ShardBacklog>, ForwardError> {
    Ok(call
        .app
        .forwarder
        .subscription(shard, info, subscription_call::Call::Peek(max), deadline)
        .await?
        .backlog)
}
