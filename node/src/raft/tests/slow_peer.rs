//! A peer that answers late, over the real streams.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borough_net::exchange::channel::ChannelSettings;
use borough_proto::NodeId;
use futures::{Stream, StreamExt};
use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use wire::raft_frame::Body;
use wire::raft_server::{Raft, RaftServer};

use super::*;
use crate::raft::Peers;
use crate::raft::snapshot::SnapshotSender;
use crate::raft::transport::network::NetworkFactory;
use crate::raft::transport::peers::AddressBook;
use crate::raft::types::{Member, TypeConfig, Vote};

const HEARTBEAT: Duration = Duration::from_millis(20);
const PEER: Member = Member { node: NodeId(2) };

/// A peer that accepts everything, and replies many heartbeats later.
struct Slow {
    came: Arc<AtomicUsize>,
    notice_may_wait: bool,
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Raft for Slow {
    type ExchangeStream = Replies<wire::RaftFrames>;
    type InstallSnapshotStream = Replies<wire::SnapshotAck>;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::RaftFrames>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (came, notice_may_wait) = (Arc::clone(&self.came), self.notice_may_wait);
        let replies = request.into_inner().then(move |message| {
            let came = Arc::clone(&came);
            async move {
                let frames = message?.frames;
                came.fetch_add(frames.len(), Ordering::Relaxed);
                tokio::time::sleep(HEARTBEAT * 10).await;
                let reply = |frame: wire::RaftFrame| {
                    let success = wire::AppendReply {
                        kind: wire::append_reply::Kind::Success.into(),
                        notice_may_wait,
                        ..Default::default()
                    };
                    wire::RaftFrame {
                        call: frame.call,
                        body: Some(Body::AppendReply(success)),
                        ..Default::default()
                    }
                };
                Ok(wire::RaftFrames { frames: frames.into_iter().map(reply).collect() })
            }
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
}

struct At(String);

impl AddressBook for At {
    fn address(&self, _: NodeId) -> Option<String> {
        Some(self.0.clone())
    }
}

/// Returns how many frames reach a follower from `send`.
fn frames_sent(notice_may_wait: bool, send: impl AsyncFnOnce(NetworkFactory)) -> usize {
    runtime().block_on(async {
        let came = Arc::new(AtomicUsize::new(0));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server =
            Server::builder().add_service(RaftServer::new(Slow { came: Arc::clone(&came), notice_may_wait }));
        let mut tasks_of_peer = tokio::task::JoinSet::new();
        tasks_of_peer.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));

        let dir = tempfile::tempdir().unwrap();
        let wal = open_wal(dir.path());
        let state = open_replica(1, &engine(None, dir.path()), &wal);
        state.expect_voters([1, 2].into_iter());
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let peers =
            Peers::new(Arc::new(At(address)), ChannelSettings::default(), tasks.clone(), stop.clone());
        let factory = NetworkFactory {
            peers,
            state,
            snapshots: SnapshotSender::new(1 << 20, true),
            acknowledged: Default::default(),
        };
        send(factory).await;
        stop.cancel();
        wal.close();
        came.load(Ordering::Relaxed)
    })
}

fn append(entries: Vec<Entry>) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote: Vote::new_committed(1, 1), prev_log_id: None, entries, leader_commit: None }
}

/// Resending would add load to a peer that is already busy.
#[test]
fn appends_are_sent_once_to_a_peer_that_answers_later_than_a_heartbeat() {
    let frames = frames_sent(false, async |mut factory: NetworkFactory| {
        let mut network = factory.new_client(2, &PEER).await;
        // Replication also sends empty appends, and pauses if one fails.
        for entries in [vec![normal(1, 0, &wire::Command::default())], Vec::new()] {
            let answer = network.append_entries(append(entries), RPCOption::new(HEARTBEAT)).await.unwrap();
            assert!(answer.is_ok(), "{answer:?}");
        }
    });
    assert_eq!(frames, 2);
}

/// Raft sends the next heartbeat only after this one has ended.
#[test]
fn a_heartbeat_ends_at_its_timeout() {
    frames_sent(false, async |mut factory: NetworkFactory| {
        let mut network = factory.new_heartbeat_client(2, &PEER).await;
        let heartbeat = stream::iter([append(Vec::new())]);
        let replies =
            network.stream_append(heartbeat, RPCOption::new(Duration::from_millis(1))).await.unwrap();
        let replies: Vec<_> = replies.collect().await;
        assert!(matches!(replies[..], [Err(_)]), "{replies:?}");
    });
}

#[test]
fn a_commit_notice_after_commands_joins_the_next_append_if_the_follower_allows_it() {
    let command = normal(1, 0, &wire::Command::default());
    let blank = Entry { log_id: log_id(1, 0), payload: EntryPayload::Blank };
    for (allowed, first, expected) in [(true, &command, 2), (false, &command, 3), (true, &blank, 3)] {
        let appends = [vec![first.clone()], Vec::new(), vec![command.clone()]].map(append);
        let frames = frames_sent(allowed, async |mut factory: NetworkFactory| {
            let mut network = factory.new_client(2, &PEER).await;
            let replies =
                network.stream_append(stream::iter(appends), RPCOption::new(HEARTBEAT)).await.unwrap();
            assert!(replies.all(|reply| std::future::ready(matches!(reply, Ok(Ok(_))))).await);
        });
        assert_eq!(frames, expected, "{allowed} {first:?}");
    }
}
