use borough_proto::rest::http_api::{MoveStatus, NodeStatus, ShardStatus};
use borough_proto::wire;
use prost::Message as _;

use super::*;

fn status(nodes: usize, voters: &[usize]) -> ClusterStatus {
    let node = |id| NodeStatus { id, state: "up".to_owned(), ..NodeStatus::default() };
    let shard = |voters: &usize| ShardStatus {
        leader: (*voters > 0).then_some(1),
        replicas: (1..=*voters as u64).collect(),
        ..ShardStatus::default()
    };
    ClusterStatus {
        replication_factor: 3,
        nodes: (1..=nodes as u64).map(node).collect(),
        shards: voters.iter().map(shard).collect(),
        ..ClusterStatus::default()
    }
}

#[test]
fn ready_is_as_many_voters_as_nodes_and_factor_allow() {
    assert_eq!(unready(&status(1, &[1, 1]), 1), None);
    assert_eq!(unready(&status(3, &[3, 3]), 3), None);
    assert_eq!(unready(&status(5, &[3, 3]), 5), None);
    assert!(unready(&status(3, &[3, 2]), 3).unwrap().contains("1 of 2 shards"));
    assert!(unready(&status(2, &[3]), 3).unwrap().contains("2 of 3 nodes"));
    assert!(unready(&status(3, &[]), 3).is_some());
    let mut leaderless = status(3, &[3]);
    leaderless.shards[0].leader = None;
    assert!(unready(&leaderless, 3).is_some());
}

#[test]
fn only_an_unfinished_new_voter_of_the_meta_group_delays_readiness() {
    let grows = |shard, from, step: &str| {
        let step = MoveStatus { shard, from, to: Some(3), step: step.to_owned(), ..MoveStatus::default() };
        grows_meta_group(&OperationStatus { moves: Some(vec![step]), ..OperationStatus::default() })
    };
    assert!(grows(None, None, "planned") && grows(None, None, "copying"));
    assert!(
        !grows(None, None, "done") && !grows(None, Some(1), "copying") && !grows(Some(0), None, "copying")
    );
}

#[tokio::test]
async fn a_later_start_keeps_the_engine_and_all_nodes_and_replaces_taken_ports() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options::new("borough", dir.path());
    let first = Options { engine: Some("fjall".to_owned()), nodes: 4, ..options() };
    let first = LocalCluster::prepare(first, None).unwrap();
    assert!(first.moved_ports.is_empty());
    let second = LocalCluster::prepare(options(), None).unwrap();
    assert_eq!(second.nodes.len(), 4);
    assert_eq!(second.nodes[&4].args, ["--engine=fjall"]);
    assert_eq!(second.moved_ports.len(), 9, "the first cluster still holds its ports");
    assert!(second.nodes[&1].seeds.contains(&second.nodes[&2].addr));
    assert_eq!(Layout::load(dir.path()).unwrap(), second.layout);
}

#[tokio::test]
async fn a_separate_router_stands_in_for_the_embedded_ones_of_removed_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let zones = Zones::new(2, Duration::ZERO).unwrap();
    let mut cluster = LocalCluster::prepare(Options::new("borough", dir.path()), Some(zones)).unwrap();
    assert!(cluster.new_stand_ins().is_empty());
    cluster.embedded_router = true;
    cluster.apply_layout().unwrap();
    assert!(cluster.new_stand_ins().is_empty());

    // All of zone a.
    for number in [1, 3] {
        cluster.nodes.remove(&number);
        cluster.layout.nodes[number - 1].removed = true;
    }
    let started: Vec<_> = cluster.new_stand_ins().into_iter().map(|router| router.url()).collect();
    assert_eq!(started, [cluster.router_url()]);
    assert!(cluster.router.seeds.contains(&cluster.nodes[&2].addr));
    assert!(cluster.new_stand_ins().is_empty(), "it starts once");
    let names: Vec<_> = cluster.servers().map(|server| server.name().to_owned()).collect();
    assert_eq!(names, ["node-2", "router"]);

    cluster.layout.add_node();
    cluster.layout.add_node();
    cluster.apply_layout().unwrap();
    assert_ne!(cluster.nodes[&5].url(), cluster.router_url(), "a new node of zone a leaves it the address");
}

#[test]
fn a_node_added_by_hand_beside_the_others_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    for number in 1..=4 {
        let node = layout::node_dir(dir.path(), number);
        std::fs::create_dir(&node).unwrap();
        std::fs::write(node.join("identity.json"), format!(r#"{{"clusterId":"c","node":{number}}}"#))
            .unwrap();
    }
    let mut layout = Layout::default();
    layout.complete(&Options::new("borough", dir.path()));
    assert_eq!(layout.nodes.len(), 4);
}

#[test]
fn a_node_that_the_cluster_has_removed_is_passed_over_even_without_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let node = |number| layout::node_dir(dir.path(), number);
    let identify = |number: usize, id: u64| {
        std::fs::create_dir_all(node(number)).unwrap();
        std::fs::write(node(number).join("identity.json"), format!(r#"{{"clusterId":"c","node":{id}}}"#))
            .unwrap();
    };
    let members = |nodes| {
        let mut layout = Layout::load(dir.path()).unwrap();
        layout.complete(&Options { nodes, ..Options::new("borough", dir.path()) });
        layout.save(dir.path()).unwrap();
        layout.members().map(|(number, _)| number).collect::<Vec<_>>()
    };
    (1..=4).for_each(|number| identify(number, number as u64));
    assert_eq!(members(3), [1, 2, 3, 4]);
    let removed = wire::NodeInfo { id: 2, state: wire::NodeState::Removed.into(), ..Default::default() };
    let map = wire::ClusterMap { nodes: vec![removed], ..Default::default() }.encode_to_vec();
    (1..=4).for_each(|number| std::fs::write(node(number).join("map.bin"), &map).unwrap());
    assert_eq!(members(3), [1, 3, 4]);
    std::fs::remove_dir_all(node(2)).unwrap();
    assert_eq!(members(3), [1, 3, 4]);
    assert_eq!(members(4), [1, 3, 4, 5], "another one is made where more are asked for");
    identify(2, 6);
    assert_eq!(members(3), [1, 2, 3, 4, 5], "somebody has put another node there");
}

/// Why a cluster in `dir` fails to start, if its servers are the shell `script`.
async fn failure_of(dir: &Path, script: &str) -> String {
    let binary = dir.join("borough");
    std::fs::write(&binary, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&binary, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    format!("{:#}", LocalCluster::start(Options::new(&binary, dir.join("data"))).await.unwrap_err())
}

#[tokio::test]
async fn a_node_that_ends_at_once_is_reported_with_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let text = failure_of(dir.path(), "echo \"cannot $1\" >&2; exit 74").await;
    assert!(text.contains("74") && text.contains("cannot node"), "{text}");
}

#[tokio::test]
async fn a_node_that_runs_out_of_files_is_reported_while_another_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let first = layout::node_dir(&dir.path().join("data"), 1);
    std::fs::create_dir_all(&first).unwrap();
    std::fs::write(first.join("identity.json"), r#"{"clusterId":"c","node":1}"#).unwrap();
    let script = r#"
        mkdir -p "$3"
        echo "{\"pid\":$$,\"addr\":\"\",\"admin\":\"\"}" > "$3/runtime.json"
        until [ -e "$3/../node-2" ]; do sleep 0.01; done
        case $3 in */node-1) echo 'Too many open files' >&2; esac
        exec sleep 600"#;
    let text = failure_of(dir.path(), script).await;
    assert!(text.contains("node-1 ran out of file descriptors"), "{text}");
}
