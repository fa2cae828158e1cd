//! Splits and merges in the catalog. The entry that commits one is the only decision (I16).
//!
//! A node writes the targets of one at a time, so its free disk space is promised only once. Below data format 7, only one
//! runs in the whole cluster.

use std::collections::BTreeMap;

use borough_proto::cluster::format::Feature;
use borough_proto::cluster::unconfirmed;
use borough_proto::limits::SHARDS_MAX;
use borough_proto::wire::reshard_change::{Action, Start};
use borough_proto::wire::{self, MoveStep, NodeState, OperationKind, OperationState, ReplicaRole};
use borough_proto::{GroupId, ShardId};

use super::operations::{self, is_open, is_unfinished};
use super::{changed, refuse};

/// The most targets of one split (I8). It is part of the log's meaning.
pub(crate) const TARGETS_MAX: u32 = 64;

/// Whether the operation is a split or a merge.
pub fn is_reshard(operation: &wire::Operation) -> bool {
    matches!(operation.kind(), OperationKind::Split | OperationKind::Merge)
}

/// Whether an operator asked for this split or merge, and it has to start again.
pub(crate) fn awaits_retry(operation: &wire::Operation) -> bool {
    operation.asked && matches!(operation.state(), OperationState::Failed | OperationState::Cancelled)
}

/// Whether it is a merge, or a split that has not ended well. The planner leaves their shards alone for a while.
pub(super) fn puts_off_splits(ended: &wire::Operation) -> bool {
    is_reshard(ended) && (ended.sources.len() > 1 || ended.state() != OperationState::Done)
}

pub(super) fn change(catalog: &mut wire::Catalog, change: wire::ReshardChange) -> wire::CatalogReply {
    let wire::ReshardChange { stamp_ms, id, action } = change;
    let (state, reason) = match action {
        Some(Action::Start(wanted)) => return start(catalog, &wanted, stamp_ms).unwrap_or_else(refuse),
        Some(Action::Forget(_)) => return forget(catalog, id).unwrap_or_default(),
        Some(Action::ChooseSeeds(seeds)) => return choose_seeds(catalog, id, seeds).unwrap_or_default(),
        Some(Action::Commit(_)) => (OperationState::Done, String::new()),
        Some(Action::Fail(reason)) => (OperationState::Failed, reason),
        None => return refuse("this version does not support the command"),
    };
    let wire::Catalog { map: Some(map), operations, .. } = catalog else {
        return wire::CatalogReply::default();
    };
    let Some(reshard) = take_running(map, id) else {
        return wire::CatalogReply::default();
    };
    for operation in operations.iter_mut().filter(|operation| operation.id == reshard.operation) {
        (operation.state, operation.ended_ms, operation.reason) = (state.into(), stamp_ms, reason.clone());
    }
    if state == OperationState::Done {
        commit(map, operations, reshard);
    }
    changed()
}

/// A second choice could give a target's replicas different contents at the same log position (I5).
fn choose_seeds(catalog: &mut wire::Catalog, id: u64, seeds: wire::Seeds) -> Option<wire::CatalogReply> {
    let map = catalog.map.as_mut()?;
    let running = running_mut(map, id).filter(|running| running.awaits_seeds())?;
    running.seeds = Some(Box::new(seeds));
    map.epoch += 1;
    Some(changed())
}

fn running_mut(map: &mut wire::ClusterMap, id: u64) -> Option<&mut wire::Reshard> {
    let all = map.resharding.as_mut()?;
    all.running.iter_mut().chain(&mut all.also_running).find(|running| running.id == id)
}

fn take_running(map: &mut wire::ClusterMap, id: u64) -> Option<wire::Reshard> {
    let all = map.resharding.as_mut()?;
    let taken = all.running.take_if(|running| running.id == id);
    let taken = taken.or_else(|| all.also_running.extract_if(.., |running| running.id == id).next())?;
    // Released routers and clients know only `running`.
    if all.running.is_none() && !all.also_running.is_empty() {
        all.running = Some(all.also_running.remove(0));
    }
    map.epoch += 1;
    Some(taken)
}

/// Why no split or merge can start now.
///
/// A revival finds partial transactions in the logs of all shards, and a split would discard its source's log. A restore
/// keeps its progress by shard.
pub fn obstacle(map: &wire::ClusterMap) -> Option<String> {
    if let Some(running) = map.running_reshard().filter(|_| !map.has(Feature::ConcurrentSplits)) {
        return Some(wait_for(running));
    }
    if map.lost_shards().next().is_some() {
        return Some("shards are being revived; wait until they serve".to_owned());
    }
    let restore = map.restores.first().map(|restore| match restore.standby {
        Some(_) => {
            "this cluster is a standby; its shards can change after `borough standby promote`".to_owned()
        }
        None => "a restore is unfinished; finish it first".to_owned(),
    });
    restore.or_else(|| unconfirmed_deletion(map))
}

