//! Pulling and acknowledging the events of a subscription.
//!
//! Even a direct client pulls through a router. Nodes know no tokens, so only a router can check a
//! subscription's consumers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_proto::limits::{DEADLINE_MAX, LEASE_MAX};
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{Delivery, DeliveryList, LeaseStatus, LeaseStatusList};
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::batch::ttl_text;
use crate::client::Core;
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::rest::Outgoing;

mod worker;

/// A worker's handle to a subscription; made by [`Client::subscription`](crate::Client::subscription).
/// It needs a router, also if the client's data goes directly to nodes. Its token needs the `read` right on the
/// subscription's collection, and must be among the subscription's `consumers`. If that names none, a stored token that
/// also has `write` will do.
#[derive(Debug, Clone)]
pub struct Subscription {
    core: Core,
    name: String,
    lease: Duration,
    backoff: (Duration, Duration),
}

/// A leased event.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Job {
    /// The id of the document that changed.
    pub id: String,
    /// Identifies this lease of this event.
    pub ack_id: String,
    /// 1 plus the number of failed deliveries.
    pub attempt: u32,
    /// The CloudEvent.
    pub event: Box<RawValue>,
    /// Shared with the worker loop.
    retry: Arc<OnceLock<Redelivery>>,
}

/// How a failed handler wants its job given back.
#[derive(Debug, Clone, Copy)]
enum Redelivery {
    After(Duration),
    /// Without counting an attempt, after this delay.
    Unstarted(Duration),
    /// Without counting an attempt, once it has kept its lease, but not its slot, for this long.
    Held(Duration),
}

impl Job {
    fn new(delivery: Delivery) -> Result<Self> {
        #[derive(Deserialize)]
        struct Event {
            partitionkey: String,
        }
        let Delivery { ack_id, attempt, event, .. } = delivery;
        let Event { partitionkey } = serde_json::from_str(event.get())
            .map_err(|source| Error::decode::<Self>("pull", Outcome::Applied, source))?;
        Ok(Self { id: partitionkey, ack_id, attempt, event, retry: Arc::default() })
    }

    /// In a handler of [`Subscription::run`] that then fails: makes the next attempt wait for `delay`, at most 12 hours,
    /// in place of the worker's backoff and the subscription's `retryDelay`. The first call counts.
    pub fn retry_after(&self, delay: Duration) {
        self.retry.get_or_init(|| Redelivery::After(delay.min(LEASE_MAX)));
    }

    /// For the sinks, in a handler that then fails: the job keeps its attempt.
    pub fn mark_unstarted(&self) {
        self.mark_unstarted_for(Duration::ZERO);
    }

    /// Like [`Self::mark_unstarted`], and the next delivery waits for `delay`.
    pub fn mark_unstarted_for(&self, delay: Duration) {
        self.retry.get_or_init(|| Redelivery::Unstarted(delay));
    }

    /// Like [`Self::mark_unstarted_for`], but the job keeps its lease meanwhile, so that no job of its id overtakes it.
    pub fn mark_unstarted_in_order(&self, delay: Duration) {
        self.retry.get_or_init(|| Redelivery::Held(delay));
    }

    /// The document after the change. `None` after a delete or an expiry, or if the collection records no images.
    ///
    /// # Errors
    /// [`Error::Decode`] when it is not a `T`.
    pub fn document<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        #[derive(Deserialize)]
        struct Event<T> {
            data: Option<Data<T>>,
        }
        #[derive(Deserialize)]
        struct Data<T> {
            document: Option<T>,
        }
        let event: Event<T> = crate::json::from_slice(self.event.get().as_bytes()).map_err(|source| {
            Error::decode::<T>(&format!("read job {}", self.id), Outcome::NotApplied, source)
        })?;
        Ok(event.data.and_then(|data| data.document))
    }
}

impl Subscription {
    pub(crate) fn new(core: Core, name: String) -> Self {
        let backoff = (Duration::from_millis(100), Duration::from_secs(30));
        Self { core, name, lease: Duration::from_secs(30), backoff }
    }

