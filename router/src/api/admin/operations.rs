//! The control plane: where replicas are, the work that moves them, and the data format.

use axum::body::Body;
use axum::response::Response;
use borough_proto::cluster::format;
use borough_proto::limits::{DOCUMENT_BYTES_MAX, LOST_NODES_MAX, REPLICAS_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{
    FormatUpgrade, OperationStatus, RepairTime, Revive, SetEngine, SetReplicas,
};
use borough_proto::wire::operate_request::Call as Request;
use borough_proto::wire::{self, Control};
use http::StatusCode;
use http::header::{HeaderValue, LOCATION};

use super::guard::{Condition, Guard, expecting};
use super::reached;
use crate::api::call::Call;
use crate::api::preconditions::check_post;
use crate::http::answer::{empty, json, json_value};
use crate::http::path::NodeChange;
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

/// `POST /admin/v1/rebalances`: the plan, or the operation that was started.
///
/// # Errors
/// 409 when the cluster refuses, 503, 504.
pub async fn rebalance(call: &Call<'_>) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let Query { validate_only, expect, .. } =
        Query::parse(call.head.uri.query(), &[Param::ValidateOnly, Param::Expect])?;
    let request = Request::Rebalance(wire::Rebalance { validate_only });
    if validate_only {
        return Ok(json(StatusCode::OK, ask(call, request).await?.json));
    }
    started(change(call, request, &[], expecting_nodes(expect)).await?)
}

/// `GET /admin/v1/operations` and `/admin/v1/operations/{id}`.
///
/// # Errors
/// 404, 503.
pub async fn show(call: &Call<'_>, id: Option<u64>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let reply = ask(call, Request::Get(id.unwrap_or(0))).await?;
    super::redact::respond(call, reply.json)
}

/// `POST /admin/v1/operations/{id}:pause`, `:resume`, `:cancel`: the operation as it is then.
///
/// # Errors
/// 404, 409 when it has ended, 503, 504.
pub async fn control(call: &Call<'_>, operation: u64, control: Control) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let expected = Query::parse(call.head.uri.query(), &[Param::Expect])?.expect;
    let mut state = String::new();
    if expected.is_some() {
        let shown = ask(call, Request::Get(operation)).await?.json;
        state = serde_json::from_str::<OperationStatus>(&shown).map(|shown| shown.state).unwrap_or_default();
    }
    let request = Request::Control(wire::ControlOperation { operation, control: control.into() });
    let (operation, is_paused) = (if expected.is_some() { operation } else { 0 }, state == "paused");
    let condition = expecting(expected, "the operation's state", move |_| state.clone());
    let send = |guard: Option<wire::Guard>| {
        let guard = guard.map(|guard| wire::Guard { operation, is_paused, ..guard });
        call.app.cluster.operate(request, guard, call.deadline)
    };
    let reply = Guard::new(call, &[], condition).await?.at_any_epoch().send(call, send).await?;
    Ok(json(StatusCode::OK, reply.json))
}

/// `POST /admin/v1/nodes/{id}:drain`, `:undrain`, `:remove`: the operation where there is one, 204 when it is done.
///
/// # Errors
/// 404, 409 when it cannot be done, 503, 504.
pub async fn change_node(call: &Call<'_>, id: u64, wanted: NodeChange) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let removes = matches!(wanted, NodeChange::Remove);
    let allowed: &[_] = if removes { &[Param::Force, Param::Expect] } else { &[Param::Expect] };
    let Query { force, expect, .. } = Query::parse(call.head.uri.query(), allowed)?;
    let request = match wanted {
        NodeChange::Drain => Request::Drain(id),
        NodeChange::Undrain => Request::Undrain(id),
        NodeChange::Remove if force => Request::ForceRemove(id),
        NodeChange::Remove => Request::Remove(id),
    };
    let reply = change(call, request, &[], expecting_nodes(expect)).await?;
    reached(call, reply.epoch).await?;
    if reply.operation == 0 { Ok(empty(StatusCode::NO_CONTENT)) } else { started(reply) }
}

/// `POST /admin/v1/shards/{id}:split` and `:merge`: the operation that was started.
///
/// # Errors
/// 404, 409 when it is not possible or would not help, 503, 504.
pub async fn reshard(call: &Call<'_>, shard: u32, merge: bool) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let force = Query::parse(call.head.uri.query(), if merge { &[] } else { &[Param::Force] })?.force;
    started(ask(call, Request::Reshard(wire::StartReshard { shard, merge, force })).await?)
}

/// `POST /admin/v1/cluster:setReplicas`: the operation that was started, or is under way for the same count.
///
/// # Errors
/// 400; 409 when there are too few nodes or another count is being set; 503, 504.
pub async fn set_replicas(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let expected = Query::parse(call.head.uri.query(), &[Param::Expect])?.expect;
    let SetReplicas { replicas, .. } = call.json(body, DOCUMENT_BYTES_MAX).await?;
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        let detail = format!("replicas: must be 1 to {REPLICAS_MAX}");
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("replicas"));
    }
    let condition = expecting(expected, "the replica count", |map| map.wire().replication_factor.to_string());
    let reply = change(call, Request::SetReplicas(replicas), &replicas.to_be_bytes(), condition).await?;
    reached(call, reply.epoch).await?;
    let mut response = started(reply)?;
    response.extensions_mut().insert(crate::logs::audit::Replicas(replicas));
    Ok(response)
}

