//! Replicas that this data directory has held, kept apart from the log.
//!
//! A replica's votes and what it acknowledged are in the log (I1, I3). Should the log go missing, the replica must not be
//! opened again as if it were new: a voter without memory helps to elect leaders that lack acknowledged writes.
//! And a replica is only given up for a map that is as new as the one which gave it to this node: an older one, read from
//! disk after a restart, does not know of it yet.
//!
//! Damaged replicas stay held, and are listed in a second file. Earlier releases ignore it and find the damage again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use borough_node_storage::identity::{DataDir, DataDirError, REPLACE_NODE};
use borough_proto::cluster::format;
use borough_proto::{ClusterMap, ReplicaId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// File in the data directory.
const FILE: &str = "replicas.json";
const DAMAGED_FILE: &str = "damaged.json";
/// Exists once the replicas were allowed to promise leases.
const LEASES_FILE: &str = "leases";
/// Removed replicas that are remembered. Ids are never given out again; this only guards against maps from the past.
const REMOVED_MAX: usize = 10_000;

/// Every replica ever opened here.
pub struct Registry {
    held: Mutex<BTreeMap<u64, Held>>,
    damaged: Mutex<BTreeMap<u64, Damaged>>,
    has_had_leases: AtomicBool,
}

/// The record of a damaged replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Damaged {
    /// `None` if the map did not list the replica.
    pub(crate) group: Option<u32>,
    /// What was found, and where.
    pub(crate) detail: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Held {
    /// Of the map that gave the replica to this node; 0 when that is not known. Of one that was removed, its place in the order
    /// of removals.
    epoch: u64,
    #[serde(default)]
    removed: bool,
    /// Release 0.1 does not write it, and refuses the unknown field instead of misreading the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    needs_version_with_data_format: Option<u32>,
}

/// What is known of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It was never here.
    New,
    /// It is held here since the map of this epoch.
    Held { epoch: u64 },
    /// It was here and was given up for good.
    Removed,
}

impl Registry {
    /// # Errors
    /// [`DataDirError`] when the file cannot be read or is damaged.
    pub fn open(dir: &DataDir) -> Result<Self, DataDirError> {
        let held: BTreeMap<u64, Held> = match dir.read(FILE)? {
            None => BTreeMap::new(),
            Some(bytes) => serde_json::from_slice(&bytes).map_err(|error| DataDirError {
                path: dir.path().to_owned(),
                detail: format!(
                    "{FILE} is damaged ({error}), so this node's replicas are unknown; {REPLACE_NODE}"
                ),
            })?,
        };
        let needed = held.values().filter_map(|held| held.needs_version_with_data_format).max();
        if let Some(needed) = needed.filter(|&needed| needed > format::CURRENT) {
            return Err(
                dir.error(format!("it has data format {needed}, which needs a newer version of Borough"))
            );
        }
        // Losing this file is safe: the damage is found again, and a missing log is still refused.
        let damaged = dir.read(DAMAGED_FILE)?.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let mut damaged: BTreeMap<u64, Damaged> = damaged.unwrap_or_default();
        damaged.retain(|id, _| held.get(id).is_none_or(|held| !held.removed));
        let has_had_leases = AtomicBool::new(dir.read(LEASES_FILE)?.is_some());
        Ok(Self { held: Mutex::new(held), damaged: Mutex::new(damaged), has_had_leases })
    }

    pub(crate) fn has_had_leases(&self) -> bool {
        self.has_had_leases.load(Ordering::Relaxed)
    }

