mod local;
mod queue;
mod small;
mod waits;

use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::reshard_change::Action;

use super::journal::Journal;
use super::*;
use crate::catalog;

const SPLIT_BYTES: u64 = 1000;
const GIB: u64 = 1 << 30;

struct Cluster(wire::Catalog);

impl Cluster {
    /// All shards are on node 1.
    fn new(nodes: u64, shards: u32) -> Self {
        Self::of(nodes, wire::InitCatalog { shards, ..Default::default() })
    }

    fn of(nodes: u64, init: wire::InitCatalog) -> Self {
        let join = |node| wire::JoinRequest {
            incarnation: format!("i{node}"),
            version: format!("1+f{}.a", init.format.max(format::V2)),
            ..Default::default()
        };
        let mut cluster = Self(wire::Catalog::default());
        let node = Some(join(1));
        cluster.apply(Change::Init(wire::InitCatalog { cluster_id: "c".to_owned(), node, ..init.clone() }));
        (2..=nodes).for_each(|node| drop(cluster.apply(Change::Join(join(node)))));
        cluster
    }

    /// Also checks that a watcher of the map can follow.
    fn apply(&mut self, change: Change) -> wire::CatalogReply {
        let before = self.map();
        let reply = catalog::apply(&mut self.0, wire::CatalogCommand { change: Some(change) });
        assert_eq!(before.updated(self.map().update_since(&before)).unwrap().wire(), self.map().wire());
        reply
    }

    fn map(&self) -> ClusterMap {
        self.0.map.clone().unwrap_or_default().try_into().unwrap()
    }

    fn ids(&self) -> Vec<u32> {
        self.map().shards().iter().map(|info| info.id).collect()
    }

    /// All nodes are up. `figures` gives the bytes and the requests a second of a shard.
    fn observed(&self, figures: impl Fn(u32) -> (u64, f64)) -> Observed {
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
        for node in self.map().nodes() {
            let led = self.ids().into_iter().filter(|_| node.id == 1).map(|shard| {
                let (bytes, reads_per_second) = figures(shard);
                wire::ReplicaReport {
                    shard,
                    leader: true,
                    term: 1,
                    bytes,
                    reads_per_second,
                    ..Default::default()
                }
            });
            observed.report(wire::NodeReport {
                node: node.id,
                replicas: led.collect(),
                disk_free_bytes: 1 << 40,
                ..Default::default()
            });
        }
        observed
    }

    fn change(&mut self, id: u64, action: Action) -> wire::CatalogReply {
        self.apply(Change::Reshard(wire::ReshardChange { stamp_ms: 1, id, action: Some(action) }))
    }

    fn start(&mut self, shard: u32, merge: bool) -> Result<wire::Reshard, String> {
        let map = self.map();
        let wanted =
            start(map.wire(), &self.observed(|_| (1, 0.0)), map.shard(ShardId(shard)).unwrap(), merge)?;
        assert_eq!(self.change(0, Action::Start(wanted)).refused, "");
        Ok(self.map().wire().running_reshards().last().unwrap().clone())
    }

    fn state(&self, operation: u64) -> OperationState {
        self.0.operations.iter().find(|one| one.id == operation).unwrap().state()
    }

    fn due(&self, now_ms: u64, figures: impl Fn(u32) -> (u64, f64)) -> Option<(u32, Cause)> {
        due(
            &self.0,
            &self.observed(figures),
            &crate::config::PlacementConfig { split_bytes: SPLIT_BYTES, ..Default::default() },
            now_ms,
            |_| false,
        )
        .map(|(info, cause)| (info.id, cause))
    }
}

/// The report of node 1, whose shard 0 has 4 GiB in a million documents.
fn large_shard(engine: StorageEngine, disk_free_bytes: u64) -> wire::NodeReport {
    let replica =
        wire::ReplicaReport { bytes: 4 * GIB, keys: 1_000_000, engine: engine.into(), ..Default::default() };
    wire::NodeReport { node: 1, replicas: vec![replica], disk_free_bytes, ..Default::default() }
}