/// `POST /admin/v1/cluster:setEngine`: the operation that was started, or is under way for the same engine.
///
/// # Errors
/// 400; 409 when a node is down or short of disk space, or the other engine is being set; 503, 504.
pub async fn set_engine(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    Query::parse(call.head.uri.query(), &[])?;
    let SetEngine { engine, .. } = call.json(body, DOCUMENT_BYTES_MAX).await?;
    let reply = ask(call, Request::SetEngine(wire::StorageEngine::from(engine).into())).await?;
    reached(call, reply.epoch).await?;
    let mut response = started(reply)?;
    response.extensions_mut().insert(engine);
    Ok(response)
}

/// `POST /admin/v1/cluster:purge`: the operation that covers everything deleted before the request.
///
/// # Errors
/// 503, 504.
pub async fn purge(call: &Call<'_>) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    Query::parse(call.head.uri.query(), &[])?;
    started(ask(call, Request::Purge(true)).await?)
}

/// `POST /admin/v1/cluster:repairTime`: the plan, or the operation that was started or is under way.
///
/// # Errors
/// 400; 409 when the clocks disagree or there is nothing to repair; 503, 504.
pub async fn repair_time(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let validate_only = Query::parse(call.head.uri.query(), &[Param::ValidateOnly])?.validate_only;
    let RepairTime { ttl_max_ms, .. } = call.json(body, DOCUMENT_BYTES_MAX).await?;
    let request = wire::TimeRepairRequest {
        validate_only,
        ttl_max_ms,
        router_ms: borough_proto::cluster::token::now_ms(),
    };
    let reply = ask(call, Request::RepairTime(request)).await?;
    if validate_only {
        return Ok(json(StatusCode::OK, reply.json));
    }
    reached(call, reply.epoch).await?;
    started(reply)
}

/// `POST /admin/v1/cluster:revive`: the preview, the progress or the report.
///
/// # Errors
/// 400; 409 when the cluster refuses; 503, 504.
pub async fn revive(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let validate_only = Query::parse(call.head.uri.query(), &[Param::ValidateOnly])?.validate_only;
    let Revive { nodes, allow_empty, .. } = call.json(body, DOCUMENT_BYTES_MAX).await?;
    if !(1..=LOST_NODES_MAX).contains(&nodes.len()) {
        let detail = format!("nodes: must have 1 to {LOST_NODES_MAX} ids");
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("nodes"));
    }
    let request = wire::ReviveRequest { nodes, allow_empty, validate_only, forwarded: false };
    let reply = call.app.cluster.revive(request, call.deadline).await?;
    reached(call, reply.epoch).await?;
    Ok(json(StatusCode::OK, reply.json))
}

/// `POST /admin/v1/cluster:upgrade`.
///
/// # Errors
/// 409 that names a node which is too old or down; 503, 504.
pub async fn upgrade(call: &Call<'_>) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    Query::parse(call.head.uri.query(), &[])?;
    if format::of(&*call.map_of_any_format().await?) < format::CURRENT {
        call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    }
    let (map, mut upgrade) = (call.map_of_any_format().await?, FormatUpgrade::default());
    upgrade.previous_format = format::of(&map);
    if upgrade.previous_format < format::CURRENT {
        // An older meta leader would raise the format only to its own, and report success.
        format::check_nodes_for(map.wire(), format::CURRENT)
            .map_err(|detail| Refusal::new(ProblemType::OutdatedNode, detail))?;
        reached(call, ask(call, Request::RaiseFormat(format::CURRENT)).await?.epoch).await?;
    }
    upgrade.format = format::of(&call.app.forwarder.watch().map());
    Ok(json_value(StatusCode::OK, &upgrade))
}

async fn ask(call: &Call<'_>, request: Request) -> Result<wire::OperateReply, Refusal> {
    call.app.cluster.operate(request, None, call.deadline).await
}

/// [`ask`] with the request's idempotency key and `condition`.
async fn change(
    call: &Call<'_>,
    request: Request,
    body: &[u8],
    condition: Option<Condition<'static>>,
) -> Result<wire::OperateReply, Refusal> {
    let mut guard = Guard::new(call, body, condition).await?;
    guard.send(call, |guard| call.app.cluster.operate(request, guard, call.deadline)).await
}

fn expecting_nodes(expected: Option<String>) -> Option<Condition<'static>> {
    expecting(expected, "the list of nodes", |map| {
        let members = map.nodes().iter().filter(|node| node.state() != wire::NodeState::Removed);
        members.map(|node| node.id.to_string()).collect::<Vec<_>>().join(",")
    })
}

fn started(reply: wire::OperateReply) -> Result<Response, Refusal> {
    let location = format!("/admin/v1/operations/{}", reply.operation);
    let mut response = json(StatusCode::ACCEPTED, reply.json);
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}
