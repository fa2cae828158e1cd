//! The decisions of a revival, and its changes of the catalog.

use std::time::Duration;

use borough_proto::ClusterMap;
use borough_proto::cluster::key;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::revival_change::{Action, Start, Switch};
use borough_proto::wire::{MoveStep, OperationState, ReplicaRole};
use borough_query::writes::hint::explanation_of;

use super::*;
use crate::catalog::revival::GAP;

/// Seven nodes. The meta group is on 1, 2 and 7, and shard N has replica ids from 10 N + 11.
struct Cluster(wire::Catalog);

impl Cluster {
    fn new(shards: &[[u64; 3]]) -> Self {
        let replicas = |first: u64, nodes: &[u64; 3]| {
            let voter = |(id, &node)| wire::ReplicaInfo { id, node, role: ReplicaRole::Voter.into() };
            (first..).zip(nodes).map(voter).collect()
        };
        let ranges = key::ranges(shards.len() as u32);
        let shards = (0..).zip(ranges).zip(shards).map(|((id, (first, last)), nodes)| wire::ShardInfo {
            id,
            first,
            last,
            epoch: 2,
            replicas: replicas(u64::from(id) * 10 + 11, nodes),
        });
        let node = |id| wire::NodeInfo { id, state: NodeState::Member.into(), ..Default::default() };
        let map = wire::ClusterMap {
            epoch: 1,
            format: format::CURRENT,
            replication_factor: 3,
            nodes: (1..=7).map(node).collect(),
            shards: shards.collect(),
            meta: Some(wire::ShardInfo { replicas: replicas(1, &[1, 2, 7]), ..Default::default() }),
            ..Default::default()
        };
        Self(wire::Catalog { map: Some(map), next_replica: 100, ..Default::default() })
    }

    fn map(&self) -> ClusterMap {
        self.0.map.clone().unwrap().try_into().unwrap()
    }

    fn change(&mut self, change: Change) -> wire::CatalogReply {
        crate::catalog::apply(&mut self.0, wire::CatalogCommand { change: Some(change) })
    }

    fn act(&mut self, action: Action) -> bool {
        let id = self.map().wire().reviving().map_or(0, |reviving| reviving.id);
        let reply =
            self.change(Change::Revival(wire::RevivalChange { stamp_ms: 1, id, action: Some(action) }));
        assert_eq!(reply.refused, "");
        reply.changed
    }

    fn start(&mut self, nodes: &[u64], allow_empty: bool) -> bool {
        let shards = Vec::from_iter(allow_empty.then_some(0));
        self.act(Action::Start(Start { nodes: nodes.to_vec(), shards, allow_empty }))
    }

    fn choice(&self, survivors: &[Survivor]) -> Result<Option<Choice>, String> {
        next_choice(self.map().wire(), &silent(&[6, 7]), survivors, 500)
    }

    fn switch(&mut self, successors: &[u32]) -> bool {
        self.act(Action::Switch(Switch { successors: successors.to_vec(), report: "report".to_owned() }))
    }

    fn nodes_of(&self, shard: u32) -> Vec<u64> {
        self.map().shard(ShardId(shard)).unwrap().replicas.iter().map(|replica| replica.node).collect()
    }
}

fn silent(nodes: &[u64]) -> Observed {
    let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(900));
    for node in 1..=7 {
        observed.report(wire::NodeReport { node, disk_free_bytes: 1 << 40, ..Default::default() });
    }
    nodes.iter().for_each(|&node| observed.lose(NodeId(node)));
    observed
}

fn survivor(node: u64, term: u64, index: u64) -> Survivor {
    Survivor { shard: 0, node, replica: node + 50, term, index, position: index, ..Default::default() }
}

#[test]
fn only_silent_nodes_that_cost_a_quorum_are_given_up() {
    let map = Cluster::new(&[[3, 6, 7], [3, 4, 7], [1, 2, 3]]).map();
    let lost = |down: &[u64], named: &[u64]| lost_shards(map.wire(), &silent(down), named);
    assert_eq!(lost(&[6, 7], &[6, 7]), Ok(vec![0]));
    assert_eq!(lost(&[5, 6, 7], &[6, 7]), Ok(vec![0]), "no shard needs node 5");
    for (down, named, refusal) in [
        (&[7][..], &[6, 7][..], "node 6 responds"),
        (&[7], &[7], "every shard has a quorum"),
        (&[7], &[8], "there is no node 8"),
        (&[6, 7], &[7], "shard 0 also needs node 6"),
        (&[3, 6, 7], &[6, 7], "shard 0 also needs node 3"),
        (&[4, 6, 7], &[6, 7], "shard 1 also needs node 4"),
        (&[2, 7], &[2, 7], "the meta group has no quorum"),
    ] {
        let refused = lost(down, named).unwrap_err();
        assert!(refused.contains(refusal), "{down:?}, {named:?}: {refused}");
    }
    let restoring = wire::ClusterMap {
        restores: vec![wire::Restore { collections: vec![9], ..Default::default() }],
        collections: vec![wire::CollectionInfo { id: 9, name: "orders".to_owned(), ..Default::default() }],
        ..map.wire().clone()
    };
    assert!(
        lost_shards(&restoring, &silent(&[6, 7]), &[6, 7]).unwrap_err().contains("its collection orders,")
    );
}

