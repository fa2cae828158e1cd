//! Which splits start together, what holds one back, and when a failed one starts again.

use std::collections::BTreeSet;

use super::*;
use crate::operations::reshard::queue::{self, Due, Held, REST_MAX, REST_MIN};

pub(super) const LARGE: u64 = 2 * SPLIT_BYTES;
const REST_MS: u64 = REST_MIN.as_secs() * 1000;

/// Nodes 1 to 3 have shard 0, nodes 4 to 6 have shard 1, and so on in a circle.
pub(super) fn spread(nodes: u64, shards: u32) -> Cluster {
    let init =
        wire::InitCatalog { shards, replicas: 3, format: format::V7, auto_split: true, ..Default::default() };
    let mut cluster = Cluster::of(nodes, init);
    for info in &mut cluster.0.map.as_mut().unwrap().shards {
        let role = ReplicaRole::Voter.into();
        let voter = |place: u64| wire::ReplicaInfo { id: 1_000_000 + place, node: place % nodes + 1, role };
        info.replicas = (u64::from(info.id) * 3..).take(3).map(voter).collect();
    }
    cluster
}

/// All nodes are up and use fjall. The first replica of each shard leads.
pub(super) fn reporting(cluster: &Cluster, bytes: impl Fn(u32) -> u64) -> Observed {
    let map = cluster.0.map.as_ref().unwrap();
    let empty = |info: &wire::NodeInfo| wire::NodeReport {
        node: info.id,
        disk_free_bytes: 1 << 40,
        ..Default::default()
    };
    let mut reports: Vec<_> = map.nodes.iter().map(empty).collect();
    for info in &map.shards {
        for (place, replica) in info.replicas.iter().enumerate() {
            reports[replica.node as usize - 1].replicas.push(wire::ReplicaReport {
                shard: info.id,
                replica: replica.id,
                leader: place == 0,
                bytes: bytes(info.id),
                engine: StorageEngine::Fjall.into(),
                ..Default::default()
            });
        }
    }
    let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(601));
    reports.into_iter().for_each(|report| observed.report(report));
    observed
}

fn settings() -> PlacementConfig {
    PlacementConfig { split_bytes: SPLIT_BYTES, ..PlacementConfig::default() }
}

pub(super) fn listed(cluster: &Cluster, observed: &Observed, now_ms: u64) -> Vec<Due> {
    queue::of(&cluster.0, observed, &settings(), now_ms, |_, _| false)
}

fn starts(all: Vec<Due>) -> Vec<Start> {
    all.into_iter()
        .filter_map(|due| if let Turn::Now(start) = due.turn { Some(start) } else { None })
        .collect()
}

/// Starts all whose turn it is, and returns their sources.
pub(super) fn start_all(cluster: &mut Cluster, observed: &Observed, now_ms: u64) -> Vec<u32> {
    let mut sources = Vec::new();
    for start in starts(listed(cluster, observed, now_ms)) {
        sources.extend(&start.sources);
        assert_eq!(cluster.change(0, Action::Start(start)).refused, "");
    }
    sources.sort_unstable();
    sources
}

pub(super) fn running(cluster: &Cluster) -> Vec<wire::Reshard> {
    cluster.0.map.iter().flat_map(wire::ClusterMap::running_reshards).cloned().collect()
}

pub(super) fn end_all(cluster: &mut Cluster, action: &Action) {
    for reshard in running(cluster) {
        assert!(cluster.change(reshard.id, action.clone()).changed);
    }
}

pub(super) fn control(cluster: &mut Cluster, operation: u64, control: wire::Control) -> wire::CatalogReply {
    cluster.apply(Change::ControlOperation(wire::ControlOperation { operation, control: control.into() }))
}

pub(super) fn failure() -> Action {
    Action::Fail("a test".to_owned())
}

fn held(all: &[Due], shard: u32) -> &Held {
    let why = all.iter().find_map(|due| match &due.turn {
        Turn::Held(why) if due.shard == shard => Some(why),
        _ => None,
    });
    why.unwrap_or_else(|| panic!("shard {shard} is not held: {all:?}"))
}

