//! Lets the simulated nodes vouch for the clients' reads, as if each attempt had come through an embedded router.
//!
//! The nodes take turns, whatever state they are in. So leaders also get the vouches of learners, of voters that are
//! cut off with them, and of voters that follow another leader.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use borough_net::exchange::DataProtocol;
use borough_net::exchange::channel::ByteStream;
use borough_net::exchange::local::{LocalNode, Replies};
use borough_net::exchange::mux::{CallError, Requests};
use borough_node::{InProcess, Progress};
use borough_proto::{ClusterMap, NodeId, wire};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tonic::Status;

use crate::network::HostId;

/// Weak, because a node that was killed must let go of its data directory.
static NODES: Mutex<BTreeMap<HostId, Weak<InProcess>>> = Mutex::new(BTreeMap::new());
static TURN: AtomicUsize = AtomicUsize::new(0);

/// For the process that starts on `host`.
pub fn register(host: HostId) -> Arc<InProcess> {
    let node = Arc::new(InProcess::new(Progress::default()));
    NODES.lock().insert(host, Arc::downgrade(&node));
    node
}

/// The registered node that runs on `host`.
pub fn node_on(host: HostId) -> Option<Arc<InProcess>> {
    NODES.lock().get(&host).and_then(Weak::upgrade)
}

/// `request`, as a router on `host` would send it now.
pub fn vouched(host: HostId, mut request: wire::DataRequest) -> wire::DataRequest {
    if let Some(node) = node_on(host) {
        node.vouch(&mut request);
    }
    request
}

/// The clients' local node. It only vouches, so every call still crosses the network.
pub struct AnyNode;

impl LocalNode for AnyNode {
    fn vouch(&self, request: &mut wire::DataRequest) {
        let hosts = NODES.lock().len().max(1);
        *request = vouched(TURN.fetch_add(1, Ordering::Relaxed) % hosts + 1, std::mem::take(request));
    }

    fn is_open(&self) -> bool {
        true
    }

    fn obstacle(&self) -> Option<String> {
        None
    }

    fn is(&self, _: &ClusterMap, _: NodeId) -> bool {
        false
    }

    fn connect(&self, _: &str) -> Option<io::Result<Box<dyn ByteStream>>> {
        None
    }

    fn exchange(&self, _: Requests<DataProtocol>) -> Result<Replies, Status> {
        Err(Status::unavailable("no node runs on the clients' host"))
    }

    fn read(&self, _: wire::DataRequest) -> BoxFuture<'_, Result<wire::DataReply, CallError>> {
        Box::pin(std::future::ready(Err(CallError::NotSent)))
    }

    fn shed_percent(&self) -> u32 {
        0
    }
}
