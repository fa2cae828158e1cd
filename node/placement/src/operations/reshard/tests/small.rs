//! When the shards of a cluster that started small are split.

use super::*;

/// What node 1, which leads all shards, and the other nodes report.
#[derive(Clone, Copy, Default)]
struct Strain {
    leader: f64,
    others: f64,
    applying: f64,
    /// A second, spread evenly over the hashes.
    requests: f64,
}

const SATURATED: Strain = Strain { leader: 0.95, others: 0.3, applying: 0.2, requests: 50_000.0 };

fn init(format: u32) -> wire::InitCatalog {
    wire::InitCatalog { shards: 1, replicas: 3, format, start_small: true, ..Default::default() }
}

/// Its shard has a replica on each of the first three nodes.
fn small(nodes: u64) -> Cluster {
    let mut cluster = Cluster::of(nodes, init(format::V4));
    let voter = |node| wire::ReplicaInfo { id: 1000 + node, node, role: ReplicaRole::Voter.into() };
    cluster.0.map.as_mut().unwrap().shards[0].replicas = (1..=nodes.min(3)).map(voter).collect();
    cluster
}

fn observe(cluster: &Cluster, strain: Strain) -> Observed {
    let (map, mut observed) = (cluster.map(), cluster.observed(|_| (0, 0.0)));
    for node in map.nodes() {
        let mut report = observed.latest(NodeId(node.id)).unwrap().clone();
        report.busy = if node.id == 1 { strain.leader } else { strain.others };
        for (replica, info) in report.replicas.iter_mut().zip(map.shards()) {
            let requests = strain.requests * (info.last - info.first) as f64 / u64::MAX as f64;
            (replica.reads_per_second, replica.mean_requests_per_second) = (requests, requests);
            replica.applying = strain.applying;
        }
        observed.report(report);
    }
    observed
}

fn next(cluster: &Cluster, observed: &Observed) -> Option<(u32, Cause)> {
    due(
        &cluster.0,
        observed,
        &crate::config::PlacementConfig { split_bytes: SPLIT_BYTES, ..Default::default() },
        2,
        |_| false,
    )
    .map(|(info, cause)| (info.id, cause))
}

fn settings(first_split_bytes: Option<u64>) -> PlacementConfig {
    PlacementConfig { split_bytes: SPLIT_BYTES, first_split_bytes, ..PlacementConfig::default() }
}

fn split(cluster: &mut Cluster, shard: u32) {
    let started = cluster.start(shard, false).unwrap();
    cluster.change(started.id, Action::Commit(true));
}

/// The number of shards once nothing is due.
fn settled(mut cluster: Cluster, strain: Strain) -> usize {
    while let Some((shard, _)) = next(&cluster, &observe(&cluster, strain)) {
        split(&mut cluster, shard);
        assert!(cluster.ids().len() <= 16, "it splits without end");
    }
    assert!(cluster.map().wire().started_small());
    cluster.ids().len()
}

#[test]
fn the_choice_is_recorded_from_format_4() {
    let recorded = |format| Cluster::of(1, init(format)).map().wire().resharding.clone();
    let expected = wire::Resharding { automatic: true, started_small: true, ..Default::default() };
    assert_eq!((recorded(format::V4), recorded(format::V3)), (Some(expected), None));
}

#[test]
fn one_shard_is_enough_until_there_are_more_nodes_than_replicas() {
    assert_eq!([1, 2, 3, 4, 5].map(|nodes| settled(small(nodes), Strain::default())), [1, 1, 1, 4, 4]);
}

#[test]
fn only_a_cluster_that_started_small_evens_out_its_shards() {
    let settled_from = |nodes, init| {
        let mut cluster = Cluster::of(nodes, init);
        while let Some((shard, _)) = cluster.due(2, |_| (0, 0.0)) {
            split(&mut cluster, shard);
            assert!(cluster.ids().len() <= 32, "it splits without end");
        }
        cluster.ids().len()
    };
    assert_eq!([6, 12].map(|nodes| settled_from(nodes, init(format::V4))), [4, 16]);
    let usual = wire::InitCatalog { shards: 8, start_small: false, ..init(format::V4) };
    assert_eq!([3, 4, 6, 12].map(|nodes| settled_from(nodes, usual.clone())), [8, 8, 12, 24]);
}

