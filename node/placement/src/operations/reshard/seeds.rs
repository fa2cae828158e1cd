//! The meta leader's decisions in a local split. They depend only on the map and the nodes' reports.
//!
//! In a local split, each node divides its own replica of the source, so no documents cross the network. It reads the
//! replica as of one log entry, the **checkpoint**. That **pass** writes a **seed**, the first contents, for each target.
//! Replicas of a target must be identical (I5), so the nodes report hashes of their seeds, and [`judge`] compares them.

use borough_proto::limits::SHARDS_MAX;
use borough_proto::{NodeId, ShardId, wire};

use super::{Observed, bytes_of, is_on_fjall, rules};
use crate::PlacementConfig;
use crate::catalog::reshard::{TARGETS_MAX, shards_ahead};

/// With several replicas, one node's seeds are never chosen unchecked: snapshots would spread its damage to the others.
const EQUAL_PASSES_MIN: usize = 2;

/// Whether the nodes of `shard` can split it locally. Only fjall gains from records that arrive in key order.
pub(super) fn is_local(observed: &Observed, shard: &wire::ShardInfo) -> bool {
    let has_tables =
        |replica: &wire::ReplicaInfo| observed.latest(NodeId(replica.node)).is_some_and(is_on_fjall);
    shard.replicas.iter().all(has_tables)
}

/// The targets for an automatic local split of `shard`: so many that neither the number of nodes nor their size splits
/// them again.
pub fn targets_needed(
    map: &wire::ClusterMap,
    observed: &Observed,
    settings: &PlacementConfig,
    shard: &wire::ShardInfo,
) -> u32 {
    let rules = rules(map, observed, settings);
    let shards = shards_ahead(map);
    let span = shard.last - shard.first;
    let lacks_shards = shards < rules.shards_needed() || rules.is_too_wide(shard.first, shard.last);
    let width_max = u128::from(u64::MAX / rules.shards_needed() as u64) + 1;
    let for_nodes = if lacks_shards { u128::from(span) / width_max + 1 } else { 0 };
    let bytes_max = rules.bytes_max(shards + 1, true).max(1);
    let for_size = u128::from(bytes_of(ShardId(shard.id), observed).div_ceil(bytes_max)).next_power_of_two();
    let room = (SHARDS_MAX as usize + 1).saturating_sub(shards) as u128;
    let count = for_nodes.max(for_size).min(room).min(u128::from(span) + 1);
    u32::try_from(count).unwrap_or(u32::MAX).clamp(2, TARGETS_MAX)
}

/// What the passes of a local split have come to.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// A node has not finished its pass yet.
    Wait,
    /// There are too few passes to compare, so the source must take a checkpoint.
    TooFew,
    /// All nodes that have finished have these seeds, and no other is worth waiting for.
    Agreed(wire::Seeds),
    /// These two nodes have written different seeds from the same checkpoint.
    Differ { one: NodeId, other: NodeId },
}

/// A node's complete pass.
struct Finished<'a> {
    node: NodeId,
    seeds: &'a wire::Seeds,
}

/// The seeds that the source's replica `report` has written for `reshard`, or is writing.
fn seeds_of<'a>(reshard: &wire::Reshard, report: &'a wire::ReplicaReport) -> Option<&'a wire::Seeds> {
    report.pass.as_ref().filter(|pass| pass.reshard == reshard.id)?.seeds.as_ref()
}

fn report_of<'a>(
    observed: &'a Observed,
    shard: &wire::ShardInfo,
    node: NodeId,
) -> Option<&'a wire::ReplicaReport> {
    observed.replicas(ShardId(shard.id)).find(|(on, _)| *on == node).map(|(_, report)| report)
}

/// Judges the passes over the latest checkpoint, whose index is at least `checkpoint`. With `awaits_laggards`, a replica
/// that has not applied that entry is waited for.
pub fn judge(
    reshard: &wire::Reshard,
    observed: &Observed,
    checkpoint: u64,
    awaits_laggards: bool,
) -> Verdict {
    let Some((source, target)) = reshard.sources.first().zip(reshard.targets.first()) else {
        return Verdict::TooFew;
    };
    let up = target.replicas.iter().map(|replica| NodeId(replica.node)).filter(|&node| observed.is_up(node));
    let reports: Vec<_> = up.filter_map(|node| Some((node, report_of(observed, source, node)?))).collect();
    let known = reports.iter().filter_map(|&(_, report)| seeds_of(reshard, report));
    let latest = known.map(|seeds| seeds.checkpoint).fold(checkpoint, u64::max);
    let mut first_finished: Option<Finished<'_>> = None;
    let mut equal_passes: usize = 0;
    let mut must_wait = false;
    for (node, report) in reports {
        match seeds_of(reshard, report).filter(|seeds| seeds.checkpoint == latest) {
            Some(seeds) if !seeds.hashes.is_empty() => {
                let first = first_finished.get_or_insert(Finished { node, seeds });
                if first.seeds != seeds {
                    return Verdict::Differ { one: first.node, other: node };
                }
                equal_passes += 1;
            }
            // A pass makes no progress on a full disk.
            _ if observed.is_full(node) => {}
            // The pass is running.
            Some(_) => must_wait = true,
            None => must_wait |= awaits_laggards && report.applied_index < latest,
        }
    }
    if must_wait {
        return Verdict::Wait;
    }
    let passes_needed = EQUAL_PASSES_MIN.min(target.replicas.len());
    match first_finished {
        Some(first) if equal_passes >= passes_needed => Verdict::Agreed(first.seeds.clone()),
        Some(_) | None => Verdict::TooFew,
    }
}

/// Fails if a target can never get a leader, because it has lost its quorum, or no replica has or will install its seed.
pub fn check_installed(reshard: &wire::Reshard, observed: &Observed) -> Result<(), String> {
    let Some((chosen, source)) = reshard.seeds.as_deref().zip(reshard.sources.first()) else { return Ok(()) };
    for target in &reshard.targets {
        let may_have_seed = |replica: &wire::ReplicaInfo| {
            let node = NodeId(replica.node);
            let has_pass =
                report_of(observed, source, node).and_then(|it| seeds_of(reshard, it)) == Some(chosen);
            let has_data =
                report_of(observed, target, node).is_some_and(|it| it.applied_index > 0 || has_pass);
            !observed.is_gone(replica) && (has_data || observed.latest(node).is_none())
        };
        let lost = target.replicas.iter().filter(|replica| observed.is_gone(replica)).count();
        if lost * 2 >= target.replicas.len() || !target.replicas.iter().any(may_have_seed) {
            return Err(format!("the new shard {} has lost too many of its replicas; try again", target.id));
        }
    }
    Ok(())
}

/// How far the targets' replicas are filled. More is greater, although the bytes drop when a snapshot is installed:
/// only its documents count from then on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrived {
    replicas: usize,
    bytes: u64,
}

/// `None` unless a replica of a target is still empty, and could receive a snapshot.
pub fn arrived(reshard: &wire::Reshard, observed: &Observed) -> Option<Arrived> {
    let reports = || reshard.targets.iter().flat_map(|target| observed.replicas(ShardId(target.id)));
    let awaits_snapshot = reports()
        .any(|(node, report)| report.applied_index == 0 && observed.is_up(node) && !observed.is_full(node));
    awaits_snapshot.then(|| Arrived {
        replicas: reports().filter(|(_, report)| report.applied_index > 0).count(),
        bytes: reports().map(|(_, report)| report.bytes).fold(0, u64::saturating_add),
    })
}
