//! The promise against counts of replicas, every kind of condition, and what nodes report.

use std::time::Duration;

use borough_proto::health::conditions::Kind;
use borough_proto::health::diagnostics::{LostFiles, NodeDiagnostics};

use super::*;
use crate::base::config::Config;
use crate::control::conditions::document;

const PROMISE: &str = "the cluster keeps serving and loses no data if any";

/// A cluster of `nodes` whose only shard and meta group have voters on the first so many. The next has a learner.
fn map(nodes: u64, shard_voters: u64, meta_voters: u64) -> wire::ClusterMap {
    let group = |voters: u64| {
        let replica = |node| {
            let role = if node <= voters { ReplicaRole::Voter } else { ReplicaRole::Learner };
            wire::ReplicaInfo { id: node, node, role: role.into() }
        };
        wire::ShardInfo { replicas: (1..=nodes.min(voters + 1)).map(replica).collect(), ..Default::default() }
    };
    let member = |id| wire::NodeInfo { id, state: NodeState::Member.into(), ..Default::default() };
    wire::ClusterMap {
        replication_factor: 3,
        nodes: (1..=nodes).map(member).collect(),
        shards: vec![group(shard_voters)],
        meta: Some(group(meta_voters)),
        ..Default::default()
    }
}

/// Each of `up` has reported no problem, and node 1 leads the shard.
fn observed(up: impl Iterator<Item = u64>) -> Observed {
    let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
    for node in up {
        let replicas = vec![wire::ReplicaReport { replica: node, leader: node == 1, ..Default::default() }];
        observed.report(wire::NodeReport { node, replicas, ..Default::default() });
    }
    observed
}

#[test]
fn the_weakest_group_decides() {
    let said = |nodes: u64, shard_voters: u64, meta_voters: u64, silent: &[u64]| {
        let observed = observed((1..=nodes).filter(|node| !silent.contains(node)));
        assess(&map(nodes, shard_voters, meta_voters), &observed, &[]).sentence
    };
    for (said, start) in [
        (said(1, 1, 1, &[]), "the data survives a crash"),
        (said(2, 1, 2, &[]), "more copies are being made; until then, the data survives a crash"),
        (said(2, 2, 2, &[]), "no data is lost if one node fails, but requests can fail"),
        (said(3, 2, 3, &[]), "more copies are being made; until then, no data is lost"),
        (said(3, 3, 2, &[]), "more copies are being made; until then, no data is lost"),
        (said(3, 3, 3, &[]), "the cluster keeps serving and loses no data if any one node fails"),
        (said(3, 3, 3, &[2]), "with node 2 out of service, no data is lost"),
        (said(5, 3, 5, &[]), "the cluster keeps serving and loses no data if any one node fails"),
        (said(5, 5, 5, &[]), "the cluster keeps serving and loses no data if any 2 nodes fail"),
        (said(5, 3, 5, &[1, 2]), "with node 1 and node 2 out of service, some shards have no quorum"),
    ] {
        assert!(said.starts_with(start), "{said}");
    }
}

#[test]
fn a_shard_whose_live_followers_are_all_slow_is_an_error() {
    let raised = |up: u64, slow: &[u64]| {
        let (mut observed, mut diagnostics) = (observed(1..=up), NodeDiagnostics::default());
        diagnostics.shards_behind = vec![0];
        for &node in slow {
            let diagnostics = serde_json::to_string(&diagnostics).unwrap();
            observed.report(wire::NodeReport {
                node,
                diagnostics,
                voters_behind: vec![node],
                ..Default::default()
            });
        }
        let catalog = wire::Catalog { map: Some(map(3, 3, 3)), ..Default::default() };
        let found = document(&catalog, &observed, &Config::default(), 0).conditions.into_iter().flatten();
        found.filter(|found| found.is(Kind::SHARDS_BEHIND)).map(|found| found.subject).collect::<Vec<_>>()
    };
    assert_eq!(raised(3, &[3]), ["node 3"]);
    assert_eq!(raised(3, &[2, 3]), ["shard 0", "node 2", "node 3"]);
    assert_eq!(raised(2, &[2]), ["shard 0", "node 2"]);
    assert!(raised(1, &[]).is_empty());
}

#[test]
fn a_voter_counts_only_if_it_can_take_over() {
    let status = |replicas: Vec<wire::ReplicaReport>, voters_behind: Vec<u64>| {
        let mut observed = observed(1..=2);
        observed.report(wire::NodeReport { node: 3, replicas, voters_behind, ..Default::default() });
        let catalog = wire::Catalog { map: Some(map(3, 3, 3)), ..Default::default() };
        let state = borough_placement::status::document(&catalog, &observed).shards.remove(0).state;
        (state, document(&catalog, &observed, &Config::default(), 0).spare_nodes.unwrap())
    };
    let open = |behind| vec![wire::ReplicaReport { replica: 3, behind, ..Default::default() }];
    assert_eq!(status(open(false), vec![]), ("healthy".to_owned(), 1));
    assert_eq!(status(open(true), vec![3]), ("underReplicated".to_owned(), 0));
    // The node's report is from before the map that made the replica a voter.
    assert_eq!(status(open(true), vec![]), ("healthy".to_owned(), 0));
    assert_eq!(status(vec![], vec![]), ("healthy".to_owned(), 0));
}