#[test]
fn the_only_shard_splits_at_a_quarter_of_the_size() {
    let mut cluster = small(3);
    assert_eq!(cluster.due(2, |_| (SPLIT_BYTES / 4, 0.0)), None);
    assert_eq!(cluster.due(2, |_| (SPLIT_BYTES / 4 + 1, 0.0)), Some((0, Cause::Size)));
    split(&mut cluster, 0);
    assert_eq!(cluster.due(2, |_| (SPLIT_BYTES, 0.0)), None);
    assert_eq!(Cluster::new(1, 1).due(2, |_| (SPLIT_BYTES, 0.0)), None, "it did not start small");
}

#[test]
fn a_restore_gets_the_shards_that_its_documents_would_split_into() {
    let shards_for = |mut cluster: Cluster, settings: &PlacementConfig, incoming_bytes, free_bytes| loop {
        let (map, observed) = (cluster.map(), on_disk(&cluster, 0, free_bytes));
        match restore::due(map.wire(), &observed, settings, incoming_bytes) {
            Some(due) => split(&mut cluster, due.shard),
            None => break map.shards().len(),
        }
        assert!(cluster.ids().len() <= 16, "it splits without end");
    };
    let serve = settings(Some(4000));
    assert_eq!([0, 4000, 4001, 16_000].map(|bytes| shards_for(small(3), &serve, bytes, GIB)), [1, 1, 2, 4]);
    assert_eq!(shards_for(small(3), &serve, 4000, 8000), 4, "a copy of a larger shard would not fit");
    assert_eq!([0, 100].map(|bytes| shards_for(small(4), &serve, bytes, GIB)), [1, 4], "a node has joined");

    assert_eq!(shards_for(Cluster::new(3, 2), &serve, 16_000, GIB), 2, "the number was chosen");
    let manual = PlacementConfig { auto_split: Some(false), ..settings(Some(4000)) };
    assert_eq!(shards_for(small(3), &manual, 16_000, GIB), 1);
}

#[test]
fn one_local_split_makes_all_the_shards_for_a_restore() {
    let targets = |nodes, incoming_bytes, free_bytes| {
        let cluster = small(nodes);
        let (map, observed) = (cluster.map(), on_disk(&cluster, 0, free_bytes));
        restore::due(map.wire(), &observed, &settings(Some(4000)), incoming_bytes).unwrap().local_targets
    };
    assert_eq!([4001, 16_000, 20_000, u64::MAX].map(|bytes| targets(3, bytes, GIB)), [2, 4, 8, 64]);
    assert_eq!(targets(3, 4000, 8000), 4, "a copy of a larger shard would not fit");
    assert_eq!(targets(4, 100, GIB), 4, "a node has joined");
}

/// Each shard has `bytes`, and node 2 has `disk_free_bytes` and fjall, where a copy takes twice that.
fn on_disk(cluster: &Cluster, bytes: u64, disk_free_bytes: u64) -> Observed {
    let mut observed = cluster.observed(|_| (bytes, 0.0));
    observed.report(wire::NodeReport { node: 2, disk_free_bytes, ..Default::default() });
    observed
}

#[test]
fn a_small_shard_warns_if_it_cannot_split_for_a_new_node() {
    let warns = |nodes, free| {
        let cluster = small(nodes);
        room::shortage(&cluster.0, &on_disk(&cluster, 250, free), &settings(Some(4000))).is_some()
    };
    assert_eq!([warns(3, 100), warns(4, 100), warns(4, GIB)], [false, true, false]);
}

#[test]
fn a_large_shard_warns_and_then_splits_while_its_copy_fits() {
    let (mut cluster, settings) = (small(3), settings(Some(4000)));
    let state = |cluster: &Cluster, bytes, free| {
        let observed = on_disk(cluster, bytes, free);
        let splits = due(&cluster.0, &observed, &settings, 2, |_| false).is_some();
        (splits, room::shortage(&cluster.0, &observed, &settings).is_some())
    };
    assert_eq!([4000, 4001].map(|bytes| state(&cluster, bytes, GIB)), [(false, false), (true, false)]);
    assert_eq!(
        [4000, 3000, 2999].map(|free| state(&cluster, 1000, free)),
        [(false, false), (false, true), (true, true)]
    );
    assert_eq!(state(&cluster, 250, 0), (false, false), "it is within the usual limit");

    let started = cluster.start(0, false).unwrap();
    cluster.change(started.id, Action::Commit(true));
    assert_eq!(state(&cluster, 2001, 0), (false, false), "the replaced shard will free its space");
    cluster.change(started.id, Action::Forget(true));
    assert_eq!([GIB, 6000].map(|free| state(&cluster, 2001, free)), [(false, false), (true, true)]);
}

