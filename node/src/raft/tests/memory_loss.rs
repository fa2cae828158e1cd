//! A replica is never opened without its earlier state, despite lost logs, outdated maps or gaps in a peer's
//! entries.

use std::path::Path;

use borough_node_storage::identity::{DataDir, Identity};
use borough_node_storage::wal::VoteRecord;
use borough_proto::{ClusterMap, NodeId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wire::raft_frame::Body;

use super::growth::{Running, boxed, config, generations, until};
use super::*;
use crate::base::config::Config;
use crate::base::registry::Standing;
use crate::node::Node;
use crate::raft::log_storage::durable;
use crate::raft::types::encode_payload;
use crate::{Environment, lifecycle};

const REPLICA: ReplicaId = ReplicaId(5);

/// A map of `epoch` with one shard whose replica, if any, is on node 1.
fn map(epoch: u64, replica: Option<ReplicaId>) -> ClusterMap {
    let replicas = replica.map(|replica| wire::ReplicaInfo {
        id: replica.get(),
        node: 1,
        role: wire::ReplicaRole::Voter.into(),
    });
    let shard = wire::ShardInfo {
        id: 0,
        first: 0,
        last: u64::MAX,
        epoch: 1,
        replicas: replicas.into_iter().collect(),
    };
    let map = wire::ClusterMap {
        cluster_id: "c".to_owned(),
        epoch,
        replication_factor: 1,
        shards: vec![shard],
        ..Default::default()
    };
    ClusterMap::try_from(map).unwrap()
}

async fn node(dir: &Path) -> Arc<Node> {
    let config = config(dir, EngineKind::Sled, &[]);
    let node =
        lifecycle::tests::build(config, DataDir::open(dir).unwrap(), Environment::default()).await.unwrap();
    node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(1) }).unwrap();
    node
}

async fn end(node: &Node) {
    node.stop.cancel();
    node.groups.shutdown().await;
    node.tasks.close();
    node.tasks.wait().await;
    node.disk.wal.close();
}

#[test]
fn a_node_whose_log_is_gone_is_refused() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let tasks = TaskTracker::new();
        let running = Running::start(&tasks, config(dir.path(), EngineKind::Sled, &[]));
        let channel = borough_net::exchange::channel::ChannelSettings::default();
        let channel = channel.lazy(&running.address().await).unwrap();
        let mut cluster = borough_net::exchange::channel::cluster_client(channel);
        cluster.init(wire::InitRequest { shards: 1, replicas: 1, ..Default::default() }).await.unwrap();
        until("the replicas are kept", async || dir.path().join("replicas.json").exists()).await;
        drop(cluster);
        running.stop().await;
        // An unmounted volume leaves an empty directory.
        std::fs::remove_dir_all(dir.path().join("log")).unwrap();
        std::fs::create_dir(dir.path().join("log")).unwrap();
        // The loss is detected even without the map.
        std::fs::remove_file(dir.path().join("map.bin")).unwrap();
        let config = config(dir.path(), EngineKind::Sled, &[]);
        let ended = lifecycle::run(config, Environment::default(), None, CancellationToken::new()).await;
        let error = ended.unwrap_err();
        assert!(matches!(error, lifecycle::RunError::DataDir(_)), "{error}");
        assert!(error.to_string().contains("log lacks replicas"), "{error}");
    }));
}

/// Only the end of its log is left, and that must not be deleted too.
#[test]
fn a_node_whose_engine_is_gone_is_refused_if_its_log_was_purged() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let config = config(dir.path(), EngineKind::Sled, &[]);
            lifecycle::tests::build(config, DataDir::open(dir.path()).unwrap(), Environment::default())
        };
        for purged in [None, Some((1, 5))] {
            let first = start().await.unwrap();
            let log = first.disk.wal.group(REPLICA).unwrap();
            let (sender, done) = tokio::sync::oneshot::channel();
            log.set_generation(0, Vec::new(), purged, Box::new(move |result| sender.send(result).unwrap()));
            done.await.unwrap().unwrap();
            end(&first).await;
            drop(first);
            std::fs::remove_dir_all(dir.path().join("engine")).unwrap();
        }
        let error = start().await.err().unwrap().to_string();
        assert!(error.contains("engine is missing"), "{error}");
        assert!(dir.path().join("log").read_dir().unwrap().next().is_some(), "the log stays");
    }));
}

#[test]
fn only_a_newer_map_removes_a_replica_and_it_stays_removed() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let node = node(dir.path()).await;
        node.reconcile(&map(5, Some(REPLICA))).await.unwrap();
        let held = || node.groups.replica(REPLICA).is_some();
        assert!(held());
        // A lagging catalog publishes such maps after a restart.
        node.reconcile(&map(4, None)).await.unwrap();
        node.reconcile(&map(5, None)).await.unwrap();
        assert!(held(), "an older map says nothing about the replica");
        assert_eq!(node.disk.registry.standing(REPLICA), Standing::Held { epoch: 5 });
        node.reconcile(&map(6, None)).await.unwrap();
        assert!(!held());
        node.reconcile(&map(5, Some(REPLICA))).await.unwrap();
        assert!(!held(), "a replica that was removed comes back empty");
        end(&node).await;
    }));
}

