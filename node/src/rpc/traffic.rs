//! The gRPC service for diagnostics, hot keys, costly queries, refresh claims and cache warming.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use borough_net::metrics::recorder;
use borough_net::query_costs::QueryCosts;
use borough_proto::{NodeId, ShardId, wire};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::background::report::diagnostics;
use crate::base::blocking;
use crate::cluster::traffic::warm;
use crate::node::Node;

/// Shards whose keys are loaded at once. The others wait for as long as their senders do.
const WARMING_MAX: usize = 4;

type Reply<T> = Result<Response<T>, Status>;

/// Serves `borough.v1.Traffic`.
pub struct TrafficService {
    node: Arc<Node>,
    warming: Arc<Semaphore>,
    query_costs: QueryCosts,
}

impl TrafficService {
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, warming: Arc::new(Semaphore::new(WARMING_MAX)), query_costs: QueryCosts::default() }
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl wire::traffic_server::Traffic for TrafficService {
    async fn diagnose(&self, _: Request<wire::DiagnoseRequest>) -> Reply<wire::DiagnoseReply> {
        let mut report = diagnostics(&self.node);
        report.tls = recorder::exposure();
        let clock_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        Ok(Response::new(wire::DiagnoseReply {
            json: serde_json::to_string(&report).map_err(internal)?,
            clock_ms,
            confirmed_time_ms: self.node.clock.confirmed_ms(),
        }))
    }

    async fn hot_keys(&self, _: Request<wire::HotKeysRequest>) -> Reply<wire::HotKeysReply> {
        let (traffic, now) = (Arc::clone(&self.node.admission.traffic), Instant::now());
        let keys = blocking::run(move || traffic.hot_keys.hottest(now)).await.map_err(internal)?;
        Ok(Response::new(wire::HotKeysReply { keys }))
    }

    async fn add_query_costs(&self, request: Request<wire::QueryCosts>) -> Reply<wire::QueryCostsAdded> {
        self.query_costs.merge(request.get_ref(), Instant::now());
        Ok(Response::new(wire::QueryCostsAdded {}))
    }

    async fn list_query_costs(&self, _: Request<wire::QueryCostsRequest>) -> Reply<wire::QueryCosts> {
        Ok(Response::new(self.query_costs.copy(Instant::now())))
    }

    async fn claim_refresh(&self, request: Request<wire::RefreshClaim>) -> Reply<wire::RefreshClaimReply> {
        let (node, claim) = (&self.node, request.into_inner());
        let leader = node.shard(ShardId(claim.shard)).and_then(|shard| shard.group.leader_node());
        let granted =
            leader == Some(node.node_id()) && node.admission.traffic.claim_refresh(claim.fingerprint);
        Ok(Response::new(wire::RefreshClaimReply { granted, leader_node: leader.map_or(0, NodeId::get) }))
    }

    async fn warm(&self, request: Request<wire::WarmRequest>) -> Reply<wire::WarmReply> {
        let (node, request) = (Arc::clone(&self.node), request.into_inner());
        let turn = Arc::clone(&self.warming).acquire_owned().await.map_err(internal)?;
        let shard = node.shard(ShardId(request.shard)).ok_or_else(|| Status::not_found("no such replica"))?;
        // One shard must not evict the others' documents.
        let bytes_max = node.config.effective_cache_bytes() / node.shards.load().len().max(1) as u64;
        self.node.tasks.spawn(blocking::run(move || {
            let proceed = |bytes| bytes < bytes_max && !node.stop.is_cancelled();
            if let Err(error) = warm::load(&node.cache, &shard.group, &request.keys, proceed) {
                tracing::warn!(shard = request.shard, %error, "failed to warm the cache");
            }
            drop(turn);
        }));
        Ok(Response::new(wire::WarmReply {}))
    }
}