#[test]
fn other_records_need_room_but_split_no_small_database() {
    let (cluster, settings) = (small(3), settings(Some(4000)));
    let splits = |bytes, disk_free_bytes| {
        let mut observed = cluster.observed(|_| (bytes, 0.0));
        let engine = StorageEngine::Fjall.into();
        let replicas = vec![wire::ReplicaReport { other_bytes: 9000, engine, ..Default::default() }];
        observed.report(wire::NodeReport { node: 2, disk_free_bytes, replicas, ..Default::default() });
        due(&cluster.0, &observed, &settings, 2, |_| false).is_some()
    };
    assert_eq!([30_000, 29_999].map(|free| splits(1000, free)), [false, true]);
    assert_eq!([GIB, 0].map(|free| splits(250, free)), [false, false]);
}

#[test]
fn a_purge_hides_a_lack_of_room_only_by_the_copy_that_it_is_writing() {
    let (mut cluster, settings) = (small(3), settings(Some(4000)));
    let (purge, state) = (Some(Default::default()), OperationState::Running.into());
    cluster.0.operations.push(wire::Operation { purge, state, ..Default::default() });
    let purging = wire::Purging { left: [(2, 1)].into(), settled: true, ..Default::default() };
    cluster.0.map.as_mut().unwrap().purging = Some(purging);
    let splits_and_warns = |cluster: &Cluster, waits: &str, disk_free_bytes| {
        let mut observed = cluster.observed(|_| (1000, 0.0));
        let purge = Some(wire::PurgeReport { waits: waits.to_owned(), ..Default::default() });
        observed.report(wire::NodeReport { node: 2, disk_free_bytes, purge, ..Default::default() });
        let splits = due(&cluster.0, &observed, &settings, 2, |_| false).is_some();
        (splits, room::shortage(&cluster.0, &observed, &settings).is_some())
    };
    let while_rewriting = [3000, 2999, 1999].map(|free| splits_and_warns(&cluster, "", free));
    assert_eq!(while_rewriting, [(false, false), (false, true), (true, true)]);
    assert_eq!(splits_and_warns(&cluster, "a transaction is not resolved", 2999), (true, true));
    cluster.0.map.as_mut().unwrap().purging = None;
    assert_eq!(splits_and_warns(&cluster, "", 2999), (true, true), "the purge is paused");
}

#[test]
fn no_merge_is_advised_that_full_disks_would_undo() {
    let mut cluster = small(3);
    split(&mut cluster, 0);
    let enough = |free| {
        let observed = on_disk(&cluster, 500, free);
        let shards = crate::status::document(&cluster.0, &observed).shards;
        enough_shards(&cluster.0, &observed, &shards, &settings(Some(4000)))
    };
    assert_eq!([6000, 5999].map(enough), [Some(1), None]);
}

#[test]
fn a_cluster_that_merged_back_to_one_shard_splits_for_a_new_node() {
    let mut cluster = small(3);
    split(&mut cluster, 0);
    let merge = cluster.start(1, true).unwrap();
    cluster.change(merge.id, Action::Commit(true));
    assert_eq!(cluster.due(2, |_| (0, 0.0)), None);
    let version = format!("1+f{}.a", format::V4);
    cluster.apply(Change::Join(wire::JoinRequest {
        incarnation: "i4".to_owned(),
        version,
        ..Default::default()
    }));
    assert_eq!(cluster.due(2, |_| (0, 0.0)), Some((3, Cause::IdleNodes)));
}

