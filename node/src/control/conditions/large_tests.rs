//! The conditions of clusters too large to run, while they lose a node, drain another and grow.

use borough_placement::model::Model;
use borough_proto::health::conditions::{Kind, Severity};

use super::document;
use crate::base::config::Config;

/// The kinds of the errors, and how many nodes may fail.
fn errors(model: &Model) -> (Vec<Kind>, u64) {
    let details = document(&model.catalog, &model.observed, &Config::default(), 0);
    let raised = details.conditions.unwrap();
    let errors = raised.iter().filter(|found| found.severity == Severity::Error);
    let kinds = errors.map(|found| *Kind::ALL.iter().find(|&&kind| found.is(kind)).unwrap());
    (kinds.collect(), details.spare_nodes.unwrap())
}

fn only_a_dead_node_raises_errors(nodes: u64, shards: u32) {
    let (mut model, healthy) = (Model::new(nodes, shards, 3), (Vec::new(), 1));
    assert_eq!(errors(&model), healthy);
    model.join(3);
    assert!(model.run(|model| assert_eq!(errors(model), healthy)).rounds > 0);

    model.kill(2);
    assert_eq!(errors(&model), (vec![Kind::NODE_DOWN, Kind::SHARDS_UNDER_REPLICATED], 0));
    model.run(|model| assert_eq!(errors(model).0.first(), Some(&Kind::NODE_DOWN)));
    let repaired = (vec![Kind::NODE_DOWN], 1);
    assert_eq!(errors(&model), repaired);

    model.drain(3);
    assert!(model.run(|model| assert_eq!(errors(model), repaired)).rounds > 0);
}

#[test]
fn fifty_nodes_have_only_the_errors_of_their_dead_one() {
    only_a_dead_node_raises_errors(50, 256);
}

#[test]
#[ignore = "slow: 500 nodes"]
fn five_hundred_nodes_have_only_the_errors_of_their_dead_one() {
    only_a_dead_node_raises_errors(500, 2_048);
}