fn only(large: &'static [u32]) -> impl Fn(u32) -> u64 {
    |shard| if large.contains(&shard) { LARGE } else { 0 }
}

#[test]
fn each_node_takes_part_in_one_split() {
    let mut cluster = spread(9, 18);
    let observed = reporting(&cluster, |_| LARGE);
    assert_eq!(start_all(&mut cluster, &observed, 2).len(), 3);
    let all = listed(&cluster, &observed, 2);
    assert!(all.len() == 15 && all.iter().all(|due| due.turn == Turn::Later), "{all:?}");
    let nodes: BTreeSet<u64> = running(&cluster).iter().flat_map(wire::Reshard::nodes).collect();
    assert_eq!(nodes.len(), 9);
    let late = Start { sources: vec![0], nodes: vec![1, 2, 3], ..Default::default() };
    assert!(cluster.change(0, Action::Start(late)).refused.contains("wait for it or cancel it"));
}

#[test]
fn a_merge_shares_no_source_with_a_split() {
    let mut cluster = spread(6, 12);
    let observed = reporting(&cluster, only(&[1]));
    assert_eq!(start_all(&mut cluster, &observed, 2), [1]);
    let merge = Start { sources: vec![0, 1], nodes: vec![1, 2, 3], ..Default::default() };
    assert!(cluster.change(0, Action::Start(merge)).refused.starts_with("operation 1 "));
}

#[test]
fn the_meta_leader_relays_only_a_few_copies() {
    let mut cluster = spread(18, 36);
    let mut observed = reporting(&cluster, |_| LARGE);
    for node in 1..=18 {
        let conversion = Some(wire::ConversionReport::default());
        observed.report(wire::NodeReport { conversion, ..observed.latest(NodeId(node)).unwrap().clone() });
    }
    assert_eq!(start_all(&mut cluster, &observed, 2).len(), RELAYED_MAX);
    let map = cluster.map();
    assert!(start(map.wire(), &observed, &map.shards()[0], false).unwrap_err().contains("wait for it"));
}

#[test]
fn splits_pause_and_end_in_any_order() {
    let mut cluster = spread(9, 18);
    let observed = reporting(&cluster, |_| LARGE);
    start_all(&mut cluster, &observed, 2);
    let [first, second, third] = running(&cluster).try_into().unwrap();
    control(&mut cluster, second.operation, wire::Control::Pause);
    assert_eq!(running(&cluster).iter().map(|it| it.paused).collect::<Vec<_>>(), [false, true, false]);

    cluster.change(third.id, Action::Commit(true));
    let (map, target) = (cluster.map(), ShardId(second.targets[0].id));
    assert!(map.starts_from_seed(target.into()) && !map.is_gone(target));
    assert!(map.wire().groups().any(|(group, _)| group == target.into()));
    let mut session = borough_proto::data::session::Session::default();
    session.observe(target, 5);
    assert_eq!(session.min_index_in(&map, ShardId(second.sources[0].id)), None, "it has seen a later map");

    control(&mut cluster, first.operation, wire::Control::Cancel);
    assert_eq!(cluster.map().wire().running_reshard().map(|it| it.id), Some(second.id));
    cluster.change(second.id, Action::Commit(true));
    assert_eq!((running(&cluster), cluster.ids().len()), (Vec::new(), 20));
}

#[test]
fn the_sources_of_a_late_commit_stay_until_their_nodes_know_of_it() {
    let mut cluster = spread(6, 12);
    let observed = reporting(&cluster, only(&[0, 1]));
    start_all(&mut cluster, &observed, 2);
    let [first, second] = running(&cluster).try_into().unwrap();
    cluster.change(second.id, Action::Commit(true));
    cluster.change(first.id, Action::Commit(true));
    let (mut map, mut observed) = (cluster.map().wire().clone(), reporting(&cluster, |_| 0));
    let [early, late] = map.finished_reshards().to_vec().try_into().unwrap();
    assert_eq!([early.late_commit_epoch, late.late_commit_epoch], [0, map.epoch]);
    assert!(is_superseded(&map, &observed, &early));

    let nodes: Vec<u64> = late.nodes().collect();
    for &node in &nodes[1..] {
        let report = observed.latest(NodeId(node)).unwrap().clone();
        observed.report(wire::NodeReport { map_epoch: map.epoch, ..report });
    }
    assert!(!is_superseded(&map, &observed, &late), "one node may still serve the source");
    let last_report = observed.latest(NodeId(nodes[0])).unwrap().clone();
    observed.lose(NodeId(nodes[0]));
    assert!(is_superseded(&map, &observed, &late), "a dead node does not keep the source for good");
    observed.report(last_report);
    assert!(!is_superseded(&map, &observed, &late));
    map.nodes.iter_mut().find(|info| info.id == nodes[0]).unwrap().set_state(NodeState::Removed);
    assert!(is_superseded(&map, &observed, &late));
}

