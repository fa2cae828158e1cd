//! Splits and merges shards through the admin API.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::http_api::OperationStatus;
use serde_json::json;

use crate::cluster::HEAL_LIMIT;
use crate::http::{Call, Http};
use crate::wait::until;

/// The request for a merge or a forced split.
pub fn request(http: &Http, shard: u32, merge: bool) -> Call<'_> {
    let method = if merge { "merge" } else { "split?force=true" };
    http.post(&format!("/admin/v1/shards/{shard}:{method}"), &json!({}))
}

/// Sends a request that responds with an operation.
///
/// # Errors
/// Any other response.
pub async fn send(call: Call<'_>) -> Result<OperationStatus> {
    let answer = call.send().await?;
    ensure!(matches!(answer.status, 200 | 202), "{answer}");
    serde_json::from_slice(&answer.body).with_context(|| answer.to_string())
}

/// Pauses, resumes or cancels an operation.
///
/// # Errors
/// When that is refused, for example because it has ended.
pub async fn control(http: &Http, id: &str, method: &str) -> Result<OperationStatus> {
    send(http.post(&format!("/admin/v1/operations/{id}:{method}"), &json!({}))).await
}

/// The operation's current status.
///
/// # Errors
/// When the router does not return it.
pub async fn operation(http: &Http, id: &str) -> Result<OperationStatus> {
    send(http.get(&format!("/admin/v1/operations/{id}"))).await
}

/// The operation, if it has ended. A paused one is resumed.
///
/// # Errors
/// While it has not ended.
pub async fn poll_end(http: &Http, id: &str) -> Result<OperationStatus> {
    let operation = operation(http, id).await?;
    if operation.state == "paused" {
        control(http, id, "resume").await?;
    }
    ensure!(operation.ended_ms.is_some(), "{operation:?}");
    Ok(operation)
}

/// Starts a merge or a forced split as soon as the cluster allows it, and returns the operation's id.
///
/// # Errors
/// When it is refused for too long.
pub async fn start(http: &Http, shard: u32, merge: bool) -> Result<String> {
    Ok(until(HEAL_LIMIT, "the split or merge to start", || send(request(http, shard, merge))).await?.id)
}

/// Waits until an operation ends in `state`, and returns its new shards in the order of their ranges.
///
/// # Errors
/// When it ends otherwise, or not in time.
pub async fn wait_for(http: &Http, id: &str, state: &str) -> Result<Vec<u32>> {
    let ended = until(HEAL_LIMIT, "the split or merge to end", || poll_end(http, id)).await?;
    ensure!(ended.state == state, "expected {state}: {ended:?}");
    Ok(ended.moves.iter().flatten().filter_map(|target| target.shard).collect())
}

/// Splits or merges a shard, and returns the new ones.
///
/// # Errors
/// As [`start`] and [`wait_for`].
pub async fn run(http: &Http, shard: u32, merge: bool) -> Result<Vec<u32>> {
    wait_for(http, &start(http, shard, merge).await?, "done").await
}
