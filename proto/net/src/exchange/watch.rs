//! Keeps the cluster map current from `Cluster.Watch` of any node.
//!
//! Epochs only grow (I6): an older map is ignored, an update that does not fit makes the whole map be fetched again. On a loss
//! the next node is asked, those of the map and the configured seeds in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use borough_proto::cluster::cluster_map::{ClusterMap, MapError};
use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::cluster::token::Digest;
use borough_proto::wire;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{debug, info, warn};

use super::cause::Cause;
use super::channel::{BadAddr, ChannelSettings, cluster_client, met_expired_certificate};
use super::fence::check_sender;
use super::pool::Pool;
use super::topology::Topology;
use crate::backoff::Backoff;

const RECONNECTS: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_secs(1) };
/// A refresh asked for by a request is done at most this often.
const REFRESH_EVERY: Duration = Duration::from_millis(250);
/// A watched node answers with the map at once; one that does not is left for another.
const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// The map as this process knows it.
pub struct MapWatch {
    seeds: Vec<String>,
    channel: ChannelSettings,
    topology: ArcSwap<Topology>,
    epoch: watch::Sender<u64>,
    refresh: Notify,
    /// Why each seed has sent no map, until the first one arrives.
    failures: Mutex<BTreeMap<String, Failure>>,
    /// The last key of this process that a node refused as revoked.
    revoked_key: ArcSwapOption<Digest>,
}

struct Failure {
    reason: String,
    certificate_expired: bool,
}