    /// How long pulled events are reserved for this worker. Default: 30 seconds.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// How long [`Self::run`] holds a failed job before giving it back: `first`, doubling with each attempt up to `max`.
    /// Default: 100 milliseconds to 30 seconds. The subscription's `retryDelay` starts after that.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        self.backoff = (first, max);
        self
    }

    /// Leases up to `max` events, waiting up to `wait` for the first. Events of one id are in order.
    /// If the call is cancelled, the events that it was about to return each lose an attempt.
    ///
    /// # Errors
    /// [`Error::NotFound`] without the subscription. Status 410 after it has dropped events, until a seek.
    pub async fn pull(&self, max: usize, wait: Duration) -> Result<Vec<Job>> {
        let body = json!({ "subscription": self.name, "max": max, "lease": ttl_text(self.lease), "wait": ttl_text(wait) });
        // With several routers, an attempt gets half of the call's time.
        let list: DeliveryList = self.post("pull", &body, wait.min(DEADLINE_MAX) * 2).await?;
        list.items.into_iter().map(Job::new).collect()
    }

    /// Marks up to 1,000 events as done. Returns a status for each.
    ///
    /// # Errors
    /// When the request as a whole fails or times out.
    pub async fn acknowledge(&self, ack_ids: &[String]) -> Result<Vec<LeaseStatus>> {
        let body = json!({ "subscription": self.name, "ackIds": ack_ids });
        Ok(self.post::<LeaseStatusList>("acknowledge", &body, Duration::ZERO).await?.items)
    }

    /// For the sinks: [`LeaseStatusList::generation`].
    ///
    /// # Errors
    /// [`Error::NotFound`] without the subscription, or when the request fails or times out.
    pub async fn generation(&self) -> Result<Option<String>> {
        let body = json!({ "subscription": self.name, "ackIds": [] });
        Ok(self.post::<LeaseStatusList>("acknowledge", &body, Duration::ZERO).await?.generation)
    }

    /// Makes up to 1,000 leases end `lease` from now; zero gives the events back. Returns a status for each.
    ///
    /// # Errors
    /// When the request as a whole fails or times out.
    pub async fn extend_lease(&self, ack_ids: &[String], lease: Duration) -> Result<Vec<LeaseStatus>> {
        let body = json!({ "subscription": self.name, "ackIds": ack_ids, "lease": ttl_text(lease) });
        Ok(self.post::<LeaseStatusList>("extendLease", &body, Duration::ZERO).await?.items)
    }

    /// Gives up to 1,000 events back for another attempt after `delay`, at most 12 hours. Returns a status for each.
    ///
    /// # Errors
    /// When the request as a whole fails or times out.
    pub async fn retry_after(&self, ack_ids: &[String], delay: Duration) -> Result<Vec<LeaseStatus>> {
        let body =
            json!({ "subscription": self.name, "ackIds": ack_ids, "lease": "0s", "delay": ttl_text(delay) });
        Ok(self.post::<LeaseStatusList>("extendLease", &body, Duration::ZERO).await?.items)
    }

    /// Gives back up to 1,000 events on which work never began. They are available at once, and this delivery counts
    /// as no attempt. Returns a status for each.
    ///
    /// # Errors
    /// When the request as a whole fails or times out.
    pub async fn release_unstarted(&self, ack_ids: &[String]) -> Result<Vec<LeaseStatus>> {
        self.release_unstarted_for(ack_ids, Duration::ZERO).await
    }

    async fn release_unstarted_for(&self, ack_ids: &[String], delay: Duration) -> Result<Vec<LeaseStatus>> {
        let mut body =
            json!({ "subscription": self.name, "ackIds": ack_ids, "lease": "0s", "unstarted": true });
        if let Some(members) = body.as_object_mut().filter(|_| !delay.is_zero()) {
            members.insert("delay".to_owned(), ttl_text(delay).into());
        }
        Ok(self.post::<LeaseStatusList>("extendLease", &body, Duration::ZERO).await?.items)
    }

    async fn post<T: DeserializeOwned>(&self, method: &str, body: &Value, extra_time: Duration) -> Result<T> {
        let operation = format!("{method} on subscription {}", self.name);
        // `-` stands for the subscription's collection.
        let out = Outgoing::write(Method::POST, format!("/v1/-:{method}"))
            .repeatable()
            .background()
            .json(encode(&operation, body)?);
        let routers = Admin::new(self.core.clone()).deadline(self.core.inner.deadline + extra_time);
        routers.typed(operation, out, Outcome::Applied).await
    }
}
