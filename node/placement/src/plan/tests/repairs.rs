//! Lost replicas are rebuilt even while other operations are running or blocked.

use super::*;

pub(super) fn control(catalog: &mut wire::Catalog, operation: u64, control: wire::Control) {
    let control = wire::ControlOperation { operation, control: control.into() };
    assert!(commit(catalog, Change::ControlOperation(control)).changed);
}

/// Groups with a replica on the node.
pub(super) fn held(catalog: &wire::Catalog, node: u64) -> usize {
    groups(catalog).filter(|info| info.replicas.iter().any(|replica| replica.node == node)).count()
}

#[test]
fn a_repair_that_is_paused_is_left_as_it_is() {
    let mut catalog = cluster(5, 12);
    run(&mut catalog, &[1, 2, 3, 4, 5]);
    let left = [1, 3, 4, 5];
    tick(&mut catalog, &left);
    let id = catalog.operations.last().unwrap().id;
    control(&mut catalog, id, wire::Control::Pause);
    let paused = catalog.clone();
    for _ in 0..4 {
        tick(&mut catalog, &left);
    }
    assert_eq!(catalog, paused);
    // Another node dies. Its repair also waits for the operation to resume.
    for _ in 0..4 {
        tick(&mut catalog, &[1, 3, 4]);
    }
    let repair = catalog.operations.iter().find(|operation| operation.id == id).unwrap();
    assert!(repair.moves.len() <= 12 + 1, "{:?}", repair.moves);
    control(&mut catalog, id, wire::Control::Resume);
    run(&mut catalog, &[1, 3, 4]);
    assert_eq!((held(&catalog, 2), held(&catalog, 5)), (0, 0));
    assert!(catalog.operations.iter().all(|operation| !is_open(operation)));
}

#[test]
fn a_node_that_dies_while_its_drain_is_paused_is_replaced() {
    let mut catalog = cluster(5, 12);
    run(&mut catalog, &[1, 2, 3, 4, 5]);
    let id = drain(&mut catalog, 1, false);
    tick(&mut catalog, &[1, 2, 3, 4, 5]);
    control(&mut catalog, id, wire::Control::Pause);
    let left = [2, 3, 4, 5];
    run(&mut catalog, &left);
    assert_eq!((state_of(&catalog, id), held(&catalog, 1)), (OperationState::Paused, 0));
    let repaired = |operation: &wire::Operation| operation.kind() == OperationKind::Repair;
    assert!(catalog.operations.iter().skip_while(|operation| operation.id != id).any(repaired));
    control(&mut catalog, id, wire::Control::Resume);
    run(&mut catalog, &left);
    assert_eq!(state_of(&catalog, id), OperationState::Done);
}

/// As [`seen`], where the leader of the shard says that these replicas vote.
fn seen_voting(catalog: &wire::Catalog, nodes: &[u64], shard: ShardId, voters: &[u64]) -> Observed {
    let mut observed = seen(catalog, nodes);
    let leader = observed.leader(shard).unwrap();
    let mut report = observed.latest(leader).unwrap().clone();
    report.map_epoch = catalog.map.as_ref().unwrap().epoch;
    for replica in report.replicas.iter_mut().filter(|replica| replica.shard == shard.get()) {
        replica.voters = voters.to_vec();
    }
    observed.report(report);
    observed
}

/// Sets up a shard whose replica on the dead node 2 is being replaced. Returns the catalog, the shard and the
/// target node.
pub(super) fn replacing() -> (wire::Catalog, ShardId, u64) {
    let mut catalog = cluster(5, 4);
    run(&mut catalog, &[1, 2, 3, 4, 5]);
    loop {
        tick(&mut catalog, &[1, 3, 4, 5]);
        let copying = |step: &&&wire::Move| step.step() == MoveStep::Copying && relocates(step);
        let found = unfinished(&catalog).values().find(copying).map(|step| (step.group, step.to));
        if let Some((group, to)) = found {
            return (catalog, GroupId(group).shard().unwrap(), to);
        }
    }
}

