//! Subscription definitions: `/admin/v1/subscriptions`.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::cluster_time::now_ms;
use borough_proto::ShardId;
use borough_proto::cluster::unconfirmed;
use borough_proto::data::subscription::{
    IDLE_DROP_RULE, MAX_ATTEMPTS_DEFAULT, NAME_RULE, RETRY_DELAY_DEFAULT, TYPES, valid_name,
};
use borough_proto::limits::{CONSUMER_BYTES_MAX, CONSUMERS_MAX, FIELD_PATH_BYTES_MAX, RETRY_DELAY_MAX};
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{
    Backlog, SeekRequest, SubscriptionList, SubscriptionOptions, SubscriptionStatus, TOKEN_PREFIX, WhenFull,
    WhenIdle, format_time, parse_time,
};
use borough_proto::wire::subscription_change::{Action, Seek};
use borough_proto::wire::{self, SubscriptionInfo};
use borough_query::language::path;
use futures::future::join_all;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{Method, StatusCode};
use tokio::time::Instant;

use super::{duration_ms, find, invalid, not_found, peek, read_body};
use crate::api::admin::{confirm, reached};
use crate::api::call::Call;
use crate::http::answer::{empty, json_value};
use crate::http::query::Query;
use crate::http::refusal::Refusal;

const SEEK_POLL: Duration = Duration::from_millis(50);
/// Allows for a caller whose clock is ahead.
const SEEK_AHEAD_MAX_MS: u64 = 60_000;

/// Lists the definitions.
///
/// # Errors
/// 503.
pub async fn list(call: &Call<'_>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let (map, mut list) = (call.map().await?, SubscriptionList::default());
    list.items.extend(map.wire().subscriptions.iter().map(|info| info.status(&map)));
    Ok(json_value(StatusCode::OK, &list))
}

