//! Connections to the other nodes: one stream for each peer carries the messages of all groups.
//!
//! Peers are identified by node id. An address can change, so it is looked up whenever a stream is opened.
//! The next message reopens a broken stream, with a backoff that grows while the peer is unreachable, so a
//! dead peer costs almost nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use borough_net::backoff::Backoff;
use borough_net::exchange::channel::{ChannelSettings, cluster_client};
use borough_net::exchange::fence::{FencedChannel, Headers};
use borough_net::exchange::mux::{CallError, Limits, Mux, Protocol, Requests};
use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::wire::backup_client::BackupClient;
use borough_proto::wire::cluster_client::ClusterClient;
use borough_proto::wire::raft_client::RaftClient;
use borough_proto::wire::resharder_client::ResharderClient;
use borough_proto::wire::traffic_client::TrafficClient;
use borough_proto::{NodeId, wire};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;

use super::round_trips::RoundTrips;

/// If a peer has unanswered calls and sends nothing for this long, its stream is closed and all those calls
/// fail.
pub const STALL: Duration = Duration::from_secs(5);
const PAUSES: Backoff = Backoff { first: Duration::from_millis(20), max: Duration::from_millis(300) };

/// The stream protocol for Raft, which packs many frames into each message.
#[derive(Debug)]
pub struct RaftProtocol;

impl Protocol for RaftProtocol {
    type Request = wire::RaftFrame;
    type Requests = wire::RaftFrames;
    type Reply = wire::RaftFrame;
    type Replies = wire::RaftFrames;

    fn set_call(request: &mut wire::RaftFrame, call: u64) {
        request.call = call;
    }

    fn call(reply: &wire::RaftFrame) -> u64 {
        reply.call
    }

    fn request_bytes(request: &wire::RaftFrame) -> usize {
        use wire::raft_frame::Body;
        64 + match &request.body {
            Some(Body::Append(append)) => append.entries.iter().map(|entry| entry.payload.len() + 24).sum(),
            Some(Body::Confirm(confirm)) => confirm.leaderships.len() * 24,
            _ => 0,
        }
    }

    fn pack(frames: Vec<wire::RaftFrame>) -> wire::RaftFrames {
        wire::RaftFrames { frames }
    }

    fn unpack(frames: wire::RaftFrames) -> Vec<wire::RaftFrame> {
        frames.frames
    }
}

/// Resolves node ids to addresses.
pub trait AddressBook: Send + Sync + 'static {
    /// The gRPC address of `node`, `host:port`.
    fn address(&self, node: NodeId) -> Option<String>;

    /// The fencing headers for calls to `node`.
    fn headers(&self, _node: NodeId) -> Headers {
        Headers::default()
    }
}

/// The async runtime that drives a stream. A call from another one has to wake a worker there, and its reply another here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Driver {
    Node,
    /// The embedded router's runtime, whose stream only confirms lone reads.
    Router,
}

/// All peers of this node.
pub struct Peers {
    book: Arc<dyn AddressBook>,
    pub settings: ChannelSettings,
    pub(crate) round_trips: RoundTrips,
    peers: Mutex<HashMap<(NodeId, Driver), Arc<Peer>>>,
    /// Connections for cluster calls, one per address.
    channels: Mutex<HashMap<String, Channel>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// One other node.
pub struct Peer {
    node: NodeId,
    mux: ArcSwapOption<Mux<RaftProtocol>>,
    retry: Mutex<ConnectAttempts>,
}

struct ConnectAttempts {
    /// The attempts since a stream last stayed up.
    attempts: u32,
    not_before: Instant,
}

/// Why a peer did not answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("{0} is not in the cluster map")]
    Unknown(NodeId),
    #[error("{node} has an invalid address: {addr:?}")]
    Address { node: NodeId, addr: String },
    #[error("{0} is unreachable; waiting to reconnect")]
    Away(NodeId),
    #[error("call {node}: {source}")]
    Call { node: NodeId, source: CallError },
}

impl Peers {
    pub fn new(
        book: Arc<dyn AddressBook>,
        settings: ChannelSettings,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let (round_trips, peers, channels) = Default::default();
        Arc::new(Self { book, settings, round_trips, peers, channels, tasks, stop })
    }

