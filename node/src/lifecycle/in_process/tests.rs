//! A node that is called from its own process.

use std::time::Duration;

use borough_net::exchange::channel::{ChannelSettings, Connect, cluster_client};
use borough_net::exchange::{ForwardSettings, Forwarder, local};
use borough_proto::ShardId;
use borough_state::tests::{put, unit};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wire::data_request::Op;

use super::*;
use crate::base::config::EngineKind;
use crate::raft::tests::growth::{boxed, config, until};
use crate::raft::tests::runtime;

fn read(min_index: Option<u64>) -> wire::Read {
    let key = wire::DocumentKey { collection: 1, id: "a".to_owned(), sort: None };
    let freshness = min_index.map(|index| wire::Freshness { max_stale_ms: None, min_index: Some(index) });
    wire::Read { keys: vec![key], freshness, ..Default::default() }
}

fn request(op: Op, timeout_ms: u32) -> wire::DataRequest {
    wire::DataRequest { timeout_ms, op: Some(op), ..Default::default() }
}

#[test]
fn local_calls_have_a_routers_rights_and_need_nothing_of_its_runtime() {
    runtime().block_on(boxed(async {
        let (dir, tasks, stop) = (tempfile::tempdir().unwrap(), TaskTracker::new(), CancellationToken::new());
        let node: &'static InProcess = Box::leak(Box::new(InProcess::new(Progress::default())));
        assert!(node.obstacle().unwrap().starts_with("the node is starting"));
        let config = config(dir.path(), EngineKind::Sled, &[]);
        let running =
            tasks.spawn(crate::run(config, crate::Environment::default(), Some(node), stop.clone()));
        until("the node is open", async || node.is_open()).await;

        let mut settings = ForwardSettings::default();
        local::enable(&mut settings.pool.channel, node);
        let own = node.running().unwrap().node.membership.advertised.get().unwrap().addr.clone();
        let init = wire::InitRequest { shards: 1, replicas: 1, ..Default::default() };
        let refused = cluster_client(settings.pool.channel.lazy(&own).unwrap()).init(init.clone()).await;
        assert_eq!(refused.unwrap_err().code(), tonic::Code::PermissionDenied);
        cluster_client(ChannelSettings::default().lazy(&own).unwrap()).init(init).await.unwrap();

        let forwarder = Forwarder::start(vec![OWN_ADDRESS.to_owned()], settings, &tasks, &stop);
        let deadline = || tokio::time::Instant::now() + Duration::from_secs(60);
        until("the node has a replica", async || node.obstacle().is_none()).await;
        assert!(forwarder.watch().reached(1, deadline()).await);
        assert_eq!(forwarder.pool().own_node(), Some(NodeId(1)));
        forwarder.write(ShardId(0), vec![unit(vec![put("a", "{}")])], deadline()).await.unwrap();
        let mut answers = forwarder.read_many(&[(ShardId(0), None)], |_| read(None).keys, deadline()).await;
        answers.push(forwarder.read(ShardId(0), read(None), deadline()).await);
        assert!(answers.into_iter().all(|answer| answer.unwrap().body.items[0].document.is_some()));

        // This read waits for a timer, and the caller's runtime has none.
        let waiting = request(Op::Read(read(Some(u64::MAX))), 10);
        let elsewhere = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(node.read(waiting))
        };
        let reply = tokio::task::spawn_blocking(move || std::thread::spawn(elsewhere).join());
        let reply = reply.await.unwrap().unwrap().unwrap();
        assert!(matches!(reply.result, Some(wire::data_reply::Result::Fault(_))), "{reply:?}");

        let write = request(Op::Write(wire::Write::default()), 1000);
        assert_eq!(node.read(write).await.unwrap_err(), CallError::NotSent, "a write must not be given up");
        stop.cancel();
        running.await.unwrap().unwrap();
        assert_eq!(node.read(request(Op::Read(read(None)), 1000)).await.unwrap_err(), CallError::NotSent);
    }));
}

/// Otherwise an embedded router would stay ready after the other nodes have refused that key as revoked.
#[test]
fn an_embedded_router_knows_the_key_that_it_shows_to_other_nodes() {
    #[derive(Debug)]
    struct Keyed;
    impl Connect for Keyed {
        fn connect(&self, _: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
            Box::pin(std::future::pending())
        }

        fn own_key(&self) -> Option<borough_proto::cluster::token::Digest> {
            Some([7; 32])
        }
    }
    let node: &'static InProcess = Box::leak(Box::new(InProcess::new(Progress::default())));
    let mut channel = ChannelSettings { connector: Some(&Keyed), ..ChannelSettings::default() };
    local::enable(&mut channel, node);
    assert_eq!(channel.connector.unwrap().own_key(), Some([7; 32]));
}