/// A running split or merge that shares one of these sources, or writes its targets on one of these nodes.
pub(crate) fn rival<'a>(
    map: &'a wire::ClusterMap,
    sources: &[u32],
    nodes: &[u64],
) -> Option<&'a wire::Reshard> {
    map.running_reshards().find(|running| {
        sources.iter().any(|&id| running.has_source(id)) || running.nodes().any(|node| nodes.contains(&node))
    })
}

/// The refusal for a split or merge that must wait for `running`.
pub fn wait_for(running: &wire::Reshard) -> String {
    format!("operation {} is splitting or merging shards; wait for it or cancel it", running.operation)
}

/// How many shards there will be once the running splits have ended. A merge may fail, so it frees no place yet.
pub(crate) fn shards_ahead(map: &wire::ClusterMap) -> usize {
    let added = |running: &wire::Reshard| running.targets.len().saturating_sub(running.sources.len());
    map.shards.len() + map.running_reshards().map(added).sum::<usize>()
}

/// New shards get only the map's indexes. They would take no claims for a deleted one, from which a shard that has not
/// closed it yet still answers lookups (I18).
///
/// The deletion of a collection lists its indexes with claims separately, so from format 7 only those count.
pub fn unconfirmed_deletion(map: &wire::ClusterMap) -> Option<String> {
    let is_harmless = |change: &wire::Unconfirmed| {
        map.has(Feature::ConcurrentSplits) && change.subject.starts_with(&unconfirmed::collection(""))
    };
    let deletion = map.unconfirmed.iter().find(|change| change.deleted != 0 && !is_harmless(change))?;
    Some(format!(
        "not every shard has confirmed the deletion of {}; try again once all are available",
        deletion.subject
    ))
}

fn start(catalog: &mut wire::Catalog, start: &Start, started_ms: u64) -> Result<wire::CatalogReply, String> {
    if let Some(repair) = super::time_repairs::current(catalog) {
        return Err(format!("operation {} is repairing the shards' time; wait for it", repair.id));
    }
    let map = catalog.map.as_mut().ok_or("the cluster is not initialised")?;
    obstacle(map).or_else(|| rival(map, &start.sources, &start.nodes).map(wait_for)).map_or(Ok(()), Err)?;
    let find = |&id: &u32| {
        map.shards.iter().find(|info| info.id == id).cloned().ok_or(format!("there is no shard {id}"))
    };
    let sources = start.sources.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let local = start.local_targets > 0;
    let count = if local { start.local_targets } else { 2 };
    let (kind, ranges) = match sources.as_slice() {
        [one] if one.first == one.last => return Err(format!("shard {} has only one hash", one.id)),
        [one] if !(2..=TARGETS_MAX).contains(&count) || one.last - one.first < u64::from(count - 1) => {
            return Err(format!("shard {} cannot be split into {count}", one.id));
        }
        [_] if shards_ahead(map) + count as usize - 1 > SHARDS_MAX as usize => {
            return Err(format!("the cluster has reached its limit of {SHARDS_MAX} shards"));
        }
        [one] => (OperationKind::Split, divide(one, count)),
        [low, high] if !local && low.last.checked_add(1) == Some(high.first) => {
            (OperationKind::Merge, vec![(low.first, high.last)])
        }
        _ => return Err("only two neighbouring shards can be merged".to_owned()),
    };
    let is_member =
        |&id: &u64| map.nodes.iter().any(|node| node.id == id && node.state() == NodeState::Member);
    if start.nodes.is_empty() || !start.nodes.iter().all(is_member) {
        return Err("a node of the shard is being drained; wait until its replicas have moved".to_owned());
    }
    let unused = map.shards.iter().map(|info| info.id.saturating_add(1)).max().unwrap_or(0);
    let (asked, inherits_indexes) =
        (start.asked && map.has(Feature::ConcurrentSplits), map.has(Feature::InheritedIndexes));
    let resharding = map.resharding.get_or_insert_default();
    if resharding.next_shard == 0 {
        (resharding.first_target, resharding.next_shard) = (unused, unused);
    }
    let (mut targets, mut nodes) = (Vec::new(), start.nodes.clone());
    for (first, last) in ranges {
        let voter = |(id, &node)| wire::ReplicaInfo { id, node, role: ReplicaRole::Voter.into() };
        let replicas = (catalog.next_replica..).zip(&nodes).map(voter).collect();
        targets.push(wire::ShardInfo { id: resharding.next_shard, first, last, epoch: 1, replicas });
        resharding.next_shard += 1;
        catalog.next_replica += nodes.len() as u64;
        nodes.rotate_left(1);
    }
    let operation = wire::Operation {
        kind: kind.into(),
        sources: start.sources.clone(),
        targets: targets.iter().map(|info| info.id).collect(),
        bytes: start.bytes,
        started_ms,
        asked,
        ..Default::default()
    };
    map.epoch += 1;
    let started = wire::Reshard {
        id: map.epoch,
        operation: catalog.next_operation.max(1),
        sources,
        targets,
        local,
        inherits_indexes,
        ..Default::default()
    };
    match resharding.running {
        Some(_) => resharding.also_running.push(started),
        None => resharding.running = Some(started),
    }
    for earlier in &mut catalog.operations {
        earlier.asked &= !earlier.sources.iter().any(|id| start.sources.contains(id));
    }
    Ok(operations::add(catalog, operation))
}

