//! The state that all requests share. It knows no handler.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use borough_net::exchange::local::LocalNode;
use borough_net::exchange::{Answer, Forwarder};
use borough_net::load::admission::{Admission, Delayed};
use borough_net::load::memory::{self, Amount, Limit, MemoryBudget};
use borough_net::metrics::{Process, recorder};
use borough_proto::ShardId;
use borough_proto::cluster::format;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::suggestion::Suggestion;
use borough_proto::wire::ReadReply;
use http::{HeaderMap, HeaderValue};
use quick_cache::sync::Cache;
use tokio::sync::{Mutex, Semaphore};

use self::catalog::Catalog;
use self::cluster_calls::ClusterCalls;
use self::collection_list::CollectionList;
use self::pulls::Pulls;
use self::rate::ClientLimit;
use self::refreshes::Refreshes;
use self::security::Security;
use self::shared_reads::SharedReads;
use crate::auth::Reason;
use crate::changes::Watches;
use crate::config::Config;
use crate::fair::window::InFlightWindow;
use crate::fair::{Holdings, Offered, OfferedToNodes};
use crate::http::answer::{LEADER, NODE, SHARD};
use crate::http::refusal::Refusal;
use crate::logs::request_log::RequestLog;
use crate::metrics::Metrics;
use crate::socket::capacity::Capacity;

mod access;
mod catalog;
pub mod cluster_calls;
mod collection_list;
pub mod pulls;
pub mod rate;
mod refreshes;
pub mod security;
mod shared_reads;

/// The memory budget of a router by itself, where the machine's memory is unknown.
const MEMORY_BYTES_DEFAULT: usize = 1 << 30;
/// The entries of each cache of advice.
const ADVICE_MAX: usize = 256;

/// What all requests share.
pub struct App {
    pub config: Config,
    pub capacity: Capacity,
    pub forwarder: Arc<Forwarder>,
    /// The node in this process, if the router is embedded.
    pub local: Option<&'static dyn LocalNode>,
    pub cluster: Arc<ClusterCalls>,
    pub catalog: Catalog,
    pub collection_list: CollectionList,
    pub metrics: Metrics,
    pub watches: Watches,
    pub security: Security,
    pub limit: ArcSwapOption<ClientLimit>,
    pub memory: Arc<MemoryBudget>,
    /// The requests that each client has in flight.
    pub requests: Holdings,
    pub admission: Admission,
    pub offered: Offered,
    pub offered_to_nodes: OfferedToNodes,
    pub window: InFlightWindow,
    pub shared_reads: SharedReads<Answer<ReadReply>>,
    pub refreshes: Refreshes,
    pub pulls: Pulls,
    /// For the statistics: a guessed index, the only partition sampled and a period, with the index that the sample has
    /// made of it. Period 0 has the latest sample that showed all types.
    pub suggestions: Cache<(String, Option<String>, u64), Suggestion>,
    /// An operation and a second, with the reason why it cannot finish its build.
    pub blocked_builds: Cache<(u64, u64), Option<String>>,
    /// The listener's permits, once it exists.
    pub free_connections: OnceLock<Arc<Semaphore>>,
    pub log: RequestLog,
    /// The router is stopping: `/readyz` says no.
    pub draining: AtomicBool,
    in_flight: AtomicUsize,
    /// Held while `/metrics` is rendered.
    rendering: Mutex<()>,
}

impl App {
    pub fn new(config: Config, forwarder: Arc<Forwarder>, security: Security) -> Self {
        let cluster =
            Arc::new(ClusterCalls::new(Arc::clone(&forwarder), config.nodes.clone(), security.channel));
        let limit = ArcSwapOption::from_pointee(ClientLimit::new(&config.rate_limit));
        let local = forwarder.pool().local();
        // The other half is for connections, and for what the allocator keeps.
        let budget = config.memory_budget_bytes.or(memory::available().map(|bytes| bytes / 2));
        let limits = Amount {
            memory: budget.and_then(|bytes| bytes.try_into().ok()).unwrap_or(MEMORY_BYTES_DEFAULT),
            bodies: config.limits.body_bytes_max,
            replies: config.limits.answer_bytes_max,
            events: config.limits.answer_bytes_max,
            ..Amount::UNLIMITED
        };
        let memory = local.map_or_else(|| MemoryBudget::new(limits), |node| node.router_budget(limits));
        let capacity = Capacity::of_process(config.limits.connections_max, local.is_some());
        // Each parked request holds a connection, and light clients must still find one.
        let parked_max = config.limits.requests_max.min(capacity.connections) / 2;
        Self {
            admission: Admission::new(
                config.limits.queue_delay_max,
                config.limits.queue_length_min,
                Delayed::Most,
            ),
            requests: Holdings::default(),
            offered: Offered::new(tokio::time::Instant::now()),
            offered_to_nodes: OfferedToNodes::default(),
            window: InFlightWindow::new(config.limits.queue_delay_max, parked_max),
            watches: Watches::new(&config.limits),
            log: RequestLog::new(config.log_slow_after),
            capacity,
            local,
            catalog: Catalog::new(Arc::clone(&cluster), Arc::clone(&forwarder)),
            config,
            forwarder,
            cluster,
            metrics: Metrics::new(Reason::ALL.iter().map(|reason| reason.name())),
            security,
            limit,
            memory,
            collection_list: CollectionList::default(),
            shared_reads: SharedReads::default(),
            refreshes: Refreshes::default(),
            pulls: Pulls::default(),
            suggestions: Cache::new(ADVICE_MAX),
            blocked_builds: Cache::new(ADVICE_MAX),
            free_connections: OnceLock::new(),
            draining: AtomicBool::new(false),
            in_flight: AtomicUsize::new(0),
            rendering: Mutex::default(),
        }
    }