fn observing(report: wire::NodeReport) -> Observed {
    let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
    observed.report(report);
    observed
}

fn map_of(shards: u32) -> wire::ClusterMap {
    Cluster::new(1, shards).map().wire().clone()
}

#[test]
fn a_copy_needs_the_disk_space_of_its_engine() {
    use StorageEngine::{Fjall, Sled, Unspecified};
    let fits = |report| {
        let map = map_of(1);
        start(&map, &observing(report), &map.shards[0], false).is_ok()
    };
    let with = |engine| [8, 9, 15, 16].map(|gib| fits(large_shard(engine, gib * GIB)));
    assert_eq!(with(Fjall), [false, true, true, true]);
    assert_eq!([with(Sled), with(Unspecified)], [[false, false, false, true]; 2]);

    let tight = large_shard(Fjall, 15 * GIB);
    let converting = wire::NodeReport { conversion: Some(wire::ConversionReport::default()), ..tight };
    assert!(!fits(converting), "its new replicas go to sled");
    let mut tiny = large_shard(Fjall, 16 * GIB);
    tiny.replicas[0].keys = 100_000_000;
    assert!(fits(tiny), "fjall never needs more than sled");
}

#[test]
fn a_copy_needs_room_for_all_records_and_leaves_the_reserve() {
    let map = map_of(1);
    let fits = |gib: u64| {
        let mut report = large_shard(StorageEngine::Fjall, gib * GIB);
        (report.replicas[0].other_bytes, report.replicas[0].keys) = (10 * GIB, 0);
        start(&map, &observing(report).with_disk_free_bytes_min(GIB), &map.shards[0], false).is_ok()
    };
    assert_eq!([28, 29].map(fits), [false, true]);
}

/// The default of `limits.changes-held-bytes-max`.
const HELD_BYTES_MAX: u64 = GIB / 2;

#[test]
fn a_journal_may_grow_with_its_shard_as_far_as_the_disk_allows() {
    use StorageEngine::{Fjall, Sled};
    let bytes_max = |map: &wire::ClusterMap, mut report: wire::NodeReport| {
        (report.disk_reserve_bytes, report.replicas[0].keys) = (10 * GIB, 0);
        Journal::new(map, &observing(report), &map.shards, GIB, HELD_BYTES_MAX).bytes_max
    };
    let (mut map, least) = (map_of(1), HELD_BYTES_MAX);
    let with = |engine, free: [u64; 3]| free.map(|gib| bytes_max(&map, large_shard(engine, gib * GIB)));
    assert_eq!(with(Sled, [16, 34, 1000]), [least, GIB, 4 * GIB]);
    assert_eq!(with(Fjall, [8, 13, 1000]), [least, GIB, 4 * GIB]);

    let roomy = large_shard(Fjall, 1000 * GIB);
    let mut small = roomy.clone();
    small.replicas[0].bytes = 1000;
    assert_eq!(bytes_max(&map, small), least);
    assert_eq!(bytes_max(&map_of(2), roomy.clone()), 2 * GIB, "the sources of a merge share it");
    map.shards[0].replicas.push(wire::ReplicaInfo { node: 2, ..Default::default() });
    assert_eq!(bytes_max(&map, roomy), least, "the disk of node 2 is unknown");
}

#[test]
fn a_copy_is_given_up_if_it_has_filled_a_disk_or_cannot_go_on() {
    let replicas = (1..=3).map(|node| wire::ReplicaInfo { node, ..Default::default() }).collect();
    let targets = [wire::ShardInfo { id: 7, replicas, ..Default::default() }];
    let goes_on = |copied: u64, free: [u64; 3]| {
        let mut observed = observing(wire::NodeReport::default()).with_disk_free_bytes_min(1000);
        for (node, disk_free_bytes) in (1..).zip(free) {
            let replicas = vec![wire::ReplicaReport { shard: 7, other_bytes: copied, ..Default::default() }];
            observed.report(wire::NodeReport { node, disk_free_bytes, replicas, ..Default::default() });
        }
        room::check_disks(&observed, &targets).is_ok()
    };
    assert!(goes_on(500, [1000, 1000, 1000]));
    assert!(!goes_on(500, [1000, 1000, 900]));
    assert!(goes_on(10, [1000, 1000, 900]), "that disk would be full without the copy");
    assert!(!goes_on(10, [1000, 900, 900]));
}

