//! How a node gets the cluster map after it has lost contact with the meta group.

use borough_node_storage::identity::{DataDir, Identity};
use borough_proto::wire::cluster_server::ClusterServer;
use borough_proto::{ClusterMap, NodeId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::growth::{boxed, config, until};
use super::*;
use crate::background::map_sync;
use crate::base::environment::Environment;
use crate::lifecycle;
use crate::node::Node;
use crate::rpc::cluster::ClusterService;

/// A node that serves its map to others.
struct MapSource {
    node: Arc<Node>,
    address: String,
    _dir: tempfile::TempDir,
}

async fn map_source(id: u64, join: &[String], tasks: &TaskTracker, stop: &CancellationToken) -> MapSource {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), EngineKind::Sled, join);
    let node = lifecycle::tests::build(config, DataDir::open(dir.path()).unwrap(), Environment::default())
        .await
        .unwrap();
    node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(id) }).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let server = tonic::transport::Server::builder()
        .add_service(ClusterServer::new(ClusterService(Arc::clone(&node))))
        .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    tasks.spawn(async move { server.await.unwrap() });
    MapSource { node, address, _dir: dir }
}

/// A map of `epoch` in which the catalog's group is on node 2 alone.
fn map(epoch: u64, addresses: [&str; 3]) -> Arc<ClusterMap> {
    let nodes = (1..).zip(addresses).map(|(id, addr)| wire::NodeInfo {
        id,
        addr: addr.to_owned(),
        ..Default::default()
    });
    let replica = wire::ReplicaInfo { id: 1, node: 2, role: wire::ReplicaRole::Voter.into() };
    let meta = wire::ShardInfo { epoch: 1, replicas: vec![replica], ..Default::default() };
    let map = wire::ClusterMap {
        cluster_id: "c".to_owned(),
        epoch,
        replication_factor: 1,
        nodes: nodes.collect(),
        meta: Some(meta),
        ..Default::default()
    };
    Arc::new(ClusterMap::try_from(map).unwrap())
}

#[test]
fn a_node_whose_map_source_is_stale_asks_others() {
    runtime().block_on(boxed(async {
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let current = map_source(3, &[], &tasks, &stop).await;
        // The map places the meta group on this node, but the node was removed from it and follows no leader.
        let behind = map_source(2, &[], &tasks, &stop).await;
        let node = map_source(1, std::slice::from_ref(&current.address), &tasks, &stop).await;
        let addresses = [node.address.as_str(), &behind.address, &current.address];
        for told in [&node, &behind] {
            assert!(told.node.map.offer(map(1, addresses)));
        }
        assert!(current.node.map.offer(map(2, addresses)));
        tasks.spawn(map_sync::watch(Arc::clone(&node.node)));
        until("the newer map comes", async || node.node.map.get().epoch() == 2).await;

        // A node that is known to have a newer map is asked at once, wherever the map places the group.
        assert!(current.node.map.offer(map(3, addresses)));
        until("changes are followed", async || node.node.map.get().epoch() >= 3).await;
        node.node.membership.newer_map.send_replace(Some(NodeId(3)));
        assert!(current.node.map.offer(map(4, addresses)));
        until("changes are followed", async || node.node.map.get().epoch() == 4).await;

        // As on a link that is slower than the reports, the node is named again before it can respond.
        let reminded = map_source(1, &[], &tasks, &stop).await;
        assert!(reminded.node.map.offer(map(1, addresses)));
        let reporter = Arc::clone(&reminded.node);
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            while reporter.map.get().epoch() < 4 {
                reporter.membership.newer_map.send_replace(Some(NodeId(3)));
                tokio::task::yield_now().await;
            }
        }));
        tasks.spawn(map_sync::watch(Arc::clone(&reminded.node)));
        until("the named node is heard out", async || reminded.node.map.get().epoch() == 4).await;

        stop.cancel();
        for told in [&node, &behind, &current, &reminded] {
            told.node.stop.cancel();
        }
        tasks.close();
        tasks.wait().await;
        for told in [&node, &behind, &current, &reminded] {
            told.node.tasks.close();
            told.node.tasks.wait().await;
            told.node.disk.wal.close();
        }
    }));
}