#[test]
fn a_deleted_collection_holds_no_split_and_a_wait_for_the_whole_cluster_is_named() {
    let deletion = |subject: &str| wire::Unconfirmed { subject: subject.to_owned(), deleted: 9, epoch: 1 };
    let mut cluster = spread(6, 12);
    let observed = reporting(&cluster, only(&[0]));
    let reason = |change: &dyn Fn(&mut wire::Catalog)| {
        let mut changed = Cluster(cluster.0.clone());
        change(&mut changed.0);
        held(&listed(&changed, &observed, 2), 0).reason.clone()
    };
    let unique = reason(&|catalog| {
        catalog.map.as_mut().unwrap().unconfirmed.push(deletion("index email of users"));
    });
    assert!(unique.contains("the deletion of index email of users"));
    let time = reason(&|catalog| {
        let (kind, state) = (wire::OperationKind::Time.into(), OperationState::Running.into());
        catalog.operations.push(wire::Operation { id: 90, kind, state, ..Default::default() });
    });
    assert!(time.starts_with("operation 90 is repairing"));
    let revival = reason(&|catalog| {
        let resharding = catalog.map.as_mut().unwrap().resharding.as_mut().unwrap();
        let lost = wire::LostShard { id: 1, ..Default::default() };
        resharding.reviving.get_or_insert_default().shards.push(lost);
    });
    assert!(revival.contains("being revived"));

    cluster.0.map.as_mut().unwrap().unconfirmed.push(deletion("collection carts"));
    assert_eq!(start_all(&mut cluster, &observed, 2), [0]);
}

#[test]
fn a_larger_cluster_doubles_its_shards_in_as_few_rounds() {
    let rounds = |nodes: u64| {
        let (mut cluster, mut rounds) = (spread(nodes, nodes as u32), 0);
        loop {
            let observed = reporting(&cluster, |_| 0);
            if start_all(&mut cluster, &observed, 2).is_empty() {
                break;
            }
            end_all(&mut cluster, &Action::Commit(true));
            rounds += 1;
        }
        assert_eq!(cluster.ids().len() as u64, 2 * nodes);
        rounds
    };
    assert_eq!([3, 48].map(rounds), [3, 3]);
}

#[test]
fn splits_for_new_nodes_make_no_more_shards_than_needed() {
    let mut cluster = spread(9, 16);
    let observed = reporting(&cluster, |_| 0);
    assert_eq!(start_all(&mut cluster, &observed, 2).len(), 2);
    assert_eq!(listed(&cluster, &observed, 2), []);
}

#[test]
fn only_its_own_nodes_hold_a_split_back() {
    let mut cluster = spread(6, 12);
    let (state, running) = (OperationState::Running.into(), wire::MoveStep::Pending.into());
    let moves = vec![wire::Move {
        group: borough_proto::GroupId::from(ShardId(3)).get(),
        step: running,
        ..Default::default()
    }];
    cluster.0.operations.extend([
        wire::Operation { id: 90, state, moves, ..Default::default() },
        wire::Operation {
            id: 91,
            state,
            conversion: Some(wire::Conversion::default()),
            ..Default::default()
        },
        wire::Operation { id: 92, state, kind: wire::OperationKind::Index.into(), ..Default::default() },
    ]);
    let mut observed = reporting(&cluster, only(&[0, 1, 3]));
    observed.lose(NodeId(5));
    let all = listed(&cluster, &observed, 2);
    assert_eq!(held(&all, 1).reason, "its node 5 is not up");
    assert!(all.iter().any(|due| due.shard == 3 && due.turn == Turn::Later), "its move comes first");
    assert_eq!(start_all(&mut cluster, &observed, 2), [0]);
}