#[test]
fn many_writes_or_an_import_fill_a_journal() {
    let map = map_of(1);
    let after = |entries: u64, added: u64| {
        let mut report = large_shard(StorageEngine::Fjall, 1000 * GIB);
        report.replicas[0].applied_index = 100_000_000 + entries;
        report.replicas[0].bytes += added;
        observing(report)
    };
    let journal = Journal::new(&map, &after(0, 0), &map.shards, GIB / 4, HELD_BYTES_MAX);
    let cases = [after(0, 0), after(1_000_000, GIB / 2), after(6_000_000, 0), after(1000, GIB)];
    assert_eq!(cases.map(|observed| journal.is_filling(&observed)), [false, false, true, true]);
}

#[test]
fn a_successor_needs_as_many_working_replicas_as_its_source() {
    let on = |nodes: &[u64]| {
        let voter = |&node| wire::ReplicaInfo { id: 100 + node, node, role: ReplicaRole::Voter.into() };
        wire::ShardInfo { replicas: nodes.iter().map(voter).collect(), ..Default::default() }
    };
    let cluster = Cluster::new(4, 2);
    let mut map = wire::ClusterMap { replication_factor: 3, ..cluster.map().wire().clone() };
    let mut observed = cluster.observed(|_| (1, 0.0));
    map.shards[1].replicas = on(&[1, 2, 3]).replicas;
    assert!(start(&map, &observed, &map.shards[0], true).unwrap_err().contains("would have only 1"));
    assert_eq!(start(&map, &observed, &map.shards[1], true).unwrap().nodes.len(), 3);

    let target = on(&[1, 2, 3]);
    assert_eq!(check_replicas(&map, &observed, &on(&[1, 2, 3, 4]), &target), Ok(()), "one is surplus");
    observed.report(wire::NodeReport { node: 3, lost: vec![103], ..Default::default() });
    let mut source = on(&[1, 2, 3, 4]);
    assert!(check_replicas(&map, &observed, &source, &target).unwrap_err().contains("would have only 2"));
    source.replicas[3].set_role(ReplicaRole::Learner);
    assert_eq!(check_replicas(&map, &observed, &source, &target), Ok(()), "it is not repaired yet");
}

#[test]
fn a_commit_swaps_the_shards_and_a_merge_rejoins_the_halves() {
    let mut cluster = Cluster::new(1, 3);
    let before = cluster.map().shards()[1].clone();
    let split = cluster.start(1, false).unwrap();
    assert!(cluster.map().is_target(ShardId(3)) && cluster.ids() == [0, 1, 2]);
    assert!(cluster.start(0, false).unwrap_err().contains("wait for it or cancel it"));
    cluster.change(split.id, Action::Commit(true));
    assert_eq!((cluster.ids(), cluster.state(split.operation)), (vec![0, 3, 4, 2], OperationState::Done));
    assert!(cluster.map().is_gone(ShardId(1)) && cluster.map().replaced(ShardId(1)).is_some());

    let merge = cluster.start(4, true).unwrap();
    assert!(!cluster.change(split.id, Action::Fail("late".to_owned())).changed);
    cluster.change(merge.id, Action::Commit(true));
    let map = cluster.map();
    assert_eq!(
        (cluster.ids(), map.shards()[1].first, map.shards()[1].last),
        (vec![0, 5, 2], before.first, before.last)
    );
    cluster.change(split.id, Action::Forget(true));
    assert!(cluster.map().replaced(ShardId(1)).is_none() && cluster.map().replaced(ShardId(3)).is_some());
    assert_eq!(Cluster::new(1, 1).start(0, true).unwrap_err(), "the cluster has only one shard");
}

