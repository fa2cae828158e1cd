//! The meta leader takes every shard through a time repair. Shards keep their own progress, so a new leader just continues.

use std::sync::Arc;
use std::time::Duration;

use borough_placement::catalog::time_repairs::current;
use borough_placement::operations::time_repair::left;
use borough_proto::ShardId;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, OperationState};
use borough_state::txn::{state_of, step_unit};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::base::clock::now_ms;
use crate::control::meta_leader::propose_local;
use crate::node::Node;

const POLL: Duration = Duration::from_millis(500);
/// Leaves a shard time for its callers between two steps.
const REST: Duration = Duration::from_millis(10);
/// The time of one attempt, for a shard or for the catalog.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
const SHARDS_AT_ONCE: usize = 8;

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let rounds = async {
        loop {
            sleep(POLL).await;
            if node.leads_meta() {
                advance(&node).await;
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

async fn advance(node: &Arc<Node>) {
    let catalog = node.control.catalog.shared();
    let Some((operation, map)) = current(&catalog).zip(catalog.map.as_ref()) else { return };
    let is_running = || node.control.catalog.operation_state(operation.id) == Some(OperationState::Running);
    let shards = left(map, &node.control.observed.lock(), operation.id);
    if shards.is_empty() && is_running() {
        tracing::info!(operation = operation.id, "repaired the time of all shards");
        let end = wire::EndOperation { operation: operation.id, stamp_ms: now_ms(), ..Default::default() };
        let command = wire::CatalogCommand { change: Some(Change::EndOperation(end)) };
        // The next round tries again.
        let _ = timeout(ATTEMPT_MAX, propose_local(node, &command)).await;
    }
    for shards in shards.chunks(SHARDS_AT_ONCE) {
        if is_running() {
            let repairs: Vec<_> = shards.iter().map(|&id| repair(node, operation, ShardId(id))).collect();
            join_all(repairs).await;
        }
    }
}

/// A pause does not interrupt it, because erasures and purges wait for a shard that is half repaired.
async fn repair(node: &Node, operation: &wire::Operation, shard: ShardId) {
    while node.leads_meta() {
        let step = Kind::RepairTime(wire::RepairTime {
            operation: operation.id,
            time_ms: now_ms(),
            ttl_max_ms: operation.ttl_max_ms,
            keep_expired: node.map.get().standby().is_some(),
        });
        let steps = wire::Steps { units: vec![step_unit(wire::Txn::default(), step)], ..Default::default() };
        let deadline = Instant::now() + node.peers.round_trips.extend(ATTEMPT_MAX, 4);
        match node.forwarder().steps(shard, steps, deadline).await {
            Ok(answer) if answer.body.units.iter().all(|unit| state_of(unit) == State::Committed) => return,
            Ok(_) => sleep(REST).await,
            Err(error) => {
                tracing::debug!(%error, "a step of the time repair failed; will retry");
                return;
            }
        }
    }
}
