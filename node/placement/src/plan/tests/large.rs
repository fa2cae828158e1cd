//! The rounds and bytes that large clusters take to repair, drain and double, and the order of their moves.

use super::repairs::held;
use super::*;
use crate::model::{Model, SHARD_BYTES, Work};

/// About 1 TB on each node.
const SHARDS_PER_NODE: u32 = 80;

fn with_nodes(nodes: u32) -> Model {
    Model::new(nodes.into(), nodes * SHARDS_PER_NODE, 1)
}

fn assert_even(model: &Model) {
    let counts: Vec<usize> = counts(&model.catalog).into_values().filter(|&count| count > 0).collect();
    assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
}

/// Runs to the end, and checks each round against the limit for each node.
fn finish(model: &mut Model) -> Work {
    model.run(|model| {
        let mut of_nodes: BTreeMap<u64, usize> = BTreeMap::new();
        let nodes = model.moves(MoveStep::Copying).flat_map(|step| [step.from, step.to]);
        nodes
            .filter(|&node| model.observed.is_up(NodeId(node)))
            .for_each(|node| *of_nodes.entry(node).or_default() += 1);
        assert!(of_nodes.values().all(|&moves| moves <= MOVES_PER_NODE_MAX), "{of_nodes:?}");
    })
}

/// Empties node 2 in this way, which must copy nothing but its replicas.
fn empty(model: &mut Model, how: fn(&mut Model, u64)) -> Work {
    let replicas = counts(&model.catalog)[&2] as u64;
    how(model, 2);
    let work = finish(model);
    assert_eq!((held(&model.catalog, 2), work.bytes), (0, replicas * SHARD_BYTES));
    work
}

/// Doubles the nodes, which must copy nothing but the new ones' replicas.
fn double(model: &mut Model) -> Work {
    let old = model.catalog.next_node;
    model.join(old - 1);
    let work = finish(model);
    let replicas: usize = counts(&model.catalog).range(old..).map(|(_, count)| count).sum();
    assert_eq!(work.bytes, replicas as u64 * SHARD_BYTES);
    assert_even(model);
    work
}

#[test]
fn fifty_nodes_repair_one_in_a_fifth_of_the_rounds_that_five_take() {
    let [five, fifty] = [5, 50].map(|nodes| empty(&mut with_nodes(nodes), Model::kill));
    assert!(fifty.rounds * 5 <= five.rounds, "{five:?} {fifty:?}");
}

#[test]
fn a_set_limit_holds_for_the_whole_cluster() {
    let mut model = Model::new(50, 200, 1);
    model.settings.moves_max = Some(3);
    assert!(empty(&mut model, Model::kill).rounds >= 12 / 3);
}

#[test]
fn more_nodes_take_no_longer_to_drain_one_or_to_double() {
    let rounds = |nodes: u32| {
        let new = || Model::new(nodes.into(), nodes * 8, 1);
        (empty(&mut new(), Model::drain).rounds, double(&mut new()).rounds)
    };
    let (five, fifty) = (rounds(5), rounds(50));
    assert!(fifty.0 <= five.0 && fifty.1 <= five.1 * 2, "{five:?} {fifty:?}");
}

#[test]
fn no_other_move_begins_while_a_repair_waits() {
    let mut model = Model::new(4, 48, 1);
    model.join(4);
    model.begin_round();
    model.kill(3);
    let mut begun: BTreeSet<u32> = model.moves(MoveStep::Copying).map(|step| step.group).collect();
    let mut rounds_with_repairs = 0;
    model.run(|model| {
        let copying: Vec<_> = model.moves(MoveStep::Copying).collect();
        let map = model.catalog.map.as_ref().unwrap();
        let waits = |info: &wire::ShardInfo| {
            info.replicas.iter().any(|replica| replica.node == 3)
                && info.replicas.iter().all(|replica| replica.role() == ReplicaRole::Voter)
        };
        if map.shards.iter().any(waits) {
            rounds_with_repairs += 1;
            assert!(copying.iter().all(|step| step.from == 3 || begun.contains(&step.group)), "{copying:?}");
        }
        begun = copying.iter().map(|step| step.group).collect();
    });
    assert!(rounds_with_repairs > 1);
    assert_even(&model);
}

#[test]
fn the_shards_with_the_fewest_copies_are_repaired_first() {
    let mut model = Model::new(9, 36, 1);
    model.commit(Change::SetReplicas(wire::SetReplicas { replicas: 5, ..Default::default() }));
    finish(&mut model);
    model.settings.moves_max = Some(1);
    model.kill(2);
    model.kill(3);
    let mut order = Vec::new();
    model.run(|model| {
        let shards = &model.catalog.map.as_ref().unwrap().shards;
        for step in model.moves(MoveStep::Copying) {
            let replicas = &shards[GroupId(step.group).shard().unwrap().get() as usize].replicas;
            order.push(replicas.iter().filter(|replica| [2, 3].contains(&replica.node)).count());
        }
    });
    order.dedup();
    assert_eq!(order, [2, 1], "the dead replicas of the shard in each round");
}