    /// Durably records that the replicas may promise leases. Call it before they do (I19).
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub(crate) fn record_leases(&self, dir: &DataDir) -> Result<(), DataDirError> {
        if !self.has_had_leases() {
            dir.write(LEASES_FILE, b"This node has run with raft.lease-reads.\n")?;
            self.has_had_leases.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The damaged replicas whose data is kept.
    pub(crate) fn damaged(&self) -> Vec<(ReplicaId, Damaged)> {
        self.damaged.lock().iter().map(|(&id, record)| (ReplicaId(id), record.clone())).collect()
    }

    pub(crate) fn is_damaged(&self, replica: ReplicaId) -> bool {
        self.damaged.lock().contains_key(&replica.get())
    }

    /// Durably records that `replica` is damaged, until it is removed.
    ///
    /// # Errors
    /// [`DataDirError`] if the record cannot be written. It then lasts until the process ends.
    pub(crate) fn record_damage(
        &self,
        dir: &DataDir,
        replica: ReplicaId,
        record: Damaged,
    ) -> Result<(), DataDirError> {
        let mut damaged = self.damaged.lock();
        damaged.entry(replica.get()).or_insert(record);
        write_damaged(dir, &damaged)
    }

    /// Keeps versions from opening the directory unless they support `format`, and [`format::OLDEST`] in any case.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub fn record_format(&self, dir: &DataDir, format: u32) -> Result<(), DataDirError> {
        self.change(dir, |held| {
            for held in held.values_mut() {
                held.needs_version_with_data_format = Some(format.max(format::OLDEST));
            }
        })
    }

    pub fn standing(&self, replica: ReplicaId) -> Standing {
        match self.held.lock().get(&replica.get()) {
            None => Standing::New,
            Some(Held { removed: true, .. }) => Standing::Removed,
            Some(Held { epoch, removed: false, .. }) => Standing::Held { epoch: *epoch },
        }
    }

    /// Replicas that are held and that `stored`, the log's, lacks.
    pub fn lost(&self, stored: &[ReplicaId]) -> Vec<ReplicaId> {
        let held = self.held().into_iter();
        held.filter(|&replica| !stored.contains(&replica) && !self.is_damaged(replica)).collect()
    }

    /// The replicas that have not been removed.
    pub(crate) fn held(&self) -> Vec<ReplicaId> {
        self.held.lock().iter().filter(|(_, held)| !held.removed).map(|(&id, _)| ReplicaId(id)).collect()
    }

    /// Keeps, durably, that `replica` is held since the map of `epoch`. Call it when its log is durable and before it votes.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written; nothing has changed then.
    pub fn opened(&self, dir: &DataDir, replica: ReplicaId, epoch: u64) -> Result<(), DataDirError> {
        self.change(dir, |held| {
            held.entry(replica.get()).or_insert(Held { epoch, ..Held::default() });
        })
    }

    /// Keeps, durably, that `replica` was given up. Call it before its log goes.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written; nothing has changed then.
    pub fn removed(&self, dir: &DataDir, replica: ReplicaId) -> Result<(), DataDirError> {
        self.change(dir, |held| {
            let last = held.values().filter(|held| held.removed).map(|held| held.epoch).max();
            let place = last.map_or(0, |last| last.saturating_add(1));
            let held = held.entry(replica.get()).or_default();
            if !held.removed {
                *held = Held { epoch: place, removed: true, ..*held };
            }
        })?;
        let mut damaged = self.damaged.lock();
        if damaged.remove(&replica.get()).is_some() { write_damaged(dir, &damaged) } else { Ok(()) }
    }

    /// Forgets replicas above the bound that were given up first, but for those that `map`, the newest, still gives out: such
    /// a one would be opened again as if it were new.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written; nothing has changed then.
    pub fn forget(&self, dir: &DataDir, map: &ClusterMap) -> Result<(), DataDirError> {
        self.change(dir, |held| {
            let removed = held.iter().filter(|(_, held)| held.removed);
            let mut removed: Vec<(u64, u64)> = removed.map(|(&id, held)| (held.epoch, id)).collect();
            let more = removed.len().saturating_sub(REMOVED_MAX);
            if more > 0 {
                let groups = map.wire().groups().map(|(_, info)| info);
                let given: BTreeSet<u64> =
                    groups.flat_map(|group| &group.replicas).map(|replica| replica.id).collect();
                removed.retain(|(_, id)| !given.contains(id));
                removed.sort_unstable();
            }
            for (_, id) in removed.iter().take(more) {
                held.remove(id);
            }
        })
    }

    fn change(
        &self,
        dir: &DataDir,
        change: impl FnOnce(&mut BTreeMap<u64, Held>),
    ) -> Result<(), DataDirError> {
        let mut held = self.held.lock();
        let mut next = held.clone();
        change(&mut next);
        if next != *held {
            let error = |error: serde_json::Error| DataDirError {
                path: dir.path().to_owned(),
                detail: error.to_string(),
            };
            dir.write(FILE, &serde_json::to_vec(&next).map_err(error)?)?;
            *held = next;
        }
        Ok(())
    }
}

/// The damaged replicas of a directory that is not locked. None if their file is unreadable.
pub(crate) fn peek_damaged(dir: &std::path::Path) -> BTreeMap<u64, Damaged> {
    let bytes = std::fs::read(dir.join(DAMAGED_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn write_damaged(dir: &DataDir, damaged: &BTreeMap<u64, Damaged>) -> Result<(), DataDirError> {
    dir.write(DAMAGED_FILE, &serde_json::to_vec(damaged).map_err(|error| dir.error(error.to_string()))?)
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::key;
    use borough_proto::wire;

    use super::*;

    #[test]
    fn what_was_held_is_known_after_a_restart() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        let registry = Registry::open(&dir).unwrap();
        assert_eq!(registry.standing(ReplicaId(7)), Standing::New);
        registry.opened(&dir, ReplicaId(7), 3).unwrap();
        registry.opened(&dir, ReplicaId(8), 4).unwrap();
        registry.opened(&dir, ReplicaId(7), 9).unwrap();
        registry.removed(&dir, ReplicaId(8)).unwrap();
        let again = Registry::open(&dir).unwrap();
        assert_eq!(again.standing(ReplicaId(7)), Standing::Held { epoch: 3 });
        assert_eq!(again.standing(ReplicaId(8)), Standing::Removed);
        assert_eq!(again.lost(&[]), [ReplicaId(7)]);
        assert_eq!(again.lost(&[ReplicaId(7)]), []);
        again.opened(&dir, ReplicaId(8), 10).unwrap();
        assert_eq!(again.standing(ReplicaId(8)), Standing::Removed, "for good");
    }

    #[test]
    fn the_removed_are_bounded_but_for_those_that_the_map_still_gives() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        let registry = Registry::open(&dir).unwrap();
        for id in [1, 2, 3] {
            registry.opened(&dir, ReplicaId(id), 1).unwrap();
        }
        let others =
            (4..4 + REMOVED_MAX as u64).map(|id| (id, Held { epoch: id, removed: true, ..Held::default() }));
        registry.held.lock().extend(others);
        // The second was damaged, so the map still gives it to this node; the third went as others do.
        registry.removed(&dir, ReplicaId(2)).unwrap();
        registry.removed(&dir, ReplicaId(3)).unwrap();
        let (first, last) = key::ranges(1)[0];
        let map = |replicas: &[u64]| {
            let role = wire::ReplicaRole::Voter.into();
            let replicas = replicas.iter().map(|&id| wire::ReplicaInfo { id, node: id, role });
            let shard = wire::ShardInfo { id: 0, first, last, epoch: 1, replicas: replicas.collect() };
            ClusterMap::try_from(wire::ClusterMap { shards: vec![shard], ..Default::default() }).unwrap()
        };
        registry.forget(&dir, &map(&[1, 2])).unwrap();
        let standings = || [1, 2, 3, 4, 5, 6].map(|id| registry.standing(ReplicaId(id)));
        let (held, removed) = (Standing::Held { epoch: 1 }, Standing::Removed);
        assert_eq!(standings(), [held, removed, removed, Standing::New, Standing::New, removed]);
        // Many more go; the second goes in its turn once the map gives it to nobody.
        let last = 2 * REMOVED_MAX as u64;
        let others = (last..last + REMOVED_MAX as u64)
            .map(|id| (id, Held { epoch: id, removed: true, ..Held::default() }));
        registry.held.lock().extend(others);
        registry.forget(&dir, &map(&[1, 2])).unwrap();
        assert_eq!(standings()[..3], [held, removed, Standing::New]);
        registry.removed(&dir, ReplicaId(7)).unwrap();
        registry.forget(&dir, &map(&[1])).unwrap();
        assert_eq!(standings()[..3], [held, Standing::New, Standing::New]);
    }

    #[test]
    fn a_damaged_replica_stays_held_until_it_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        let (registry, replica) = (Registry::open(&dir).unwrap(), ReplicaId(7));
        let record = Damaged { group: Some(1), detail: "bad checksum".to_owned() };
        registry.opened(&dir, replica, 3).unwrap();
        registry.record_damage(&dir, replica, record.clone()).unwrap();
        let again = Registry::open(&dir).unwrap();
        assert_eq!(again.damaged(), [(replica, record)]);
        assert_eq!((again.standing(replica), again.lost(&[])), (Standing::Held { epoch: 3 }, Vec::new()));
        again.removed(&dir, replica).unwrap();
        assert_eq!(Registry::open(&dir).unwrap().damaged(), []);
    }

    #[test]
    fn a_directory_needs_at_least_format_7() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        dir.write(FILE, br#"{"7":{"epoch":3}}"#).unwrap();
        let recorded = [0, format::V6, format::V8].map(|format| {
            Registry::open(&dir).unwrap().record_format(&dir, format).unwrap();
            Registry::open(&dir).unwrap().held.lock()[&7].needs_version_with_data_format
        });
        assert_eq!(recorded, [format::V7, format::V7, format::V8].map(Some));
    }

    #[test]
    fn damage_is_told() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        dir.write(FILE, b"{").unwrap();
        let error = Registry::open(&dir).err().unwrap();
        assert!(error.to_string().contains("replicas.json is damaged"), "{error}");
    }
}
