//! A damaged replica that still votes (I17).
//!
//! Elections and commits need only the vote and each entry's index and term. A witness has these, so it votes and
//! acknowledges entries as before. It applies nothing, purges only for a snapshot that it has received, and sends no
//! snapshots. It reads an unreadable entry as a blank one, which it never sends.
//!
//! A witness may lead, so that it can pass on entries that the other replicas lack, and it then hands over.
//! It does not lead if an unreadable entry could have changed the membership. A shard that needs an entry
//! which only such a witness has must wait for `borough recover`.

use std::collections::BTreeSet;
use std::sync::Arc;

use borough_node_storage::store::{Batch, Engine, MemoryEngine, SpaceId, StoreError, VersionedSpace};
use borough_node_storage::wal::GroupLog;
use borough_proto::{GroupId, ReplicaId};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::{APPLIED_KEY, Machine, Position, ReplicaState, read_position};
use crate::raft::drains::Drains;
use crate::raft::types::{Reply, StoredMembership, log_id};

pub(super) struct Witness {
    /// The applied index at which it started.
    started_at: u64,
    unreadable: Mutex<BTreeSet<u64>>,
}

struct Inert;

impl Machine for Inert {
    fn load(&self, _: &VersionedSpace) -> Result<(), StoreError> {
        Ok(())
    }

    fn apply(
        &self,
        _: &VersionedSpace,
        commands: &[(u64, Bytes)],
        _: (Bytes, Bytes),
    ) -> Result<Vec<Reply>, StoreError> {
        Ok(vec![Reply::None; commands.len()])
    }
}

impl ReplicaState {
    /// Opens a replica as a witness. Only its position is read from `engine`. If even that fails, it starts where
    /// its log begins, and knows the members only if the log names them.
    pub(in crate::raft) fn open_witness(
        id: ReplicaId,
        group: GroupId,
        engine: Arc<dyn Engine>,
        log: GroupLog,
        drains: Arc<Drains>,
    ) -> Result<Arc<Self>, StoreError> {
        let space = SpaceId { replica: id, generation: log.state().generation };
        let purged = log.state().purged.map(|(term, index)| log_id(term, index));
        let stored =
            engine.open_space(space).and_then(|space| read_position(&VersionedSpace::new(space), id));
        // From a position past the log's end, Raft would purge entries that the engine may not have flushed (I2).
        let last = log.last().map(|(term, index)| log_id(term, index)).or(purged);
        let stored = stored.ok().filter(|position| (purged..=last).contains(&position.applied));
        let position = stored.unwrap_or_else(|| Position::new(purged, StoredMembership::default()));
        let memory = Arc::new(MemoryEngine::new());
        let record = (Bytes::from_static(APPLIED_KEY), Some(position.record.encode_to_vec().into()));
        memory.open_space(space)?.apply(Batch { changes: vec![record] })?;
        let mut state = Self::open(id, group, memory, log, Arc::new(Inert), 0, drains)?;
        let started_at = state.applied();
        let Some(unshared) = Arc::get_mut(&mut state) else { unreachable!("{id} was opened just now") };
        // A received snapshot must reach the disk, because the log is purged up to it (I2).
        unshared.engine = engine;
        unshared.witness = Some(Witness { started_at, unreadable: Mutex::default() });
        Ok(state)
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.witness.is_some()
    }

    /// Whether this replica, or another of its group, is known to be damaged. Each append's reply tells the leader.
    pub(crate) fn is_damaged(&self, replica: ReplicaId) -> bool {
        if replica == self.id {
            self.is_witness() || self.damage.get().is_some()
        } else {
            self.damaged_peers.lock().contains(&replica)
        }
    }

    pub(in crate::raft) fn record_damaged_peer(&self, replica: ReplicaId) {
        self.damaged_peers.lock().insert(replica);
    }

    /// Whether the replica knows its group's members. An unreadable entry may have changed them.
    pub(in crate::raft) fn may_lead(&self) -> bool {
        let knows = |witness: &Witness| {
            witness.unreadable.lock().last().is_none_or(|&index| (1..=witness.started_at).contains(&index))
        };
        self.witness.as_ref().is_none_or(knows)
    }

    pub(in crate::raft) fn record_unreadable(&self, index: u64) {
        if let Some(witness) = &self.witness {
            witness.unreadable.lock().insert(index);
        }
    }

    pub(in crate::raft) fn is_unreadable(&self, index: u64) -> bool {
        self.witness.as_ref().is_some_and(|witness| witness.unreadable.lock().contains(&index))
    }
}
