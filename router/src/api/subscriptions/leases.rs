//! `:acknowledge` and `:extendLease`: one log entry for each shard involved, and a status for each ack id.

use std::collections::BTreeMap;

use axum::response::Response;
use borough_proto::data::subscription::AckIds;
use borough_proto::limits::{LEASE_MAX, PULL_EVENTS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{
    AcknowledgeRequest, ExtendLeaseRequest, LeaseStatus, LeaseStatusList, format_time,
};
use borough_proto::wire::{self, SubscriptionInfo, subscription_call};
use borough_proto::{ClusterMap, ShardId};
use futures::future::join_all;
use http::StatusCode;

use super::{duration_ms, find_for_worker, invalid};
use crate::api::call::Call;
use crate::http::answer::json_value;
use crate::http::refusal::Refusal;

pub(super) async fn acknowledge(
    call: &Call<'_>,
    collection: &str,
    request: AcknowledgeRequest,
) -> Result<Response, Refusal> {
    let info = find_for_worker(call, collection, &request.subscription).await?;
    update(call, &info, &request.ack_ids, wire::UpdateLeases::default()).await
}

pub(super) async fn extend(
    call: &Call<'_>,
    collection: &str,
    request: ExtendLeaseRequest,
) -> Result<Response, Refusal> {
    let lease_ms = duration_ms("lease", &request.lease, LEASE_MAX)?;
    let delay_ms = request.delay.map(|delay| duration_ms("delay", &delay, LEASE_MAX)).transpose()?;
    let unstarted = request.unstarted;
    let option = if unstarted { Some("unstarted") } else { delay_ms.map(|_| "delay") };
    if let Some(field) = option.filter(|_| lease_ms > 0) {
        return Err(invalid(field, "gives the events back, so it needs \"lease\": \"0s\""));
    }
    let info = find_for_worker(call, collection, &request.subscription).await?;
    let change = wire::UpdateLeases { leases: Vec::new(), extend_ms: Some(lease_ms), delay_ms, unstarted };
    update(call, &info, &request.ack_ids, change).await
}

/// Makes `change`, which has no leases yet, to those of `ack_ids`.
async fn update(
    call: &Call<'_>,
    info: &SubscriptionInfo,
    ack_ids: &[String],
    change: wire::UpdateLeases,
) -> Result<Response, Refusal> {
    if ack_ids.len() > PULL_EVENTS_MAX {
        return Err(
            invalid("ackIds", &format!("may have at most {PULL_EVENTS_MAX} items")).limit(PULL_EVENTS_MAX)
        );
    }
    let map = call.map().await?;
    let codec = AckIds::new(map.cluster_id(), info.id);
    let mut by_shard: BTreeMap<u32, Vec<(usize, wire::Lease)>> = BTreeMap::new();
    for (position, text) in ack_ids.iter().enumerate() {
        let found = codec.decode(text).and_then(|lease| Some((map.shard_of_hash(lease.hash)?.id, lease)));
        let (shard, lease) = found.ok_or_else(|| {
            invalid(&format!("ackIds[{position}]"), "did not come from a pull of this subscription")
        })?;
        by_shard.entry(shard).or_default().push((position, lease));
    }
    let updates =
        by_shard.into_iter().map(|(shard, leases)| update_shard(call, info, ShardId(shard), leases, &change));
    let statuses: BTreeMap<_, _> = join_all(updates).await.into_iter().flatten().collect();
    let mut list = LeaseStatusList::default();
    list.items.extend(statuses.into_values());
    list.generation = ack_ids.is_empty().then(|| generation(&map, info));
    Ok(json_value(StatusCode::OK, &list))
}

/// Identifies the history that a subscription's events belong to. It also changes whenever a revived shard begins to
/// serve, because a consumer's copy may have writes that the shard has lost.
fn generation(map: &ClusterMap, info: &SubscriptionInfo) -> String {
    let revived = map.wire().revived().iter().rfind(|lost| map.is_gone(ShardId(lost.id)));
    let revival = revived.map(|lost| format!("-{}", lost.id)).unwrap_or_default();
    format!("{}-{}-{}{revival}", map.cluster_id(), info.id, info.resume_revision)
}

/// Leases and their statuses come with their positions in the request.
async fn update_shard(
    call: &Call<'_>,
    info: &SubscriptionInfo,
    shard: ShardId,
    leases: Vec<(usize, wire::Lease)>,
    change: &wire::UpdateLeases,
) -> Vec<(usize, LeaseStatus)> {
    let (positions, leases): (Vec<_>, _) = leases.into_iter().unzip();
    let update = subscription_call::Call::Update(wire::UpdateLeases { leases, ..*change });
    let reply = call.app.forwarder.subscription(shard, info, update, call.deadline).await;
    let result = reply.map(|reply| reply.outcome.unwrap_or_default()).map_err(Refusal::from);
    let status = |number: usize| match &result {
        Ok(outcome) if outcome.accepted.get(number) == Some(&true) => {
            let mut status = LeaseStatus::default();
            (status.status, status.lease_expires) = (200, Some(format_time(outcome.until_ms)));
            status
        }
        Ok(_) => failed(&Problem::new(
            ProblemType::LeaseExpired,
            "the event was already acknowledged, or its lease ran out; use a longer lease or extend it sooner",
        )),
        Err(refusal) => failed(refusal.problem()),
    };
    positions.into_iter().zip((0..).map(status)).collect()
}

fn failed(problem: &Problem) -> LeaseStatus {
    let mut status = LeaseStatus::default();
    (status.status, status.problem) = (problem.status, Some(problem.clone()));
    status
}