#[test]
fn the_best_survivor_takes_the_place_of_its_shard() {
    let mut cluster = Cluster::new(&[[3, 6, 7], [3, 4, 7]]);
    cluster.0.chain_expires_ms.insert("chain".to_owned(), u64::MAX);
    assert!(cluster.start(&[6, 7], false) && !cluster.start(&[7, 6], false));
    let map = cluster.map();
    assert!(map.is_lost(NodeId(6)) && map.is_given_up(ShardId(0)) && !map.is_given_up(ShardId(1)));
    assert!(map.wire().groups().flat_map(|(_, info)| &info.replicas).all(|replica| replica.node < 6));
    assert!(!cluster.switch(&[]) && !cluster.act(Action::End(String::new())), "nothing is chosen");

    let survivors = [survivor(4, 2, 900), survivor(3, 3, 800)];
    let choice = cluster.choice(&survivors).unwrap().unwrap();
    assert!(cluster.act(Action::Choose(choice)) && !cluster.act(Action::Choose(choice)));
    assert_eq!(cluster.choice(&survivors), Ok(None));
    let map = cluster.map();
    assert!(!map.is_in_service(ShardId(2)) && !map.is_gone(ShardId(2)) && !map.is_gone(ShardId(0)));

    assert!(!cluster.switch(&[1]) && cluster.switch(&[2]) && !cluster.switch(&[2]));
    let map = cluster.map();
    assert!(map.is_gone(ShardId(0)) && map.was_target(ShardId(2)) && map.wire().backup_chains.is_empty());
    assert_eq!((cluster.nodes_of(2), cluster.0.revival_floor), (vec![3], 800 + GAP));
    assert!(cluster.act(Action::End("last".to_owned())) && !cluster.start(&[6, 7], true));
    assert_eq!((cluster.map().wire().reviving(), cluster.0.revival_report.as_str()), (None, "last"));
}

#[test]
fn the_builds_of_unique_indexes_start_again_and_a_paused_one_stays_paused() {
    let mut cluster = Cluster::new(&[[3, 6, 7]]);
    let collection = Some(wire::CollectionInfo { name: "users".to_owned(), ..Default::default() });
    cluster.change(Change::PutCollection(wire::PutCollectionRequest { collection, kept: None }));
    let collection = cluster.map().wire().collections[0].id;
    for name in ["running", "paused"] {
        let fields = vec![wire::IndexField { path: name.to_owned(), ..Default::default() }];
        let name = name.to_owned();
        let index = Some(wire::IndexInfo { collection, name, fields, unique: true, ..Default::default() });
        assert_eq!(
            cluster.change(Change::Index(wire::IndexChange { index, ..Default::default() })).refused,
            ""
        );
    }
    cluster.0.operations[1].set_state(OperationState::Paused);
    cluster.start(&[6, 7], false);
    let choice = cluster.choice(&[survivor(3, 3, 800)]).unwrap().unwrap();
    assert!(cluster.act(Action::Choose(choice)) && cluster.switch(&[1]));
    let builds =
        Vec::from_iter(cluster.map().wire().indexes.iter().map(|info| (info.operation, info.state())));
    assert_eq!(builds, [(3, wire::IndexState::Building), (4, wire::IndexState::Paused)]);
}

#[test]
fn a_survivor_that_is_lost_meanwhile_is_replaced_and_an_empty_start_must_be_allowed() {
    let mut cluster = Cluster::new(&[[3, 6, 7], [1, 2, 4]]);
    cluster.start(&[6, 7], false);
    let choice = cluster.choice(&[survivor(3, 1, 9)]).unwrap().unwrap();
    cluster.act(Action::Choose(choice));
    assert_eq!(cluster.choice(&[]), Err(has_no_survivor(0)), "it has turned out to be damaged");

    assert!(cluster.start(&[3], false) && cluster.map().is_gone(ShardId(2)));
    assert!(!cluster.switch(&[2]) && !cluster.act(Action::Choose(choice)));
    assert!(cluster.start(&[3], true));
    let choice = cluster.choice(&[]).unwrap().unwrap();
    assert!(cluster.act(Action::Choose(choice)) && cluster.switch(&[3]));
    assert_eq!((cluster.nodes_of(3), cluster.0.revival_floor), (vec![5], 500 + GAP));
}