/// Shows, creates, changes or deletes a subscription.
///
/// # Errors
/// 400, 404, 409, 503, 504.
pub async fn one(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    match call.head.method {
        Method::GET | Method::HEAD => Ok(json_value(StatusCode::OK, &status(call, name).await?)),
        Method::PUT => put(call, body, name).await,
        Method::DELETE => {
            let subject = unconfirmed::subscription(name);
            match find(call, name).await {
                Ok(_) => _ = change(call, name, Action::Delete(true)).await?,
                // A repeated request waits for the deletion that the first one began.
                Err(refusal) if refusal.status() == 404 && confirm::is_pending(call, &subject) => {}
                Err(refusal) => return Err(refusal),
            }
            confirm::changes(call, &subject).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Err(Refusal::method("GET, HEAD, PUT, DELETE", "subscriptions do not support this method")),
    }
}

async fn put(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    if !valid_name(name) {
        return Err(invalid("name", NAME_RULE));
    }
    let options: SubscriptionOptions = read_body(call, body).await?;
    let mut wanted = definition(call, &options).await?;
    if wanted.refuse_when_full && options.when_idle == Some(Some(WhenIdle::Drop)) {
        return Err(invalid("whenIdle", IDLE_DROP_RULE));
    }
    // Dropping events when full is no consent to dropping them when idle.
    let map = call.map().await?;
    if !wanted.refuse_when_full && !map.subscription(name).is_some_and(SubscriptionInfo::drops_when_idle) {
        wanted.keep_when_idle.get_or_insert(true);
    }
    let created = change(call, name, Action::Put(wanted)).await?;
    let shown = status(call, name).await?;
    Ok(json_value(if created { StatusCode::CREATED } else { StatusCode::OK }, &shown))
}

/// `:seek`. It is recorded in the catalog, so a shard that is down follows when it returns.
///
/// # Errors
/// 400, 404, 503, 504.
pub async fn seek(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    let request: SeekRequest = read_body(call, body).await?;
    let time_ms = request.time.as_deref().map(|time| seek_time(time, now_ms())).transpose()?;
    find(call, name).await?;
    change(call, name, Action::Seek(Seek { time_ms })).await?;
    Ok(json_value(StatusCode::OK, &status(call, name).await?))
}

/// A time in the future is probably a mistake, and would discard the whole backlog.
fn seek_time(time: &str, now_ms: u64) -> Result<u64, Refusal> {
    match time.to_ascii_lowercase().as_str() {
        "oldest" => Ok(0),
        "now" => Ok(u64::MAX),
        _ => match parse_time(time) {
            Some(time_ms) if time_ms.saturating_sub(now_ms) <= SEEK_AHEAD_MAX_MS => Ok(time_ms),
            Some(_) => {
                let now = format_time(now_ms);
                Err(invalid(
                    "time",
                    &format!("is in the future (it is {now}); to discard the backlog, use \"now\""),
                ))
            }
            None => Err(invalid(
                "time",
                "must be oldest, now, or a time with an offset such as 2026-12-24T18:00:00Z",
            )),
        },
    }
}

async fn definition(call: &Call<'_>, options: &SubscriptionOptions) -> Result<SubscriptionInfo, Refusal> {
    let names =
        |given: &String, name: &str| given.trim_start_matches("borough.document.").eq_ignore_ascii_case(name);
    if let Some(unknown) =
        options.types.iter().find(|given| !TYPES.iter().any(|(name, _)| names(given, name)))
    {
        return Err(invalid(
            "types",
            &format!("may list created, replaced, merged, deleted and expired, not {unknown:?}"),
        ));
    }
    let wanted = |name| options.types.is_empty() || options.types.iter().any(|given| names(given, name));
    let kinds = TYPES.iter().filter(|(name, _)| wanted(name)).map(|&(_, kind)| kind.into()).collect();
    let retry_delay = options.retry_delay.as_deref().unwrap_or(RETRY_DELAY_DEFAULT);
    let retry_delay_ms = duration_ms("retryDelay", retry_delay, RETRY_DELAY_MAX)?;
    let (max_attempts, dead_letters) = match (options.max_attempts, &options.dead_letters) {
        (Some(0), _) => return Err(invalid("maxAttempts", "must be at least 1")),
        (Some(_), None) => {
            return Err(invalid(
                "maxAttempts",
                "needs \"deadLetters\", a sorted collection for the failed events",
            ));
        }
        (None, None) => (0, 0),
        (max, Some(name)) => {
            let explain = |refusal: Refusal| {
                refusal.field("deadLetters").detail("dead letters need a sorted collection")
            };
            (max.unwrap_or(MAX_ATTEMPTS_DEFAULT), call.collection(name).await.map_err(explain)?.id)
        }
    };
    if let Some(Some(field)) = &options.not_before {
        path::validate_plain(field, "notBefore").map_err(|_| {
            let rule = format!("must be a field path such as runAt, of at most {FIELD_PATH_BYTES_MAX} bytes");
            invalid("notBefore", &rule).limit(FIELD_PATH_BYTES_MAX)
        })?;
    }
    let mut info = SubscriptionInfo {
        collection: call
            .collection(&options.collection)
            .await
            .map_err(|refusal| refusal.field("collection"))?
            .id,
        kinds,
        max_attempts,
        dead_letters,
        retry_delay_ms,
        refuse_when_full: options.when_full == WhenFull::Refuse,
        keep_when_idle: options.when_idle.map(|choice| choice == Some(WhenIdle::Keep)),
        consumers: options.consumers.as_ref().map(|names| consumers(names.as_deref())).transpose()?,
        not_before: options.not_before.clone().map(Option::unwrap_or_default),
        ..Default::default()
    };
    info.fit_to_jobs().map_err(|detail| Refusal::new(ProblemType::BadRequest, detail).field("types"))?;
    Ok(info)
}

/// `None` is `null`, which removes the list.
fn consumers(names: Option<&[String]>) -> Result<wire::Consumers, Refusal> {
    let Some(names) = names else { return Ok(wire::Consumers::default()) };
    if !(1..=CONSUMERS_MAX).contains(&names.len()) {
        let rule = format!(
            "must have 1 to {CONSUMERS_MAX} names, or be null for every token that may read and write the collection"
        );
        return Err(invalid("consumers", &rule).limit(CONSUMERS_MAX));
    }
    // The messages do not repeat a name, which may be a secret given by mistake.
    for (position, name) in names.iter().enumerate() {
        let field = format!("consumers[{position}]");
        if name.starts_with(TOKEN_PREFIX) {
            return Err(invalid(&field, "must be the name of a token, not the token"));
        }
        let is_incomplete = name.strip_prefix("jwt@").is_some_and(|rest| {
            rest.split_once('#').is_none_or(|(issuer, subject)| issuer.is_empty() || subject.is_empty())
        });
        if is_incomplete || matches!(name.as_str(), "" | "jwt:") || name.len() > CONSUMER_BYTES_MAX {
            let rule = format!(
                "must be a token's name, jwt:SUB or jwt@ISSUER#SUB, of at most {CONSUMER_BYTES_MAX} bytes"
            );
            return Err(invalid(&field, &rule).limit(CONSUMER_BYTES_MAX));
        }
    }
    Ok(wire::Consumers { names: names.to_vec() })
}

/// Returns whether a put created the subscription.
async fn change(call: &Call<'_>, name: &str, action: Action) -> Result<bool, Refusal> {
    if let Some(header) =
        [IF_MATCH, IF_NONE_MATCH].iter().find(|header| call.head.headers.contains_key(*header))
    {
        return Err(invalid(header.as_str(), "is not supported: subscriptions have no ETags"));
    }
    let change = wire::SubscriptionChange { name: name.to_owned(), action: Some(action) };
    let reply = call.app.cluster.change_subscription(change, call.deadline).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    reached(call, reply.epoch).await?;
    Ok(reply.changed)
}

/// A shard applies the current definition before it reports its backlog. So after a change, all must respond.
async fn status(call: &Call<'_>, name: &str) -> Result<SubscriptionStatus, Refusal> {
    let (info, map) = (find(call, name).await?, call.map().await?);
    let shards: Vec<_> =
        map.shards().iter().map(|shard| settled_backlog(call, &info, ShardId(shard.id))).collect();
    let (mut backlog, mut oldest, mut waiting) = (Backlog::default(), Vec::new(), 0);
    for result in join_all(shards).await {
        match result {
            Ok(None) => return Err(not_found(name)),
            Ok(Some(shard)) => {
                backlog.events += shard.events;
                backlog.bytes += shard.bytes;
                backlog.leased += shard.leased;
                backlog.missing += shard.missing;
                waiting += shard.waiting;
                oldest.extend(shard.oldest_ms);
            }
            Err(_) if call.head.method.is_safe() => backlog.unavailable_shards += 1,
            Err(shard) => {
                let detail = format!(
                    "the change was made, but shard {} is unavailable and will apply it later",
                    shard.get()
                );
                return Err(Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Applied));
            }
        }
    }
    backlog.oldest = oldest.into_iter().min().map(format_time);
    backlog.waiting = (waiting > 0 || info.delays_jobs()).then_some(waiting);
    let mut shown = info.status(&map);
    shown.backlog = Some(backlog);
    Ok(shown)
}

/// Waits for a seek to finish, for up to half of the request's time.
async fn settled_backlog(
    call: &Call<'_>,
    info: &SubscriptionInfo,
    shard: ShardId,
) -> Result<Option<wire::ShardBacklog>, ShardId> {
    let halfway = call.arrived + (call.deadline - call.arrived) / 2;
    loop {
        match peek(call, info, shard, 0, call.deadline).await.map_err(|error| error.shard)? {
            Some(backlog) if backlog.seeking && Instant::now() < halfway => {
                tokio::time::sleep(SEEK_POLL).await
            }
            backlog => return Ok(backlog),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seek_may_be_at_most_a_minute_ahead() {
        let seek = |time| seek_time(time, 1000);
        assert_eq!(seek("oldest").unwrap(), 0);
        assert_eq!(seek("Now").unwrap(), u64::MAX);
        assert_eq!(seek("1970-01-01T00:01:01Z").unwrap(), 61_000);
        for time in ["1970-01-01T00:01:01.001Z", "1970-01-01T00:00:00-01:00", "2999-01-01T00:00:00Z", "soon"]
        {
            let refusal = seek(time).unwrap_err();
            assert!(refusal.status() == 400 && refusal.is_of("time"), "{time}: {refusal:?}");
        }
    }
}
