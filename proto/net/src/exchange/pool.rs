//! One multiplexed stream for each node, opened when it is first needed.
//!
//! A breaker for each node keeps a dead one from costing time: after a failed connect its calls are refused at once
//! while a probe in the background, after a pause that grows, finds out whether it is back.
//! For routers and clients it also opens when a connected node falls silent; see `health`.
//!
//! The node in this process, if there is one, has a stream in memory, and its reads use no stream at all.

use std::collections::HashMap;
use std::future::{Future as _, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use borough_proto::cluster::cluster_map::ClusterMap;
use borough_proto::cluster::id::NodeId;
use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::wire;
use borough_proto::wire::changes_client::ChangesClient;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::traffic_client::TrafficClient;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::transport::Channel;
use tracing::{debug, info, warn};

use super::DataProtocol;
use super::channel::{ChannelSettings, data_client};
use super::fence::{FencedChannel, Headers};
use super::local::{LocalNode, Replies, only_reads};
use super::mux::{Answers, CallError, Ended, Limits, Mux, Requests};
use super::trace::Span;
use crate::backoff::Backoff;

mod health;

pub(crate) use health::{Health, fault_of};

/// How a node that cannot be reached is probed.
const PROBES: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_secs(1) };
/// A stream that broke sooner than this after it was opened counts as a failed connect.
const LIVED_MIN: Duration = Duration::from_millis(500);
/// Minimum time between warnings that requests to a node are relayed.
const RELAY_WARNING_EVERY: Duration = Duration::from_secs(30);
/// The shortest silence after which a node is probed.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// Who makes the calls. Routers and clients get a retry budget, hedged reads and the breaker for silent nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Caller {
    /// No overload control: the call finishes work that was already admitted.
    #[default]
    Node,
    Client,
    /// Also exports `borough_router_*` metrics.
    Router,
}

/// Settings of the pool's connections.
#[derive(Debug, Clone, Copy, Default)]
pub struct PoolSettings {
    pub channel: ChannelSettings,
    pub mux: Limits,
    pub caller: Caller,
}

/// Streams to the nodes of the map.
pub struct Pool {
    settings: PoolSettings,
    silence: Duration,
    peers: ArcSwap<HashMap<NodeId, Arc<Peer>>>,
    /// The id of the node in this process, or 0.
    own: AtomicU64,
    tracker: TaskTracker,
    stop: CancellationToken,
}

/// A read that the node in this process serves.
type LocalRead = BoxFuture<'static, Result<wire::DataReply, CallError>>;

/// Calls of several nodes made together; dropping it gives up those that still wait.
pub struct Calls {
    streams: Vec<Answers<DataProtocol>>,
    /// Never locked. The mutex only keeps this type `Sync`.
    local: Mutex<Vec<(usize, LocalRead)>>,
    refused: Vec<(usize, CallError)>,
    spans: Vec<(usize, Span)>,
}

impl Calls {
    /// The next call that has ended, in any order; `None` once all have. When `late` ends, those that still wait do.
    pub async fn next(
        &mut self,
        mut late: Pin<&mut tokio::time::Sleep>,
    ) -> Option<(usize, Result<wire::DataReply, CallError>)> {
        if let Some((name, error)) = self.refused.pop() {
            return Some((name, Err(error)));
        }
        poll_fn(|cx| {
            if let Poll::Ready(ended) = self.poll_streams(cx) {
                return Poll::Ready(ended);
            }
            if late.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            if let Some((name, _)) = self.local.get_mut().pop() {
                return Poll::Ready(Some((name, Err(CallError::TimedOut { sent: true }))));
            }
            self.streams.iter_mut().for_each(Answers::give_up);
            self.poll_streams(cx)
        })
        .await
    }

