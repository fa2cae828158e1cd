//! Admission control: refuses a share of new requests while this router or their node has a standing queue.
//! The share is taken from the clients that send the most to the process that has the queue.

use std::time::Duration;

use axum::response::Response;
use borough_proto::ShardId;
use borough_proto::error::ProblemType;
use borough_proto::exchange::admission::sheds;
use tokio::time::Instant;

use crate::api::call::Call;
use crate::http::refusal::Refusal;
use crate::metrics::{self, Route};
use crate::routes::Spec;

/// This many requests in flight are light load, however low `limits.queue-length-min` is.
const LIGHT_LOAD_MIN: usize = 8;

/// A body of this size weighs as much as another request.
const WEIGHT_BYTES: u64 = 4 << 10;
/// What the largest body weighs. A request may announce any length.
const WEIGHT_MAX: u64 = borough_proto::limits::BATCH_BYTES_MAX as u64 / WEIGHT_BYTES;

/// Decides on a request before its body is read.
///
/// # Errors
/// 503 if it is shed.
pub fn admit(call: &Call<'_>, spec: &Spec<'_>, body_bytes: u64) -> Result<(), Refusal> {
    let (route, id) = (spec.label, spec.id);
    let (app, in_flight) = (call.app, call.app.in_flight());
    let limits = &app.config.limits;
    // A router with few requests is not the cause of a node's queue.
    if in_flight <= (limits.queue_length_min / 8).max(LIGHT_LOAD_MIN) || !route.is_data() {
        return Ok(());
    }
    let any_replica = route == Route::Get && id.is_some_and(|id| may_be_stale(call, id));
    let weight = 1 + (body_bytes / WEIGHT_BYTES).min(WEIGHT_MAX) as u32;
    app.offered.record(call.client, weight, call.arrived);
    if let Some(node) = app.forwarder.likely_node(id, any_replica) {
        app.offered_to_nodes.record(node, call.client, weight, call.arrived);
    }
    let asking = app.forwarder.deciding_node(id, any_replica).filter(|&(_, percent)| percent > 0);
    let for_node =
        asking.map_or(0, |(node, percent)| app.offered_to_nodes.shed_percent(node, call.client, percent));
    let for_router =
        app.offered.shed_percent(call.client, app.admission.shed_percent(in_flight, || call.arrived));
    // Both measure the same queue when a node is the bottleneck, so the percentages do not add up.
    if !sheds(for_node.max(for_router)) {
        return Ok(());
    }
    metrics::refused("share");
    let place = if asking.is_some() { "on a node" } else { "in the router" };
    let detail = format!("overloaded: requests wait longer than limits.queue-delay-max {place}");
    // The jitter keeps refused clients from returning together.
    let pause = Duration::from_secs(rand::random_range(1..=3));
    Err(Refusal::new(ProblemType::Overloaded, detail).retry_after(pause))
}

/// Reports the latency of an admitted request, unless it was refused for load or failed.
pub fn record(call: &Call<'_>, route: Route, result: &Result<Response, Refusal>) {
    let status = match result {
        Ok(response) => response.status().as_u16(),
        Err(refusal) => refusal.problem().status,
    };
    if route.is_data() && status < 429 {
        let now = Instant::now();
        call.app.admission.served(1, call.busy_time(now), now, call.app.in_flight());
    }
}

fn may_be_stale(call: &Call<'_>, id: &str) -> bool {
    let map = call.app.forwarder.watch().map();
    map.shard_of_id(id).is_some_and(|shard| call.freshness(ShardId(shard.id)).is_some())
}