#[test]
fn a_removal_that_was_interrupted_is_finished_by_the_next_start() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let first = node(dir.path()).await;
        first.reconcile(&map(5, Some(REPLICA))).await.unwrap();
        first.disk.registry.removed(&first.disk.dir, REPLICA).unwrap();
        end(&first).await;
        drop(first);
        let again = node(dir.path()).await;
        lifecycle::open_stored(&again, &crate::Progress::default()).await.unwrap();
        assert!(again.groups.replica(REPLICA).is_none());
        assert_eq!(again.disk.wal.groups(), []);
        assert_eq!(generations(dir.path()), [""; 0], "its space is gone");
        end(&again).await;
    }));
}

#[test]
fn a_follower_that_opens_assumes_a_promise_only_once_its_directory_has_had_leases() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let current = map(5, Some(REPLICA));
        for (lease_reads, expected) in [(false, false), (false, false), (true, true), (false, true)] {
            let mut config = config(dir.path(), EngineKind::Sled, &[]);
            config.raft.lease_reads = lease_reads;
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
            let environment = Environment { engine: Some(engine), ..Environment::default() };
            let building = lifecycle::tests::build(config, DataDir::open(dir.path()).unwrap(), environment);
            let node = Box::pin(building).await.unwrap();
            node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(1) }).unwrap();
            node.groups.prepare(GROUP, REPLICA).await.unwrap();
            let (done, saved) = durable();
            let vote = VoteRecord { term: 7, voted_for: 2, committed: true };
            node.disk.wal.group(REPLICA).unwrap().save_vote(vote, done);
            saved.await.unwrap();
            node.open(GROUP, REPLICA, None, 1).await.unwrap();
            let assumed = node.groups.replica(REPLICA).unwrap().state.promise.was_made();
            assert_eq!(assumed, expected, "with lease-reads = {lease_reads}");
            node.reconcile(&current).await.unwrap();
            end(&node).await;
        }
    }));
}

#[test]
fn entries_that_do_not_follow_each_other_are_refused() {
    runtime().block_on(boxed(async {
        let dir = tempfile::tempdir().unwrap();
        let node = node(dir.path()).await;
        // It is not its group's first replica, so it waits for a leader.
        node.open(GROUP, REPLICA, None, 1).await.unwrap();
        let group = node.groups.replica(REPLICA).unwrap();
        let payload = encode_payload(&EntryPayload::Blank);
        let log_entry = |index| wire::LogEntry { term: 1, index, payload: payload.clone() };
        let position = |index| wire::LogId { term: 1, index };
        for (previous, indexes) in [
            (None, vec![3]),
            (None, vec![0, 2]),
            (Some(7), vec![9]),
            (Some(7), vec![8, 8]),
            (Some(7), vec![7]),
            (Some(u64::MAX), vec![0]),
            (Some(u64::MAX - 1), vec![u64::MAX, 0]),
        ] {
            let append = wire::AppendRequest {
                vote: Some(wire::Vote { term: 1, voted_for: 9, committed: true }),
                previous: previous.map(position),
                entries: indexes.iter().copied().map(log_entry).collect(),
                commit: None,
            };
            let frame = wire::RaftFrame { body: Some(Body::Append(append)), ..Default::default() };
            let answer = group.handle(frame).await;
            assert!(
                matches!(&answer, Body::Refused(reason) if reason.contains("not consecutive")),
                "{previous:?} {indexes:?}: {answer:?}"
            );
        }
        end(&node).await;
    }));
}

#[test]
fn only_one_of_two_concurrent_inits_succeeds() {
    runtime().block_on(boxed(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        // These listeners reserve ports, which are then free on another loopback address.
        let held = [0; 2].map(|port| std::net::TcpListener::bind(("127.0.0.1", port)).unwrap());
        let listen = held
            .each_ref()
            .map(|held| std::net::SocketAddr::from(([127, 0, 0, 3], held.local_addr().unwrap().port())));
        let seeds = listen.map(|addr| addr.to_string());
        let tasks = TaskTracker::new();
        let start = |dir: &tempfile::TempDir, listen| {
            Running::start(&tasks, Config { listen, ..config(dir.path(), EngineKind::Sled, &seeds) })
        };
        let nodes = [start(&dirs[0], listen[0]), start(&dirs[1], listen[1])];
        let client = async |node: &Running| {
            let channel = borough_net::exchange::channel::ChannelSettings::default();
            borough_net::exchange::channel::cluster_client(channel.lazy(&node.address().await).unwrap())
        };
        let (mut first, mut second) = (client(&nodes[0]).await, client(&nodes[1]).await);
        let request = || wire::InitRequest { shards: 1, replicas: 1, ..Default::default() };
        let (one, two) = tokio::join!(first.init(request()), second.init(request()));
        let created = [&one, &two].into_iter().filter(|done| done.is_ok()).count();
        assert_eq!(created, 1, "{one:?} {two:?}");
        let refused = one.err().or(two.err()).unwrap();
        assert_eq!(refused.code(), tonic::Code::AlreadyExists, "{refused}");
        until("both belong to one cluster", async || {
            let identity = |dir: &tempfile::TempDir| {
                let text = std::fs::read(dir.path().join("identity.json")).unwrap_or_default();
                serde_json::from_slice::<serde_json::Value>(&text).unwrap_or_default()
            };
            let [one, two] = dirs.each_ref().map(identity);
            !one["clusterId"].is_null() && one["clusterId"] == two["clusterId"] && one["node"] != two["node"]
        })
        .await;
        drop((first, second));
        let [one, two] = nodes;
        two.stop().await;
        one.stop().await;
    }));
}