fn replicas(catalog: &wire::Catalog, shard: ShardId, without: &[ReplicaRole]) -> Vec<u64> {
    let info = &catalog.map.as_ref().unwrap().shards[shard.get() as usize];
    info.replicas.iter().filter(|replica| !without.contains(&replica.role())).map(|it| it.id).collect()
}

/// The next move or alignment step for the shard, if any.
fn act(catalog: &wire::Catalog, observed: &Observed, shard: ShardId) -> Option<Step> {
    let mut steps = decided(catalog, observed, Allowed { leaders: false, ..ALL }).into_iter();
    steps.find(|step| match step {
        Step::Move { group, .. } | Step::Align { group, .. } => *group == GroupId::from(shard),
        Step::Start(_) | Step::End { .. } | Step::Transfer { .. } => false,
    })
}

#[test]
fn a_move_continues_once_its_dead_source_has_left_the_voters() {
    let (mut catalog, shard, to) = replacing();
    let up = [1, 3, 4, 5];
    drain(&mut catalog, to, false);
    let [before, after] =
        [ReplicaRole::Learner, ReplicaRole::Leaving].map(|role| replicas(&catalog, shard, &[role]));
    let back = act(&catalog, &seen_voting(&catalog, &up, shard, &before), shard);
    assert!(matches!(back, Some(Step::Move { act: Act::TakeBack, .. })), "{back:?}");
    let on = act(&catalog, &seen_voting(&catalog, &up, shard, &after), shard);
    assert!(matches!(on, Some(Step::Move { act: Act::Switch { .. }, .. })), "{on:?}");
    commit(&mut catalog, recorded(on.unwrap()).unwrap());
    run(&mut catalog, &up);
    assert_eq!((held(&catalog, 2), held(&catalog, to)), (0, 0));
}

