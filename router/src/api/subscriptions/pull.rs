//! `:pull`: asks every shard what it has ready, which needs no log entry, and leases events only where there are some.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use axum::response::Response;
use borough_proto::ShardId;
use borough_proto::data::subscription::{AckIds, write_event};
use borough_proto::limits::{DEADLINE_MAX, LEASE_MAX, PAGE_BYTES_MAX, PULL_EVENTS_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{PullRequest, format_time, headers};
use borough_proto::wire::{self, ShardBacklog, SubscriptionInfo, SubscriptionReply, subscription_call};
use bytes::BytesMut;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{check_worker, duration_ms, find_for_worker, invalid, not_found, peek};
use crate::api::call::Call;
use crate::auth::Caller;
use crate::fair::Slot;
use crate::http::answer::json;
use crate::http::path::Target;
use crate::http::patience::Hangup;
use crate::http::refusal::Refusal;
use crate::routes::Spec;

const MAX_DEFAULT: u32 = 10;
/// How long to wait for the remaining shards once one has responded.
const SLOW_SHARD_WAIT: Duration = Duration::from_secs(1);
/// The same once there are events to deliver and the first shard in the order has responded.
const READY_WAIT: Duration = Duration::from_millis(50);
/// A waiting pull asks the shards this often, in case a notification was lost.
const RECHECK: Duration = Duration::from_secs(5);
/// The shortest pause between two surveys, unless a backlog changes. A job that falls due can be this late.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Attempts when other workers take the events first.
const RACES_MAX: usize = 4;

pub(super) async fn pull(
    call: &Call<'_>,
    collection: &str,
    request: PullRequest,
) -> Result<Response, Refusal> {
    let max = request.max.unwrap_or(MAX_DEFAULT);
    if !(1..=PULL_EVENTS_MAX).contains(&(max as usize)) {
        return Err(invalid("max", &format!("must be from 1 to {PULL_EVENTS_MAX}")).limit(PULL_EVENTS_MAX));
    }
    let lease_ms = duration_ms("lease", request.lease.as_deref().unwrap_or("30s"), LEASE_MAX)?;
    if lease_ms == 0 {
        return Err(invalid("lease", "must be longer than 0s"));
    }
    let wait =
        Duration::from_millis(duration_ms("wait", request.wait.as_deref().unwrap_or("0s"), DEADLINE_MAX)?);
    // The router's default timeout starts after the wait. The caller's own includes it.
    let deadline =
        if call.head.headers.contains_key(headers::TIMEOUT) { call.deadline } else { call.deadline + wait };
    let wait_until =
        (call.arrived + wait).min(deadline - ((deadline - call.arrived) / 4).min(SLOW_SHARD_WAIT));
    let info = find_for_worker(call, collection, &request.subscription).await?;
    let pull = Pull { call, info, max, lease_ms, deadline, wait_until };
    Ok(pull.run().await?.unwrap_or_else(|| json(StatusCode::OK, r#"{"items":[]}"#)))
}

struct Pull<'a> {
    call: &'a Call<'a>,
    info: SubscriptionInfo,
    max: u32,
    lease_ms: u64,
    deadline: Instant,
    wait_until: Instant,
}

/// The shards in random order, which shares the workers fairly among them. One that did not respond has no backlog.
type Survey = Vec<(ShardId, Option<ShardBacklog>)>;

impl Pull<'_> {
    async fn run(&self) -> Result<Option<Response>, Refusal> {
        let mut survey = self.survey().await?;
        if let Some(response) = self.take(&mut survey).await? {
            return Ok(Some(response));
        }
        if Instant::now() >= self.wait_until {
            return Ok(None);
        }
        let (slot, _waiting) = (self.call.app.watches.admit(self.call.client)?, self.call.app.waiting());
        let line = self.call.app.pulls.line(self.info.id);
        let Some(_first) = self.while_waiting(&slot, line.lock()).await else { return Ok(None) };
        loop {
            let Some(fresh) = self.while_waiting(&slot, self.survey()).await else { return Ok(None) };
            survey = fresh?;
            Box::pin(self.authorize_again()).await?;
            let response = self.take(&mut survey).await?;
            if response.is_some() || self.while_waiting(&slot, self.changed(&survey)).await.is_none() {
                return Ok(response);
            }
        }
    }

    /// The token or its signing key may have been withdrawn during the wait.
    async fn authorize_again(&self) -> Result<(), Refusal> {
        let Call { app, head, .. } = self.call;
        let target = Target::parse(head.uri.path())?;
        let principal = app.authorize(head, Some(&Spec::of(&target, &head.method))).await?;
        check_worker(self.call, Caller(principal.as_deref()), &self.info, self.deadline).await
    }

    /// `None` if the wait ends first. Events leased to a worker that has gone would each lose an attempt.
    async fn while_waiting<T>(&self, slot: &Slot, work: impl Future<Output = T>) -> Option<T> {
        let hangup = OptionFuture::from(self.call.head.extensions.get::<Hangup>().map(Hangup::wait));
        tokio::select! {
            biased;
            Some(()) = hangup => None,
            () = sleep_until(self.wait_until) => None,
            () = slot.ended.cancelled() => None,
            result = work => Some(result),
        }
    }

    /// Returns when another survey may find events.
    async fn changed(&self, survey: &Survey) {
        let (mut versions, mut pause) = (BTreeMap::new(), RECHECK);
        for (shard, backlog) in survey {
            versions.extend(backlog.map(|backlog| (shard.get(), backlog.version)));
            pause = pause.min(match backlog {
                Some(backlog) if backlog.ready == 0 => {
                    backlog.retry_in_ms.map_or(RECHECK, Duration::from_millis)
                }
                Some(_) => READY_WAIT,
                None => SLOW_SHARD_WAIT,
            });
        }
        if timeout(pause, self.call.app.forwarder.backlog_changed(self.info.id, versions)).await.is_err() {
            // A shard's time stands still while it is ahead of its leader's clock.
            sleep(PAUSE_MIN.saturating_sub(pause)).await;
        }
    }

    /// Fails if no shard responds, or if any has dropped events.
    async fn survey(&self) -> Result<Survey, Refusal> {
        let mut survey: Survey =
            self.call.map().await?.shards().iter().map(|shard| (ShardId(shard.id), None)).collect();
        survey.shuffle(&mut rand::rng());
        let mut peeks = FuturesUnordered::new();
        for (shard, backlog) in &mut survey {
            let is_first = peeks.is_empty();
            peeks.push(async move {
                (peek(self.call, &self.info, *shard, self.max, self.deadline).await, backlog, is_first)
            });
        }
        let (mut cutoff, mut error) = (self.deadline + SLOW_SHARD_WAIT, None);
        let (mut has_first, mut has_events, mut missing) = (false, false, 0);
        while let Ok(Some((result, slot, is_first))) = timeout_at(cutoff, peeks.next()).await {
            has_first |= is_first;
            match result {
                Ok(backlog) => {
                    let backlog = slot.insert(backlog.ok_or_else(|| not_found(&self.info.name))?);
                    has_events |= backlog.ready > 0;
                    missing += backlog.missing;
                    let wait =
                        if has_first && has_events && missing == 0 { READY_WAIT } else { SLOW_SHARD_WAIT };
                    let now = Instant::now();
                    cutoff = cutoff.min(now + wait.min(self.deadline.saturating_duration_since(now) / 2));
                }
                Err(failure) => error = Some(failure),
            }
        }
        drop(peeks);
        match error {
            _ if missing > 0 => Err(dropped(&self.info.name, missing)),
            Some(error) if survey.iter().all(|(_, backlog)| backlog.is_none()) => Err(error.into()),
            Some(_) | None => Ok(survey),
        }
    }

    /// Leases what `survey` found, if anything.
    async fn take(&self, survey: &mut Survey) -> Result<Option<Response>, Refusal> {
        for _ in 0..RACES_MAX {
            let shares = self.shares(survey);
            if shares.is_empty() {
                break;
            }
            let replies = self.lease(shares).await?;
            if !replies.is_empty() {
                return Ok(Some(json(StatusCode::OK, self.render(&replies).freeze())));
            }
            *survey = self.survey().await?;
        }
        Ok(None)
    }

    fn shares(&self, survey: &Survey) -> Vec<(ShardId, wire::Pull)> {
        let (mut events, mut bytes, mut shares) = (self.max, u64::from(PAGE_BYTES_MAX), Vec::new());
        for &(shard, backlog) in survey {
            let ShardBacklog { ready, ready_bytes, .. } = backlog.unwrap_or_default();
            let (max, bytes_max) = (ready.min(events), ready_bytes.min(bytes));
            if max > 0 && bytes_max > 0 {
                (events, bytes) = (events - max, bytes - bytes_max);
                shares.push((shard, wire::Pull { max, bytes_max, lease_ms: self.lease_ms }));
            }
        }
        shares
    }

    /// Returns the replies that have events. A shard that stalls now must not use up the leases of the others.
    async fn lease(&self, shares: Vec<(ShardId, wire::Pull)>) -> Result<Vec<SubscriptionReply>, Refusal> {
        let app = self.call.app;
        let deadline = self.deadline.min(Instant::now() + app.config.request_timeout);
        let mut pulls = FuturesUnordered::new();
        for (shard, pull) in shares {
            pulls.push(app.forwarder.subscription(
                shard,
                &self.info,
                subscription_call::Call::Pull(pull),
                deadline,
            ));
        }
        let (mut replies, mut cutoff, mut error) = (Vec::new(), deadline + SLOW_SHARD_WAIT, None);
        while let Ok(Some(result)) = timeout_at(cutoff, pulls.next()).await {
            match result {
                Ok(reply) if reply.records.is_empty() => {}
                Ok(reply) => {
                    replies.push(reply);
                    cutoff = cutoff
                        .min(Instant::now() + Duration::from_millis(self.lease_ms / 4).max(SLOW_SHARD_WAIT));
                }
                Err(failure) => error = Some(failure),
            }
        }
        error.filter(|_| replies.is_empty()).map_or(Ok(replies), |error| Err(error.into()))
    }

    fn render(&self, replies: &[SubscriptionReply]) -> BytesMut {
        let map = self.call.app.forwarder.watch().map();
        let ack_ids = AckIds::new(map.cluster_id(), self.info.id);
        let (mut out, mut comma) = (BytesMut::from(r#"{"items":["#), "");
        for reply in replies {
            let Some(outcome) = &reply.outcome else { continue };
            let expires = format_time(outcome.until_ms);
            for (lease, record) in outcome.leases.iter().zip(&reply.records) {
                let (ack_id, attempt) = (ack_ids.encode(lease), lease.attempt);
                // Writing to memory cannot fail.
                let _ = write!(
                    out,
                    r#"{comma}{{"ackId":"{ack_id}","attempt":{attempt},"leaseExpires":"{expires}","event":"#
                );
                write_event(&mut out, &map, record, lease.event, wire::Images::Both);
                out.extend_from_slice(b"}");
                comma = ",";
            }
        }
        out.extend_from_slice(b"]}");
        out
    }
}

fn dropped(name: &str, missing: u64) -> Refusal {
    let detail = format!(
        "{missing} events are missing from subscription {name:?}: its backlog outgrew limits.changes-held-bytes-max, or it had \
         no worker for a day; to continue with the rest, run `borough subscription seek {name}` or POST {{}} to \
         /admin/v1/subscriptions/{name}:seek"
    );
    Refusal::new(ProblemType::PositionExpired, detail)
}
