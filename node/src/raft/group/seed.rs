//! Starts a replica of a new group from data that its own node has written: a **seed**.
//!
//! To Raft, the seed is a snapshot from a leader of term 1 that no longer exists. Its entries count as committed and
//! purged, so a replica without the seed cannot be elected, and is sent a snapshot like any that has fallen behind.

use std::sync::Arc;

use borough_node_storage::store::{Batch, Space};
use borough_proto::{ReplicaId, wire};
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::Group;
use crate::raft::state_machine::{APPLIED_KEY, SnapshotData};
use crate::raft::types::{
    SnapshotMeta, StoredMembership, Vote, applied_to_wire, log_id, membership_from_wire,
};

const TERM: u64 = 1;
/// No replica has this id.
const LEADER: u64 = 0;

impl Group {
    /// Whether it has voted for nobody since its seed was installed.
    pub(super) fn awaits_first_leader(&self) -> bool {
        self.view().leader == Some(ReplicaId(LEADER))
    }

    /// Installs the staged `space` of this `generation` as the state at the log index `index`. Returns false if Raft has
    /// not taken it, because the replica has voted in an election meanwhile.
    ///
    /// Every replica that is given a seed must get the same data, index and voters (I5), and none may be initialised.
    ///
    /// # Errors
    /// A message if the space has failed or the group has stopped. The space may be in use all the same.
    pub(crate) async fn install_seed(
        &self,
        generation: u64,
        space: Arc<dyn Space>,
        index: u64,
        voters: &[wire::ReplicaInfo],
    ) -> Result<bool, String> {
        let membership = wire::Membership {
            configs: vec![wire::VoterSet { replicas: voters.iter().map(|voter| voter.id).collect() }],
            members: voters
                .iter()
                .map(|voter| wire::Member { replica: voter.id, node: voter.node })
                .collect(),
        };
        let membership = membership_from_wire(&membership).map_err(|error| error.to_string())?;
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(TERM, index)),
            last_membership: StoredMembership::new(Some(log_id(TERM, 0)), membership),
        };
        let position = applied_to_wire(meta.last_log_id.as_ref(), &meta.last_membership).encode_to_vec();
        let batch = Batch { changes: vec![(Bytes::from_static(APPLIED_KEY), Some(position.into()))] };
        let stored =
            crate::base::blocking::run(move || space.apply(batch).and_then(|()| space.flush())).await;
        stored.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;

        // The first election then waits for its usual timeout, in which the other replicas install their seeds.
        self.contact.heard(Instant::now());
        let data = SnapshotData::Staged { generation };
        self.install_snapshot(Vote::new_committed(TERM, LEADER), meta, data).await?;
        if self.state.space().number != generation {
            return Ok(false);
        }
        self.contact.heard(Instant::now());
        if voters.len() == 1 {
            self.raft.trigger().elect(false).await.map_err(|error| error.to_string())?;
        }
        Ok(true)
    }
}
