//! Changes of the replica count.

use super::*;

/// A settled cluster with three replicas, whose nodes are in three zones in turn.
fn settled(nodes: u64) -> (wire::Catalog, Vec<u64>) {
    let (mut catalog, up) = (cluster(nodes, 6), (1..=nodes).collect::<Vec<_>>());
    for node in &mut catalog.map.as_mut().unwrap().nodes {
        (node.version, node.zone) = ("0.3.0+f3.run".to_owned(), (node.id % 3).to_string());
    }
    run(&mut catalog, &up);
    (catalog, up)
}

fn set(catalog: &mut wire::Catalog, replicas: u32) -> wire::CatalogReply {
    commit(catalog, Change::SetReplicas(wire::SetReplicas { replicas, stamp_ms: 1 }))
}

fn control(catalog: &mut wire::Catalog, operation: u64, control: wire::Control) {
    commit(catalog, Change::ControlOperation(wire::ControlOperation { operation, control: control.into() }));
}

/// Checks that every shard has `count` replicas, all of them on `nodes`.
#[track_caller]
fn assert_placed(catalog: &wire::Catalog, count: usize, nodes: &[u64]) {
    for info in &catalog.map.as_ref().unwrap().shards {
        let placed = info.replicas.iter().all(|replica| nodes.contains(&replica.node));
        assert!(placed && info.replicas.len() == count, "{info:?}");
    }
}

#[test]
fn every_count_is_reached_over_all_zones_even_without_automatic_rebalancing() {
    let (mut catalog, up) = settled(7);
    for (count, meta) in [(7, 7), (3, 5), (1, 5), (5, 5), (2, 5), (2, 5), (6, 5), (3, 5)] {
        let id = set(&mut catalog, count).operation;
        run_allowed(&mut catalog, &up, Allowed { rebalance: false, ..ALL });
        assert_eq!(state_of(&catalog, id), OperationState::Done);
        assert_placed(&catalog, count as usize, &up);
        let map = catalog.map.as_ref().unwrap();
        for info in &map.shards {
            let zones: BTreeSet<_> = info.replicas.iter().map(|replica| replica.node % 3).collect();
            assert_eq!(zones.len(), count.min(3) as usize, "{info:?}");
        }
        assert_eq!(map.meta.as_ref().unwrap().replicas.len(), meta);
    }
}

#[test]
fn a_change_is_refused_for_too_few_or_old_nodes_and_during_another() {
    assert!(set(&mut cluster(3, 1), 1).outdated_node);
    let (mut catalog, _) = settled(5);
    drain(&mut catalog, 5, false);
    for (count, reason) in [(0, "must be 1 to 7"), (8, "must be 1 to 7"), (5, "the cluster has 4")] {
        assert!(set(&mut catalog, count).refused.contains(reason), "{count}");
    }
    let id = set(&mut catalog, 4).operation;
    assert_eq!(set(&mut catalog, 4).operation, id);
    assert!(set(&mut catalog, 3).refused.contains("wait for it or cancel it"));
}

#[test]
fn a_paused_change_lets_repairs_run_and_a_cancelled_one_is_reversed() {
    let (mut catalog, up) = settled(6);
    let id = set(&mut catalog, 5).operation;
    tick(&mut catalog, &up);
    control(&mut catalog, id, wire::Control::Pause);
    run(&mut catalog, &up[..5]);
    assert_placed(&catalog, 3, &up[..5]);
    control(&mut catalog, id, wire::Control::Resume);
    (0..5).for_each(|_| drop(tick(&mut catalog, &up)));
    assert!(counts(&catalog).values().sum::<usize>() > 18);
    control(&mut catalog, id, wire::Control::Cancel);
    run(&mut catalog, &up);
    assert_eq!(state_of(&catalog, id), OperationState::Cancelled);
    assert_placed(&catalog, 3, &up);
}

#[test]
fn raising_waits_for_a_node_that_has_died() {
    let (mut catalog, up) = settled(5);
    let id = set(&mut catalog, 5).operation;
    run(&mut catalog, &up[..4]);
    assert_eq!(state_of(&catalog, id), OperationState::Running);
    run(&mut catalog, &up);
    assert_eq!(state_of(&catalog, id), OperationState::Done);
    assert_placed(&catalog, 5, &up);
}

/// The node dies when the removals are planned, or have begun.
#[test]
fn lowering_keeps_a_live_quorum_whichever_node_dies() {
    for (dead, ticks) in (1..=3).flat_map(|dead| [(dead, 1), (dead, 2)]) {
        let (mut catalog, mut up) = settled(3);
        let id = set(&mut catalog, 2).operation;
        (0..ticks).for_each(|_| drop(tick(&mut catalog, &up)));
        up.retain(|&node| node != dead);
        run(&mut catalog, &up);
        assert_eq!(state_of(&catalog, id), OperationState::Done);
        assert_placed(&catalog, 2, &up);
    }
}

#[test]
fn the_shards_of_a_running_split_get_the_new_count_too() {
    use wire::reshard_change::{Action, Start};
    let (mut catalog, up) = settled(5);
    let reshard = |id, action| Change::Reshard(wire::ReshardChange { stamp_ms: 1, id, action: Some(action) });
    let start = Start { sources: vec![0], nodes: vec![1, 2, 3], ..Default::default() };
    commit(&mut catalog, reshard(0, Action::Start(start)));
    let id = set(&mut catalog, 5).operation;
    run(&mut catalog, &up);
    assert_eq!(state_of(&catalog, id), OperationState::Running);
    let split = catalog.map.as_ref().unwrap().running_reshard().unwrap().id;
    commit(&mut catalog, reshard(split, Action::Commit(true)));
    run(&mut catalog, &up);
    assert_eq!(state_of(&catalog, id), OperationState::Done);
    assert_placed(&catalog, 5, &up);
}

/// As the last voter, the damaged replica still serves, so it is not reported as lost.
#[test]
fn lowering_turns_back_when_the_replica_that_stays_is_damaged() {
    let (mut catalog, up) = settled(3);
    set(&mut catalog, 2);
    run(&mut catalog, &up);
    set(&mut catalog, 1);
    (0..2).for_each(|_| drop(tick(&mut catalog, &up)));
    let has_begun =
        |info: &&wire::ShardInfo| info.replicas.iter().any(|it| it.role() == ReplicaRole::Leaving);
    let info = catalog.map.as_ref().unwrap().shards.iter().find(has_begun).unwrap();
    let stays = info.replicas.iter().find(|it| it.role() == ReplicaRole::Voter).unwrap();
    let mut observed = seen(&catalog, &up);
    let mut report = observed.latest(NodeId(stays.node)).unwrap().clone();
    report.damaged = vec![wire::DamagedReplica { replica: stays.id, voting: true, ..Default::default() }];
    observed.report(report);
    let act = decided(&catalog, &observed, ALL).into_iter().find_map(|step| match step {
        Step::Move { group, act, .. } if group == GroupId::from(ShardId(info.id)) => Some(act),
        _ => None,
    });
    assert_eq!(act, Some(Act::TakeBack));
}