#[test]
fn a_cancelled_split_cannot_commit_and_its_ids_are_not_reused() {
    let mut cluster = Cluster::new(1, 1);
    let split = cluster.start(0, false).unwrap();
    let control =
        wire::ControlOperation { operation: split.operation, control: wire::Control::Cancel.into() };
    cluster.apply(Change::ControlOperation(control));
    assert!(!cluster.change(split.id, Action::Commit(true)).changed);
    assert!(cluster.ids() == [0] && cluster.map().is_gone(ShardId(1)) && !cluster.0.balance_held);
    assert_eq!(cluster.start(0, false).unwrap().targets[0].id, 3);
}

#[test]
fn an_index_becomes_ready_only_after_a_split_that_began_below_format_7() {
    let mut cluster = Cluster::new(1, 1);
    let split = cluster.start(0, false).unwrap();
    cluster.0.map.as_mut().unwrap().format = format::V7;
    let fields = vec![wire::IndexField { path: "a".to_owned(), ..Default::default() }];
    let index = Some(wire::IndexInfo { collection: 1, name: "a".to_owned(), fields, ..Default::default() });
    let operation = cluster.apply(Change::Index(wire::IndexChange { index, ..Default::default() })).operation;
    let end = || Change::EndOperation(wire::EndOperation { operation, round: 1, ..Default::default() });
    let build = cluster.0.operations.last().unwrap();
    let waits = crate::progress::status(&cluster.0, build, &cluster.observed(|_| (0, 0.0)), false).waits;
    assert!(waits.unwrap().starts_with("it ends after operation 1, a split or merge"));
    assert!(!cluster.apply(end()).changed);
    cluster.change(split.id, Action::Commit(true));
    cluster.apply(end());
    assert_eq!(cluster.state(operation), OperationState::Done);
}

#[test]
fn shards_are_due_by_size_by_load_and_for_idle_nodes() {
    let cluster = Cluster::new(3, 6);
    assert_eq!(cluster.due(0, |_| (SPLIT_BYTES, 5000.0)), None);
    assert_eq!(cluster.due(0, |shard| (SPLIT_BYTES - 1 + u64::from(shard), 0.0)), Some((5, Cause::Size)));
    assert_eq!(cluster.due(0, |shard| (0, if shard == 2 { 5000.0 } else { 500.0 })), Some((2, Cause::Load)));
    assert_eq!(cluster.due(0, |shard| (0, if shard == 2 { 500.0 } else { 0.0 })), None);
    let cause = |nodes, shards| Cluster::new(nodes, shards).due(0, |_| (0, 0.0)).map(|(_, cause)| cause);
    assert_eq!([cause(2, 1), cause(2, 3)], [Some(Cause::IdleNodes); 2]);
    assert_eq!([cause(2, 4), cause(1, 1)], [None; 2]);
}

#[test]
fn a_replaced_shard_is_kept_while_a_successor_has_no_intact_replica() {
    let mut cluster = Cluster::new(1, 2);
    let change = |id, action| Change::Reshard(wire::ReshardChange { stamp_ms: 1, id, action: Some(action) });
    cluster.apply(change(0, Action::Start(Start { sources: vec![0], nodes: vec![1], ..Default::default() })));
    let id = cluster.map().wire().running_reshard().unwrap().id;
    cluster.apply(change(id, Action::Commit(true)));
    let map = cluster.0.map.as_ref().unwrap();
    let with_damage_in = |info: &wire::ShardInfo| {
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
        let damaged = vec![wire::DamagedReplica { replica: info.replicas[0].id, ..Default::default() }];
        let open = map
            .shards
            .iter()
            .map(|info| wire::ReplicaReport { replica: info.replicas[0].id, ..Default::default() });
        observed.report(wire::NodeReport {
            node: 1,
            damaged,
            replicas: open.collect(),
            ..Default::default()
        });
        is_superseded(map, &observed, &map.finished_reshards()[0])
    };
    assert_eq!(map.shards.iter().map(with_damage_in).collect::<Vec<_>>(), [false, false, true]);
}
