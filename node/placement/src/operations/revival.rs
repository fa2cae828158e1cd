//! Decides which shards a revival replaces, and which replica each successor starts from.

use borough_proto::cluster::format;
use borough_proto::wire::revival_change::Choice;
use borough_proto::wire::{self, NodeState, ReplicaRole, Survivor};
use borough_proto::{NodeId, ShardId};

use crate::catalog::revival::{lacks_quorum, obstacle};
use crate::observe::{Health, Observed};
use crate::operations::reshard::copy_bytes;

#[cfg(test)]
mod tests;

/// The refusal for a node that is not lost.
pub fn responds(node: u64) -> String {
    format!(
        "node {node} responds, so it is not lost; to remove a node that works, run `borough cluster remove {node}`"
    )
}

/// The refusal for a shard that would start empty.
pub fn has_no_survivor(shard: u32) -> String {
    format!("shard {shard} has no intact replica left; to start it empty, run the command with --allow-empty")
}

/// The refusal for a disk that cannot hold the successors.
pub fn needs_room(node: u64, free_bytes: u64) -> String {
    format!(
        "node {node} needs at least {} MiB of free disk space to copy its surviving replicas; grow its volume",
        free_bytes.div_ceil(1 << 20)
    )
}

/// Why the disks of the `chosen` survivors cannot hold a copy of them all.
pub fn lack_of_room(map: &wire::ClusterMap, observed: &Observed, chosen: &[Survivor]) -> Option<String> {
    chosen.iter().find_map(|&Survivor { node, .. }| {
        let report = observed.latest(NodeId(node))?;
        let is_here =
            |info: &&wire::ShardInfo| chosen.iter().any(|one| one.node == node && one.shard == info.id);
        let needed = copy_bytes(observed, report, map.shards.iter().filter(is_here))
            .saturating_add(observed.reserve_bytes(report));
        (report.disk_free_bytes < needed).then(|| needs_room(node, needed))
    })
}

/// Why `shard` must not start empty: a node other than the `lost` ones has its documents in a shard that a split or merge
/// has replaced. That last copy would then be deleted (I17).
pub fn older_copy(map: &wire::ClusterMap, observed: &Observed, shard: u32, lost: &[u64]) -> Option<String> {
    let info = map.shards.iter().find(|info| info.id == shard)?;
    let sources = map.finished_reshards().iter().rev().flat_map(|finished| &finished.sources);
    let is_copy = |replica: &&wire::ReplicaInfo| {
        replica.role() != ReplicaRole::Learner
            && !lost.contains(&replica.node)
            && (observed.is_intact(replica) || !observed.is_up(NodeId(replica.node)))
    };
    let (source, node) = sources
        .filter(|source| source.first <= info.last && info.first <= source.last)
        .find_map(|source| Some((source.id, source.replicas.iter().find(is_copy)?.node)))?;
    Some(format!(
        "shard {shard} has no intact replica, but node {node} has its earlier documents in the replaced shard {source}; \
         get them with `borough recover`. To start the shard empty instead, stop node {node}, keep its directory, \
         and name it as lost too"
    ))
}

/// Whether the operator has agreed that this shard starts empty.
pub fn may_start_empty(lost: &wire::LostShard) -> bool {
    lost.survivor.is_some_and(|chosen| chosen.replica == 0)
}

