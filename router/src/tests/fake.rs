//! The router's fake node: documents in memory, faults on demand, and a small catalog.

#[path = "../../../proto/tests/fake/documents.rs"]
mod documents;
#[path = "../../../proto/tests/fake/node.rs"]
mod node;

use std::sync::Arc;

use borough_proto::wire;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use documents::Documents;
use node::{Act, Behavior};

pub const SHARDS: u32 = 4;

#[derive(Default)]
pub struct Store {
    documents: Documents,
    /// Answered instead of the next requests.
    pub faults: Vec<wire::Fault>,
    /// Answered instead of a later request: after so many.
    pub faults_after: Option<(usize, wire::Fault)>,
    pub requests: Vec<wire::DataRequest>,
    /// Epoch of the catalog when it is ahead of what is pushed.
    pub ahead: u64,
    /// Status documents asked for.
    pub looks: usize,
}

#[derive(Clone, Default)]
pub struct FakeNode {
    pub store: Arc<Mutex<Store>>,
    pub map: watch::Sender<wire::ClusterMap>,
}

impl FakeNode {
    /// Serves until the runtime ends. Returns the node and its address.
    pub async fn start(tasks: &TaskTracker) -> (Self, String) {
        let this = Self::default();
        let addr = node::serve(this.clone(), tasks, &CancellationToken::new()).await;
        let map = node::first_map(std::slice::from_ref(&addr), SHARDS, &["users", "posts"]);
        this.map.send_replace(map);
        (this, addr)
    }
}

impl Behavior for FakeNode {
    fn act(&self, request: wire::DataRequest) -> Act {
        let mut store = self.store.lock();
        store.requests.push(request.clone());
        match store.faults_after.take() {
            Some((0, fault)) => store.faults.push(fault),
            Some((left, fault)) => store.faults_after = Some((left - 1, fault)),
            None => {}
        }
        Act::Answer(match store.faults.pop() {
            Some(fault) => wire::data_reply::Result::Fault(fault),
            None => store.documents.answer(request, SHARDS),
        })
    }

    fn origin(&self, _: u32) -> wire::DataReply {
        wire::DataReply {
            node: 1,
            epoch: 1,
            index: self.store.lock().documents.index(),
            ..Default::default()
        }
    }

    fn map(&self) -> &watch::Sender<wire::ClusterMap> {
        &self.map
    }

    fn put_collection(&self, request: wire::PutCollectionRequest) -> Option<wire::PutCollectionReply> {
        let mut info = request.collection.unwrap();
        let mut reply = wire::PutCollectionReply::default();
        self.map.send_modify(|map| {
            map.epoch += 1;
            info.id = map.epoch as u32 + 10;
            if let Some(old) = map.collections.iter_mut().find(|old| old.name == info.name) {
                if old.sort_key != info.sort_key {
                    reply.refused = "the order of a collection cannot change".to_owned();
                }
                *old = info.clone();
            } else {
                reply.created = true;
                map.collections.push(info.clone());
            }
            reply.epoch = map.epoch;
        });
        reply.collection = Some(info);
        Some(reply)
    }

    fn delete_collection(&self, name: &str) -> Option<wire::DeleteCollectionReply> {
        let mut reply = wire::DeleteCollectionReply::default();
        self.map.send_modify(|map| {
            map.epoch += 1;
            reply.existed = map.collections.iter().any(|info| info.name == name);
            map.collections.retain(|info| info.name != name);
            reply.epoch = map.epoch;
        });
        Some(reply)
    }

    fn status(&self) -> Option<wire::StatusReply> {
        let mut store = self.store.lock();
        store.looks += 1;
        let epoch = store.ahead.max(self.map.borrow().epoch);
        let json = format!("{{\"clusterId\":\"fake\",\"epoch\":{epoch}}}");
        Some(wire::StatusReply { json, ..Default::default() })
    }

    fn operate(&self, request: wire::OperateRequest) -> Option<wire::OperateReply> {
        use wire::operate_reply::Result as Kind;
        use wire::operate_request::Call;
        let reply = |result: Kind, json: &str, refused: &str, operation| wire::OperateReply {
            result: result.into(),
            json: json.to_owned(),
            refused: refused.to_owned(),
            operation,
            ..Default::default()
        };
        Some(match request.call.unwrap() {
            Call::Rebalance(wire::Rebalance { validate_only: true }) => {
                reply(Kind::Ok, "{\"plan\":true}", "", 0)
            }
            Call::Undrain(_) => reply(Kind::Ok, "", "", 0),
            Call::Drain(1) => reply(Kind::Refused, "", "too few nodes", 0),
            Call::Reshard(wire::StartReshard { shard: 1, merge: false, force: false }) => {
                reply(Kind::Refused, "", "it would not help", 0)
            }
            Call::Get(8) => reply(Kind::NotFound, "", "there is no operation 8", 0),
            _ => reply(Kind::Ok, "{\"id\":\"7\"}", "", 7),
        })
    }
}
