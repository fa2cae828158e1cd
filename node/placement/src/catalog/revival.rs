//! Revivals in the catalog. "Revival" in `docs/internals/protocols.md` describes the protocol.

use borough_proto::limits::SHARDS_MAX;
use borough_proto::wire::revival_change::{Action, Choice, Start, Switch};
use borough_proto::wire::{self, HashRange, IndexState, MoveStep, NodeState, OperationState, ReplicaRole};
use borough_proto::{GroupId, ShardId};

use super::operations::is_unfinished;
use super::{changed, references, refuse, reshard};
use crate::operations::revival::may_start_empty;

/// The gap in a successor's positions. The lost replicas would have to be 17 billion log entries ahead to reach its end.
pub(crate) const GAP: u64 = 1 << 50;

pub(super) fn change(catalog: &mut wire::Catalog, change: wire::RevivalChange) -> wire::CatalogReply {
    let wire::RevivalChange { stamp_ms, id, action } = change;
    let running = catalog.map.as_ref().and_then(wire::ClusterMap::reviving);
    let is_current = running.is_some_and(|reviving| reviving.id == id);
    let done = match action {
        Some(Action::Start(wanted)) => return start(catalog, &wanted, stamp_ms).unwrap_or_else(refuse),
        None => return refuse("this version does not support the command"),
        Some(_) if !is_current => None,
        Some(Action::Choose(choice)) => choose(catalog, &choice),
        Some(Action::Switch(wanted)) => switch(catalog, wanted, stamp_ms),
        Some(Action::End(report)) => end(catalog, report),
    };
    done.map_or_else(wire::CatalogReply::default, |()| changed())
}

/// Whether the voters that are `out` keep the group from electing a leader. During a move, either set of voters may count.
pub(crate) fn lacks_quorum(info: &wire::ShardInfo, is_out: impl Fn(&wire::ReplicaInfo) -> bool) -> bool {
    [ReplicaRole::Learner, ReplicaRole::Leaving].into_iter().any(|without| {
        let voters = || info.replicas.iter().filter(|replica| replica.role() != without);
        voters().filter(|replica| !is_out(replica)).count() * 2 <= voters().count()
    })
}

/// Why these nodes cannot be given up.
pub(crate) fn obstacle(map: &wire::ClusterMap, nodes: &[u64]) -> Option<String> {
    if let Some(id) = nodes.iter().find(|&&id| !map.nodes.iter().any(|info| info.id == id)) {
        return Some(format!("there is no node {id}"));
    }
    // Both keep their progress by shard, and would not notice that a shard has lost some of it.
    let restore = map.restores.first().map(|restore| match restore.standby {
        Some(_) => {
            "this cluster is a standby; replace it with a new one, which loads the backups again".to_owned()
        }
        None => format!(
            "a restore is unfinished; delete its {}, and run it again after the revival",
            restore.collection_names(map)
        ),
    });
    let is_lost = |replica: &wire::ReplicaInfo| nodes.contains(&replica.node);
    let meta = map.meta.as_ref().filter(|meta| lacks_quorum(meta, is_lost));
    restore.or(meta.map(|_| "the meta group has no quorum without these nodes".to_owned()))
}

/// With `allow_empty`, the shards that it names may start empty. No other shard may, whatever happens to it later.
fn start(catalog: &mut wire::Catalog, start: &Start, stamp_ms: u64) -> Result<wire::CatalogReply, String> {
    let map = catalog.map.as_ref().ok_or("the cluster is not initialised")?;
    obstacle(map, &start.nodes).map_or(Ok(()), Err)?;
    let is_new = |info: &wire::NodeInfo| start.nodes.contains(&info.id) && !info.lost;
    let is_emptied = |lost: &wire::LostShard| {
        start.allow_empty && start.shards.contains(&lost.id) && !lost.serves && !may_start_empty(lost)
    };
    if !map.nodes.iter().any(is_new) && !map.lost_shards().any(is_emptied) {
        return Ok(wire::CatalogReply::default());
    }
    let format = map.format;
    for (id, operation) in Vec::from_iter(map.running_reshards().map(|it| (it.id, it.operation))) {
        let action = Some(wire::reshard_change::Action::Fail(String::new()));
        reshard::change(catalog, wire::ReshardChange { stamp_ms, id, action });
        if let Some(failed) = catalog.operations.iter_mut().find(|it| it.id == operation) {
            failed.add_hint(wire::Hint::revival_began(), format);
        }
    }
    let map = catalog.map.as_mut().ok_or("the cluster is not initialised")?;
    map.epoch += 1;
    let resharding = map.resharding.get_or_insert_default();
    let reviving = resharding.reviving.get_or_insert_default();
    reviving.id = map.epoch;
    for info in map.nodes.iter_mut().filter(|info| is_new(info)) {
        (info.state, info.lost) = (NodeState::Removed.into(), true);
        reviving.nodes.push(info.id);
    }
    let is_lost = |replica: &wire::ReplicaInfo| start.nodes.contains(&replica.node);
    for lost in reviving.shards.iter_mut().filter(|lost| !lost.serves) {
        if lost.successor.iter().flat_map(|info| &info.replicas).any(is_lost) {
            (lost.survivor, lost.successor) = (lost.survivor.filter(|_| may_start_empty(lost)), None);
        }
    }
    for info in &mut map.shards {
        let is_wanted = start.shards.contains(&info.id) || lacks_quorum(info, is_lost);
        if is_wanted && !reviving.shards.iter().any(|lost| lost.id == info.id) {
            info.epoch += 1;
            let hashes = Some(HashRange::of_shard(info));
            reviving.shards.push(wire::LostShard { id: info.id, hashes, ..Default::default() });
            resharding.revived.push(wire::ShardInfo { replicas: Vec::new(), ..info.clone() });
        }
    }
    for lost in reviving.shards.iter_mut().filter(|lost| is_emptied(lost)) {
        (lost.survivor, lost.successor) =
            (Some(wire::Survivor { shard: lost.id, ..Default::default() }), None);
    }
    let excess = resharding.revived.len().saturating_sub(SHARDS_MAX as usize);
    resharding.revived.drain(..excess);
    // The planner then takes them out of the Raft memberships, and replaces them.
    let replaced = resharding.finished.iter_mut().flat_map(|finished| &mut finished.sources);
    for info in map.shards.iter_mut().chain(&mut map.meta).chain(replaced) {
        info.epoch += u64::from(info.replicas.iter().any(is_lost));
        info.replicas.retain(|replica| !is_lost(replica));
    }
    drop_moves(map, &mut catalog.operations);
    for step in catalog.operations.iter_mut().flat_map(|operation| &mut operation.moves) {
        let (from, to) = (start.nodes.contains(&step.from), start.nodes.contains(&step.to));
        match step.step() {
            MoveStep::Pending if from || to => step.set_step(MoveStep::Dropped),
            MoveStep::Copying if to => step.set_step(MoveStep::Undoing),
            _ => {}
        }
    }
    Ok(changed())
}