#[test]
fn a_split_names_what_its_shard_lacks() {
    let reason = |change: fn(&mut wire::ClusterMap, &mut wire::NodeReport)| {
        let mut cluster = spread(6, 12);
        let mut observed = reporting(&cluster, only(&[0]));
        let mut report = observed.latest(NodeId(2)).unwrap().clone();
        change(cluster.0.map.as_mut().unwrap(), &mut report);
        observed.report(report);
        held(&listed(&cluster, &observed, 2), 0).reason.clone()
    };
    assert!(reason(|_, report| report.disk_free_bytes = LARGE).contains("node 2 lacks the disk space"));
    assert_eq!(reason(|_, report| report.lost = vec![1_000_001]), "it lacks a replica");
    assert_eq!(reason(|map, _| map.shards[0].replicas.truncate(2)), "it lacks a replica");
    assert_eq!(reason(|map, _| map.nodes[1].set_state(NodeState::Draining)), "its node 2 is being drained");
    assert!(reason(|map, _| map.restores.push(wire::Restore::default())).contains("restore"));
}

#[test]
fn replacing_a_dead_node_splits_nothing() {
    let cluster = spread(4, 6);
    let mut observed = reporting(&cluster, |_| 0);
    assert!(!listed(&cluster, &observed, 2).is_empty());
    observed.lose(NodeId(4));
    assert_eq!(listed(&cluster, &observed, 2), []);
}

#[test]
fn a_failed_split_starts_again_once_its_node_is_back_and_rests_longer_each_time() {
    let mut cluster = spread(3, 6);
    let observed = reporting(&cluster, only(&[0]));
    start_all(&mut cluster, &observed, 1);
    for rests in [1, 2, 4] {
        end_all(&mut cluster, &failure());
        let all = listed(&cluster, &observed, rests * REST_MS);
        assert!(held(&all, 0).failed.as_ref().unwrap().ends_with("has failed: a test"));
        let mut away = observed.clone();
        away.lose(NodeId(3));
        assert_eq!(held(&listed(&cluster, &away, rests * REST_MS + 1), 0).reason, "its node 3 is not up");
        assert_eq!(start_all(&mut cluster, &observed, rests * REST_MS + 1), [0]);
    }
}

#[test]
fn a_split_that_a_restore_has_cancelled_starts_again_but_an_operator_gets_an_hour() {
    for by_restore in [true, false] {
        let mut cluster = spread(6, 12);
        let observed = reporting(&cluster, only(&[0, 1]));
        start_all(&mut cluster, &observed, 1);
        let all = running(&cluster);
        if by_restore {
            cluster.0.map.as_mut().unwrap().restores.push(wire::Restore::default());
            catalog::apply(&mut cluster.0, wire::CatalogCommand { change: Some(Change::Confirmed(0)) });
            cluster.0.map.as_mut().unwrap().restores.clear();
            assert_eq!(running(&cluster), []);
        }
        for wire::Reshard { operation, .. } in all {
            control(&mut cluster, operation, wire::Control::Cancel);
            cluster.apply(Change::EndOperation(wire::EndOperation { operation, ..Default::default() }));
        }
        // Later operations do not make the catalog forget them.
        for _ in 0..60 {
            let start = wire::StartOperation {
                kind: wire::OperationKind::Rebalance.into(),
                asked: true,
                ..Default::default()
            };
            let operation = cluster.apply(Change::StartOperation(start)).operation;
            cluster.apply(Change::EndOperation(wire::EndOperation { operation, ..Default::default() }));
        }
        assert_eq!(cluster.0.next_operation, 63);
        let count = |now_ms| starts(listed(&cluster, &observed, now_ms)).len();
        assert_eq!([REST_MS, REST_MAX.as_secs() * 1000].map(count), [if by_restore { 2 } else { 0 }, 2]);
    }
}