#[test]
fn shards_are_in_excess_unless_nodes_size_or_load_need_them() {
    let quartered = |nodes| {
        let mut cluster = small(nodes);
        [0, 1, 2].into_iter().for_each(|shard| split(&mut cluster, shard));
        cluster
    };
    let enough = |cluster: &Cluster, observed: Observed| {
        let shards = crate::status::document(&cluster.0, &observed).shards;
        enough_shards(&cluster.0, &observed, &shards, &settings(None))
    };
    let mut cluster = quartered(3);
    let by_size = |bytes| enough(&cluster, cluster.observed(|_| (bytes, 0.0)));
    assert_eq!([31, 32, 250, 251].map(by_size), [Some(1), Some(2), Some(2), None]);
    let by_load = |strain| enough(&cluster, observe(&cluster, strain));
    let even = |busy| Strain { leader: busy, others: busy, ..Strain::default() };
    assert_eq!([0.2, 0.4, 0.7].map(|busy| by_load(even(busy))), [Some(1), Some(2), None]);
    assert_eq!(by_load(Strain { applying: 0.4, ..Strain::default() }), None);

    let idle = |cluster: &Cluster| enough(cluster, observe(cluster, Strain::default()));
    assert_eq!([idle(&quartered(6)), idle(&small(3)), idle(&Cluster::new(3, 8))], [None; 3]);
    cluster.start(3, false).unwrap();
    assert_eq!(idle(&cluster), None, "it is growing");
}

#[test]
fn load_splits_a_shard_only_if_an_idle_cpu_can_take_some() {
    let splits = |nodes, strain| {
        let cluster = small(nodes);
        next(&cluster, &observe(&cluster, strain)) == Some((0, Cause::Load))
    };
    assert!(splits(3, SATURATED));
    assert!(!splits(3, Strain { leader: 0.7, ..SATURATED }), "many requests alone are no reason");
    assert!(!splits(3, Strain { others: 0.8, ..SATURATED }), "all nodes are busy");
    assert!(!splits(3, Strain { requests: 5.0, ..SATURATED }), "something else keeps the leader busy");
    assert!(!splits(1, SATURATED), "no other node could lead");

    let applying = Strain { leader: 0.2, applying: 0.9, ..SATURATED };
    assert!(splits(1, applying));
    assert!(!splits(1, Strain { leader: 0.9, ..applying }), "the node has no CPU left");
}

#[test]
fn an_idle_node_outside_the_leaders_zone_is_no_help() {
    let mut cluster = small(3);
    let in_zone = |cluster: &Cluster| observe(cluster, SATURATED).with_leader_zones(vec!["a".to_owned()]);
    cluster.0.map.as_mut().unwrap().nodes[0].zone = "a".to_owned();
    assert_eq!(next(&cluster, &in_zone(&cluster)), None);
    cluster.0.map.as_mut().unwrap().nodes[1].zone = "a".to_owned();
    assert_eq!(next(&cluster, &in_zone(&cluster)), Some((0, Cause::Load)));
}

#[test]
fn saturation_that_no_split_relieves_ends_at_eight_shards() {
    assert_eq!(settled(small(3), Strain { leader: 0.2, applying: 0.9, ..SATURATED }), 8);
    assert_eq!(settled(small(3), SATURATED), 4, "no shard has enough of its leader's requests");
}

#[test]
fn a_narrow_shard_splits_when_it_is_hot() {
    let mut cluster = small(3);
    for _ in 0..3 {
        let first = cluster.ids()[0];
        split(&mut cluster, first);
    }
    let ids = cluster.ids();
    let when_hot = |hot: u32| cluster.due(2, |shard| (0, if shard == hot { 5000.0 } else { 0.0 }));
    assert_eq!((when_hot(ids[0]), when_hot(ids[3])), (Some((ids[0], Cause::Load)), None));
}

#[test]
fn the_journal_of_a_wide_shard_is_larger_if_the_disks_have_room() {
    let cluster = small(1);
    let bytes_max = |disk_free_bytes| {
        let (map, report) =
            (cluster.map(), wire::NodeReport { node: 1, disk_free_bytes, ..Default::default() });
        Journal::new(map.wire(), &observing(report), map.shards(), GIB / 4, HELD_BYTES_MAX).bytes_max
    };
    assert_eq!([1000 * GIB, GIB].map(bytes_max), [4 * GIB, GIB / 2]);
}
