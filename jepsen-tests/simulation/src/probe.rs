//! Requests for one document that go to one host, once. A client would go on to the new leader, and hide the old one.

use std::time::Duration;

use borough_net::exchange::channel::data_client;
use borough_proto::data::document::DOCUMENT_ADD_ID;
use borough_proto::wire;
use borough_proto::wire::data_reply::Result as Answer;
use borough_proto::wire::data_request::Op;
use bytes::Bytes;

use crate::load::channel;
use crate::network::{self, HostId};

const ID: &str = "probe";
const TIMEOUT_MS: u32 = 200;

/// The document, in a cluster of one shard.
#[derive(Debug, Clone, Copy)]
pub struct Document {
    pub shard: u32,
    pub collection: u32,
}

impl Document {
    fn request(self, op: Op) -> wire::DataRequest {
        wire::DataRequest { shard: self.shard, timeout_ms: TIMEOUT_MS, op: Some(op), ..Default::default() }
    }

    pub fn write(self) -> wire::DataRequest {
        let put = wire::Put { document: Bytes::from_static(br#"{"n":1}"#), flags: DOCUMENT_ADD_ID };
        let (collection, action) = (self.collection, Some(wire::op::Action::Put(put)));
        let ops = vec![wire::Op { collection, id: ID.to_owned(), action, ..Default::default() }];
        let units = vec![wire::Unit { ops, ..Default::default() }];
        self.request(Op::Write(wire::Write { command: Some(wire::Command { units, ..Default::default() }) }))
    }

    pub fn read(self) -> wire::DataRequest {
        self.read_for(false)
    }

    /// The read of a node that checks who owns a unique value.
    pub fn read_for_claim(self) -> wire::DataRequest {
        self.read_for(true)
    }

    fn read_for(self, for_claim: bool) -> wire::DataRequest {
        let key = wire::DocumentKey { collection: self.collection, id: ID.to_owned(), sort: None };
        self.request(Op::Read(wire::Read { keys: vec![key], for_claim, ..Default::default() }))
    }

    pub fn scan(self, no_lease: bool) -> wire::DataRequest {
        let (collection, partition) = (self.collection, Some(ID.to_owned()));
        self.request(Op::Scan(wire::Scan {
            collection,
            partition,
            allow_lease: !no_lease,
            ..Default::default()
        }))
    }
}

/// Sends `requests` in one message. Returns the version of the document that each has read or written, 0 if there is
/// none, or `None` if the request has failed.
pub async fn send(host: HostId, mut requests: Vec<wire::DataRequest>) -> Vec<Option<u64>> {
    let mut versions = vec![None; requests.len()];
    requests.iter_mut().zip(0..).for_each(|(request, call)| request.call = call);
    let exchange = async {
        let mut client = data_client(channel().lazy(&network::address(host)).ok()?);
        let message = futures::stream::iter([wire::DataRequests { requests }]);
        let mut messages = client.exchange(message).await.ok()?.into_inner();
        while let Some(message) = messages.message().await.ok()? {
            for reply in message.replies {
                *versions.get_mut(usize::try_from(reply.call).ok()?)? = reply.result.and_then(version);
            }
        }
        Some(())
    };
    // What has no reply by then has failed.
    let _ = tokio::time::timeout(Duration::from_millis(TIMEOUT_MS.into()) * 2, Box::pin(exchange)).await;
    versions
}

fn version(answer: Answer) -> Option<u64> {
    match answer {
        Answer::Read(read) => Some(read.items.first()?.document.as_ref().map_or(0, |found| found.version)),
        Answer::Scan(page) => Some(page.items.first().map_or(0, |found| found.version)),
        Answer::Write(write) => {
            write.units.first()?.ops.first().filter(|op| op.succeeded()).map(|op| op.version)
        }
        Answer::Fault(_) | Answer::IndexScan(_) | Answer::Subscription(_) => None,
    }
}
