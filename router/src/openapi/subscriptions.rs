//! Calls on subscriptions.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{
    AcknowledgeRequest, DeliveryList, ExtendLeaseRequest, LeaseStatusList, PullRequest, RedriveRequest,
    RedriveResult, SeekRequest, SubscriptionList, SubscriptionOptions, SubscriptionStatus,
};
use utoipa::IntoParams;

use super::parameters::Timeout;
use super::problems::{BodyProblems, CallProblems, Problem, ReadProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(list, get, put, delete, seek, redrive, pull, acknowledge, extend_lease))]
pub struct Routes;

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
struct OfSubscription {
    /// The subscription's name.
    #[param(example = "mailer")]
    name: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
struct OfSource {
    /// The subscription's collection, or `-` for whichever that is.
    #[param(example = "users")]
    collection: String,
}

/// List subscriptions
#[utoipa::path(get, path = "/admin/v1/subscriptions", operation_id = "listSubscriptions", tag = "subscriptions",
    params(Timeout),
    responses((status = 200, description = "Their options, oldest first.", body = SubscriptionList), CallProblems))]
fn list() {}

/// Show a subscription
#[utoipa::path(get, path = "/admin/v1/subscriptions/{name}", operation_id = "getSubscription", tag = "subscriptions",
    params(OfSubscription, Timeout),
    responses((status = 200, description = "Its options and backlog.", body = SubscriptionStatus), ReadProblems, CallProblems))]
fn get() {}

/// Create a subscription or replace its options
///
/// It receives the changes made after the response. If the collection's change feed is off, this turns it on.
#[utoipa::path(put, path = "/admin/v1/subscriptions/{name}", operation_id = "putSubscription", tag = "subscriptions",
    params(OfSubscription, Timeout),
    request_body(content = SubscriptionOptions, example = json!({"collection": "users", "types": ["created"]})),
    responses((status = 201, description = "Created.", body = SubscriptionStatus),
        (status = 200, description = "It existed, and keeps its backlog.", body = SubscriptionStatus),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn put() {}

/// Delete a subscription and its backlog
#[utoipa::path(delete, path = "/admin/v1/subscriptions/{name}", operation_id = "deleteSubscription", tag = "subscriptions",
    params(OfSubscription, Timeout),
    responses((status = 204, description = "Deleted."), ReadProblems, CallProblems))]
fn delete() {}

/// Skip or replay events, or resume after some were dropped
#[utoipa::path(post, path = "/admin/v1/subscriptions/{name}:seek", operation_id = "seekSubscription", tag = "subscriptions",
    params(OfSubscription, Timeout),
    request_body(content = SeekRequest, example = json!({"time": "oldest"})),
    responses((status = 200, description = "Its options and backlog.", body = SubscriptionStatus), BodyProblems, ReadProblems, CallProblems))]
fn seek() {}

/// Queue the dead letters again
///
/// Each letter is deleted in the same atomic step that queues its event, so the call is safe to repeat. Send it again
/// with `nextPageToken` until there is none.
#[utoipa::path(post, path = "/admin/v1/subscriptions/{name}:redrive", operation_id = "redriveSubscription", tag = "subscriptions",
    params(OfSubscription, Timeout),
    request_body(content = RedriveRequest, example = json!({})),
    responses((status = 200, description = "What this call did.", body = RedriveResult),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn redrive() {}

/// Lease events
///
/// Needs `read` on the whole collection. The token must be among the subscription's `consumers`. If that names none, it
/// must be a stored token, not a JWT, that also has `write` on the whole collection.
/// Anonymous grants do not count. 410 means that events were dropped, and lasts until a seek.
#[utoipa::path(post, path = "/v1/{collection}:pull", operation_id = "pull", tag = "subscriptions",
    params(OfSource, Timeout),
    request_body(content = PullRequest, example = json!({"subscription": "mailer", "max": 50, "lease": "30s"})),
    responses((status = 200, description = "The events; none if the wait ended first.", body = DeliveryList),
        (status = 410, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn pull() {}

/// Mark leased events as done
#[utoipa::path(post, path = "/v1/{collection}:acknowledge", operation_id = "acknowledge", tag = "subscriptions",
    params(OfSource, Timeout),
    request_body(content = AcknowledgeRequest, example = json!({"subscription": "mailer", "ackIds": []})),
    responses((status = 200, description = "A status for each ack id.", body = LeaseStatusList), BodyProblems, ReadProblems, CallProblems))]
fn acknowledge() {}

/// Extend leases, or give events back
#[utoipa::path(post, path = "/v1/{collection}:extendLease", operation_id = "extendLease", tag = "subscriptions",
    params(OfSource, Timeout),
    request_body(content = ExtendLeaseRequest, example = json!({"subscription": "mailer", "ackIds": [], "lease": "60s"})),
    responses((status = 200, description = "A status for each ack id.", body = LeaseStatusList), BodyProblems, ReadProblems, CallProblems))]
fn extend_lease() {}
