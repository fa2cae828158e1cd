//! Relays a request to the shard's leader when the caller cannot reach it and this follower can.
//!
//! The relayed request names no unreachable nodes, so it takes one hop at most. A write keeps the caller's session and
//! sequence, so the leader deduplicates it like any other retry. Only the caller retries.

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::mux::CallError;
use borough_net::exchange::pool::{Pool, PoolSettings};
use borough_proto::wire::data_request::Op;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{NodeId, ShardId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{deadline, vouch};
use crate::node::Node;
use crate::raft::Group;

const RELAYED: &str = "borough_data_relayed_total";

/// Data streams to other nodes, opened by the first relayed request.
pub(super) struct Relay {
    pool: Pool,
    /// Epoch of the map from which the pool has its addresses.
    epoch: Mutex<u64>,
}

/// The leader to relay a request to.
pub(super) struct Target {
    group: Arc<Group>,
    leader: NodeId,
    silence_max: Duration,
}

impl Target {
    /// `None` unless the caller cannot reach the shard's leader and this node still hears from it.
    pub(super) fn of(node: &Node, request: &wire::DataRequest) -> Option<Self> {
        if request.unreachable.is_empty() {
            return None;
        }
        let group = node.shard(ShardId(request.shard))?.group;
        let leader = group.leader_node()?;
        let target = Self { group, leader, silence_max: node.config.raft.election_timeout_min };
        let needed = leader != node.node_id() && request.unreachable.contains(&leader.get());
        (needed && target.alive_until().is_some()).then_some(target)
    }

    /// Until when the leader counts as alive without another message; `None` if it is silent or was replaced.
    fn alive_until(&self) -> Option<Instant> {
        let until = self.group.leader_heard_at() + self.silence_max;
        (Instant::now() < until && self.group.leader_node() == Some(self.leader)).then_some(until)
    }

    /// Returns when the leader is lost. That is before an election starts, so relaying does not delay failover.
    async fn lost(&self) {
        while let Some(until) = self.alive_until() {
            tokio::time::sleep_until(until).await;
        }
    }
}

impl Relay {
    pub(super) fn new(node: &Node) -> Self {
        metrics::counter!(RELAYED).increment(0);
        let settings = PoolSettings { channel: node.peers.settings, ..PoolSettings::default() };
        Self { pool: Pool::new(settings, node.tasks.clone(), node.stop.clone()), epoch: Mutex::new(0) }
    }

    /// Returns the leader's reply, or this node's fault if there is none.
    pub(super) async fn send(
        &self,
        node: &Node,
        target: Target,
        mut request: wire::DataRequest,
    ) -> Result<wire::DataReply, Fault> {
        self.update_addresses(node);
        request.unreachable.clear();
        vouch::attach(node, &mut request);
        let (call, writes) = (request.call, matches!(request.op, Some(Op::Write(_) | Op::Subscription(_))));
        let deadline = deadline(&request, Instant::now());
        let result = tokio::select! {
            biased;
            result = self.pool.call(target.leader, request, deadline) => result,
            () = target.lost() => Err(CallError::Lost),
        };
        let fault = |code, error| Fault::new(code, format!("relay to node {}: {error}", target.leader.get()));
        match result {
            Ok(reply) => {
                metrics::counter!(RELAYED).increment(1);
                Ok(wire::DataReply { call, ..reply })
            }
            Err(error) if writes && error.maybe_delivered() => Err(fault(FaultCode::OutcomeUnknown, error)),
            Err(error @ CallError::Full) => Err(fault(FaultCode::Busy, error)),
            Err(_) => Err(Fault::not_leader(target.group.leader_node())),
        }
    }

    fn update_addresses(&self, node: &Node) {
        let mut epoch = self.epoch.lock();
        let map = node.map.get();
        if *epoch != map.epoch() {
            self.pool.sync(&map);
            *epoch = map.epoch();
        }
    }
}