/// The first and last hashes of `count` equal parts of a shard that has at least as many hashes.
fn divide(shard: &wire::ShardInfo, count: u32) -> Vec<(u64, u64)> {
    let width = u128::from(shard.last - shard.first) + 1;
    let start = |part: u32| u128::from(shard.first) + (width * u128::from(part)).div_ceil(count.into());
    let hash = |hash: u128| u64::try_from(hash).unwrap_or(u64::MAX);
    (0..count).map(|part| (hash(start(part)), hash(start(part + 1) - 1))).collect()
}

fn commit(map: &mut wire::ClusterMap, operations: &mut [wire::Operation], mut reshard: wire::Reshard) {
    let ids: Vec<_> = reshard.sources.iter().map(|info| info.id).collect();
    let was_partitioned = is_partition(&map.shards);
    let newest = map.shards.iter().map(|info| info.id).max().unwrap_or(0);
    if map.has(Feature::ConcurrentSplits) && reshard.targets.iter().any(|info| info.id < newest) {
        reshard.late_commit_epoch = map.epoch;
    }
    // Their replicas may have moved since the start.
    reshard.sources = map.shards.extract_if(.., |info| ids.contains(&info.id)).collect();
    map.shards
        .extend(reshard.targets.iter().map(|info| wire::ShardInfo { epoch: info.epoch + 1, ..info.clone() }));
    map.shards.sort_by_key(|info| info.first);
    debug_assert!(
        is_partition(&map.shards) || !was_partitioned,
        "{reshard:?} left a hash without a shard, or with two: {:?}",
        map.shards
    );
    for step in
        operations.iter_mut().flat_map(|operation| &mut operation.moves).filter(|step| is_unfinished(step))
    {
        if GroupId(step.group).shard().is_some_and(|ShardId(id)| ids.contains(&id)) {
            step.set_step(MoveStep::Dropped);
        }
    }
    map.resharding.get_or_insert_default().finished.push(reshard);
}

/// Whether each hash has exactly one of `shards`, which are in order (I16).
fn is_partition(shards: &[wire::ShardInfo]) -> bool {
    let follow = |next: u128, info: &wire::ShardInfo| {
        (u128::from(info.first) == next).then_some(u128::from(info.last) + 1)
    };
    shards.iter().try_fold(0, follow) == Some(1 << u64::BITS)
}

fn forget(catalog: &mut wire::Catalog, id: u64) -> Option<wire::CatalogReply> {
    let map = catalog.map.as_mut()?;
    map.resharding.as_mut()?.finished.extract_if(.., |finished| finished.id == id).next()?;
    map.epoch += 1;
    Some(changed())
}

/// Runs after every command. A split or merge follows its operation, and gives way to a restore, whose progress is
/// kept by shard.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let wire::Catalog { map: Some(map), operations, .. } = catalog else { return };
    let ids: BTreeMap<u64, u64> =
        map.running_reshards().map(|running| (running.operation, running.id)).collect();
    for operation in operations.iter_mut().filter(|operation| is_open(operation)) {
        let Some(&id) = ids.get(&operation.id) else { continue };
        if !map.restores.is_empty() {
            operation.set_state(OperationState::Cancelling);
            operation.add_hint(wire::Hint::restore_began(), map.format);
        }
        if operation.state() == OperationState::Cancelling {
            take_running(map, id);
        }
        // The nodes that write seeds have only the map.
        if let Some(running) = running_mut(map, id) {
            let paused = running.awaits_seeds() && operation.state() == OperationState::Paused;
            map.epoch += u64::from(std::mem::replace(&mut running.paused, paused) != paused);
        }
    }
}
