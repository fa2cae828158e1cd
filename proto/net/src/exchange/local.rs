//! The node in the caller's own process, which an embedded router calls without a socket.
//!
//! There are three ways in, and none has more than a router's rights. A read runs in the caller's own task, so it is
//! neither encoded nor handed to another thread. Other data requests travel unencoded on the node's stream, because
//! a write must go on when its caller gives up. Everything else is gRPC over a pipe in memory.

use std::net::IpAddr;
use std::sync::Arc;
use std::{fmt, io};

use borough_proto::cluster::cluster_map::ClusterMap;
use borough_proto::cluster::id::NodeId;
use borough_proto::cluster::token::Digest;
use borough_proto::wire;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tonic::Status;

use super::DataProtocol;
use super::channel::{ByteStream, ChannelSettings, Connect};
use super::mux::{CallError, Requests};
use crate::load::memory::{Amount, MemoryBudget};

/// An address that always means the local node, also before it has one of its own.
pub const OWN_ADDRESS: &str = "this-process:0";

/// What a node sends on a data stream.
pub type Replies = BoxStream<'static, Result<wire::DataReplies, Status>>;

/// A node, as a router in its process sees it.
pub trait LocalNode: Send + Sync + 'static {
    /// Whether it has opened its data directory. Until then every call fails.
    fn is_open(&self) -> bool;

    /// Why its `/readyz` fails, if it does.
    fn obstacle(&self) -> Option<String>;

    /// Whether this process is the one that `map` records as `node` (I11).
    fn is(&self, map: &ClusterMap, node: NodeId) -> bool;

    /// A connection to its gRPC services. `None` if `addr` is not its address.
    fn connect(&self, addr: &str) -> Option<io::Result<Box<dyn ByteStream>>>;

    /// Serves `Data.Exchange`.
    ///
    /// # Errors
    /// If it does not run.
    fn exchange(&self, requests: Requests<DataProtocol>) -> Result<Replies, Status>;

    /// Serves a read, a scan or an index scan in the task that polls the result. Dropping that gives the request up.
    fn read(&self, request: wire::DataRequest) -> BoxFuture<'_, Result<wire::DataReply, CallError>>;

    /// If `request` is a linearizable read for another node, adds what this node's replicas have voted for. That counts
    /// as their confirmation of the leader, so it must be looked up anew for each attempt.
    fn vouch(&self, request: &mut wire::DataRequest);

    /// The percentage of new requests that it wants refused.
    fn shed_percent(&self) -> u32;

    /// The router's part of the process's memory budget, with the router's other `limits`.
    fn router_budget(&self, limits: Amount) -> Arc<MemoryBudget> {
        MemoryBudget::new(limits)
    }
}

/// Whether `request` is one for [`LocalNode::read`].
pub fn only_reads(request: &wire::DataRequest) -> bool {
    use wire::data_request::Op;
    matches!(request.op, Some(Op::Read(_) | Op::Scan(_) | Op::IndexScan(_)))
}

/// Makes `channel`, and every pool that uses it, call `node` in memory. Other nodes are reached as before.
pub fn enable(channel: &mut ChannelSettings, node: &'static dyn LocalNode) {
    let connector = LocalFirst { node, others: channel.connector, local_address: channel.local_address };
    // One for each router, and a connector lives as long as the process.
    let connector: &'static LocalFirst = Box::leak(Box::new(connector));
    channel.connector = Some(connector);
}

struct LocalFirst {
    node: &'static dyn LocalNode,
    /// `None`: TCP.
    others: Option<&'static dyn Connect>,
    local_address: Option<IpAddr>,
}

impl fmt::Debug for LocalFirst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalFirst").field("others", &self.others).finish_non_exhaustive()
    }
}

impl Connect for LocalFirst {
    fn connect(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        match (self.node.connect(&addr), self.others) {
            (Some(connected), _) => Box::pin(std::future::ready(connected)),
            (None, Some(others)) => others.connect(addr),
            (None, None) => Box::pin(plain(addr, self.local_address)),
        }
    }

    fn local(&self) -> Option<&'static dyn LocalNode> {
        Some(self.node)
    }

    fn learn_revocations(&self, map: &ClusterMap) {
        if let Some(others) = self.others {
            others.learn_revocations(map);
        }
    }

    fn own_key(&self) -> Option<Digest> {
        self.others?.own_key()
    }
}

async fn plain(addr: String, local_address: Option<IpAddr>) -> io::Result<Box<dyn ByteStream>> {
    Ok(Box::new(super::channel::tcp(&addr, local_address).await?))
}