    /// The tracker that owns the connection tasks.
    pub fn tasks(&self) -> TaskTracker {
        self.tasks.clone()
    }

    fn peer(&self, node: NodeId, driver: Driver) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        Arc::clone(peers.entry((node, driver)).or_insert_with(|| {
            Arc::new(Peer {
                node,
                mux: ArcSwapOption::empty(),
                retry: Mutex::new(ConnectAttempts { attempts: 0, not_before: Instant::now() }),
            })
        }))
    }

    /// A client for `node`. Any other process at its address refuses the calls.
    ///
    /// # Errors
    /// [`PeerError`] when the node has no usable address.
    pub fn client(&self, node: NodeId) -> Result<ClusterClient<FencedChannel>, PeerError> {
        let channel = self.shared_channel(&self.address(node)?)?;
        Ok(cluster_client(self.book.headers(node).on(channel)))
    }

    /// [`Self::client`] for the `Traffic` service.
    ///
    /// # Errors
    /// [`PeerError`] when the node has no usable address.
    pub fn traffic_client(&self, node: NodeId) -> Result<TrafficClient<FencedChannel>, PeerError> {
        let channel = self.shared_channel(&self.address(node)?)?;
        Ok(TrafficClient::new(self.book.headers(node).on(channel)))
    }

    /// [`Self::traffic_client`] for whichever process listens at `addr`.
    pub(crate) fn traffic_client_at(&self, addr: &str) -> Result<TrafficClient<FencedChannel>, PeerError> {
        Ok(TrafficClient::new(Headers::default().on(self.shared_channel(addr)?)))
    }

    /// [`Self::client`] for the `Events` service.
    pub(crate) fn events_client(
        &self,
        node: NodeId,
    ) -> Result<wire::events_client::EventsClient<FencedChannel>, PeerError> {
        let channel = self.shared_channel(&self.address(node)?)?;
        Ok(wire::events_client::EventsClient::new(self.book.headers(node).on(channel)))
    }

    /// [`Self::client`] for the `Revivals` service.
    pub(crate) fn revivals_client(
        &self,
        node: NodeId,
    ) -> Result<wire::revivals_client::RevivalsClient<FencedChannel>, PeerError> {
        let channel = self.book.headers(node).on(self.shared_channel(&self.address(node)?)?);
        let client = wire::revivals_client::RevivalsClient::new(channel);
        Ok(client.max_decoding_message_size(borough_proto::limits::MESSAGE_BYTES_MAX))
    }

    /// [`Self::client`] for the `Certificates` service.
    pub(crate) fn certificates_client(
        &self,
        node: NodeId,
    ) -> Result<wire::certificates_client::CertificatesClient<FencedChannel>, PeerError> {
        let channel = self.shared_channel(&self.address(node)?)?;
        Ok(wire::certificates_client::CertificatesClient::new(self.book.headers(node).on(channel)))
    }

    /// [`Self::client`] for the `Backup` service.
    ///
    /// # Errors
    /// [`PeerError`] when the node has no usable address.
    pub fn backup_client(&self, node: NodeId) -> Result<BackupClient<FencedChannel>, PeerError> {
        let channel = self.shared_channel(&self.address(node)?)?;
        Ok(BackupClient::new(self.book.headers(node).on(channel)))
    }

    /// A client for the calls of a split or merge.
    ///
    /// # Errors
    /// [`PeerError`] when the node has no usable address.
    pub fn reshard_client(&self, node: NodeId) -> Result<ResharderClient<FencedChannel>, PeerError> {
        let channel = self.book.headers(node).on(self.shared_channel(&self.address(node)?)?);
        Ok(ResharderClient::new(channel).max_decoding_message_size(borough_proto::limits::MESSAGE_BYTES_MAX))
    }

    /// A client for whichever process listens at `addr`.
    ///
    /// # Errors
    /// [`PeerError::Address`] if `addr` is not `host:port`.
    pub fn cluster_client(&self, addr: &str) -> Result<ClusterClient<Channel>, PeerError> {
        self.shared_channel(addr).map(cluster_client)
    }

    fn shared_channel(&self, addr: &str) -> Result<Channel, PeerError> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(addr) {
            Some(channel) => channel.clone(),
            None => {
                let unknown = |_| PeerError::Address { node: NodeId(0), addr: addr.to_owned() };
                let channel = self.settings.lazy(addr).map_err(unknown)?;
                channels.insert(addr.to_owned(), channel.clone());
                channel
            }
        };
        Ok(channel)
    }

    /// The gRPC address of `node`.
    ///
    /// # Errors
    /// [`PeerError::Unknown`] when the map does not have it.
    pub fn address(&self, node: NodeId) -> Result<String, PeerError> {
        self.book.address(node).ok_or(PeerError::Unknown(node))
    }

    /// A new connection to `node` outside the shared stream, for a snapshot.
    ///
    /// # Errors
    /// [`PeerError`] when the node's address is not known.
    pub fn channel(&self, node: NodeId) -> Result<FencedChannel, PeerError> {
        let addr = self.address(node)?;
        let channel = self.settings.lazy(&addr).map_err(|_| PeerError::Address { node, addr })?;
        Ok(self.book.headers(node).on(channel))
    }

    /// Sends one frame and waits for its answer.
    ///
    /// # Errors
    /// [`PeerError`]; whether the peer acted on the frame is then unknown.
    pub async fn call(
        &self,
        node: NodeId,
        frame: wire::RaftFrame,
        deadline: Instant,
    ) -> Result<wire::RaftFrame, PeerError> {
        self.call_within(Driver::Node, node, frame, deadline).await
    }

    /// Like [`Self::call`], on the stream that `driver` runs.
    pub(crate) async fn call_within(
        &self,
        driver: Driver,
        node: NodeId,
        frame: wire::RaftFrame,
        deadline: Instant,
    ) -> Result<wire::RaftFrame, PeerError> {
        let peer = self.peer(node, driver);
        let mux = match peer.mux.load_full() {
            Some(mux) if mux.is_open() => mux,
            Some(_) | None => self.connect(&peer)?,
        };
        mux.call(frame, deadline).await.map_err(|source| PeerError::Call { node, source })
    }

    /// Pings `node` and waits for its reply.
    ///
    /// # Errors
    /// [`PeerError`] if it does not reply.
    pub async fn hear(&self, node: NodeId) -> Result<(), PeerError> {
        let nothing = wire::raft_frame::Body::Confirm(wire::ConfirmRequest::default());
        let frame = wire::RaftFrame { body: Some(nothing), ..Default::default() };
        self.call(node, frame, Instant::now() + STALL).await.map(drop)
    }

    fn connect(&self, peer: &Arc<Peer>) -> Result<Arc<Mux<RaftProtocol>>, PeerError> {
        let node = peer.node;
        let mut retry = peer.retry.lock();
        if let Some(mux) = peer.mux.load_full().filter(|mux| mux.is_open()) {
            return Ok(mux);
        }
        let now = Instant::now();
        if now < retry.not_before {
            return Err(PeerError::Away(node));
        }
        // Back off further with each attempt until a stream stays up.
        retry.not_before = now + PAUSES.pause(retry.attempts);
        retry.attempts = retry.attempts.saturating_add(1);
        let channel = self.channel(node)?;
        let limits = Limits { stall: STALL, ..Limits::default() };
        let (mux, run) = Mux::new(limits, |requests: Requests<RaftProtocol>| async move {
            let mut client = RaftClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            Ok(client.exchange(requests).await?.into_inner())
        });
        let mux = Arc::new(mux);
        peer.mux.store(Some(Arc::clone(&mux)));
        drop(retry);
        let (stop, peer) = (self.stop.clone(), Arc::clone(peer));
        self.tasks.spawn(async move {
            let started = Instant::now();
            tokio::select! {
                ended = run => tracing::debug!(%node, reason = %ended, "stream to peer ended"),
                () = stop.cancelled() => {}
            }
            if started.elapsed() > Duration::from_secs(1) {
                let mut retry = peer.retry.lock();
                *retry = ConnectAttempts { attempts: 0, not_before: Instant::now() };
            }
        });
        Ok(mux)
    }
}
