//! The node behind the router: all shards, one replica, documents kept in memory by the state machine that real nodes have.
//! It answers at once, refuses nothing, and remembers what a real node would have refused.

#[path = "../../../../proto/tests/fake/node.rs"]
mod fake;

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::store::Space;
use borough_proto::wire::{self, data_reply, data_request};
use borough_state::Header;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::wire::shard;
use fake::{Act, Behavior};

const SHARDS: u32 = 4;
/// The time there is: nothing expires.
const NOW_MS: u64 = 1_700_000_000_000;

/// One shard's state: a space of its own, because a sender counts its writes per shard.
struct Shard {
    space: Arc<dyn Space>,
    header: Header,
    index: u64,
}

/// The shards, by id; those that were never asked for are not there yet.
#[derive(Default)]
struct Store {
    shards: BTreeMap<u32, Shard>,
    complaint: Option<String>,
}

impl Shard {
    fn new() -> Self {
        Self { space: shard::space(), header: Header::default(), index: 0 }
    }
}

/// The node; clones are the same one.
#[derive(Clone, Default)]
pub struct Node {
    store: Arc<Mutex<Store>>,
    map: watch::Sender<wire::ClusterMap>,
}

impl Node {
    /// Serves on a port of its own; answers the address.
    pub async fn start(tasks: &TaskTracker) -> (Self, String) {
        let node = Self::default();
        let addr = fake::serve(node.clone(), tasks, &CancellationToken::new()).await;
        let map =
            fake::first_map(std::slice::from_ref(&addr), SHARDS, &["users", "posts", "strict", "short"]);
        node.map.send_replace(wire::ClusterMap { cluster_id: "fuzz".to_owned(), next_collection: 5, ..map });
        (node, addr)
    }

    /// Forgets everything.
    pub fn reset(&self) {
        *self.store.lock() = Store::default();
    }

    /// What a real node would have refused since the last reset.
    pub fn complaint(&self) -> Option<String> {
        self.store.lock().complaint.clone()
    }
}

/// The catalog never changes, because all inputs share one router.
impl Behavior for Node {
    fn act(&self, request: wire::DataRequest) -> Act {
        let mut store = self.store.lock();
        let Store { shards, complaint } = &mut *store;
        Act::Answer(shards.entry(request.shard).or_insert_with(Shard::new).result(request.op, complaint))
    }

    fn origin(&self, shard: u32) -> wire::DataReply {
        let index = self.store.lock().shards.get(&shard).map_or(1, |shard| shard.index.max(1));
        wire::DataReply { node: 1, epoch: 1, index, ..Default::default() }
    }

    fn map(&self) -> &watch::Sender<wire::ClusterMap> {
        &self.map
    }

    fn put_collection(&self, request: wire::PutCollectionRequest) -> Option<wire::PutCollectionReply> {
        let collection = request.collection;
        Some(wire::PutCollectionReply { collection, created: true, epoch: 1, ..Default::default() })
    }

    fn delete_collection(&self, name: &str) -> Option<wire::DeleteCollectionReply> {
        let existed = self.map.borrow().collections.iter().any(|info| info.name == name);
        Some(wire::DeleteCollectionReply { existed, epoch: 1, ..Default::default() })
    }

    fn status(&self) -> Option<wire::StatusReply> {
        let json = r#"{"clusterId":"fuzz","epoch":1}"#.to_owned();
        Some(wire::StatusReply { json, ..Default::default() })
    }

    fn operate(&self, request: wire::OperateRequest) -> Option<wire::OperateReply> {
        use wire::operate_reply::Result as Kind;
        use wire::operate_request::Call;
        let (result, refused) = match request.call {
            Some(Call::Get(8..)) => (Kind::NotFound, "there is no such operation"),
            Some(Call::Drain(_)) => (Kind::Refused, "too few nodes"),
            _ => (Kind::Ok, ""),
        };
        Some(wire::OperateReply {
            result: result.into(),
            refused: refused.to_owned(),
            json: r#"{"id":"7"}"#.to_owned(),
            operation: 7,
            ..Default::default()
        })
    }
}

impl Shard {
    fn result(&mut self, op: Option<data_request::Op>, complaint: &mut Option<String>) -> data_reply::Result {
        match op {
            Some(data_request::Op::Read(read)) => {
                let item = |key: &wire::DocumentKey| {
                    let document = borough_state::read(&*self.space, key, NOW_MS)
                        .unwrap_or_else(|error| panic!("memory: {error}"));
                    wire::ReadItem { document, ..Default::default() }
                };
                data_reply::Result::Read(wire::ReadReply { items: read.keys.iter().map(item).collect() })
            }
            Some(data_request::Op::Scan(scan)) => {
                let page = borough_state::scan(&*self.space, &scan, NOW_MS);
                let (items, more) = page.unwrap_or_else(|error| panic!("memory: {error}"));
                data_reply::Result::Scan(wire::ScanReply { items, more })
            }
            Some(data_request::Op::Write(write)) => data_reply::Result::Write(self.write(write, complaint)),
            // Rows need a real shard; the `query` target covers planning.
            Some(data_request::Op::IndexScan(_)) => {
                data_reply::Result::IndexScan(wire::IndexScanReply::default())
            }
            Some(data_request::Op::Steps(_) | data_request::Op::Subscription(_)) | None => {
                *complaint = Some("a request without an operation".to_owned());
                data_reply::Result::Fault(wire::Fault::new(wire::FaultCode::Invalid, "no operation"))
            }
        }
    }

    fn write(&mut self, write: wire::Write, complaint: &mut Option<String>) -> wire::CommandReply {
        let command = wire::Command { stamp_ms: NOW_MS, ..write.command.unwrap_or_default() };
        if let Err(reason) = borough_state::validate(&command) {
            *complaint = Some(format!("{reason}: {command:?}"));
        }
        self.index += 1;
        let (header, replies) = shard::apply(&*self.space, self.header, self.index, &[command]);
        self.header = header;
        replies.into_iter().next().unwrap_or_default()
    }
}
