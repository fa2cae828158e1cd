//! `GET /admin/v1/findings` and `GET /admin/v1/events`. Both also work without a meta leader.

use std::collections::BTreeSet;

use axum::response::Response;
use borough_net::exchange::cluster_time::now_ms;
use borough_proto::health::doctor::{Evidence, Report};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{ClusterDetails, ClusterEvent, ClusterEventList, EVENTS_MAX};
use borough_proto::wire;
use borough_proto::wire::events_client::EventsClient;
use tokio::time::Instant;

use super::{diagnostics, redact, router_view, tokens};
use crate::api::call::Call;
use crate::auth::Right;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Runs the cluster checks of `borough doctor`.
///
/// # Errors
/// 400 for a query.
pub async fn findings(call: &Call<'_>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let (status, found, view, tokens) = tokio::join!(
        status(call),
        diagnostics::collect(call),
        router_view::status(call),
        tokens::listed(call)
    );
    let refusals = [status.as_ref().err(), found.as_ref().err()];
    let expired = refusals.into_iter().flatten().any(Refusal::blames_expired_certificate);
    let detail = |refusal: Refusal| refusal.problem().detail.clone();
    let tokens = tokens.ok().filter(|_| call.caller.has(Right::Admin));
    let evidence = Evidence {
        status: status.map_err(detail),
        diagnostics: found.map_err(detail),
        router_view: view.ok().map(|view| view.base),
        tokens: tokens.map(|tokens| (tokens, call.app.requires_tokens())),
        certificate_expired: Some(expired),
        router_certificate_expired: false,
    };
    redact::respond(call, serde_json::to_vec(&Report::of_cluster(&evidence, now_ms())).unwrap_or_default())
}

async fn status(call: &Call<'_>) -> Result<ClusterDetails, Refusal> {
    // A missing meta leader is a finding, so the caller must still be waiting when that is known.
    let margin = call.deadline.saturating_duration_since(Instant::now()) / 5;
    let reply = call.app.cluster.status(call.deadline - margin).await?;
    serde_json::from_str(&reply.json).map_err(|error| Refusal::new(ProblemType::Internal, error.to_string()))
}

/// Merges the nodes' copies of the event log.
///
/// # Errors
/// 400 for a query; 503 without a cluster map.
pub async fn events(call: &Call<'_>) -> Result<Response, Refusal> {
    let (logs, unreachable) = diagnostics::ask_all(call, |channel| async move {
        let log = EventsClient::new(channel).list(wire::ListEventsRequest {}).await.ok()?.into_inner();
        serde_json::from_str::<Vec<ClusterEvent>>(&log.json).ok()
    })
    .await?;
    let merged: BTreeSet<ClusterEvent> = logs.into_values().flatten().collect();
    let mut list = ClusterEventList::default();
    (list.items, list.unreachable) = (merged.into_iter().rev().take(EVENTS_MAX).collect(), unreachable);
    redact::respond(call, serde_json::to_vec(&list).unwrap_or_default())
}
