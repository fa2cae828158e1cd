//! The part of the node that holds its data directory, and knows how full the disk is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use borough_node_storage::identity::DataDir;
use borough_node_storage::store::BufferedEngine;
use borough_node_storage::wal::Wal;
use borough_proto::GroupId;
use borough_proto::wire::DiskLevel;
use parking_lot::Mutex;

use crate::base::disk_trend::DiskTrend;
use crate::base::registry::Registry;
use crate::raft::Reserve;

pub(crate) struct Disk {
    pub dir: DataDir,
    /// Replicas that the directory has held.
    pub registry: Registry,
    pub wal: Wal,
    pub engine: Arc<BufferedEngine>,
    pub reserve: Arc<Reserve>,
    /// Whether free space is below the limit. Writes are then refused, and reads continue.
    pub full: AtomicBool,
    pub free_bytes: AtomicU64,
    pub trend: Mutex<DiskTrend>,
}

impl Disk {
    /// How full this node's disk was at the last check.
    pub fn level(&self) -> DiskLevel {
        if !self.full.load(Ordering::Relaxed) {
            return DiskLevel::Free;
        }
        self.reserve.level(self.free_bytes.load(Ordering::Relaxed)).max(DiskLevel::Full)
    }

    /// How full the disks are that an entry needs if this node proposes it to `group`.
    pub fn level_of(&self, group: GroupId) -> DiskLevel {
        self.level().max(self.reserve.of_quorum(group))
    }

    /// Fails unless a purge may rewrite files now.
    pub(super) fn check_files(&self) -> Result<(), String> {
        // A flush into a deleted file proves nothing, and a copy must not take the last of the disk.
        if self.full.load(Ordering::Relaxed) || self.dir.keeper().lacks_files() {
            return Err("its disk is full, or has lost files".to_owned());
        }
        Ok(())
    }

    /// Why the catalog cannot change, if that is for lack of disk space.
    pub fn catalog_lacks_space(&self) -> Option<&'static str> {
        (self.reserve.of_quorum(GroupId::META) == DiskLevel::Exhausted).then_some(
            "the disks that hold the catalog are full, and their reserve is used up; grow the volumes",
        )
    }
}