#[test]
fn what_an_operator_asked_for_starts_again_until_it_ends_well_or_is_cancelled() {
    for sources in [vec![0], vec![0, 1]] {
        let mut cluster = spread(6, 12);
        cluster.0.map.as_mut().unwrap().resharding.as_mut().unwrap().automatic = false;
        let observed = reporting(&cluster, |_| 0);
        let asked =
            Start { sources: sources.clone(), nodes: vec![1, 2, 3], asked: true, ..Default::default() };
        cluster.change(0, Action::Start(asked));
        end_all(&mut cluster, &failure());
        assert!(held(&listed(&cluster, &observed, 2), 0).remedy.ends_with("`borough cluster cancel 1`"));
        let mut cancelled = Cluster(cluster.0.clone());
        assert!(control(&mut cancelled, 1, wire::Control::Cancel).changed);
        assert_eq!(listed(&cancelled, &observed, REST_MS + 1), []);

        assert_eq!(start_all(&mut cluster, &observed, REST_MS + 1), sources);
        end_all(&mut cluster, &failure());
        assert_eq!(listed(&cluster, &observed, 2).len(), 1, "only the last attempt counts");
        assert_eq!(start_all(&mut cluster, &observed, 2 * REST_MS + 1), sources);
        end_all(&mut cluster, &Action::Commit(true));
        assert_eq!(listed(&cluster, &observed, u64::MAX), []);
    }
}

#[test]
fn many_short_splits_push_out_neither_a_long_one_nor_one_that_has_to_start_again() {
    let mut cluster = spread(9, 18);
    let on = |shard: u32, asked| {
        let nodes = (u64::from(shard) * 3 + 1..).take(3).collect();
        Action::Start(Start { sources: vec![shard], nodes, asked, ..Default::default() })
    };
    let fail_last = |cluster: &mut Cluster, stamp_ms| {
        let id = running(cluster).last().unwrap().id;
        cluster.apply(Change::Reshard(wire::ReshardChange { stamp_ms, id, action: Some(failure()) }));
    };
    cluster.change(0, on(0, true));
    fail_last(&mut cluster, 1);
    cluster.change(0, on(1, false));
    for stamp_ms in 2..100 {
        cluster.change(0, on(2, false));
        fail_last(&mut cluster, stamp_ms);
    }
    fail_last(&mut cluster, 100);
    cluster.change(0, on(2, false));
    assert_eq!(
        ([1, 2].map(|id| cluster.state(id)), cluster.0.operations.len()),
        ([OperationState::Failed; 2], 52)
    );
}

#[test]
fn a_copy_on_other_nodes_hides_no_lack_of_room() {
    let mut cluster = spread(6, 12);
    let observed = reporting(&cluster, only(&[1]));
    start_all(&mut cluster, &observed, 2);
    let map = cluster.map();
    let is_borrowed = room::borrowed(&cluster.0, map.wire());
    assert_eq!([2, 3].map(|shard| is_borrowed(&map.shards()[shard])), [false, true]);
}

#[test]
fn an_index_becomes_ready_during_a_split() {
    let mut cluster = spread(3, 1);
    let mut observed = reporting(&cluster, |_| LARGE);
    start_all(&mut cluster, &observed, 2);
    let fields = vec![wire::IndexField { path: "a".to_owned(), ..Default::default() }];
    let index = Some(wire::IndexInfo { collection: 1, name: "a".to_owned(), fields, ..Default::default() });
    let operation = cluster.apply(Change::Index(wire::IndexChange { index, ..Default::default() })).operation;
    for round in [1, 2] {
        let (map, mut report) = (cluster.map().wire().clone(), observed.latest(NodeId(1)).unwrap().clone());
        let progress =
            wire::IndexProgress { index: map.indexes[0].id, built: true, round, ..Default::default() };
        report.replicas[0].indexes = vec![progress];
        observed.report(report);
        for change in crate::operations::builds::changes(&cluster.0, &map, &observed) {
            cluster.apply(change);
        }
    }
    assert_eq!((cluster.state(operation), running(&cluster).len()), (OperationState::Done, 1));
}
