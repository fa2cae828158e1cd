//! What the node does with a damaged replica (I17): it records the damage, sets the replica aside, and deletes it
//! once its group is whole again.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::identity::{DataDir, DataDirError};
use borough_node_storage::keeper::FOUND;
use borough_node_storage::store::Space as _;
use borough_proto::{ClusterMap, GroupId, NodeId, ReplicaId, wire};
use tokio::time::Instant;

use super::Node;
use crate::base::registry::{Damaged, Registry, Standing};
use crate::raft::{Group, OpenError};

/// What to do if no other replica can replace a damaged one.
pub(crate) const RECOVER: &str = "Keep every data directory. Stop the nodes, run `borough recover --data-dir DIR... \
                                  --to BACKUP`, and restore that or an earlier backup into a new cluster";
/// What to do first if the only copy is damaged and still serves.
pub(crate) const SAVE_FIRST: &str = "damaged data may not open again, so before you stop the node run \
                                     `borough backup run --to LOCATION`, or `borough export COLLECTION --full` if that fails";
const HAND_OVER_MAX: Duration = Duration::from_millis(500);
const HAND_OVER_POLL: Duration = Duration::from_millis(10);
/// The meta group grows to at least this size if there are enough nodes.
const META_VOTERS_MIN: usize = 3;

/// The group in which the map lists `replica`.
pub(crate) fn group_of(map: &ClusterMap, replica: ReplicaId) -> Option<(GroupId, &wire::ShardInfo)> {
    map.wire().groups().find(|(_, info)| info.replicas.iter().any(|member| member.id == replica.get()))
}

fn voters(info: &wire::ShardInfo) -> impl Iterator<Item = &wire::ReplicaInfo> {
    info.replicas.iter().filter(|member| member.role() != wire::ReplicaRole::Learner)
}

/// Whether the replica's group has no other voter. Without a map that has to be assumed.
pub(crate) fn is_only_copy(map: &ClusterMap, replica: ReplicaId) -> bool {
    let alone = |(_, info)| voters(info).all(|member| member.id == replica.get());
    group_of(map, replica).map_or(map.epoch() == 0, alone)
}

/// Whether the map has dropped `replica`, and `group` has all its voters again or no longer exists.
fn is_replaced(map: &ClusterMap, replica: ReplicaId, group: Option<u32>) -> bool {
    let members = map.wire().nodes.iter().filter(|node| node.state() == wire::NodeState::Member).count();
    let is_whole = |(id, info): (GroupId, _)| {
        let wanted =
            if id == GroupId::META { META_VOTERS_MIN } else { map.wire().replication_factor as usize };
        voters(info).count() >= wanted.min(members)
    };
    group_of(map, replica).is_none()
        && map.wire().groups().filter(|(id, _)| group.is_none_or(|group| id.get() == group)).all(is_whole)
}

/// Logs damage and records it in the registry.
///
/// # Errors
/// [`DataDirError`] if the record is not durable.
pub(crate) fn record(
    dir: &DataDir,
    registry: &Registry,
    map: &ClusterMap,
    replica: ReplicaId,
    damage: &str,
) -> Result<(), DataDirError> {
    let group = group_of(map, replica).map(|(group, _)| group);
    let title = group.map(GroupId::title);
    if is_only_copy(map, replica) {
        tracing::error!(group = title, %replica, %damage, "a replica is damaged, and there is no other copy; {SAVE_FIRST}. {RECOVER}");
    } else {
        tracing::error!(
            group = title, %replica, %damage,
            "a replica is damaged: setting it aside until it is rebuilt from its peers. If its group has no quorum \
             left, keep every data directory; the last resort is `borough recover --data-dir DIR... --to BACKUP`"
        );
    }
    if !registry.is_damaged(replica) {
        metrics::counter!(FOUND).increment(1);
    }
    registry.record_damage(
        dir,
        replica,
        Damaged { group: group.map(GroupId::get), detail: damage.to_owned() },
    )
}

impl Node {
    pub(crate) fn record_damage(&self, replica: ReplicaId, damage: &str) {
        if let Err(error) = record(&self.disk.dir, &self.disk.registry, &self.map.get(), replica, damage) {
            tracing::warn!(%replica, %error, "failed to record damage; a restart will have to find it again");
        }
    }

    /// Whether the replica cannot serve, and has to be replaced if the map still lists it.
    pub(crate) fn has_lost(&self, replica: ReplicaId) -> bool {
        self.groups.is_set_aside(replica) || self.disk.registry.standing(replica) == Standing::Removed
    }

