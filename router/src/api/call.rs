//! One request: its headers, its deadline, and what it needs of the cluster map.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use borough_net::load::caller;
use borough_net::load::costly::check_request;
use borough_net::load::memory::{self, Allowance};
use borough_proto::ClusterMap;
use borough_proto::ShardId;
use borough_proto::cluster::format;
use borough_proto::data::idempotency::Key;
use borough_proto::data::session::Session;
use borough_proto::rest::error::Outcome;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{headers as names, valid_collection_name};
use borough_proto::wire::{CollectionInfo, Freshness, Idempotency};
use borough_query::writes::write;
use borough_query::writes::write::status::Named;
pub use borough_query::writes::write::{check_sort, shard_of};
use bytes::Bytes;
use http::request::Parts;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::app::{App, unavailable};
use crate::auth::{Caller, Ids, Right};
use crate::fair::Client;
use crate::fair::window::{Ticket, Turn};
use crate::http::answer::Trace;
use crate::http::headers::{self, CacheControl};
use crate::http::refusal::Refusal;
use crate::http::{body, json};

/// A body that ran out of memory while it was parsed waits for this many times what it had needed so far, because its
/// full size is not known yet.
const PARSE_AGAIN_FACTOR: usize = 8;

/// A request whose common headers were read.
pub struct Call<'a> {
    pub app: &'a Arc<App>,
    pub head: &'a Parts,
    pub arrived: Instant,
    pub caller: Caller<'a>,
    /// Whose share of the router's limits it uses.
    pub client: Client,
    pub ticket: Ticket<'a>,
    /// When the caller must have its answer; the same for every hop (I8).
    pub deadline: Instant,
    session: Option<Session>,
    cache: CacheControl,
    pub memory: Arc<Allowance>,
    /// Time spent in [`Self::idle`] or parked.
    idle_us: AtomicU64,
}

impl<'a> Call<'a> {
    /// # Errors
    /// 400 for a malformed header.
    pub fn new(
        app: &'a Arc<App>,
        head: &'a Parts,
        arrived: Instant,
        caller: Caller<'a>,
        client: Client,
    ) -> Result<Self, Refusal> {
        let timeout = headers::timeout(&head.headers, app.config.request_timeout)?;
        let session = headers::session(&head.headers)?;
        let cache = CacheControl::read(&head.headers)?;
        Ok(Self {
            app,
            head,
            arrived,
            caller,
            client,
            ticket: app.window.ticket(client),
            deadline: arrived + timeout,
            session,
            cache,
            memory: Allowance::new(&app.memory, client.0),
            idle_us: 0.into(),
        })
    }