#[test]
fn splits_and_moves_give_way() {
    let mut cluster = Cluster::new(&[[3, 6, 7], [3, 4, 5], [3, 4, 7]]);
    let moves = [(1, 3, 1), (2, 5, 6), (3, 7, 1)];
    let moves = moves.map(|(group, from, to)| wire::Move { group, from, to, ..Default::default() }).into();
    let kind = wire::OperationKind::Rebalance.into();
    let start = wire::StartOperation { kind, moves, ..Default::default() };
    let operation = cluster.change(Change::StartOperation(start)).operation;
    for r#move in 0..3 {
        assert!(cluster.change(Change::BeginMove(wire::BeginMove { operation, r#move, epoch: 2 })).changed);
    }
    let split = || {
        let start = wire::reshard_change::Start { sources: vec![1], nodes: vec![3], ..Default::default() };
        let action = Some(wire::reshard_change::Action::Start(start));
        Change::Reshard(wire::ReshardChange { action, ..Default::default() })
    };
    assert!(cluster.change(split()).changed);

    cluster.start(&[6, 7], false);
    let steps: Vec<_> = cluster.0.operations[0].moves.iter().map(wire::Move::step).collect();
    assert_eq!(steps, [MoveStep::Dropped, MoveStep::Undoing, MoveStep::Copying]);
    assert_eq!([1, 2].map(|shard| cluster.nodes_of(shard)), [[3, 4, 5], [3, 4, 1]]);
    assert_eq!(cluster.0.operations[1].state(), OperationState::Failed);
    assert_eq!(explanation_of(&cluster.0.operations[1]).unwrap(), "a revival has begun");
    assert!(cluster.change(split()).refused.contains("revived"));
}

#[test]
fn only_the_shards_that_were_agreed_to_start_empty() {
    let mut cluster = Cluster::new(&[[3, 6, 7], [4, 6, 7]]);
    assert!(cluster.start(&[6, 7], false) && cluster.start(&[6, 7], true) && !cluster.start(&[6, 7], true));
    let choice = cluster.choice(&[]).unwrap().unwrap();
    assert!(cluster.act(Action::Choose(choice)));
    assert_eq!(cluster.choice(&[]), Err(has_no_survivor(1)));
}

#[test]
fn a_shard_does_not_start_empty_while_the_source_of_its_split_is_left() {
    let mut cluster = Cluster::new(&[[3, 6, 7], [1, 2, 4]]);
    let map = cluster.0.map.as_mut().unwrap();
    let source = wire::ShardInfo { id: 9, ..map.shards[0].clone() };
    let finished = wire::Reshard { sources: vec![source], ..Default::default() };
    map.resharding.get_or_insert_default().finished.push(finished);
    let observed = silent(&[6, 7]);
    let refusal = older_copy(map, &observed, 0, &[6, 7]).unwrap();
    assert!(["node 3", "shard 9", "borough recover"].iter().all(|part| refusal.contains(part)), "{refusal}");
    assert_eq!(
        [older_copy(map, &observed, 0, &[3, 6, 7]), older_copy(map, &observed, 1, &[6, 7])],
        [None, None]
    );
    cluster.start(&[6, 7], true);
    assert_eq!(next_choice(cluster.0.map.as_ref().unwrap(), &observed, &[], 0), Err(refusal));
}

#[test]
fn a_disk_must_hold_the_copies_of_all_its_survivors() {
    let map = Cluster::new(&[[3, 6, 7], [3, 6, 7]]).map();
    let mut observed = silent(&[6, 7]);
    let replica = |shard| wire::ReplicaReport {
        shard,
        replica: u64::from(shard) * 10 + 11,
        bytes: 100 << 30,
        ..Default::default()
    };
    let mut report =
        wire::NodeReport { node: 3, replicas: vec![replica(0), replica(1)], ..Default::default() };
    observed.report(report.clone());
    report.disk_free_bytes = copy_bytes(&observed, &report, &map.shards()[..1]) / 2 * 3;
    observed.report(report);
    let chosen = [0, 1].map(|shard| Survivor { shard, ..survivor(3, 1, 9) });
    assert_eq!(lack_of_room(map.wire(), &observed, &chosen[..1]), None);
    assert!(lack_of_room(map.wire(), &observed, &chosen).unwrap().starts_with("node 3 needs"));
}

#[test]
fn only_the_nodes_that_stay_must_support_the_format() {
    let mut cluster = Cluster::new(&[[3, 6, 7]]);
    let map = cluster.0.map.as_mut().unwrap();
    map.format = format::V6;
    for info in &mut map.nodes {
        info.version = if info.id < 6 { "0.7.0+f7.run" } else { "0.6.0+f6.run" }.to_owned();
    }
    let action = Some(Action::Start(Start { nodes: vec![7], ..Default::default() }));
    assert!(
        cluster.change(Change::Revival(wire::RevivalChange { action, ..Default::default() })).outdated_node
    );
    assert!(cluster.start(&[6, 7], false));
    assert_eq!(cluster.map().wire().format, format::V7);
}