    fn poll_streams(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<(usize, Result<wire::DataReply, CallError>)>> {
        let local = self.local.get_mut();
        let ready = local.iter_mut().enumerate().find_map(|(place, (_, read))| match read.poll_unpin(cx) {
            Poll::Ready(result) => Some((place, result)),
            Poll::Pending => None,
        });
        if let Some((place, result)) = ready {
            let (ended, _) = local.swap_remove(place);
            self.spans.retain(|(name, _)| *name != ended);
            return Poll::Ready(Some((ended, result)));
        }
        let mut next = 0;
        while let Some(stream) = self.streams.get_mut(next) {
            match stream.poll_next(cx) {
                Poll::Ready(Some(ended)) => {
                    self.spans.retain(|(name, _)| *name != ended.0);
                    return Poll::Ready(Some(ended));
                }
                Poll::Ready(None) => drop(self.streams.swap_remove(next)),
                Poll::Pending => next += 1,
            }
        }
        if self.streams.is_empty() && local.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// One node's stream and breaker.
struct Peer {
    addr: String,
    /// Set if it runs in this process.
    local: Option<&'static dyn LocalNode>,
    /// Of its embedded router, as the open stream has announced it.
    router_url: ArcSwapOption<String>,
    settings: PoolSettings,
    silence: Duration,
    health: Health,
    /// Names the node, so that another process at its address refuses the stream.
    headers: ArcSwap<Headers>,
    /// Set while calls may use it.
    current: ArcSwapOption<Mux<DataProtocol>>,
    state: Mutex<PeerState>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

/// How a request gets to its node.
enum Way {
    Stream(Arc<Mux<DataProtocol>>),
    Local(&'static dyn LocalNode),
}

#[derive(Default)]
struct PeerState {
    /// A stream that is being opened.
    opening: Option<Arc<Mux<DataProtocol>>>,
    /// Connects failed in a row; above 0 the breaker is open.
    failures: u32,
    /// The node answered the last connect by refusing this process's credentials.
    refused: bool,
    /// No probe before this.
    probe_at: Option<Instant>,
    /// The node has left the map, or its address.
    retired: bool,
    relay_warned_at: Option<Instant>,
    /// For unary calls, which must not queue behind the stream's data.
    unary: Option<Channel>,
}

impl Pool {
    /// An empty pool. Its connections are tasks of `tracker` and end with `stop`.
    pub fn new(settings: PoolSettings, tracker: TaskTracker, stop: CancellationToken) -> Self {
        Self {
            settings,
            silence: SILENCE_MIN,
            peers: ArcSwap::default(),
            own: AtomicU64::new(0),
            tracker,
            stop,
        }
    }

    /// Makes the breaker for silent nodes open after half of `attempt`, the timeout of a call.
    pub(super) fn for_attempts_of(self, attempt: Duration) -> Self {
        Self { silence: SILENCE_MIN.max(attempt / 4), ..self }
    }

    pub(super) fn caller(&self) -> Caller {
        self.settings.caller
    }

    /// The node in this process, also while it is no member of a cluster.
    pub fn local(&self) -> Option<&'static dyn LocalNode> {
        self.settings.channel.connector?.local()
    }

    /// The id of [`Self::local`], once the map has it.
    pub fn own_node(&self) -> Option<NodeId> {
        Some(self.own.load(Ordering::Relaxed)).filter(|&id| id != 0).map(NodeId)
    }

    /// The base URL of the router in `node`, if that is another process which answers. Asking opens its stream.
    /// A node announces this URL on its data stream and not in the catalog. That needs no data format, and a
    /// router never names another router whose node it cannot reach.
    pub fn router_url(&self, node: NodeId) -> Option<Arc<String>> {
        let peers = self.peers.load();
        peers.get(&node).filter(|peer| peer.local.is_none() && peer.mux().is_ok())?.router_url.load_full()
    }

    /// The percentage of new requests that `node` wants refused.
    pub(super) fn shed_percent(&self, node: NodeId) -> u32 {
        self.peers.load().get(&node).map_or(0, |peer| match peer.local {
            Some(local) => local.shed_percent(),
            None => peer.health.shed_percent(),
        })
    }

    pub(super) fn health<T>(&self, node: NodeId, read: impl FnOnce(&Health) -> T) -> Option<T> {
        self.peers.load().get(&node).map(|peer| read(&peer.health))
    }

    /// Sets the gauges of the breakers. An open one is probed, so that it closes on an idle router too.
    pub fn publish(&self) {
        for (id, peer) in self.peers.load().iter() {
            let open = (peer.health.is_silent() || peer.state.lock().failures > 0) && peer.mux().is_err();
            metrics::gauge!("borough_router_node_breaker_open", "node" => id.get().to_string())
                .set(u8::from(open));
        }
    }

    /// A client of the `Traffic` service of `node`.
    pub fn traffic_client(&self, node: NodeId) -> Option<TrafficClient<FencedChannel>> {
        self.unary_channel(node).map(TrafficClient::new)
    }

    /// A client of the `Changes` service of `node`; `None` while its breaker is open.
    pub(super) fn changes_client(&self, node: NodeId) -> Option<ChangesClient<FencedChannel>> {
        self.in_flight(node)?;
        Some(ChangesClient::new(self.unary_channel(node)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// The connection to `node` for calls outside its stream.
    pub fn unary_channel(&self, node: NodeId) -> Option<FencedChannel> {
        let peers = self.peers.load();
        let peer = peers.get(&node)?;
        let mut state = peer.state.lock();
        state.unary = state.unary.take().or_else(|| peer.settings.channel.lazy(&peer.addr).ok());
        Some(Headers::clone(&peer.headers.load()).on(state.unary.clone()?))
    }

    /// Takes up the nodes of `map` and lets go of others; their calls in flight are still answered.
    pub fn sync(&self, map: &ClusterMap) {
        let old = self.peers.load();
        let members = map.nodes().iter().filter(|node| node.state() != wire::NodeState::Removed);
        let peers = members.map(|node| {
            let id = NodeId(node.id);
            let local = self.local().filter(|local| local.is(map, id));
            let is_same =
                |peer: &&Arc<Peer>| peer.addr == node.addr && peer.local.is_some() == local.is_some();
            let kept = old.get(&id).filter(is_same).cloned();
            (id, kept.unwrap_or_else(|| self.peer(id, &node.addr, local)))
        });
        let peers: HashMap<NodeId, Arc<Peer>> = peers.collect();
        let own = peers.iter().find(|(_, peer)| peer.local.is_some());
        self.own.store(own.map_or(0, |(id, _)| id.get()), Ordering::Relaxed);
        peers.iter().for_each(|(&id, peer)| peer.headers.store(Arc::new(Headers::to_node(map, id))));
        let peers = Arc::new(peers);
        self.peers.store(Arc::clone(&peers));
        for (id, peer) in old.iter() {
            if !peers.get(id).is_some_and(|kept| Arc::ptr_eq(kept, peer)) {
                peer.retire();
            }
        }
    }

    fn peer(&self, id: NodeId, addr: &str, local: Option<&'static dyn LocalNode>) -> Arc<Peer> {
        Arc::new(Peer {
            addr: addr.to_owned(),
            local,
            router_url: ArcSwapOption::empty(),
            settings: self.settings,
            silence: self.silence,
            health: Health::new(id, self.settings.caller),
            headers: ArcSwap::default(),
            current: ArcSwapOption::empty(),
            state: Mutex::default(),
            tracker: self.tracker.clone(),
            stop: self.stop.child_token(),
        })
    }

    /// Sends `request` to `node`.
    ///
    /// # Errors
    /// [`CallError`]; `NotSent` at once when the node is unknown or its breaker is open.
    pub async fn call(
        &self,
        node: NodeId,
        mut request: wire::DataRequest,
        deadline: Instant,
    ) -> Result<wire::DataReply, CallError> {
        let way = {
            let peers = self.peers.load();
            let Some(peer) = peers.get(&node) else { return Err(CallError::NotSent) };
            match peer.reader_of(&request) {
                Some(local) => Way::Local(local),
                None => Way::Stream(peer.mux()?),
            }
        };
        let (span, started) = (Span::of_call(node.get(), &mut request), Instant::now());
        let (reads, writes) =
            (matches!(request.op, Some(Op::Read(_))), matches!(request.op, Some(Op::Write(_))));
        let result = match way {
            Way::Stream(mux) => {
                self.vouch(&mut request);
                mux.call(request, deadline).await
            }
            Way::Local(local) => tokio::time::timeout_at(deadline, local.read(request))
                .await
                .unwrap_or(Err(CallError::TimedOut { sent: true })),
        };
        if result.is_ok() {
            self.health(node, |health| {
                let latency = started.elapsed();
                health.seconds.record(latency);
                if (reads || writes) && self.caller() != Caller::Node && fault_of(&result).is_none() {
                    health.served(writes, latency);
                }
            });
        }
        if let Some(mut span) = span {
            span.0.error = fault_of(&result).map(str::to_owned);
        }
        result
    }

    /// Lets the node in this process vouch for the leader that a read is about to be sent to.
    fn vouch(&self, request: &mut wire::DataRequest) {
        if let Some(local) = self.local() {
            local.vouch(request);
        }
    }

    /// How long to wait for `node`: `attempt`, or longer if it serves a queue slowly. Sending a queued call again
    /// would only lengthen that queue. With so many calls waiting, the breaker notices if the node fails.
    pub(super) fn patience(&self, node: NodeId, write: bool, attempt: Duration) -> Duration {
        let queued = self.health(node, |health| health.queue_patience(write));
        queued
            .filter(|&queued| queued > attempt && self.backlog(node) >= Some(health::UNANSWERED_MIN))
            .unwrap_or(attempt)
    }

    /// Sends requests to several nodes at once, each with a name for its answer.
    pub fn call_many(&self, requests: Vec<(NodeId, usize, wire::DataRequest)>) -> Calls {
        let peers = self.peers.load();
        let mut by_node: Vec<(NodeId, Vec<(usize, wire::DataRequest)>)> = Vec::new();
        let (mut spans, mut local) = (Vec::new(), Vec::new());
        for (node, name, mut request) in requests {
            spans.extend(Span::of_call(node.get(), &mut request).map(|span| (name, span)));
            if let Some(reader) = peers.get(&node).and_then(|peer| peer.reader_of(&request)) {
                local.push((name, reader.read(request)));
                continue;
            }
            self.vouch(&mut request);
            match by_node.iter_mut().find(|(known, _)| *known == node) {
                Some((_, requests)) => requests.push((name, request)),
                None => by_node.push((node, vec![(name, request)])),
            }
        }
        let mut calls = Calls {
            streams: Vec::with_capacity(by_node.len()),
            local: Mutex::new(local),
            refused: Vec::new(),
            spans,
        };
        for (node, requests) in by_node {
            match peers.get(&node).ok_or(CallError::NotSent).and_then(Peer::mux) {
                Ok(mux) => calls.streams.push(mux.call_many(requests)),
                Err(error) => calls.refused.extend(requests.into_iter().map(|(name, _)| (name, error))),
            }
        }
        calls
    }

    /// Calls that wait for an answer of `node`; `None` when it cannot be called now. Asking opens its stream.
    pub fn in_flight(&self, node: NodeId) -> Option<usize> {
        let peers = self.peers.load();
        peers.get(&node)?.mux().ok().map(|mux| mux.in_flight())
    }

    /// [`Self::in_flight`] plus the calls abandoned since the node last replied, for choosing a replica.
    pub(super) fn backlog(&self, node: NodeId) -> Option<usize> {
        self.peers.load().get(&node)?.mux().ok().map(|mux| mux.backlog())
    }

    /// The first position in `addrs`, from `start` on and wrapping around, that is not known to be unreachable.
    /// If all are, the position of `start`.
    pub fn next_reachable(&self, addrs: &[impl AsRef<str>], start: usize) -> usize {
        let start = start % addrs.len().max(1);
        let mut rotated = addrs.iter().enumerate().cycle().skip(start).take(addrs.len());
        rotated.find(|(_, addr)| !self.is_unreachable(addr.as_ref())).map_or(start, |(position, _)| position)
    }

    /// Whether the last connection attempt to the node at `addr` failed. Starts the next probe if one is due.
    /// A node that refuses this process counts as reachable, or an embedded router would ask only its own node for
    /// the map, and never learn that its certificate is revoked.
    fn is_unreachable(&self, addr: &str) -> bool {
        self.peers.load().values().filter(|peer| peer.addr == addr).any(|peer| {
            let failed = peer.state.lock().failures > 0 || peer.health.is_silent();
            failed && peer.mux().is_err() && !peer.state.lock().refused
        })
    }

    /// Reports the broken link after `leader` has answered through `relay`.
    pub(super) fn warn_relayed(&self, leader: NodeId, relay: NodeId) {
        let peers = self.peers.load();
        // With an open stream the leader may only have been slow.
        let Some(peer) = peers.get(&leader).filter(|peer| peer.current.load().is_none()) else { return };
        let mut state = peer.state.lock();
        if state.relay_warned_at.is_none_or(|at| at.elapsed() >= RELAY_WARNING_EVERY) {
            state.relay_warned_at = Some(Instant::now());
            warn!(
                "cannot reach node {} at {}, but its peers can; relaying requests through node {}. \
                 Check the network between this process and that address",
                leader.get(),
                peer.addr,
                relay.get()
            );
        }
    }

    /// Whether `node` has an open stream and can be called. Asking starts to open one.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.in_flight(node).is_some()
            && self.peers.load().get(&node).is_some_and(|peer| peer.current.load().is_some())
    }

    /// Nodes with an open stream.
    pub fn connected(&self) -> usize {
        self.peers.load().values().filter(|peer| peer.current.load().is_some()).count()
    }
}

impl Peer {
    /// The node itself, if it can serve `request` in the caller's task.
    fn reader_of(&self, request: &wire::DataRequest) -> Option<&'static dyn LocalNode> {
        self.local.filter(|_| only_reads(request))
    }

    fn mux(self: &Arc<Self>) -> Result<Arc<Mux<DataProtocol>>, CallError> {
        match self.current.load_full() {
            Some(_) if self.health.is_silent() => Err(CallError::NotSent),
            Some(mux) => Ok(mux),
            None => self.open(),
        }
    }

    /// The stream being opened, or a new one. While the breaker is open nobody waits for the probe.
    fn open(self: &Arc<Self>) -> Result<Arc<Mux<DataProtocol>>, CallError> {
        let mut state = self.state.lock();
        if let Some(mux) = self.current.load_full() {
            return Ok(mux);
        }
        let probed = state.failures > 0;
        if state.opening.is_none() {
            let early = state.probe_at.is_some_and(|at| Instant::now() < at);
            if early || state.retired || self.stop.is_cancelled() {
                return Err(CallError::NotSent);
            }
            state.opening = Some(self.start(probed)?);
        }
        match &state.opening {
            Some(mux) if !probed => Ok(Arc::clone(mux)),
            Some(_) | None => Err(CallError::NotSent),
        }
    }

    fn start(self: &Arc<Self>, is_probe: bool) -> Result<Arc<Mux<DataProtocol>>, CallError> {
        let channel = self.settings.channel.lazy(&self.addr).map_err(|error| {
            info!(%error, "node has no usable address");
            CallError::NotSent
        })?;
        // With TLS a stream takes three round trips to open. No call waits for a probe, so it can allow for a slow link.
        let patience = self.settings.channel.connect_timeout * if is_probe { 3 } else { 1 };
        let peer = Arc::clone(self);
        let (mux, run) =
            Mux::new(self.settings.mux, move |requests| peer.exchange(channel, patience, requests));
        let peer = Arc::clone(self);
        // A panic counts as a broken stream, or the node would never be reconnected.
        let run = AssertUnwindSafe(run).catch_unwind().boxed();
        self.tracker.spawn(async move {
            let started = Instant::now();
            let stop = peer.stop.clone();
            let run = async {
                tokio::select! {
                    biased;
                    ended = run => ended,
                    () = peer.watch_silence(), if peer.settings.caller != Caller::Node => Ok(Ended::Closed),
                }
            };
            let ended = match stop.run_until_cancelled(run).await {
                Some(Ok(ended)) => ended,
                Some(Err(_)) => Ended::Broken(Status::internal("its task panicked")),
                None => Ended::Closed,
            };
            peer.ended(&ended, started.elapsed());
        });
        Ok(Arc::new(mux))
    }

    async fn exchange(
        self: Arc<Self>,
        channel: Channel,
        patience: Duration,
        requests: Requests<DataProtocol>,
    ) -> Result<Replies, Status> {
        if let Some(local) = self.local {
            return local.exchange(requests).map(|replies| self.follow(replies));
        }
        let requests = self.headers.load().request(requests);
        let opened = tokio::time::timeout(patience, data_client(channel).exchange(requests)).await;
        let replies = opened.unwrap_or_else(|_| Err(Status::unavailable("timed out opening the stream")))?;
        Ok(self.follow(replies.into_inner().boxed()))
    }

    /// Notes that the stream is open, and then what its messages say about the node.
    fn follow(self: Arc<Self>, replies: Replies) -> Replies {
        self.opened();
        let heard = move |message: &wire::DataReplies| {
            self.health.heard(message.shed_percent);
            if let Some(url) = &message.router_url {
                self.router_url.store((!url.is_empty()).then(|| Arc::new(url.clone())));
            }
        };
        replies.inspect_ok(heard).boxed()
    }

    /// Never returns.
    async fn watch_silence(&self) {
        loop {
            tokio::time::sleep(self.silence / 2).await;
            if let Some(mux) = self.current.load_full() {
                self.health.check_silence(&mux, &self.addr, self.silence).await;
            }
        }
    }

    /// Lets the calls in flight be answered and takes no more.
    fn retire(&self) {
        let mut state = self.state.lock();
        state.retired = true;
        for mux in [state.opening.take(), self.current.swap(None)].into_iter().flatten() {
            mux.close();
        }
    }

    fn opened(&self) {
        let mut state = self.state.lock();
        let Some(mux) = state.opening.take() else { return };
        if state.failures > 0 {
            info!(addr = self.addr, "node is reachable again");
        }
        self.health.heard(0);
        state.failures = 0;
        state.probe_at = None;
        self.current.store(Some(mux));
    }

    fn ended(&self, ended: &Ended, lived: Duration) {
        let mut state = self.state.lock();
        let opened = self.current.swap(None).is_some() && !self.health.is_silent();
        state.opening = None;
        state.refused =
            matches!(&ended, Ended::NotOpened(status) if status.code() == tonic::Code::Unauthenticated);
        self.router_url.store(None);
        match ended {
            Ended::Closed => {}
            Ended::Broken(_) | Ended::ClosedByPeer | Ended::Stalled(_) if opened && lived >= LIVED_MIN => {
                // It worked until now: the next call connects anew and waits for that.
                info!(addr = self.addr, cause = %ended, "connection to node lost");
            }
            Ended::NotOpened(_) | Ended::Broken(_) | Ended::ClosedByPeer | Ended::Stalled(_) => {
                if state.failures == 0 {
                    info!(addr = self.addr, cause = %ended, "node cannot be reached");
                } else {
                    debug!(addr = self.addr, cause = %ended, "node still cannot be reached");
                }
                state.probe_at = Some(Instant::now() + PROBES.pause(state.failures));
                state.failures = state.failures.saturating_add(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::exchange::scripted::{Act, Cluster};

    #[tokio::test]
    async fn a_stream_that_is_slow_to_open_opens_as_a_probe() {
        let (settings, limit) = (PoolSettings::default(), Duration::from_secs(60));
        let cluster = Cluster::called_by(Caller::Client, limit, 1, |_, _| Act::Silence).await;
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut map = cluster.forwarder.watch().map().wire().clone();
        let addr = std::mem::replace(&mut map.nodes[0].addr, relay.local_addr().unwrap().to_string());
        let relaying = async {
            loop {
                let (mut near, _) = relay.accept().await.unwrap();
                tokio::time::sleep(settings.channel.connect_timeout.mul_f64(1.2)).await;
                let mut far = TcpStream::connect(&addr).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            }
        };
        let pool = Pool::new(settings, TaskTracker::new(), CancellationToken::new());
        pool.sync(&map.try_into().unwrap());
        let opening = async {
            while !pool.is_connected(NodeId(1)) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            opened = tokio::time::timeout(limit, opening) => opened.expect("the stream never opened"),
            () = relaying => unreachable!(),
        }
    }

    #[tokio::test]
    async fn a_node_that_refuses_this_process_is_still_asked_for_the_map() {
        let cluster =
            Cluster::called_by(Caller::Client, Duration::from_secs(60), 2, |_, _| Act::Silence).await;
        let pool = Pool::new(PoolSettings::default(), TaskTracker::new(), CancellationToken::new());
        pool.sync(&cluster.forwarder.watch().map());
        let [first, second] = [1, 2].map(|id| Arc::clone(&pool.peers.load()[&NodeId(id)]));
        for (status, next) in [(Status::unavailable("down"), 1), (Status::unauthenticated("revoked"), 0)] {
            first.ended(&Ended::NotOpened(status), Duration::ZERO);
            assert_eq!(pool.next_reachable(&[&first.addr, &second.addr], 0), next);
        }
    }

    #[test]
    fn the_logged_cause_is_the_innermost_message() {
        let mut transport = Status::unknown("error reading a body");
        transport.set_source(Arc::new(std::io::Error::other("broken pipe")));
        let mut status = Status::unknown("h2 protocol error");
        status.set_source(Arc::new(transport));
        assert_eq!(Ended::Broken(status.clone()).to_string(), "broken pipe");
        assert_eq!(Ended::NotOpened(status).to_string(), "failed to open the stream: broken pipe");
        assert_eq!(Ended::Broken(Status::unavailable("shutting down")).to_string(), "shutting down");
        assert!(!Ended::Broken(Status::unavailable("")).to_string().is_empty());
    }
}
