//! Local splits: their targets, the choice of their seeds, and what the nodes' reports lead to.

use bytes::Bytes;

use super::*;
use crate::operations::reshard::seeds::{Verdict, arrived, check_installed, judge, targets_needed};

/// Its first shard has a replica on each of the first three nodes.
fn cluster(nodes: u64, shards: u32, start_small: bool) -> Cluster {
    let init =
        wire::InitCatalog { shards, replicas: 3, format: format::V6, start_small, ..Default::default() };
    let mut cluster = Cluster::of(nodes, init);
    let voter = |node| wire::ReplicaInfo { id: 1000 + node, node, role: ReplicaRole::Voter.into() };
    cluster.0.map.as_mut().unwrap().shards[0].replicas = (1..=3).map(voter).collect();
    cluster
}

fn start_local(cluster: &mut Cluster, local_targets: u32) -> wire::CatalogReply {
    cluster.change(
        0,
        Action::Start(Start { sources: vec![0], nodes: vec![1, 2, 3], local_targets, ..Default::default() }),
    )
}

fn running(cluster: &Cluster) -> wire::Reshard {
    cluster.map().wire().running_reshard().unwrap().clone()
}

fn seeds(checkpoint: u64, hash: Option<&'static str>) -> wire::Seeds {
    wire::Seeds { checkpoint, hashes: hash.into_iter().map(Bytes::from).collect() }
}

/// Node N reports the Nth of `replicas`.
fn reporting(replicas: Vec<Vec<wire::ReplicaReport>>) -> Observed {
    let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
    for (node, replicas) in (1..).zip(replicas) {
        observed.report(wire::NodeReport { node, replicas, disk_free_bytes: 1 << 40, ..Default::default() });
    }
    observed
}

fn source(reshard: &wire::Reshard, applied_index: u64, seeds: Option<wire::Seeds>) -> wire::ReplicaReport {
    let pass = seeds.map(|seeds| wire::SplitPass { reshard: reshard.id, seeds: Some(seeds), other_bytes: 0 });
    wire::ReplicaReport { applied_index, pass, ..Default::default() }
}

#[test]
fn a_split_is_local_only_with_all_replicas_on_fjall() {
    use StorageEngine::{Fjall, Sled};
    let local_targets = |engines: [StorageEngine; 3], merge| {
        let map = cluster(3, 2, false).map().wire().clone();
        let replicas =
            |engine: StorageEngine| vec![wire::ReplicaReport { engine: engine.into(), ..Default::default() }];
        start(&map, &reporting(engines.map(replicas).into()), &map.shards[0], merge).unwrap().local_targets
    };
    assert_eq!(local_targets([Fjall; 3], false), 2);
    assert_eq!(local_targets([Fjall, Sled, Fjall], false), 0);
    assert_eq!(local_targets([Fjall; 3], true), 0);
}

#[test]
fn moves_wait_for_a_local_split_for_new_nodes_unless_it_cannot_start() {
    let precedes = |cluster: &Cluster, engine: StorageEngine| {
        let replicas = vec![wire::ReplicaReport { engine: engine.into(), ..Default::default() }];
        let settings = PlacementConfig { auto_split: Some(true), ..PlacementConfig::default() };
        precedes_moves(&cluster.0, &reporting(vec![replicas; 4]), &settings, 2)
    };
    assert!(!precedes(&cluster(3, 1, true), StorageEngine::Fjall));
    let mut grown = cluster(4, 1, true);
    assert!(precedes(&grown, StorageEngine::Fjall) && !precedes(&grown, StorageEngine::Sled));
    start_local(&mut grown, 4);
    assert!(precedes(&grown, StorageEngine::Fjall));
    grown.change(running(&grown).id, Action::Fail("a test".to_owned()));
    assert!(!precedes(&grown, StorageEngine::Fjall));
}

#[test]
fn no_target_of_an_automatic_split_is_split_again() {
    let settings = PlacementConfig { split_bytes: SPLIT_BYTES, ..PlacementConfig::default() };
    let needed = |cluster: Cluster, bytes| {
        let map = cluster.map();
        targets_needed(map.wire(), &cluster.observed(|_| (bytes, 0.0)), &settings, &map.shards()[0])
    };
    assert_eq!([3, 4, 6, 12].map(|nodes| needed(cluster(nodes, 1, true), 0)), [2, 4, 4, 16]);
    assert_eq!([3, 6, 12].map(|nodes| needed(cluster(nodes, 8, false), 0)), [2, 2, 3]);
    assert_eq!([2000, 2001, u64::MAX].map(|bytes| needed(cluster(3, 1, true), bytes)), [2, 4, 64]);

    let mut grown = cluster(12, 1, true);
    start_local(&mut grown, 16);
    grown.change(running(&grown).id, Action::Commit(true));
    assert_eq!((grown.ids().len(), grown.due(2, |_| (0, 0.0))), (16, None));
}