#[test]
fn a_move_cancelled_too_late_ends_without_the_dead_replica_which_may_return() {
    let (mut catalog, shard, _) = replacing();
    let up = [1, 3, 4, 5];
    let Some(Step::Move { operation, position, .. }) = act(&catalog, &seen(&catalog, &up), shard) else {
        panic!("{:?}", catalog.operations);
    };
    let undo = wire::UndoMove { operation, r#move: position, undone: false, epoch: 0 };
    assert!(commit(&mut catalog, Change::UndoMove(undo)).changed);
    let after = replicas(&catalog, shard, &[ReplicaRole::Leaving]);
    let left = replicas(&catalog, shard, &[ReplicaRole::Leaving, ReplicaRole::Learner]);
    let all = replicas(&catalog, shard, &[ReplicaRole::Learner]);
    let brought_to = |catalog: &wire::Catalog, up: &[u64], voters: &[u64]| match act(
        catalog,
        &seen_voting(catalog, up, shard, voters),
        shard,
    ) {
        Some(Step::Move { act: Act::Undo { voters }, .. } | Step::Align { voters, .. }) => {
            voters.keys().map(|replica| replica.get()).collect::<Vec<_>>()
        }
        _ => Vec::new(),
    };
    assert_eq!(brought_to(&catalog, &up, &all), all, "nothing had changed yet");
    assert_eq!(brought_to(&catalog, &up, &after), left);
    // A quorum of the remaining voters would need all of them.
    let map = catalog.map.as_ref().unwrap();
    let replicas = &map.shards[shard.get() as usize].replicas;
    let other = replicas.iter().rfind(|replica| left.contains(&replica.id)).unwrap().node;
    let fewer: Vec<u64> = up.into_iter().filter(|&node| node != other).collect();
    assert_eq!(brought_to(&catalog, &fewer, &after), all);

    let step = act(&catalog, &seen_voting(&catalog, &up, shard, &after), shard).unwrap();
    commit(&mut catalog, recorded(step).unwrap());
    let no_change: Vec<u64> = Vec::new();
    assert_eq!(brought_to(&catalog, &up, &left), no_change, "it is still away");
    assert_eq!(brought_to(&catalog, &[1, 2, 3, 4, 5], &left), all);
    assert_eq!(brought_to(&catalog, &[1, 2, 3, 4, 5], &all), no_change);
    run(&mut catalog, &up);
    assert_eq!(held(&catalog, 2), 0);
}

#[test]
fn a_new_cluster_adds_empty_replicas_and_a_drain_does_not() {
    let nodes = [1, 2, 3, 4];
    let mut catalog = cluster(4, 8);
    let planned = decided(&catalog, &seen(&catalog, &nodes), ALL);
    assert!(adds_empty_replicas(&catalog, &planned));
    tick(&mut catalog, &nodes);
    assert!(adds_empty_replicas(&catalog, &[]));
    run(&mut catalog, &nodes);
    drain(&mut catalog, 2, false);
    let steps = tick(&mut catalog, &nodes);
    assert!(!moving_groups(&catalog).is_empty());
    assert!(!adds_empty_replicas(&catalog, &steps));
}

#[test]
fn only_unwritten_shards_get_replicas_beyond_the_move_limits() {
    let mut catalog = cluster(2, 100);
    tick(&mut catalog, &[1, 2]);
    for (bytes, applied_index, expected) in
        [(0, 1, 64), (10, 2, MOVES_PER_NODE_MAX), (0, 1000, MOVES_PER_NODE_MAX)]
    {
        let mut observed = seen(&catalog, &[1, 2]);
        let report =
            |shard| wire::ReplicaReport { shard, leader: true, bytes, applied_index, ..Default::default() };
        observed.report(wire::NodeReport {
            node: 1,
            replicas: (0..100).map(report).collect(),
            ..Default::default()
        });
        let begins = |step: &&Step| matches!(step, Step::Move { group, act: Act::Begin, .. } if *group != GroupId::META);
        assert_eq!(decided(&catalog, &observed, ALL).iter().filter(begins).count(), expected);
    }
}

#[test]
fn a_planned_move_makes_way_for_the_replacement_of_a_lost_replica() {
    let (mut catalog, up) = (cluster(4, 8), [1, 2, 3, 4]);
    run(&mut catalog, &up);
    drain(&mut catalog, 4, false);
    run_allowed(&mut catalog, &up, Allowed { moves_max: 0, ..ALL });
    let group = GroupId(unfinished(&catalog).into_values().rfind(|step| relocates(step)).unwrap().group);
    let shard = group.shard().unwrap();
    let replicas = &catalog.map.as_ref().unwrap().shards[shard.get() as usize].replicas;
    let lost = replicas.iter().find(|replica| replica.node != 4).unwrap();
    let mut observed = seen(&catalog, &up);
    let report = observed.latest(NodeId(lost.node)).unwrap().clone();
    observed.report(wire::NodeReport { lost: vec![lost.id], ..report });
    let step = act(&catalog, &observed, shard);
    assert!(matches!(step, Some(Step::Move { act: Act::TakeBack, .. })), "{step:?}");
}

#[tokio::test(start_paused = true)]
async fn the_moves_of_shards_without_a_leader_block_no_other_repair() {
    let (mut catalog, up) = (cluster(4, 12), [1, 3, 4]);
    run(&mut catalog, &[1, 2, 3, 4]);
    let one = Allowed { moves_max: 1, ..ALL };
    for _ in 0..2 {
        for change in decided(&catalog, &seen(&catalog, &up), one).into_iter().filter_map(recorded) {
            commit(&mut catalog, change);
        }
    }
    let is_copying = |step: &&wire::Move| step.step() == MoveStep::Copying && relocates(step);
    let stuck = GroupId(unfinished(&catalog).into_values().find(is_copying).unwrap().group).shard().unwrap();
    let mut observed = seen(&catalog, &up);
    let begins = |observed: &Observed| {
        decided(&catalog, observed, one).iter().any(|step| matches!(step, Step::Move { act: Act::Begin, .. }))
    };
    assert!(!begins(&observed));
    while !observed.is_leaderless(stuck) {
        tokio::time::advance(Duration::from_secs(20)).await;
        for node in up {
            let mut report = observed.latest(NodeId(node)).unwrap().clone();
            report.replicas.iter_mut().for_each(|replica| replica.leader &= replica.shard != stuck.get());
            observed.report(report);
        }
    }
    assert!(begins(&observed));
}
