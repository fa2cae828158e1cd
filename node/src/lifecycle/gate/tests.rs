//! A running node whose cluster has data format 6, and a second member that has not registered since.

use borough_net::exchange::channel::{ChannelSettings, cluster_client};
use borough_node_storage::identity::{DataDir, Identity};
use borough_proto::wire::data_client::DataClient;
use borough_proto::wire::revivals_client::RevivalsClient;
use borough_proto::{GroupId, ReplicaId};
use tonic::Code;
use tonic::transport::Channel;

use super::*;
use crate::base::config::EngineKind;
use crate::base::environment::Environment;
use crate::base::opening::Progress;
use crate::lifecycle::tests::build;
use crate::lifecycle::{server, shutdown, supervise};
use crate::raft::proposal;
use crate::raft::tests::growth::{boxed, config, until};
use crate::raft::tests::runtime;
use crate::rpc::admin::obstacle;

const RELEASE_6: &str = "0.6.0+f6.run";

fn second_node(addr: &str, version: &str) -> wire::JoinRequest {
    let (incarnation, addr, version) = ("second".to_owned(), addr.to_owned(), version.to_owned());
    wire::JoinRequest { incarnation, addr, version, ..Default::default() }
}

/// Puts `change` into the log without the meta leader's checks, as an older release has done.
async fn record(node: &Node, change: Change) {
    let (meta, command) = (node.meta().unwrap(), wire::CatalogCommand { change: Some(change) });
    until("the change is recorded", async || meta.propose(proposal(&command)).await.is_ok()).await;
}

/// Runs `test` once the node waits for the second one. It gets the address of that one, where nothing answers.
fn behind_the_gate(test: impl AsyncFnOnce(&Arc<Node>, Channel, &str)) {
    runtime().block_on(boxed(async {
        let (dir, silent) =
            (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let second = silent.local_addr().unwrap().to_string();
        let (config, opened) =
            (config(dir.path(), EngineKind::Sled, &[]), DataDir::open(dir.path()).unwrap());
        let node = Box::pin(build(config, opened, Environment::default())).await.unwrap();
        let serving = Box::pin(server::listen(&node, None, &Progress::default())).await.unwrap();
        let advertised = node.membership.advertised.get().unwrap();
        node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(1) }).unwrap();
        node.open(GroupId::META, ReplicaId(1), Some(NodeId(1)), 0).await.unwrap();
        let init = wire::InitCatalog {
            cluster_id: "c".to_owned(),
            node: Some(node.join_request(advertised)),
            meta_replica: 1,
            format: format::V6,
            ..Default::default()
        };
        record(&node, Change::Init(init)).await;
        record(&node, Change::Join(second_node(&second, RELEASE_6))).await;
        let testing = async {
            until("it waits", async || obstacle(&node).is_some_and(|why| why.contains("waits for node 2")))
                .await;
            test(&node, ChannelSettings::default().lazy(&advertised.addr).unwrap(), &second).await;
        };
        tokio::select! {
            ended = serving => panic!("{ended:?}"),
            error = Box::pin(supervise::run(&node)) => panic!("{error}"),
            () = Box::pin(testing) => {}
        }
        shutdown::stop(&node).await;
    }));
}

async fn open_data_stream(channel: &Channel) -> Result<(), Code> {
    let opened =
        DataClient::new(channel.clone()).exchange(futures::stream::empty::<wire::DataRequests>()).await;
    opened.map(drop).map_err(|status| status.code())
}

async fn serves_at_format_7(node: &Node, channel: &Channel) {
    until("it is ready", async || obstacle(node).is_none()).await;
    assert_eq!((node.map.get().wire().format, open_data_stream(channel).await), (format::V7, Ok(())));
}

#[test]
fn data_is_served_once_every_member_has_registered_with_a_recent_release() {
    behind_the_gate(async |node, channel, second| {
        let mut cluster = cluster_client(channel.clone());
        assert_eq!(open_data_stream(&channel).await, Err(Code::Unavailable));
        let refused = cluster.put_collection(wire::PutCollectionRequest::default()).await.unwrap_err();
        assert!(refused.message().contains("serves no data"), "{refused}");
        until("it has a status", async || cluster.status(wire::StatusRequest::default()).await.is_ok()).await;
        let mut fetched = cluster.watch(wire::WatchRequest::default()).await.unwrap().into_inner();
        assert!(
            fetched.message().await.unwrap().unwrap().full.is_some(),
            "the commands of release 0.7 get a map"
        );

        let old =
            wire::JoinRequest { runs: node.membership.lineage.to_string(), ..second_node(second, RELEASE_6) };
        let refused = cluster.join(old).await.unwrap_err();
        assert!(refused.message().contains("older than release 0.7"), "{refused}");

        record(node, Change::Join(second_node(second, "0.7.0+f7.run"))).await;
        serves_at_format_7(node, &channel).await;
    });
}

#[test]
fn a_revival_opens_the_gate_without_a_lost_member() {
    behind_the_gate(async |node, channel, _| {
        let mut revivals = RevivalsClient::new(channel.clone());
        until("the revival has ended", async || {
            let reply = revivals.revive(wire::ReviveRequest { nodes: vec![2], ..Default::default() }).await;
            reply.is_ok_and(|reply| reply.get_ref().json.contains(r#""state":"done""#))
        })
        .await;
        assert!(node.map.get().is_lost(NodeId(2)));
        serves_at_format_7(node, &channel).await;
    });
}

#[test]
fn a_node_does_not_start_beside_an_older_one_below_format_7() {
    let dir = tempfile::tempdir().unwrap();
    let lineage =
        crate::cluster::fencing::runs::next(&DataDir::open(dir.path()).unwrap(), None, false).unwrap();
    let starts = |format: u32, supported: u32, run: &str, leaving: bool| {
        let version = format!("0.{supported}.0+f{supported}.{run}");
        let nodes = vec![wire::NodeInfo { id: 2, version, ..Default::default() }];
        let map =
            wire::ClusterMap { cluster_id: "c".to_owned(), epoch: 1, format, nodes, ..Default::default() };
        let probe =
            Some(wire::ProbeReply { node: 2, runs: lineage.to_string(), leaving, ..Default::default() });
        let answer = wire::InitReply { cluster_id: "c".to_owned(), probe, ..Default::default() };
        check_peers(&map.try_into().unwrap(), &[("second".to_owned(), answer)].into()).is_ok()
    };
    let running = &lineage.current().to_string();
    assert_eq!([6, 7, CURRENT].map(|supported| starts(6, supported, running, false)), [false, false, true]);
    assert!(starts(7, 7, running, false), "that is a rolling upgrade");
    assert!(starts(6, 6, running, true), "it is stopping");
    assert!(starts(6, 6, "earlier", false), "it has been started again, perhaps with this release");
}