#[test]
fn the_catalog_divides_the_hashes_and_accepts_one_choice_of_seeds() {
    let mut cluster = cluster(3, 1, true);
    assert!([1, 65].into_iter().all(|count| !start_local(&mut cluster, count).refused.is_empty()));
    start_local(&mut cluster, 3);
    let split = running(&cluster);
    let ends: Vec<_> = split.targets.iter().map(|info| (info.first, info.last)).collect();
    let third = u64::MAX / 3;
    assert_eq!(ends, [(0, third), (third + 1, 2 * third), (2 * third + 1, u64::MAX)]);
    assert!(split.awaits_seeds() && cluster.map().starts_from_seed(ShardId(1).into()));

    for (control, paused) in [(wire::Control::Pause, true), (wire::Control::Resume, false)] {
        let control = wire::ControlOperation { operation: split.operation, control: control.into() };
        cluster.apply(Change::ControlOperation(control));
        assert_eq!(running(&cluster).paused, paused);
    }
    let choices = [(split.id + 1, 5), (split.id, 7), (split.id, 9)];
    let changed =
        choices.map(|(id, index)| cluster.change(id, Action::ChooseSeeds(seeds(index, Some("a")))).changed);
    assert_eq!((changed, running(&cluster).seeds.unwrap().checkpoint), ([false, true, false], 7));
}

#[test]
fn seeds_are_chosen_once_all_passes_that_can_end_have_ended_alike() {
    let mut cluster = cluster(3, 1, true);
    start_local(&mut cluster, 2);
    let split = running(&cluster);
    let at = |applied_index, seeds| vec![source(&split, applied_index, seeds)];
    let (done, working) = (at(7, Some(seeds(7, Some("a")))), at(7, Some(seeds(7, None))));
    let (missed, lagging, older) = (at(9, None), at(6, None), at(6, Some(seeds(5, Some("b")))));
    let agreed = Verdict::Agreed(seeds(7, Some("a")));
    let verdict = |third: &[wire::ReplicaReport], awaits_laggards| {
        judge(&split, &reporting(vec![done.clone(), done.clone(), third.to_vec()]), 0, awaits_laggards)
    };
    assert_eq!([verdict(&done, true), verdict(&missed, true)], [agreed.clone(), agreed.clone()]);
    assert_eq!(verdict(&working, false), Verdict::Wait);
    for behind in [&lagging, &older] {
        assert_eq!([verdict(behind, true), verdict(behind, false)], [Verdict::Wait, agreed.clone()]);
    }
    let differs = Verdict::Differ { one: NodeId(1), other: NodeId(3) };
    assert_eq!(verdict(&at(7, Some(seeds(7, Some("b")))), true), differs);

    let mut full = reporting(vec![done.clone(), done.clone()]);
    full.report(wire::NodeReport { node: 3, replicas: working, disk_full: true, ..Default::default() });
    assert_eq!(judge(&split, &full, 7, true), agreed);
    let none = reporting(vec![missed.clone(); 3]);
    assert_eq!(
        [7, 10].map(|checkpoint| judge(&split, &none, checkpoint, true)),
        [Verdict::TooFew, Verdict::Wait]
    );
}

#[test]
fn one_pass_is_enough_only_for_one_replica() {
    let verdict = |replicas: usize, finished: usize| {
        let mut cluster = cluster(3, 1, true);
        start_local(&mut cluster, 2);
        let mut split = running(&cluster);
        split.targets[0].replicas.truncate(replicas);
        let report = |node| vec![source(&split, 9, (node < finished).then(|| seeds(7, Some("a"))))];
        judge(&split, &reporting((0..replicas).map(report).collect()), 7, true)
    };
    for (replicas, needed) in [(1, 1), (2, 2), (3, 2)] {
        assert_eq!(verdict(replicas, needed - 1), Verdict::TooFew, "{replicas} replicas");
        assert_eq!(verdict(replicas, needed), Verdict::Agreed(seeds(7, Some("a"))), "{replicas} replicas");
    }
}

#[test]
fn a_target_needs_one_replica_with_the_seed_and_waits_for_the_others() {
    let mut cluster = cluster(3, 1, true);
    start_local(&mut cluster, 2);
    let chosen = seeds(7, Some("a"));
    cluster.change(running(&cluster).id, Action::ChooseSeeds(chosen.clone()));
    let split = running(&cluster);
    let node = |seeds, applied: [u64; 2]| {
        let target =
            |(shard, applied_index)| wire::ReplicaReport { shard, applied_index, ..Default::default() };
        [source(&split, 9, seeds)].into_iter().chain((1..).zip(applied).map(target)).collect::<Vec<_>>()
    };
    let with_third = |third| reporting(vec![node(None, [0, 0]), node(None, [1, 0]), third]);
    assert!(check_installed(&split, &with_third(node(None, [0, 0]))).unwrap_err().contains("shard 2"));
    assert_eq!(check_installed(&split, &with_third(node(None, [0, 1]))), Ok(()));
    assert_eq!(check_installed(&split, &with_third(node(Some(chosen), [0, 0]))), Ok(()));
    assert_eq!(
        check_installed(&split, &reporting(vec![node(None, [0, 0]); 2])),
        Ok(()),
        "one is not heard yet"
    );

    let mut staged = node(None, [1, 0]);
    staged.last_mut().unwrap().bytes = 1000;
    let [before, during, after] = [node(None, [1, 0]), staged, node(None, [1, 1])]
        .map(|third| arrived(&split, &with_third(third)).unwrap());
    assert!(before < during && during < after, "an installed snapshot is progress, even with fewer bytes");
    assert_eq!(arrived(&split, &reporting(vec![node(None, [1, 1]); 3])), None);
}
