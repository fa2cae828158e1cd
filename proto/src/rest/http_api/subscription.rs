//! JSON types of subscriptions. Durations are seconds with an `s`, such as `"30s"`; `ms`, `m` and `h` work too.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::rest::error::Problem;

/// What a subscription delivers, and how it treats failures.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct SubscriptionOptions {
    pub collection: String,
    /// Any of `created`, `replaced`, `merged`, `deleted` and `expired`. Empty or absent: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// Failed deliveries after which an event moves to `deadLetters`. Default: 5 with `deadLetters`, else unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    /// A sorted collection without unique or global indexes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// The pause after the first failed delivery. It doubles with each further one, up to an hour. Default: `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_delay: Option<String>,
    /// Default: `refuse`.
    #[serde(default)]
    pub when_full: WhenFull,
    /// With a `whenFull` of `drop`: what happens to events after 24 hours without workers. Absent (`None`) keeps the
    /// choice, which is `keep` at first. `null` (`Some(None)`) means `drop`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<WhenIdle>))]
    pub when_idle: Option<Option<WhenIdle>>,
    /// The only callers that may pull and acknowledge: 1 to 32 token names, or `jwt:SUB` for a JWT. They still need
    /// `read` on the collection. Absent (`None`) keeps the list, and `null` (`Some(None)`) removes it.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub consumers: Option<Option<Vec<String>>>,
    /// The field, such as `runAt`, with the time before which a document's event is not delivered: RFC 3339, a common
    /// variant or Unix time. A write with any other value but `null` gets 400. A later write replaces that job, and a
    /// delete or an expiry cancels it. Removals are then not delivered, and `whenFull` is always `refuse`. Absent (`None`)
    /// keeps the field, and `null` (`Some(None)`) removes it.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub not_before: Option<Option<String>>,
}

/// Tells `null` from an absent member.
pub(super) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    member: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(member).map(Some)
}

impl SubscriptionOptions {
    /// All changes of `collection`, each retried until it is acknowledged.
    pub fn new(collection: impl Into<String>) -> Self {
        Self { collection: collection.into(), ..Self::default() }
    }
}

/// What happens when the backlog reaches its size limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum WhenFull {
    /// The oldest events are dropped, and pulls fail with 410 until a seek.
    Drop,
    /// Writes that would add events fail with 503, except deletions.
    #[default]
    Refuse,
}

/// What happens to events after 24 hours without workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum WhenIdle {
    /// They are dropped, and pulls fail with 410 until a seek.
    Drop,
    /// They stay until the backlog is full.
    Keep,
}

/// A subscription and its options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SubscriptionStatus {
    pub name: String,
    pub collection: String,
    pub types: Vec<String>,
    pub max_attempts: Option<u32>,
    pub dead_letters: Option<String>,
    pub retry_delay: String,
    pub when_full: WhenFull,
    /// Absent: `drop`, unless `whenFull` is `refuse`, which keeps all events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub when_idle: Option<WhenIdle>,
    /// Absent: every stored token that may read and write the collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumers: Option<Vec<String>>,
    /// Absent: events are delivered at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_before: Option<String>,
    /// Absent in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<Backlog>,
}

/// The unacknowledged events of a subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Backlog {
    /// Includes the leased ones.
    pub events: u64,
    pub bytes: u64,
    pub leased: u64,
    /// The time of the oldest event, in RFC 3339.
    pub oldest: Option<String>,
    /// Events dropped since the last seek.
    pub missing: u64,
    /// Shards that did not respond. The other numbers leave them out.
    pub unavailable_shards: u32,
    /// Delayed jobs that are not due yet. They count in `bytes`, but not in `events` or `oldest`. Absent if there are
    /// none and the subscription has no `notBefore`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<u64>,
}

/// `GET /admin/v1/subscriptions`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SubscriptionList {
    pub items: Vec<SubscriptionStatus>,
}

/// The body of `:seek`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SeekRequest {
    /// RFC 3339, `oldest` or `now`. Absent: keep the backlog, and accept the loss of dropped events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
}

/// The body of `:redrive`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct RedriveRequest {
    /// The `nextPageToken` of the previous response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page_token: Option<String>,
}

/// The response of `:redrive`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RedriveResult {
    /// Dead letters that were deleted, and whose events were queued again.
    pub queued: u64,
    /// Dead letters that stay, because they are locked or no longer hold their event.
    pub skipped: u64,
    /// Absent when all dead letters have been visited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// The body of `:pull`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PullRequest {
    pub subscription: String,
    /// The most events to return: 1 to 1,000. Default: 10.
    pub max: Option<u32>,
    /// How long no other worker gets them: at most 12 hours. Default: `30s`.
    pub lease: Option<String>,
    /// How long to wait for the first event: at most `60s`. Default: `0s`.
    pub wait: Option<String>,
}

/// The response of `:pull`. Events of one id are in order.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeliveryList {
    pub items: Vec<Delivery>,
}

/// A leased event.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Delivery {
    /// Identifies this lease of this event.
    pub ack_id: String,
    /// 1 plus the number of failed deliveries.
    pub attempt: u32,
    /// RFC 3339.
    pub lease_expires: String,
    /// The CloudEvent, as `:watch` returns it.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::rest::openapi::ChangeEvent))]
    pub event: Box<RawValue>,
}

/// The body of `:acknowledge`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct AcknowledgeRequest {
    pub subscription: String,
    /// At most 1,000.
    pub ack_ids: Vec<String>,
}

/// The body of `:extendLease`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct ExtendLeaseRequest {
    pub subscription: String,
    /// At most 1,000.
    pub ack_ids: Vec<String>,
    /// The leases end this long from now. `0s` gives the events back, as a failed attempt unless they are `unstarted`.
    pub lease: String,
    /// With a `lease` of `0s`: the pause before the next attempt, in place of the subscription's `retryDelay`. At most
    /// 12 hours.
    pub delay: Option<String>,
    /// With a `lease` of `0s`: work on the events never began. This delivery then counts as no attempt, and they are
    /// available at once unless there is a `delay`.
    #[serde(default)]
    pub unstarted: bool,
}

/// The response of `:acknowledge` and `:extendLease`, in request order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct LeaseStatusList {
    pub items: Vec<LeaseStatus>,
    /// Only in the response to no ack ids. It changes when the subscription is restored, created again or moved by a seek,
    /// and when a shard is revived. A copy that its workers keep may then be wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<String>,
}

/// The result for one ack id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LeaseStatus {
    /// 200; 410 if the lease had ended; 503 or 504 if the event's shard did not respond.
    pub status: u16,
    /// With 200: when the lease ends or was ended, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::rest::error::ProblemMembers>))]
    pub problem: Option<Problem>,
}

impl LeaseStatus {
    pub fn is_ok(&self) -> bool {
        self.status == 200
    }

    /// Whether the lease had ended before the request.
    pub fn is_expired(&self) -> bool {
        self.status == 410
    }
}
