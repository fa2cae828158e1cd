//! How large the journals of a split or merge may grow, and when its copy must hurry to end before they are full.

use borough_proto::cluster::shard_count::limit_factor_min;
use borough_proto::{NodeId, ShardId, wire};

use super::{Observed, bytes_of, copy_bytes, disk_per_byte, is_on_fjall};

/// About what one write adds: the keys of its document and its idempotency record, and those that expire meanwhile.
const BYTES_PER_WRITE: u64 = 200;

/// The room for the journals of a split or merge, as the meta leader sees it when it starts to copy.
pub struct Journal<'a> {
    sources: &'a [wire::ShardInfo],
    /// The limit of each source's journal. It goes into the log, so all replicas use the same one (I5).
    pub bytes_max: u64,
    written_before: u64,
}

impl<'a> Journal<'a> {
    /// The copy's duration grows with the sources, so the journals may too, as far as the fullest disk allows.
    pub fn new(
        map: &wire::ClusterMap,
        observed: &Observed,
        sources: &'a [wire::ShardInfo],
        disk_free_bytes_min: u64,
        changes_held_bytes_max: u64,
    ) -> Self {
        let room = |replica: &wire::ReplicaInfo| {
            let report = observed.latest(NodeId(replica.node))?;
            let on_sled = if is_on_fjall(report) { 0 } else { report.disk_reserve_bytes };
            let free = report.disk_free_bytes.saturating_sub(on_sled.max(disk_free_bytes_min));
            let spare = free.saturating_sub(copy_bytes(observed, report, sources));
            // The other half is for the documents that are added meanwhile.
            Some(spare / 2 / disk_per_byte(report))
        };
        let rooms = sources.iter().flat_map(|info| &info.replicas).map(|replica| room(replica).unwrap_or(0));
        let size = |shard| bytes_of(shard, observed).saturating_add(observed.other_bytes(shard));
        let bytes = sources.iter().map(|info| size(ShardId(info.id))).fold(0, u64::saturating_add);
        let limit_factors = sources.iter().map(|info| u64::from(limit_factor_min(map, info))).sum::<u64>();
        let wanted = bytes.max(changes_held_bytes_max.saturating_mul(limit_factors));
        let each = rooms.fold(wanted, u64::min) / sources.len().max(1) as u64;
        let bytes_max = each.max(changes_held_bytes_max);
        Self { sources, bytes_max, written_before: written(observed, sources) }
    }

    /// Whether the writes since then may have filled a quarter of a journal.
    pub fn is_filling(&self, observed: &Observed) -> bool {
        written(observed, self.sources).saturating_sub(self.written_before) > self.bytes_max / 4
    }
}

/// A number that grows about as fast as the journals, whose sizes are not reported. A batch is one log entry, so an
/// import shows only in the bytes. Those also lengthen the copy.
fn written(observed: &Observed, sources: &[wire::ShardInfo]) -> u64 {
    let of_shard = |info: &wire::ShardInfo| {
        let reports = observed.replicas(ShardId(info.id));
        reports.map(|(_, it)| it.applied_index.saturating_mul(BYTES_PER_WRITE).saturating_add(it.bytes)).max()
    };
    sources.iter().filter_map(of_shard).fold(0, u64::saturating_add)
}
