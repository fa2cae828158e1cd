//! The gRPC service of the change feed. It has its own limits, so consumers never take the place of a data request.

use std::sync::Arc;
use std::time::Duration;

use borough_net::load::memory::page_bytes;
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::wire::changes_reply::Result as Reply;
use borough_proto::wire::changes_request::Call;
use borough_proto::wire::{self, Fault, FaultCode, HashRange};
use borough_proto::{NodeId, ShardId};
use borough_state::changes::{Query, Unreadable};
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::data::read_failed;
use crate::node::Node;
use crate::shard::Shard;

/// Calls in flight. Most of them only wait.
const CALLS_MAX: usize = 65_536;
/// Pages being read at a time.
const SCANS_MAX: usize = 8;

/// Serves `borough.v1.Changes`.
pub struct ChangesService {
    node: Arc<Node>,
    calls: Semaphore,
    scans: Semaphore,
}

fn invalid(detail: impl ToString) -> Fault {
    Fault::new(FaultCode::Invalid, detail.to_string())
}

#[tonic::async_trait]
impl wire::changes_server::Changes for ChangesService {
    async fn call(
        &self,
        request: Request<wire::ChangesRequest>,
    ) -> Result<Response<wire::ChangesReply>, Status> {
        let request = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.into()).min(DEADLINE_MAX);
        let shard = self.replica(request.range.unwrap_or_default());
        let serving = timeout_at(deadline, Box::pin(self.serve(shard.as_ref(), request, deadline)));
        let result = match self.node.stop.run_until_cancelled(serving).await {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(Fault::new(FaultCode::NotFresh, "the replica did not catch up in time")),
            None => Err(Fault::new(FaultCode::ShuttingDown, "the node is shutting down")),
        };
        Ok(Response::new(wire::ChangesReply {
            result: Some(result.unwrap_or_else(Reply::Fault)),
            leader_node: shard.and_then(|shard| shard.group.leader_node()).map_or(0, NodeId::get),
        }))
    }
}

impl ChangesService {
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, calls: Semaphore::new(CALLS_MAX), scans: Semaphore::new(SCANS_MAX) }
    }

    fn replica(&self, range: HashRange) -> Option<Shard> {
        let (map, own) = (self.node.map.get(), self.node.node_id().get());
        let info = map.shard_of_hash(range.first)?;
        let here = range.last <= info.last && info.replicas.iter().any(|replica| replica.node == own);
        self.node.shard(ShardId(info.id)).filter(|shard| here && shard.has_its_data(&map))
    }

    async fn serve(
        &self,
        shard: Option<&Shard>,
        request: wire::ChangesRequest,
        deadline: Instant,
    ) -> Result<Reply, Fault> {
        let elsewhere = || Fault::new(FaultCode::WrongEpoch, "this node has no replica of the hash range");
        let busy = |_| Fault::new(FaultCode::Busy, "too many reads of the change feed are in flight");
        let (shard, _call) = (shard.ok_or_else(elsewhere)?, self.calls.try_acquire().map_err(busy)?);
        let range = request.range.filter(|range| range.first <= range.last);
        let range = range.ok_or_else(|| invalid("the hash range is empty"))?;
        let mut applied = shard.group.state.applied_index();
        while shard.machine.rules.load().version < request.settings_version {
            if shard.machine.header().is_closed() {
                return Err(elsewhere());
            }
            applied.changed().await.map_err(|_| elsewhere())?;
        }
        let asked_bytes =
            if let Some(Call::Read(read)) = &request.call { page_bytes(read.limit_bytes) } else { 0 };
        let credit = request.reply_bytes_max.unwrap_or(u64::MAX);
        let (collection, outcome) = match request.call {
            Some(Call::Read(mut read)) => {
                // Half, so that the last record seldom passes the credit. A short page loses nothing.
                read.limit_bytes = read.limit_bytes.min(u32::try_from(credit / 2).unwrap_or(u32::MAX));
                let wait = Duration::from_millis(read.wait_ms.into());
                let query = Query::new(range, read).map_err(invalid)?;
                (query.filter.collection, shard.poll_changes(query, wait, &self.scans, deadline).await)
            }
            Some(Call::Bounds(filter)) => {
                (filter.collection, shard.change_bounds(range, &filter, deadline).await)
            }
            None => return Err(invalid("this version does not support the call")),
        };
        // The scan of a replica that is being removed may have ended early.
        self.replica(range).filter(|now| Arc::ptr_eq(&now.group, &shard.group)).ok_or_else(elsewhere)?;
        match outcome.map_err(read_failed)? {
            Ok(page) if page.encoded_len() as u64 > credit => {
                Err(Fault::needs_credit(page.encoded_len() + asked_bytes))
            }
            Ok(page) => Ok(Reply::Page(page)),
            Err(_) if collection.is_some_and(|id| self.node.map.get().is_deleted(id)) => {
                Err(Fault::new(FaultCode::UnknownCollection, "the collection was deleted"))
            }
            Err(Unreadable::NotRecorded) => Ok(Reply::NotRecorded(true)),
            Err(Unreadable::Expired { oldest_ms }) => Ok(Reply::Expired(wire::ChangesExpired { oldest_ms })),
        }
    }
}