    /// Requests in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Stops counting the calling request as in flight until the guard is dropped. For long polls and parked requests.
    pub fn waiting(&self) -> Waiting<'_> {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        Waiting(&self.in_flight)
    }

    /// Counts a request as in flight until the guard is dropped.
    pub fn begin_request(&self) -> Place<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        Place(&self.in_flight)
    }

    /// A refusal of a request whose body names the document.
    pub fn concerning(&self, id: &str, mut refusal: Refusal) -> Refusal {
        if let Some(shard) = self.forwarder.watch().map().shard_of_id(id) {
            refusal.headers_mut().insert(SHARD, HeaderValue::from(shard.id));
        }
        refusal
    }

    /// What `/readyz` reports.
    ///
    /// # Errors
    /// 503 with the reason.
    pub fn ready(&self) -> Result<(), Refusal> {
        if self.draining.load(Ordering::Relaxed) {
            return Err(unavailable("the router is stopping"));
        }
        // A process has one readiness, and a rolling restart must wait for its replicas.
        if let Some(why) = self.local.and_then(|node| node.obstacle()) {
            return Err(unavailable(&why));
        }
        if let Some(why) = recorder::expired_certificate() {
            return Err(unavailable(&why));
        }
        self.check_certificate()?;
        let map = self.forwarder.watch().map();
        if map.shards().is_empty() {
            return Err(self.no_cluster());
        }
        format::check_served(&map).map_err(|why| unavailable(&why))
    }

    /// Fails while the nodes refuse this router's key, because requests would only wait for their deadline.
    pub(crate) fn check_certificate(&self) -> Result<(), Refusal> {
        if self.forwarder.watch().is_revoked() {
            return Err(unavailable("the router's certificate was revoked; install one with a new key"));
        }
        Ok(())
    }

    /// The refusal of a router that has no map yet.
    pub fn no_cluster(&self) -> Refusal {
        if let Some(why) = self.local.and_then(|node| node.obstacle()) {
            return unavailable(&why);
        }
        let reason = self.forwarder.watch().why_no_map().map(|why| format!(": {why}")).unwrap_or_default();
        unavailable(&format!("no cluster was found among the configured nodes{reason}"))
            .certificate_expired(self.forwarder.watch().met_expired_certificate())
    }

    /// Names the router of the node that leads the shard in `headers`. Only an embedded router does: the clients
    /// of a separate one may not be meant to reach the nodes.
    pub fn name_leader(&self, headers: &mut HeaderMap) {
        if self.local.is_none() || !headers.contains_key(NODE) {
            return;
        }
        let shard = headers.get(SHARD).and_then(|shard| shard.to_str().ok()?.parse().ok()).map(ShardId);
        let leader = shard.and_then(|shard| self.forwarder.watch().topology().leader(shard));
        let url = leader.and_then(|leader| self.forwarder.pool().router_url(leader));
        if let Some(url) = url.and_then(|url| HeaderValue::from_str(&url).ok()) {
            headers.insert(LEADER, url);
        }
    }

    /// Renders `/metrics`. Anybody may ask for this page, so it is rendered for one request at a time, and other work
    /// runs between them.
    pub async fn metrics_page(&self) -> String {
        let _turn = {
            let _waiting = self.waiting();
            let turn = self.rendering.lock().await;
            tokio::task::yield_now().await;
            turn
        };
        self.metrics.in_flight.set(self.in_flight() as f64);
        metrics::gauge!("borough_router_requests_parked").set(self.window.parked() as f64);
        metrics::gauge!("borough_router_window_size").set(self.window.size().unwrap_or(0) as f64);
        self.metrics.map_epoch.set(self.forwarder.watch().map().epoch() as f64);
        self.metrics.nodes_connected.set(self.forwarder.pool().connected() as f64);
        let free =
            self.free_connections.get().map_or(self.capacity.connections, |free| free.available_permits());
        for (limit, ratio) in [
            ("requests", self.in_flight() as f64 / self.config.limits.requests_max as f64),
            ("connections", 1.0 - free as f64 / self.capacity.connections as f64),
            ("memory", self.memory.used_ratio(Limit::Memory)),
            ("bodies", self.memory.used_ratio(Limit::Bodies)),
            ("answers", self.memory.used_ratio(Limit::Replies)),
            ("watches", self.watches.used_ratio()),
            ("events", self.memory.used_ratio(Limit::Events)),
        ] {
            metrics::gauge!("borough_router_limit_used_ratio", "limit" => limit).set(ratio);
        }
        self.forwarder.pool().publish();
        recorder::page(Process::Router, &self.forwarder.watch().map(), || self.admission.publish())
    }
}

pub(crate) fn unavailable(why: &str) -> Refusal {
    Refusal::new(ProblemType::Unavailable, why).retry_after(Duration::from_secs(1))
}

/// See [`App::waiting`].
pub struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// One of the places for requests in flight.
pub struct Place<'a>(&'a AtomicUsize);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
