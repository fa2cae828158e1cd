//! `POST /admin/v1/replicas/{id}:mark`, with which `borough cluster check` compares shards that are being written.

use axum::response::Response;
use borough_proto::cluster::replicas::Marker;
use borough_proto::rest::error::ProblemType;
use borough_proto::wire::markers_client::MarkersClient;
use borough_proto::{NodeId, wire};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use tokio::time::timeout_at;

use crate::api::call::Call;
use crate::api::preconditions::check_post;
use crate::http::answer::json_value;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Asks every replica in the group of replica `id`. Only the leader appends a marker.
///
/// # Errors
/// 404; 409 if no replica has appended one.
pub async fn mark(call: &Call<'_>, id: u64) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    Query::parse(call.head.uri.query(), &[])?;
    let map = call.map().await?;
    let has_it = |group: &&wire::ShardInfo| group.replicas.iter().any(|replica| replica.id == id);
    let group = map.shards().iter().chain(map.meta()).find(has_it);
    let group =
        group.ok_or_else(|| Refusal::new(ProblemType::NotFound, format!("there is no replica {id}")))?;
    let mut calls = FuturesUnordered::new();
    for replica in &group.replicas {
        let Some(channel) = call.app.forwarder.pool().unary_channel(NodeId(replica.node)) else { continue };
        let request = wire::AppendMarker { replica: replica.id };
        calls.push(timeout_at(
            call.deadline,
            async move { MarkersClient::new(channel).append(request).await },
        ));
    }
    while let Some(result) = calls.next().await {
        if let Ok(Ok(reply)) = result {
            return Ok(json_value(StatusCode::OK, &Marker { index: reply.into_inner().index }));
        }
    }
    Err(Refusal::new(
        ProblemType::Conflict,
        "no marker was confirmed; the group needs a quorum and disk space",
    ))
}