    /// Runs `work` so that its calls to nodes name this request's caller, and take their credit from its memory.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        caller::scope(self.client.0, memory::scope(Arc::clone(&self.memory), work))
    }

    /// Awaits something whose duration says nothing about load, such as the client's upload. Meanwhile the request
    /// leaves the window. Use it only before anything is written: entering again can be refused as `not-applied`.
    async fn idle<T>(&self, wait: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        let mut wait = pin!(wait);
        if let Poll::Ready(result) = futures::poll!(wait.as_mut()) {
            return result;
        }
        let (weight, start) = (self.ticket.leave(false), Instant::now());
        let result = wait.await;
        self.count_idle(start);
        let value = result?;
        self.enter_window(weight).await?;
        Ok(value)
    }

    fn count_idle(&self, start: Instant) {
        self.idle_us.fetch_add(start.elapsed().as_micros() as u64, Relaxed);
    }

    /// Waits until the request may be forwarded.
    ///
    /// # Errors
    /// 503 if it has joined a long queue and gets no place in time.
    pub async fn enter_window(&self, weight: usize) -> Result<(), Refusal> {
        let Some(turn) = self.ticket.enter(weight) else { return Ok(()) };
        Box::pin(self.park(turn)).await
    }

    /// Admission control does not see parked requests: they cost nothing, while refused ones come back.
    async fn park(&self, turn: Turn) -> Result<(), Refusal> {
        let (app, start) = (self.app, Instant::now());
        let is_queue_short = app.in_flight() + app.window.parked() <= app.config.limits.queue_length_min;
        let _waiting = app.waiting();
        // A write that is forwarded just before its deadline would end as unknown.
        let wait_max = self.deadline.saturating_duration_since(start) / 2;
        let has_place = matches!(tokio::time::timeout(wait_max, turn).await, Ok(Ok(())));
        self.count_idle(start);
        if !has_place {
            self.ticket.stop_waiting();
        }
        if has_place || is_queue_short {
            return Ok(());
        }
        Err(overloaded(
            "window",
            "overloaded: too many of this caller's requests are waiting in the router".to_owned(),
        ))
    }

    /// The latency that admission control goes by: the time since arrival, without idle waits.
    pub fn busy_time(&self, now: Instant) -> Duration {
        (now - self.arrived).saturating_sub(self.idle_time())
    }

    /// How long it has waited for its body, for the catalog, for a place in the window or for memory.
    pub fn idle_time(&self) -> Duration {
        Duration::from_micros(self.idle_us.load(Relaxed)) + self.memory.waited()
    }

    /// Whether the caller may use `right` on a document that the body names.
    ///
    /// # Errors
    /// 403.
    pub fn may_access(&self, right: Right, collection: &str, id: &str) -> Result<(), Refusal> {
        self.may_access_all(right, collection, Some(id))
    }

    /// The same for all documents of one id, or else of the collection.
    ///
    /// # Errors
    /// 403.
    pub fn may_access_all(&self, right: Right, collection: &str, id: Option<&str>) -> Result<(), Refusal> {
        let allowed = self.caller.may(right, Some(collection), id.map_or(Ids::All, Ids::One));
        allowed.map_err(|denied| self.app.deny(self.head, self.caller, denied))
    }

    /// The cluster map, waiting for the first one if need be.
    ///
    /// # Errors
    /// 503 when there is none within the deadline, or while the data format is too old to serve.
    pub async fn map(&self) -> Result<Arc<ClusterMap>, Refusal> {
        let map = self.map_of_any_format().await?;
        format::check_served(&map).map_err(|why| unavailable(&why))?;
        Ok(map)
    }

    /// [`Self::map`] for the routes that show an operator why the cluster does not serve.
    ///
    /// # Errors
    /// 503 when there is none within the deadline.
    pub async fn map_of_any_format(&self) -> Result<Arc<ClusterMap>, Refusal> {
        let watch = self.app.forwarder.watch();
        let map = watch.map();
        if !map.shards().is_empty() {
            return Ok(map);
        }
        watch.reached(1, self.deadline).await;
        let map = watch.map();
        if map.shards().is_empty() {
            return Err(self.app.no_cluster());
        }
        Ok(map)
    }

    /// The collection of that name, also when another router has made it just now.
    ///
    /// # Errors
    /// 404; 503 when it is not known here and the cluster cannot be asked.
    pub async fn collection(&self, name: &str) -> Result<Arc<CollectionInfo>, Refusal> {
        let known = collection(&*self.map().await?, name);
        if known.is_ok() || !valid_collection_name(name) {
            return known;
        }
        Box::pin(self.idle(self.app.catalog.catch_up(self.arrived, self.deadline))).await?;
        collection(&*self.map().await?, name)
    }

    /// How fresh a read of `shard` must be; `None` is linearizable.
    pub fn freshness(&self, shard: ShardId) -> Option<Freshness> {
        if self.cache.no_cache {
            return None;
        }
        let max_stale_ms = self.cache.max_stale_ms.filter(|&ms| ms > 0);
        let min_index = match self.seen() {
            // A token that saw "everything" is only satisfied by the leader.
            Some(session) => {
                let topology = self.app.forwarder.watch().topology();
                Some(session.min_index_in(topology.map(), shard)?).filter(|&index| index > 0)
            }
            None => None,
        };
        // A token that never saw the shard says nothing about it: without leave to be stale the read is linearizable.
        (max_stale_ms.is_some() || min_index.is_some()).then_some(Freshness { max_stale_ms, min_index })
    }

    /// What the answer will tell of the nodes that took part.
    pub fn trace(&self) -> Trace {
        let mut session = Session::of(self.app.forwarder.watch().topology().map().cluster_id());
        if let Some(seen) = self.seen() {
            session.merge(seen);
        }
        Trace::new(session)
    }

    /// What the caller has seen of this cluster.
    pub fn seen(&self) -> Option<&Session> {
        let topology = self.app.forwarder.watch().topology();
        self.session.as_ref().filter(|session| session.may_be_of(topology.map().cluster_id()))
    }

    /// Reads the body as JSON of at most `bytes_max` bytes. Its room is taken until the call ends.
    ///
    /// # Errors
    /// 413, 415, 400, 503.
    pub async fn body(&self, body: &mut Body, bytes_max: usize, accepted: &[&str]) -> Result<Bytes, Refusal> {
        headers::content_type(&self.head.headers, accepted)?;
        self.untyped_body(body, bytes_max).await
    }

    /// The same, whatever its content type.
    ///
    /// # Errors
    /// 413, 400, 503.
    pub async fn untyped_body(&self, body: &mut Body, bytes_max: usize) -> Result<Bytes, Refusal> {
        self.idle(body::read(&self.head.headers, body, bytes_max, &self.memory, self.deadline)).await
    }

    /// Parses the envelope in `body`. Its lists and maps stop at their limits, and their memory stays reserved until
    /// the call ends. If that memory is not free, the call waits for it and parses the body again.
    ///
    /// # Errors
    /// 400 with the place of the mistake; 503.
    pub async fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, Refusal> {
        loop {
            let parse = || json::parse(body, &|bytes| self.memory.hold_parsed(bytes));
            let wanted = match check_request(body.len(), self.deadline, parse).await? {
                Ok(parsed) => return parsed,
                Err(shortage) => shortage.bytes.saturating_mul(PARSE_AGAIN_FACTOR),
            };
            let room = async { Ok(self.memory.wait_to_parse(body.len(), wanted, self.deadline).await?) };
            Box::pin(self.idle(room)).await?;
        }
    }

    /// Reserves the memory that a filter in the URL will take once it is parsed.
    ///
    /// # Errors
    /// 503.
    pub async fn hold_filter(&self, filter: &str) -> Result<(), Refusal> {
        let bytes = json::filter_bytes(filter);
        if bytes <= memory::SMALL_BYTES_MAX || self.memory.hold_parsed(bytes).is_ok() {
            return Ok(());
        }
        Box::pin(self.idle(async { Ok(self.memory.wait_to_parse(0, bytes, self.deadline).await?) })).await
    }

    /// [`Self::body`] of type `application/json`, and then [`Self::parse`].
    ///
    /// # Errors
    /// Those of both.
    pub async fn json<T: DeserializeOwned>(&self, body: &mut Body, bytes_max: usize) -> Result<T, Refusal> {
        let body = self.body(body, bytes_max, &["application/json"]).await?;
        self.parse(&body).await
    }

    /// The caller's `Idempotency-Key`.
    ///
    /// # Errors
    /// 400 for a malformed key.
    pub fn key(&self) -> Result<Option<Key>, Refusal> {
        let key = headers::idempotency_key(&self.head.headers)?;
        let caller = self.caller.token().unwrap_or(0);
        Ok(key.map(|key| Key::new(key.to_owned(), caller).stored_as(self.caller.idempotency_key(key))))
    }

    /// Claims a key for this request, whatever shards its body names. Returns the note of the first claim.
    ///
    /// # Errors
    /// 422 when the key was claimed for another request; 503 when nobody can tell. Nothing was applied.
    pub async fn claim(&self, collection: u32, claim: Option<Idempotency>) -> Result<Option<Bytes>, Refusal> {
        let Some(key) = claim else { return Ok(None) };
        let map = self.map().await?;
        let claimed =
            self.app.forwarder.claim(shard_of(&map, &key.key)?, collection, key, self.deadline).await?;
        let reply = claimed.body.ops.first().cloned().unwrap_or_default();
        match Named::new("", "", None).status(&reply, &map) {
            Ok(_) => Ok(claimed.body.note),
            Err(refused) => {
                let mut refusal = Refusal::from(refused).outcome(Outcome::NotApplied);
                let mut trace = self.trace();
                trace.note(&claimed);
                trace.write(refusal.headers_mut());
                Err(refusal)
            }
        }
    }
}

/// The collection of that name.
///
/// # Errors
/// 404.
pub fn collection(map: &ClusterMap, name: &str) -> Result<Arc<CollectionInfo>, Refusal> {
    Ok(Arc::clone(write::collection(map, name)?))
}

/// Counts and words the refusal of a request that the cluster has no capacity for.
pub fn overloaded(reason: &'static str, detail: String) -> Refusal {
    crate::metrics::refused(reason);
    // The jitter keeps refused clients from returning together.
    let pause = Duration::from_secs(rand::random_range(1..=3));
    Refusal::new(ProblemType::Overloaded, detail).retry_after(pause)
}

/// What a panic is answered with: nobody knows how far the request was (I9).
pub fn panicked() -> Refusal {
    Refusal::new(ProblemType::Internal, "internal router error; see the router's log")
        .outcome(Outcome::Unknown)
}

/// The name of the request-id header.
pub const REQUEST_ID: http::HeaderName = http::HeaderName::from_static(names::REQUEST_ID);
