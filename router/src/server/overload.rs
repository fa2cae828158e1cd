//! Admission control: refuses a share of new requests while this router or their node has a standing queue.
//! The share is taken from the clients that send the most to the process that has the queue. The rest enter the window.

use axum::response::Response;
use borough_net::load::admission::sheds;
use borough_proto::ShardId;
use borough_proto::rest::error::{Outcome, ProblemType};
use tokio::time::Instant;

use crate::api::call::{Call, overloaded};
use crate::fair::window::{LOAD_MIN, MANY_FACTOR};
use crate::fair::{LIGHT_LOAD_MIN, is_light_load};
use crate::http::patience::{CHECK_EVERY, Hangup};
use crate::http::refusal::Refusal;
use crate::metrics::Route;
use crate::routes::Spec;

/// A body of this size weighs as much as another request.
const WEIGHT_BYTES: u64 = 4 << 10;
/// What the largest body weighs. A request may announce any length.
const WEIGHT_MAX: u64 = borough_proto::limits::BATCH_BYTES_MAX as u64 / WEIGHT_BYTES;

/// Decides on a request before its body is read, and waits for its turn.
///
/// # Errors
/// 503 if it is shed, or gets no place in the window.
pub async fn admit(call: &Call<'_>, spec: &Spec<'_>, body_bytes: u64) -> Result<(), Refusal> {
    if !spec.label.is_data() {
        return Ok(());
    }
    let weight = 1 + (body_bytes / WEIGHT_BYTES).min(WEIGHT_MAX) as u32;
    shed(call, spec, weight)?;
    call.enter_window(window_weight(spec.label, weight)).await
}

/// A guess is enough, because the window's size follows the latency. The cap lets it reach two of the largest soon.
fn window_weight(route: Route, weight: u32) -> usize {
    let is_many = matches!(
        route,
        Route::List
            | Route::Count
            | Route::Aggregate
            | Route::BatchGet
            | Route::BatchWrite
            | Route::DeleteAll
            | Route::WriteMany
    );
    (weight as usize * if is_many { MANY_FACTOR } else { 1 }).min(LOAD_MIN)
}

fn shed(call: &Call<'_>, spec: &Spec<'_>, weight: u32) -> Result<(), Refusal> {
    let (route, id) = (spec.label, spec.id);
    let (app, in_flight) = (call.app, call.app.in_flight());
    if is_light_load(in_flight, app.config.limits.queue_length_min) {
        return Ok(());
    }
    let any_replica = route == Route::Get && id.is_some_and(|id| may_be_stale(call, id));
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
    let place = if asking.is_some() { "on a node" } else { "in the router" };
    let detail = format!("overloaded: requests wait longer than limits.queue-delay-max {place}");
    Err(overloaded("share", detail))
}

/// Returns when the request is one of many of a caller, and its client seems to have gone. Nobody would stop their work
/// before their deadlines. A client may also close its side and wait for its response, so a few requests are left alone.
pub async fn abandoned(call: &Call<'_>) -> Refusal {
    let Some(hangup) = call.head.extensions.get::<Hangup>() else { return std::future::pending().await };
    let mut is_one_of_many = false;
    loop {
        is_one_of_many |= call.app.requests.of(call.client) > LIGHT_LOAD_MIN;
        if is_one_of_many && call.arrived.elapsed() >= CHECK_EVERY && hangup.has_closed() {
            let detail = "the client has closed its connection";
            return Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Unknown);
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Frees the place of an admitted request. Reports its latency, unless it was refused for load or failed.
pub fn record(call: &Call<'_>, route: Route, result: &Result<Response, Refusal>) {
    let status = match result {
        Ok(response) => response.status().as_u16(),
        Err(refusal) => refusal.problem().status,
    };
    let is_served = status < 429;
    call.ticket.leave(is_served);
    if route.is_data() && is_served {
        let now = Instant::now();
        call.app.admission.served(1, call.busy_time(now), now, call.app.in_flight());
    }
}

fn may_be_stale(call: &Call<'_>, id: &str) -> bool {
    let map = call.app.forwarder.watch().map();
    map.shard_of_id(id).is_some_and(|shard| call.freshness(ShardId(shard.id)).is_some())
}