/// The shards that cannot recover without `nodes`, besides those that are being revived already.
///
/// # Errors
/// Why no revival can start.
pub fn lost_shards(map: &wire::ClusterMap, observed: &Observed, nodes: &[u64]) -> Result<Vec<u32>, String> {
    obstacle(map, nodes).map_or(Ok(()), Err)?;
    let is_alive = |info: &&wire::NodeInfo| {
        nodes.contains(&info.id)
            && info.state() != NodeState::Removed
            && (observed.health(NodeId(info.id)) == Health::Up
                || observed.starting(NodeId(info.id)).is_some())
    };
    if let Some(info) = map.nodes.iter().find(is_alive) {
        return Err(responds(info.id));
    }
    let is_named = |replica: &wire::ReplicaInfo| nodes.contains(&replica.node);
    let is_silent = |replica: &wire::ReplicaInfo| !is_named(replica) && !observed.is_up(NodeId(replica.node));
    let is_out = |replica: &wire::ReplicaInfo| !is_silent(replica) && !observed.votes(replica);
    let mut shards = Vec::new();
    for info in map.shards.iter().filter(|info| !map.lost_shards().any(|lost| lost.id == info.id)) {
        let has_no_copy =
            !info.replicas.iter().any(|replica| is_silent(replica) || observed.is_intact(replica));
        let is_lost = info.replicas.iter().any(is_named)
            && (has_no_copy || lacks_quorum(info, is_out) || has_lost_voters(info, observed, is_out));
        // It may be the best survivor. And no transaction can be settled without every other shard.
        let is_awaited = is_lost || lacks_quorum(info, |replica| is_out(replica) || is_silent(replica));
        if let Some(silent) = info.replicas.iter().find(|replica| is_silent(replica)).filter(|_| is_awaited) {
            return Err(format!(
                "shard {} also needs node {}, which does not respond; start it, or name it too if it is lost",
                info.id, silent.node
            ));
        }
        shards.extend(is_lost.then_some(info.id));
    }
    // Until the format has risen no replica moves, so only a revival can remove a node.
    if shards.is_empty() && map.reviving().is_none() && map.format >= format::OLDEST {
        return Err("every shard has a quorum without these nodes; use `borough cluster remove`".to_owned());
    }
    Ok(shards)
}

/// Whether the group lacks a quorum because it still counts voters that an earlier revival has taken from the map.
fn has_lost_voters(
    info: &wire::ShardInfo,
    observed: &Observed,
    is_out: impl Fn(&wire::ReplicaInfo) -> bool,
) -> bool {
    let is_there = |id: &&u64| info.replicas.iter().any(|replica| replica.id == **id && !is_out(replica));
    let newest = observed.replicas(ShardId(info.id)).max_by_key(|(_, report)| report.applied_index);
    newest.is_some_and(|(_, wire::ReplicaReport { voters, .. })| {
        !voters.is_empty() && voters.iter().filter(is_there).count() * 2 <= voters.len()
    })
}

/// The survivor of `shard` that Raft would elect.
pub fn best(survivors: &[Survivor], shard: u32) -> Option<Survivor> {
    let own = survivors.iter().filter(|survivor| survivor.shard == shard);
    own.max_by_key(|survivor| (survivor.term, survivor.index, survivor.replica)).copied()
}

/// The next successor to record. `survivors` are all intact replicas of the lost shards, which have left their groups.
///
/// # Errors
/// Why a shard can get none.
pub fn next_choice(
    map: &wire::ClusterMap,
    observed: &Observed,
    survivors: &[Survivor],
    highest_position: u64,
) -> Result<Option<Choice>, String> {
    let is_sound = |lost: &wire::LostShard| {
        let mut seeded = lost.successor.iter().flat_map(|info| &info.replicas);
        let is_there = |chosen: Survivor| survivors.iter().any(|survivor| survivor.replica == chosen.replica);
        lost.successor.is_some()
            && (may_start_empty(lost) || lost.survivor.is_some_and(is_there))
            && !seeded.any(|replica| observed.is_damaged(NodeId(replica.node), replica.id))
    };
    let Some(lost) = map.lost_shards().find(|lost| !is_sound(lost)) else { return Ok(None) };
    let survivor = if let Some(survivor) = best(survivors, lost.id) {
        survivor
    } else {
        older_copy(map, observed, lost.id, &[]).map_or(Ok(()), Err)?;
        if !may_start_empty(lost) {
            return Err(has_no_survivor(lost.id));
        }
        let node = emptiest(map, observed).ok_or("no node has room for a new shard")?;
        Survivor { shard: lost.id, node, ..Default::default() }
    };
    let replaces = lost.successor.as_ref().map_or(0, |info| info.id);
    Ok(Some(Choice { survivor: Some(survivor), highest_position, replaces }))
}

fn emptiest(map: &wire::ClusterMap, observed: &Observed) -> Option<u64> {
    let members = map.nodes.iter().filter(|info| info.state() == NodeState::Member).map(|info| info.id);
    let replicas = || map.groups().flat_map(|(_, info)| &info.replicas);
    members
        .filter(|&id| observed.is_up(NodeId(id)) && observed.has_room(NodeId(id)))
        .min_by_key(|&id| replicas().filter(|replica| replica.node == id).count())
}