/// Why one watched stream ended.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Addr(#[from] BadAddr),
    #[error("watch the cluster map: {0}")]
    Rpc(#[from] Status),
    #[error("{}; restart this process if the cluster was restored", .0.message())]
    Copy(Status),
    #[error("no map within {FIRST_ANSWER:?}")]
    Silent,
    #[error("invalid cluster map: {0}")]
    Map(#[from] MapError),
    #[error("the node ended the watch")]
    Closed,
    #[error("a request asked for a map refresh")]
    Refresh,
}

impl MapWatch {
    /// Knows nothing until [`Self::run`] has reached one of `seeds` (`host:port` of nodes).
    pub fn new(seeds: Vec<String>, channel: ChannelSettings) -> Self {
        let (epoch, _) = watch::channel(0);
        Self {
            seeds,
            channel,
            topology: ArcSwap::default(),
            epoch,
            refresh: Notify::new(),
            failures: Mutex::default(),
            revoked_key: ArcSwapOption::empty(),
        }
    }

    /// The map now.
    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// The map now, to be kept across awaits.
    pub fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(self.topology.load().map())
    }

    /// The map's epoch, and every later one; 0 before there is a map.
    pub fn epochs(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }

    /// Why the nodes could not be reached, while there is no map yet. It names no address.
    pub fn why_no_map(&self) -> Option<String> {
        let reasons: BTreeSet<String> =
            self.failures.lock().values().map(|failure| failure.reason.clone()).collect();
        (!reasons.is_empty()).then(|| Vec::from_iter(reasons).join("; "))
    }

    /// Whether an expired node certificate is among the reasons of [`Self::why_no_map`].
    pub fn met_expired_certificate(&self) -> bool {
        self.failures.lock().values().any(|failure| failure.certificate_expired)
    }

    /// Whether a node has refused the current key of this process as revoked. Only a new key ends that.
    pub fn is_revoked(&self) -> bool {
        self.revoked_key.load().as_deref().is_some_and(|key| Some(*key) == self.own_key())
    }

    fn own_key(&self) -> Option<Digest> {
        self.channel.connector?.own_key()
    }

    fn note_failure(&self, addr: &str, error: &WatchError) {
        let mut failures = self.failures.lock();
        match error {
            _ if self.map().epoch() > 0 => failures.clear(),
            WatchError::Rpc(status) => {
                let cause = std::iter::successors(status.source(), |&cause| cause.source()).last();
                let reason = cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
                let certificate_expired = met_expired_certificate(status);
                failures.insert(addr.to_owned(), Failure { reason, certificate_expired });
            }
            _ => drop(failures.remove(addr)),
        }
    }

    /// Asks for a fresh look at the map, from another node than the one watched.
    pub fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Waits until the map's epoch is at least `epoch` (at least 1: until there is a map), or `deadline`. Answers whether it is.
    pub async fn reached(&self, epoch: u64, deadline: Instant) -> bool {
        let mut epochs = self.epochs();
        let wait = epochs.wait_for(|&now| now >= epoch);
        matches!(tokio::time::timeout_at(deadline, wait).await, Ok(Ok(_)))
    }

    /// Watches until `stop`. New nodes go into `pool`.
    pub async fn run(&self, pool: &Pool, stop: &CancellationToken) {
        let mut turn = rand::random_range(0..1024_usize);
        let mut failures = 0;
        let mut whole = false;
        while !stop.is_cancelled() {
            let started = Instant::now();
            let Some(addr) = self.candidate(&mut turn, pool) else {
                warn!("no node address to fetch the cluster map from");
                return;
            };
            turn = turn.wrapping_add(1);
            let (mut heard, key) = (false, self.own_key());
            let watched = self.watch(&addr, whole, pool, &mut heard);
            let Some(ended) = stop.run_until_cancelled(Box::pin(watched)).await else { return };
            let Err(error) = ended;
            self.note_failure(&addr, &error);
            // Asking the node in this process costs nothing, and a long pause would delay the process's readiness.
            let is_opening = pool.local().is_some_and(|node| !node.is_open());
            failures = if heard || is_opening { 0 } else { failures + 1 };
            whole = matches!(error, WatchError::Map(MapError::Gap { .. }));
            let pause = match &error {
                WatchError::Refresh => REFRESH_EVERY.saturating_sub(started.elapsed()),
                WatchError::Map(MapError::Gap { .. }) if heard => Duration::ZERO,
                WatchError::Addr(_) | WatchError::Copy(_) | WatchError::Map(_) => {
                    warn!(addr, %error, "cluster map cannot be used");
                    RECONNECTS.pause(failures)
                }
                WatchError::Rpc(status) if status.code() == tonic::Code::Unauthenticated => {
                    warn!(addr, reason = status.message(), "the node refused the connection");
                    // The node closes the connection before it sends the map that lists the key.
                    if Cause::CallerRevoked.explains(status) {
                        self.revoked_key.store(key.map(Arc::new));
                    }
                    RECONNECTS.max
                }
                WatchError::Rpc(_) | WatchError::Silent | WatchError::Closed => {
                    if heard {
                        info!(addr, %error, "cluster map watch disconnected; trying the next node")
                    } else {
                        debug!(addr, %error, "cluster map watch failed; trying the next node")
                    }
                    RECONNECTS.pause(failures)
                }
            };
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// The address to try at `turn`: members and seeds in rotation, skipping unreachable nodes if there are others.
    fn candidate(&self, turn: &mut usize, pool: &Pool) -> Option<String> {
        let topology = self.topology.load();
        let members = topology.map().nodes().iter().filter(|node| node.state() != wire::NodeState::Removed);
        let mut addrs: Vec<&str> = members.map(|node| node.addr.as_str()).collect();
        addrs.extend(
            self.seeds
                .iter()
                .map(String::as_str)
                .filter(|seed| !topology.map().nodes().iter().any(|n| n.addr == *seed)),
        );
        *turn = pool.next_reachable(&addrs, *turn);
        addrs.get(*turn).map(|&addr| addr.to_owned())
    }

    async fn watch(
        &self,
        addr: &str,
        whole: bool,
        pool: &Pool,
        heard: &mut bool,
    ) -> Result<std::convert::Infallible, WatchError> {
        let map = self.map();
        let request = wire::WatchRequest {
            epoch: if whole { 0 } else { map.epoch() },
            cluster_id: map.cluster_id().to_owned(),
            format: borough_proto::cluster::format::CURRENT,
        };
        let mut client = cluster_client(self.channel.lazy(addr)?);
        let opening = tokio::time::timeout(FIRST_ANSWER, client.watch(request))
            .await
            .map_err(|_| WatchError::Silent)?;
        let response = opening?;
        check_sender(response.metadata(), &map).map_err(WatchError::Copy)?;
        let mut updates = response.into_inner();
        let silence = tokio::time::sleep(FIRST_ANSWER);
        tokio::pin!(silence);
        loop {
            tokio::select! {
                update = updates.message() => {
                    let update = update?.ok_or(WatchError::Closed)?;
                    super::cluster_time::hear(update.time_ms);
                    self.apply(update, pool)?;
                    if !std::mem::replace(heard, true) {
                        // This was the look that requests have asked for until now.
                        let _asked = self.refresh.notified().now_or_never();
                    }
                }
                // Not before there was an answer, or many requests that ask would have each node left before it gives one.
                () = self.refresh.notified(), if *heard => return Err(WatchError::Refresh),
                () = &mut silence, if !*heard => return Err(WatchError::Silent),
            }
        }
    }

    /// Takes `update` up unless it is older than what is held.
    fn apply(&self, mut update: wire::MapUpdate, pool: &Pool) -> Result<(), MapError> {
        let leaders = std::mem::take(&mut update.leaders);
        let old = self.topology.load_full();
        let held = old.map().epoch();
        let news = match &update.full {
            Some(full) => full.epoch > held || full.cluster_id != old.map().cluster_id(),
            None => update.epoch != held || update.since != held,
        };
        let topology = if news {
            let map = Arc::new(old.map().updated(update)?);
            debug!(
                epoch = map.epoch(),
                shards = map.shards().len(),
                nodes = map.nodes().len(),
                "cluster map"
            );
            if let Some(connector) = self.channel.connector {
                connector.learn_revocations(&map);
            }
            pool.sync(&map);
            let topology = Arc::new(Topology::new(map, &old));
            self.topology.store(Arc::clone(&topology));
            topology
        } else {
            old
        };
        for (shard, node) in leaders {
            topology.set_leader(ShardId(shard), NodeId(node));
        }
        if news {
            self.epoch.send_replace(topology.map().epoch());
        }
        Ok(())
    }
}