    /// [`Self::open`], except that a replica which turns out to be damaged is set aside.
    pub(crate) async fn open_or_set_aside(
        &self,
        group: GroupId,
        replica: ReplicaId,
        first: Option<NodeId>,
        epoch: u64,
    ) -> Result<(), OpenError> {
        assert!(!self.groups.is_set_aside(replica), "{replica} of {group} would serve while it is set aside");
        match self.open(group, replica, first, epoch).await {
            Err(error) if error.is_damage() => {
                self.record_damage(replica, &error.to_string());
                self.groups.set_aside(replica).await;
                Ok(())
            }
            opened => opened,
        }
    }

    /// Takes a running replica out of service. A leader hands over first, which saves an election.
    pub(crate) async fn set_aside(&self, group: Arc<Group>) {
        if let Some(follower) = group.best_follower()
            && group.transfer_leader(follower).await.is_ok()
        {
            let deadline = Instant::now() + group.extend_wait(HAND_OVER_MAX, 3);
            while group.is_leader() && Instant::now() < deadline {
                tokio::time::sleep(HAND_OVER_POLL).await;
            }
        }
        {
            let _reconciling = self.reconciling.lock().await;
            if self.groups.replica(group.replica).is_none() {
                return;
            }
            self.forget_shard(group.group);
            self.groups.set_aside(group.replica).await;
        }
        // If only the log is damaged, this puts what the damaged entry did on the disk. Otherwise it may fail.
        drop(crate::base::blocking::run(move || group.state.space().space.flush()));
    }

    /// Deletes a replica that is set aside, if it has been replaced.
    ///
    /// # Errors
    /// A message if its data could not be deleted. The next start deletes it then.
    pub(crate) async fn delete_if_replaced(
        &self,
        replica: ReplicaId,
        record: &Damaged,
    ) -> Result<(), String> {
        let map = self.map.get();
        let is_newer = match self.disk.registry.standing(replica) {
            Standing::Held { epoch } => map.epoch() > epoch,
            Standing::New | Standing::Removed => map.epoch() > 0,
        };
        if !is_newer || !is_replaced(&map, replica, record.group) {
            return Ok(());
        }
        let _reconciling = self.reconciling.lock().await;
        self.disk.registry.removed(&self.disk.dir, replica).map_err(|error| error.to_string())?;
        tracing::info!(%replica, "a damaged replica has been replaced; deleting it");
        self.groups.delete(replica).await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::key;
    use wire::ReplicaRole::{Learner, Leaving, Voter};

    use super::*;

    /// Three nodes, and one shard with these replicas.
    fn map(replicas: &[(u64, wire::ReplicaRole)]) -> ClusterMap {
        let (first, last) = key::ranges(1)[0];
        let replica = |(&(id, role), node): (&(u64, wire::ReplicaRole), u64)| wire::ReplicaInfo {
            id,
            node,
            role: role.into(),
        };
        let replicas = replicas.iter().zip(1..).map(replica).collect();
        let node = |id| wire::NodeInfo { id, state: wire::NodeState::Member.into(), ..Default::default() };
        ClusterMap::try_from(wire::ClusterMap {
            cluster_id: "c".to_owned(),
            epoch: 1,
            replication_factor: 3,
            nodes: (1..=3).map(node).collect(),
            shards: vec![wire::ShardInfo { id: 0, first, last, epoch: 1, replicas }],
            ..Default::default()
        })
        .unwrap()
    }

    #[test]
    fn a_damaged_replica_is_kept_until_its_replacement_votes() {
        for (replicas, replaced) in [
            (&[(1, Voter), (2, Voter), (3, Voter)][..], false),
            (&[(1, Leaving), (2, Voter), (3, Voter)], false),
            (&[(2, Voter), (3, Voter)], false),
            (&[(2, Voter), (3, Voter), (4, Learner)], false),
            (&[(2, Voter), (3, Voter), (4, Voter)], true),
        ] {
            assert_eq!(is_replaced(&map(replicas), ReplicaId(1), Some(1)), replaced, "{replicas:?}");
        }
        assert!(is_replaced(&map(&[(2, Voter)]), ReplicaId(1), Some(9)), "its shard was split");
        assert!(!is_replaced(&map(&[(2, Voter), (3, Voter)]), ReplicaId(1), None), "its group is unknown");
    }

    #[test]
    fn a_learner_is_no_other_copy() {
        assert!(is_only_copy(&map(&[(1, Voter), (2, Learner)]), ReplicaId(1)));
        assert!(!is_only_copy(&map(&[(1, Voter), (2, Learner)]), ReplicaId(2)));
        assert!(!is_only_copy(&map(&[(1, Voter), (2, Leaving)]), ReplicaId(1)));
        assert!(is_only_copy(&ClusterMap::default(), ReplicaId(1)), "there is no map to say otherwise");
    }
}