/// Ends the moves of the lost shards.
fn drop_moves(map: &wire::ClusterMap, operations: &mut [wire::Operation]) {
    let is_lost = |group| map.lost_shards().any(|lost| GroupId(group).shard() == Some(ShardId(lost.id)));
    for step in operations.iter_mut().flat_map(|operation| &mut operation.moves) {
        if is_unfinished(step) && is_lost(step.group) {
            step.set_step(MoveStep::Dropped);
        }
    }
}

/// Each choice gets a new shard and a new replica, so two seeds never meet in one group (I5).
fn choose(catalog: &mut wire::Catalog, choice: &Choice) -> Option<()> {
    let (map, survivor) = (catalog.map.as_mut()?, choice.survivor?);
    map.nodes.iter().find(|info| info.id == survivor.node && info.state() != NodeState::Removed)?;
    let unused = map.shards.iter().map(|info| info.id.saturating_add(1)).max()?;
    let resharding = map.resharding.as_mut()?;
    let lost = resharding.reviving.as_mut()?.shards.iter_mut().find(|lost| {
        let chosen = lost.successor.as_ref().map_or(0, |info| info.id);
        lost.id == survivor.shard && !lost.serves && chosen == choice.replaces
    })?;
    let HashRange { first, last } = lost.hashes?;
    if resharding.next_shard == 0 {
        (resharding.first_target, resharding.next_shard) = (unused, unused);
    }
    let voter =
        wire::ReplicaInfo { id: catalog.next_replica, node: survivor.node, role: ReplicaRole::Voter.into() };
    // At epoch 1, its node would create the group empty.
    let successor =
        wire::ShardInfo { id: resharding.next_shard, first, last, epoch: 2, replicas: vec![voter] };
    let highest = choice.highest_position.max(survivor.position).max(catalog.revival_floor);
    (lost.survivor, lost.successor, lost.floor) =
        (Some(survivor), Some(successor), highest.saturating_add(GAP));
    resharding.next_shard += 1;
    catalog.next_replica += 1;
    map.epoch += 1;
    Some(())
}

fn switch(catalog: &mut wire::Catalog, switch: Switch, stamp_ms: u64) -> Option<()> {
    let map = catalog.map.as_mut()?;
    let chosen: Vec<u32> =
        map.lost_shards().map(|lost| Some(lost.successor.as_ref()?.id)).collect::<Option<_>>()?;
    if chosen.is_empty() || chosen != switch.successors {
        return None;
    }
    drop_moves(map, &mut catalog.operations);
    for lost in map.resharding.as_mut()?.reviving.as_mut()?.shards.iter_mut().filter(|lost| !lost.serves) {
        lost.serves = true;
        catalog.revival_floor = catalog.revival_floor.max(lost.floor);
        let place = map.shards.iter_mut().find(|info| info.id == lost.id);
        if let Some((place, successor)) = place.zip(lost.successor.as_ref()) {
            *place = wire::ShardInfo { epoch: successor.epoch + 1, ..successor.clone() };
        }
    }
    map.epoch += 1;
    // What their builds have claimed in the lost shards may be gone.
    let builds = map.indexes.iter().filter(|info| info.has_claims() && info.state() != IndexState::Ready);
    for build in Vec::from_iter(builds.cloned()) {
        let is_paused = build.state() == IndexState::Paused;
        references::check_again(catalog, vec![build], stamp_ms);
        if let Some(operation) = catalog.operations.last_mut().filter(|_| is_paused) {
            operation.set_state(OperationState::Paused);
        }
    }
    // The backups may have writes that are lost, and no change record would take those back.
    catalog.chain_expires_ms.clear();
    catalog.revival_report = switch.report;
    Some(())
}

fn end(catalog: &mut wire::Catalog, report: String) -> Option<()> {
    let map = catalog.map.as_mut().filter(|map| map.lost_shards().next().is_none())?;
    map.resharding.as_mut()?.reviving = None;
    map.epoch += 1;
    catalog.revival_report = report;
    Some(())
}