#[test]
fn every_kind_of_condition_limits_the_promise_by_its_impact() {
    for kind in Kind::ALL {
        for found in [kind.warning("node 3", "", ""), kind.error("node 3", "", "")] {
            let expected = match found.impact() {
                Impact::None => [1, 2],
                Impact::Node(_) => [0, 1],
                Impact::Cluster(_) => [0, 0],
            };
            for (nodes, expected) in [3, 5].into_iter().zip(expected) {
                let Survival { spare_nodes, sentence } =
                    assess(&map(nodes, nodes, nodes), &observed(1..=nodes), std::slice::from_ref(&found));
                assert_eq!(spare_nodes, expected, "{found:?}: {sentence}");
                assert_eq!(sentence.contains(PROMISE), expected > 0, "{found:?}: {sentence}");
                assert_eq!(sentence.starts_with("while "), found.impact() != Impact::None, "{sentence}");
            }
        }
    }
}

#[test]
fn doubts_add_up_only_within_a_group() {
    let spare = |map: &wire::ClusterMap, up: u64, subjects: &[&str]| {
        let raised: Vec<_> = subjects.iter().map(|subject| Kind::DISK_FULL.error(*subject, "", "")).collect();
        assess(map, &observed(1..=up), &raised).spare_nodes
    };
    assert_eq!(spare(&map(5, 5, 5), 5, &["node 3", "node 3"]), 1);
    assert_eq!(spare(&map(5, 5, 5), 5, &["node 2", "node 3"]), 0);
    assert_eq!(spare(&map(5, 5, 5), 4, &["node 3"]), 0, "one is dead, and one is full");
    assert_eq!(spare(&map(5, 3, 3), 5, &["node 4", "node 5"]), 1, "neither votes");
    assert_eq!(spare(&map(5, 5, 5), 5, &["zone a"]), 0, "it may concern any node");
}

#[test]
fn the_status_promises_nothing_that_rests_on_a_troubled_node() {
    let status = |report: wire::NodeReport| {
        let mut observed = observed(1..=2);
        let replicas = vec![wire::ReplicaReport { replica: 3, ..Default::default() }];
        observed.report(wire::NodeReport { node: 3, replicas, ..report });
        let catalog = wire::Catalog { map: Some(map(3, 3, 3)), ..Default::default() };
        document(&catalog, &observed, &Config::default(), 0)
    };
    let fine = wire::NodeReport::default;
    let diagnosed = |change: fn(&mut NodeDiagnostics)| {
        let mut node = NodeDiagnostics::default();
        change(&mut node);
        wire::NodeReport { diagnostics: serde_json::to_string(&node).unwrap(), ..fine() }
    };
    let witness = wire::DamagedReplica { replica: 3, voting: true, ..Default::default() };
    assert_eq!(status(fine()).spare_nodes, Some(1));
    assert_eq!(status(wire::NodeReport { unreachable: vec![9], ..fine() }).spare_nodes, Some(1));
    let slow = status(diagnosed(|node| node.shards_behind = vec![0])).survives.unwrap();
    assert_eq!(slow, "while a node applies writes too slowly, the cluster cannot spare a node");
    for (report, reason) in [
        (wire::NodeReport { disk_full: true, ..fine() }, "has a full disk"),
        (wire::NodeReport { damaged: vec![witness], lost: vec![3], ..fine() }, "has a damaged replica"),
        (diagnosed(|node| node.ignored_clock_offset_seconds = Some(60)), "has a wrong clock"),
        (diagnosed(|node| node.slow_fsync_ms = Some(1200)), "has a slow disk"),
        (diagnosed(|node| node.lost_files = Some(LostFiles::default())), "lacks files"),
        (wire::NodeReport { certificate_invalid: true, ..fine() }, "has an expired or revoked certificate"),
        (wire::NodeReport { leaving: true, ..fine() }, "is stopping"),
        (wire::NodeReport { catching_up: true, ..fine() }, "is catching up"),
        (wire::NodeReport { unreachable: vec![2], ..fine() }, "cannot reach node 2"),
    ] {
        let status = status(report);
        let sentence = status.survives.unwrap();
        assert!(sentence.starts_with(&format!("while node 3 {reason}, no data is lost")), "{sentence}");
        assert_eq!(status.spare_nodes, Some(0), "{sentence}");
    }
}
