//! Tests the Raft layer on the real log and engines: the storage contract, crashes, snapshots and quorums.

mod away;
mod confirm;
mod content_hash;
mod crash;
mod full_disk;
pub mod growth;
mod install;
mod malformed;
mod maps;
mod memory_loss;
pub mod quorum;
mod same_bytes;
mod sending;
mod slow_peer;
mod staging;
mod storage_suite;

use std::path::Path;
use std::sync::Arc;

use borough_node_storage::config::FjallSizes;
use borough_node_storage::store::snapshot::VersionedSpace;
use borough_node_storage::store::{
    BufferedEngine, Engine, MemoryEngine, PointInTime, Space, StoreError, open_engine,
};
use borough_node_storage::wal::Wal;
use borough_proto::{GroupId, ReplicaId, wire};
use borough_state::tests::dump;
use bytes::Bytes;
use futures::stream;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};

use super::drains::Drains;
use super::snapshot::{decode_pairs, encode_pairs};
use super::state_machine::{ReplicaState, SnapshotData, StateMachine};
use super::types::{Entry, SnapshotMeta, log_id, proposal};
use crate::base::cache::Cache;
use crate::base::config::{EngineKind, LogConfig};
use crate::shard::ShardMachine;

const GROUP: GroupId = GroupId(1);
const OVERLAY_BYTES_MAX: u64 = 64 << 20;
/// Small enough that the buffer drains in the background, and not only at flushes.
const BUFFER_BYTES: u64 = 64 << 10;

fn log_config() -> LogConfig {
    LogConfig { segment_bytes: 1 << 20, cache_bytes: 1 << 20, ..LogConfig::default() }
}

fn open_wal(dir: &Path) -> Wal {
    let (wal, recovered) = Wal::open(dir, (&log_config()).into()).unwrap();
    assert!(recovered.damaged.is_empty(), "{:?}", recovered.damaged);
    wal
}

/// A new engine with a write buffer, as in a node. `None` selects the in-memory engine.
fn engine(kind: Option<EngineKind>, dir: &Path) -> Arc<dyn Engine> {
    buffered(match kind {
        None => Arc::new(MemoryEngine::new()),
        Some(kind) => open_engine(kind, dir, 32 << 20, 1, FjallSizes::STANDARD).unwrap(),
    })
}

fn buffered(engine: Arc<dyn Engine>) -> Arc<dyn Engine> {
    Arc::new(BufferedEngine::new(engine, BUFFER_BYTES))
}

/// A shard's replica, as [`Groups`](super::Groups) opens it.
fn open_replica(id: u64, engine: &Arc<dyn Engine>, wal: &Wal) -> Arc<ReplicaState> {
    try_open_replica(id, engine, wal).unwrap()
}

fn try_open_replica(id: u64, engine: &Arc<dyn Engine>, wal: &Wal) -> Result<Arc<ReplicaState>, StoreError> {
    open_replica_with_overlay(id, engine, wal, OVERLAY_BYTES_MAX)
}

/// Opens a replica whose scans may keep `overlay_bytes_max` of overwritten data.
fn open_replica_with_overlay(
    id: u64,
    engine: &Arc<dyn Engine>,
    wal: &Wal,
    overlay_bytes_max: u64,
) -> Result<Arc<ReplicaState>, StoreError> {
    let replica = ReplicaId(id);
    let machine = ShardMachine::new(replica, Arc::new(Cache::new(1 << 20)));
    let log = wal.group(replica).unwrap();
    let drains = Arc::new(Drains::new(1));
    ReplicaState::open(replica, GROUP, Arc::clone(engine), log, machine, overlay_bytes_max, drains)
}

fn normal(term: u64, index: u64, command: &wire::Command) -> Entry {
    Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(proposal(command)) }
}

/// Applies `entries` as Raft does when all of them are ready.
async fn apply(state: &Arc<ReplicaState>, entries: &[Entry]) {
    let items = entries.iter().map(|entry| Ok((entry.clone(), None)));
    StateMachine(Arc::clone(state)).apply(stream::iter(items.collect::<Vec<_>>())).await.unwrap();
}

async fn build_snapshot(state: &Arc<ReplicaState>) -> SnapshotMeta {
    let mut machine = StateMachine(Arc::clone(state));
    let mut builder = machine.try_create_snapshot_builder(true).await.unwrap();
    builder.build_snapshot().await.unwrap().meta
}

/// All that a replica holds, applied position included.
fn bytes_of(state: &ReplicaState) -> Vec<(Bytes, Bytes)> {
    dump::<VersionedSpace>(&state.space().space)
}

/// Copies a point-in-time scan into another replica's next generation, through the wire encoding.
fn copy_into(mut scan: PointInTime, to: &ReplicaState, chunk_bytes: usize) -> SnapshotData {
    let (generation, space) = to.stage().unwrap();
    while copy_chunk(&mut scan, &*space, chunk_bytes) {}
    SnapshotData::Staged { generation }
}

/// Copies one chunk. Returns whether there was one.
fn copy_chunk(scan: &mut PointInTime, into: &dyn Space, chunk_bytes: usize) -> bool {
    let Some(pairs) = scan.next_chunk(chunk_bytes).unwrap() else { return false };
    into.apply(decode_pairs(encode_pairs(&pairs)).unwrap()).unwrap();
    true
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}
