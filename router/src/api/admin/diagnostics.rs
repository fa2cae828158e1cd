//! `GET /admin/v1/hot-keys`, `query-shapes` and `diagnostics`. None of them needs a meta leader.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use axum::response::Response;
use borough_net::exchange::fence::FencedChannel;
use borough_net::metrics::recorder;
use borough_net::query_costs::QueryCosts;
use borough_proto::cluster::format;
use borough_proto::health::diagnostics::{
    Diagnostics, HOT_KEYS_MAX, HotKey, HotKeys, NodeDiagnostics, QueryShapes,
};
use borough_proto::wire::traffic_client::TrafficClient;
use borough_proto::{CollectionId, NodeId, wire};
use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use crate::api::call::Call;
use crate::api::query::advice::why_blocked;
use crate::http::answer::json_value;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the nodes' replies by node id, and the ids of the nodes without one.
pub(super) async fn ask_all<T, F: Future<Output = Option<T>>>(
    call: &Call<'_>,
    ask: impl Fn(FencedChannel) -> F,
) -> Result<(BTreeMap<u64, T>, Vec<u64>), Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let map = call.map_of_any_format().await?;
    let deadline = call.deadline.min(Instant::now() + NODE_TIMEOUT);
    let mut ids: Vec<u64> = map
        .nodes()
        .iter()
        .filter(|node| node.state() != wire::NodeState::Removed)
        .map(|node| node.id)
        .collect();
    let mut calls = Vec::new();
    for &id in &ids {
        let reply = call.app.forwarder.pool().unary_channel(NodeId(id)).map(&ask);
        calls.push(async move { Some((id, timeout_at(deadline, reply?).await.ok()??)) });
    }
    let replies: BTreeMap<u64, T> = futures::future::join_all(calls).await.into_iter().flatten().collect();
    ids.retain(|id| !replies.contains_key(id));
    Ok((replies, ids))
}

/// Adds up the nodes' most used keys.
///
/// # Errors
/// 400 for a query; 503 without a cluster map.
pub async fn hot_keys(call: &Call<'_>) -> Result<Response, Refusal> {
    let (replies, unreachable) = ask_all(call, |channel| async move {
        TrafficClient::new(channel).hot_keys(wire::HotKeysRequest {}).await.ok()
    })
    .await?;
    let map = call.map().await?;
    let mut items: BTreeMap<wire::DocumentKey, HotKey> = BTreeMap::new();
    for (node, reply) in replies {
        for rate in reply.into_inner().keys {
            let key = rate.key.unwrap_or_default();
            let Some(collection) = map.collection_by_id(CollectionId(key.collection)) else { continue };
            let item = items.entry(key.clone()).or_default();
            item.shard = map.shard_of_id(&key.id).map_or(0, |shard| shard.id);
            (item.collection, item.id, item.sort) = (collection.name.clone(), key.id, key.sort);
            item.nodes.push(node);
            item.reads_per_second += rate.reads_per_second;
            item.writes_per_second += rate.writes_per_second;
        }
    }
    let mut hot = HotKeys { items: items.into_values().collect(), unreachable };
    let rate = |item: &HotKey| item.reads_per_second + item.writes_per_second;
    hot.items.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
    hot.items.truncate(HOT_KEYS_MAX);
    Ok(json_value(StatusCode::OK, &hot))
}

/// Adds up the costly queries that all routers have reported to the nodes.
///
/// # Errors
/// 400 for a query; 503 without a cluster map.
pub async fn query_shapes(call: &Call<'_>) -> Result<Response, Refusal> {
    let own = &call.app.log.slow_queries;
    own.report(&call.app.forwarder).await;
    let (replies, unreachable) = ask_all(call, |channel| async move {
        Some(
            TrafficClient::new(channel).list_query_costs(wire::QueryCostsRequest {}).await.ok()?.into_inner(),
        )
    })
    .await?;
    let (all, now) = (QueryCosts::default(), Instant::now());
    // The advice that is added last stays, and routers prefer the first node.
    replies.into_values().rev().chain([own.unreported.copy(now)]).for_each(|costs| all.merge(&costs, now));
    let (map, mut items) = (call.app.forwarder.watch().map(), all.into_list());
    for item in &mut items {
        let Some(info) = map.collection(&item.collection) else { continue };
        for index in map.indexes_of(info.id) {
            // Somebody has followed the advice since the last request.
            if Some(&index.name) == item.suggested_name.as_ref() {
                (item.advice, item.suggested_index, item.suggested_name, item.caveat) = Default::default();
            }
            let names_it = |advice: &&mut String| advice.contains(&format!("index {} ", index.name));
            if index.state() != wire::IndexState::Ready
                && let Some(advice) = item.advice.as_mut().filter(names_it)
                && let Some(reason) = why_blocked(call, index.operation).await
            {
                *advice = format!("{advice}, but its build cannot finish: {reason}");
            }
        }
    }
    Ok(json_value(StatusCode::OK, &QueryShapes { items, unreachable }))
}

/// Collects what this router and the nodes report about themselves.
///
/// # Errors
/// 400 for a query; 503 without a cluster map.
pub async fn diagnostics(call: &Call<'_>) -> Result<Response, Refusal> {
    Ok(json_value(StatusCode::OK, &collect(call).await?))
}

pub(super) async fn collect(call: &Call<'_>) -> Result<Diagnostics, Refusal> {
    let (nodes, unreachable) = ask_all(call, diagnose).await?;
    Ok(Diagnostics {
        router_version: env!("CARGO_PKG_VERSION").to_owned(),
        router_build: recorder::build(),
        data_format: Some(format::of(&*call.map_of_any_format().await?)),
        router_tls: recorder::exposure(),
        router_clock_ms: Some(borough_proto::cluster::token::now_ms()),
        nodes: nodes.into_values().collect(),
        unreachable,
    })
}

async fn diagnose(channel: FencedChannel) -> Option<NodeDiagnostics> {
    let mut client = TrafficClient::new(channel);
    let (sent_ms, sent) = (UNIX_EPOCH.elapsed().ok()?.as_millis() as i64, Instant::now());
    let reply = client.diagnose(wire::DiagnoseRequest {}).await.ok()?.into_inner();
    let mut node: NodeDiagnostics = serde_json::from_str(&reply.json).ok()?;
    // The node read its clock at some point during the round trip.
    node.clock_error_ms = sent.elapsed().as_millis() as i64 / 2 + 1;
    node.clock_offset_ms = reply.clock_ms.saturating_sub(sent_ms + node.clock_error_ms);
    Some(node)
}
