//! The leader's side of writes: two-phase commit across shards, unique values and index builds.
//!
//! `state::txn` defines what each log entry does. This module decides which entries to propose, and reaches the rest
//! of the cluster only through [`Host`].

pub mod backfill;
pub(crate) mod bulk;
pub mod claims;
mod coordinator;
pub(crate) mod erase;
pub(crate) mod idempotency;
mod leader;
pub mod participant;
mod plan;
pub mod recovery;
mod reserve;
pub(crate) mod subscriptions;
#[cfg(test)]
mod tests;
pub mod verify;

use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{ClusterMap, ShardId};
use tokio::time::Instant;

pub(crate) use coordinator::COMMIT_WITHIN_MS;
pub use coordinator::write;
pub use leader::{Leader, fault_code};

use borough_node_storage::store::StoreError;

use crate::raft::Generation;
use crate::shard::ShardMachine;

/// The deadline of work that no caller waits for.
const BACKGROUND_MAX: Duration = Duration::from_secs(10);

/// The reply of a log entry, and its index.
pub type Entry = (wire::CommandReply, u64);

/// The leader of one shard.
pub trait Host: Clone + Send + Sync + 'static {
    fn id(&self) -> ShardId;

    fn map(&self) -> Arc<ClusterMap>;

    fn machine(&self) -> &ShardMachine;

    /// This replica's applied data.
    fn storage(&self) -> Arc<Generation>;

    /// The time at which an entry would be applied now.
    fn now_ms(&self) -> u64;

    /// The budget of one request in this shard. `None` is unlimited.
    fn work_max(&self) -> Option<u64> {
        None
    }

    /// Whether a reference has changed since the caller's right to cascade was checked.
    fn is_check_outdated(&self) -> bool {
        false
    }

    /// For transaction ids and jitter.
    fn random(&self) -> u64 {
        rand::random()
    }

    /// Stamps the command, appends it to this shard's log and waits until it is applied.
    fn propose(
        &self,
        command: &mut wire::Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<Entry, Fault>> + Send;

    /// Sends steps to the leader of another shard. They may take effect even after an error.
    fn send(
        &self,
        shard: ShardId,
        steps: wire::Steps,
        deadline: Instant,
    ) -> impl Future<Output = Result<Entry, Fault>> + Send;

    /// Reads a document of any shard linearizably.
    fn read(
        &self,
        key: wire::DocumentKey,
        deadline: Instant,
    ) -> impl Future<Output = Result<Option<wire::Document>, Fault>> + Send;

    /// Applies plain writes to any shard.
    fn write_to(
        &self,
        shard: ShardId,
        units: Vec<wire::Unit>,
        deadline: Instant,
    ) -> impl Future<Output = Result<wire::CommandReply, Fault>> + Send;

    /// Runs work that no caller waits for.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static);
}

/// Only an empty map lacks a shard for some id, and no leader gets work under one.
fn shard_of(map: &ClusterMap, id: &str) -> ShardId {
    debug_assert!(map.shard_of_id(id).is_some(), "the map of epoch {} has no shard for {id:?}", map.epoch());
    ShardId(map.shard_of_id(id).map_or(0, |info| info.id))
}

pub(crate) fn background_deadline() -> Instant {
    Instant::now() + BACKGROUND_MAX
}

/// The engine cannot be read, and nothing was proposed. If the replica was moved away or replaced by a snapshot, the
/// caller tries another one.
pub fn unreadable(error: &StoreError) -> Fault {
    let code =
        if error.is_dropped() || error.is_damage() { FaultCode::NotLeader } else { FaultCode::Internal };
    Fault::new(code, error.to_string()).with_outcome(wire::Outcome::NotApplied)
}

/// The refusal of a request for `what`, which a restore has closed.
pub(crate) fn closed_by_restore(map: &ClusterMap, what: &str) -> Fault {
    let detail = match map.standby() {
        Some(_) => format!("{what} belongs to a standby, which serves it after `borough standby promote`"),
        None => format!("{what} is being restored; if `borough restore` has stopped, run it again"),
    };
    Fault::new(FaultCode::Restoring, detail)
}

/// Runs a long read of the shard on a blocking thread.
pub(crate) async fn scan<T: Send + 'static>(
    host: &impl Host,
    read: impl FnOnce(&Generation) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Fault> {
    let storage = host.storage();
    let result = crate::base::blocking::run(move || read(&storage)).await;
    result
        .map_err(|error| Fault::new(FaultCode::ShuttingDown, error.to_string()))?
        .map_err(|error| unreadable(&error))
}

/// Proposes an index task, and returns its log index.
async fn propose_task(host: &impl Host, task: wire::index_task::Task) -> Result<u64, Fault> {
    let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
    let mut command = wire::Command { index_task, ..Default::default() };
    Ok(host.propose(&mut command, background_deadline()).await?.1)
}
