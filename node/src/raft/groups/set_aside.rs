//! Replicas that are set aside as damaged: their data is kept, and they run at most as witnesses (I17).

use std::sync::Arc;

use borough_proto::{GroupId, ReplicaId};

use super::{Groups, OpenError};
use crate::raft::group::Group;
use crate::raft::log_storage::durable;
use crate::raft::state_machine::ReplicaState;

impl Groups {
    /// Keeps the replica's data until [`Self::delete`], and stops the replica if it runs.
    pub(crate) async fn set_aside(&self, replica: ReplicaId) {
        self.set_aside.lock().entry(replica).or_default();
        if let Some(group) = self.replica(replica) {
            self.stop(&group).await;
        }
    }

    pub(crate) fn is_set_aside(&self, replica: ReplicaId) -> bool {
        self.set_aside.lock().contains_key(&replica)
    }

    pub(crate) fn witness(&self, replica: ReplicaId) -> Option<Arc<Group>> {
        self.set_aside.lock().get(&replica).cloned().flatten()
    }

    /// The running replica or witness of that id.
    pub(crate) fn voter(&self, replica: ReplicaId) -> Option<Arc<Group>> {
        self.replica(replica).or_else(|| self.witness(replica))
    }

    /// All running replicas and witnesses.
    pub(crate) fn voters(&self) -> Vec<Arc<Group>> {
        let mut voters = self.all();
        voters.extend(self.set_aside.lock().values().flatten().cloned());
        voters
    }

    /// Runs a replica that is set aside as a witness. Does nothing if its log is gone, because it would have
    /// forgotten its votes.
    ///
    /// # Errors
    /// [`OpenError`]; nothing runs then.
    pub(crate) async fn start_witness(&self, group: GroupId, replica: ReplicaId) -> Result<(), OpenError> {
        if !self.wal.groups().contains(&replica) {
            return Ok(());
        }
        let Ok(log) = self.log(replica) else { return Ok(()) };
        let failed = |detail: String| OpenError::Raft { replica, detail };
        // Raft takes all that it finds in the log for durable, also the stopped replica's last entries (I1).
        let (done, durable) = durable();
        log.when_durable(done);
        durable.await.map_err(|error| failed(error.to_string()))?;
        let (engine, drains) = (Arc::clone(&self.engine), Arc::clone(&self.drains));
        let opening = move || ReplicaState::open_witness(replica, group, engine, log, drains);
        let state = crate::base::blocking::run(opening).await.map_err(|error| failed(error.to_string()))?;
        let witness = self.start(state.map_err(|source| OpenError::Store { replica, source })?).await?;
        assert!(self.voter(replica).is_none(), "{replica} of {group} would vote twice, once as a witness");
        self.set_aside.lock().insert(replica, Some(witness));
        Ok(())
    }

    pub(crate) async fn stop_witness(&self, replica: ReplicaId) {
        let witness = self.set_aside.lock().get_mut(&replica).and_then(Option::take);
        if let Some(witness) = witness {
            self.stop(&witness).await;
        }
    }
}
