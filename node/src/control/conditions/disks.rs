//! The condition of shards that refuse writes, because they have no quorum without a full disk.

use borough_placement::disks::full_groups;
use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::wire::DiskLevel;

use super::Facts;

const WAYS_OUT: &str = "grow the volumes, delete data with `borough collection delete NAME`, or add a node: \
                        with `borough invite ADDRESS` if you run `borough serve`, or else with \
                        `borough node --join ADDR`; writes then resume by themselves";
const ADD_ROOM: &str = "grow the volumes, or add a node: with `borough invite ADDRESS` if you run \
                        `borough serve`, or else with `borough node --join ADDR`; there is too little room to \
                        free the space of deleted data";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let full = full_groups(facts.map, facts.observed);
    let shards = full.iter().filter(|(group, _)| group.shard().is_some()).count();
    let refusing = facts.reports().filter(|report| report.disk_full);
    let refusing: Vec<NodeDiagnostics> =
        refusing.map(|report| serde_json::from_str(&report.diagnostics).unwrap_or_default()).collect();
    // Such nodes only act as if they were full, and `files_lost` has their remedy.
    if !refusing.is_empty() && refusing.iter().all(NodeDiagnostics::lacks_files) {
        return Vec::new();
    }
    let ways_out = if refusing.iter().any(|node| node.reclaim_blocked) { ADD_ROOM } else { WAYS_OUT };
    let (rest, remedy) = match full.iter().map(|(_, level)| *level).max() {
        None | Some(DiskLevel::Free) => return Vec::new(),
        Some(DiskLevel::Full) => ("reads, deletions and backups still work", ways_out),
        Some(DiskLevel::Low) => ("the reserve is too low even for deleting documents", ways_out),
        Some(DiskLevel::Exhausted) => ("the reserve is used up, so only reads work", "grow the volumes"),
    };
    let message =
        format!("disks are full, so {shards} of {} shards refuse writes; {rest}", facts.map.shards.len());
    (shards > 0).then(|| Kind::WRITES_BLOCKED.error("cluster", message, remedy)).into_iter().collect()
}
