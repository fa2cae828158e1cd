//! The direct client's fake cluster: one node that keeps documents in memory and refuses on demand.

#[path = "../../../proto/tests/fake/documents.rs"]
mod documents;
#[path = "../../../proto/tests/fake/node.rs"]
mod fake;

use std::sync::{Arc, Mutex};

use borough_proto::wire::{self, data_reply, data_request};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use documents::Documents;
use fake::{Act, Behavior};

/// When the node says no.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Refuse {
    #[default]
    Never,
    Always(wire::FaultCode),
    /// Applies the next write, breaks the connection instead of answering, and behaves from then on.
    CutAfterApplyOnce,
}

#[derive(Default)]
struct State {
    documents: Documents,
    refuse: Refuse,
    freshness: Option<wire::Freshness>,
    read_keys_most: usize,
}

#[derive(Clone)]
struct Node {
    shards: u32,
    state: Arc<Mutex<State>>,
    map: watch::Sender<wire::ClusterMap>,
}

pub struct Nodes {
    node: Node,
    addrs: [String; 1],
    _stop: DropGuard,
}

impl Nodes {
    pub async fn start(shards: u32) -> Self {
        let node = Node { shards, state: Arc::default(), map: watch::Sender::default() };
        let stop = CancellationToken::new();
        let addrs = [fake::serve(node.clone(), &TaskTracker::new(), &stop).await];
        let map = fake::first_map(&addrs, shards, &["users", "posts", "strict"]);
        node.map.send_replace(wire::ClusterMap { next_collection: 4, ..map });
        Self { node, addrs, _stop: stop.drop_guard() }
    }

    pub fn addrs(&self) -> [String; 1] {
        self.addrs.clone()
    }

    pub fn refuse(&self, refuse: Refuse) {
        self.node.state.lock().unwrap().refuse = refuse;
    }

    /// Writes applied, resent ones once.
    pub fn applied(&self) -> usize {
        self.node.state.lock().unwrap().documents.applied.len()
    }

    pub fn index(&self) -> u64 {
        self.node.state.lock().unwrap().documents.index()
    }

    /// The most keys that a read has named.
    pub fn read_keys_most(&self) -> usize {
        self.node.state.lock().unwrap().read_keys_most
    }

    /// What the last read asked for.
    pub fn last_freshness(&self) -> Option<wire::Freshness> {
        self.node.state.lock().unwrap().freshness
    }
}

impl Behavior for Node {
    fn act(&self, request: wire::DataRequest) -> Act {
        let mut state = self.state.lock().unwrap();
        if let Refuse::Always(code) = state.refuse {
            return Act::Answer(data_reply::Result::Fault(wire::Fault::new(code, "on demand")));
        }
        if let Some(data_request::Op::Read(read)) = &request.op {
            state.freshness = read.freshness;
            state.read_keys_most = state.read_keys_most.max(read.keys.len());
        }
        let result = state.documents.answer(request, self.shards);
        if state.refuse == Refuse::CutAfterApplyOnce && matches!(result, data_reply::Result::Write(_)) {
            state.refuse = Refuse::Never;
            return Act::Break;
        }
        Act::Answer(result)
    }

    fn origin(&self, _: u32) -> wire::DataReply {
        let index = self.state.lock().unwrap().documents.index();
        wire::DataReply { node: 1, epoch: 1, index, ..Default::default() }
    }

    fn map(&self) -> &watch::Sender<wire::ClusterMap> {
        &self.map
    }
}
