//! Sends a snapshot while writes overwrite more than the sender's overlay can hold, and the connection
//! breaks.

use std::collections::BTreeMap;
use std::pin::Pin;

use borough_net::exchange::channel::ChannelSettings;
use borough_node_storage::store::Batch;
use borough_proto::NodeId;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use wire::raft_server::{Raft, RaftServer};

use super::growth::until;
use super::*;
use crate::raft::Peers;
use crate::raft::snapshot::SnapshotSender;
use crate::raft::snapshot::compression::Payload;
use crate::raft::transport::peers::AddressBook;
use crate::raft::types::Vote;

const DOCUMENTS: u32 = 4_000;
const DOCUMENT_BYTES: usize = 4_000;
/// A fifth of what the writes replace.
pub(super) const SMALL_OVERLAY_BYTES: u64 = 3 << 20;
/// How many documents are overwritten for each chunk that arrives.
const WRITTEN: u32 = 60;
/// This chunk and all later ones are lost with the first connection.
pub(super) const LOST: u64 = 20;

fn document(n: u32) -> Bytes {
    format!("d/{n:05}").into()
}

fn write(state: &ReplicaState, documents: impl Iterator<Item = u32>, byte: u8) {
    let value = Bytes::from(vec![byte; DOCUMENT_BYTES]);
    let changes = documents.map(|n| (document(n), Some(value.clone()))).collect();
    state.space().space.apply(Batch { changes }).unwrap();
}

/// What has arrived.
#[derive(Default)]
struct Staged {
    next: u64,
    pairs: BTreeMap<Bytes, Bytes>,
    chunks: Vec<wire::SnapshotChunk>,
    broken: bool,
}

/// Stages chunks while it overwrites the sender's replica from the end, which the scan reaches last.
struct Receiver {
    from: Arc<ReplicaState>,
    staged: Arc<Mutex<Staged>>,
}

impl Receiver {
    fn take(
        from: &ReplicaState,
        staged: &mut Staged,
        chunk: wire::SnapshotChunk,
    ) -> Result<wire::SnapshotAck, Status> {
        if chunk.sequence == LOST && !staged.broken {
            staged.broken = true;
            return Err(Status::unavailable("the connection breaks"));
        }
        assert_eq!((chunk.sequence, chunk.crc32), (staged.next, crc32fast::hash(&chunk.data)));
        staged.next += 1;
        staged.chunks.push(chunk.clone());
        let plain = Payload { data: chunk.data, plain_bytes: chunk.plain_bytes }.into_plain().unwrap();
        let pairs = decode_pairs(plain).unwrap().changes;
        staged.pairs.extend(pairs.into_iter().map(|(key, value)| (key, value.unwrap())));
        let written = u32::try_from(staged.next).unwrap() * WRITTEN;
        write(from, (DOCUMENTS.saturating_sub(written)..DOCUMENTS).take(WRITTEN as usize), 2);
        Ok(wire::SnapshotAck { next: staged.next, installed: chunk.end, ..Default::default() })
    }
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Raft for Receiver {
    type ExchangeStream = Replies<wire::RaftFrames>;
    type InstallSnapshotStream = Replies<wire::SnapshotAck>;

    async fn exchange(
        &self,
        _: Request<Streaming<wire::RaftFrames>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let (from, staged) = (Arc::clone(&self.from), Arc::clone(&self.staged));
        let acks = request.into_inner().map(move |chunk| {
            let (chunk, mut staged) = (chunk?, staged.lock());
            match chunk.header {
                Some(_) => Ok(wire::SnapshotAck { next: staged.next, ..Default::default() }),
                None => Self::take(&from, &mut staged, chunk),
            }
        });
        Ok(Response::new(Box::pin(acks)))
    }
}

struct At(String);

impl AddressBook for At {
    fn address(&self, _: NodeId) -> Option<String> {
        Some(self.0.clone())
    }
}

#[test]
fn a_snapshot_is_sent_while_writes_exceed_the_overlay() {
    let sent = send(None, SMALL_OVERLAY_BYTES);
    assert!(!sent.spilled, "overwritten values are sent early");
}

#[test]
fn a_snapshot_is_sent_although_not_even_the_written_keys_fit_in_the_overlay() {
    for kind in [None, Some(EngineKind::Sled), Some(EngineKind::Fjall)] {
        assert!(send(kind, 10_000).spilled, "{kind:?}");
    }
}

pub(super) struct Sent {
    pub chunks: Vec<wire::SnapshotChunk>,
    /// What the replica held when the scan began.
    pub expected: BTreeMap<Bytes, Bytes>,
    /// Whether the scan has used the disk.
    pub spilled: bool,
}

/// Also checks what arrives.
pub(super) fn send(kind: Option<EngineKind>, overlay_bytes: u64) -> Sent {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let (engine, wal) = (engine(kind, &dir.path().join("engine")), open_wal(&dir.path().join("log")));
        let state = open_replica_with_overlay(1, &engine, &wal, overlay_bytes).unwrap();
        write(&state, 0..DOCUMENTS, 1);
        let expected: BTreeMap<_, _> = bytes_of(&state).into_iter().collect();
        let staged = Arc::<Mutex<Staged>>::default();
        let receiver = Receiver { from: Arc::clone(&state), staged: Arc::clone(&staged) };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut tasks_of_peer = tokio::task::JoinSet::new();
        let server = Server::builder().add_service(RaftServer::new(receiver));
        tasks_of_peer.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let peers = Peers::new(Arc::new(At(address)), ChannelSettings::default(), tasks, stop);
        let sender = SnapshotSender::new(1 << 30, false);
        sender.send(&peers, &state, ReplicaId(2), NodeId(2), Vote::new_committed(1, 1)).await.unwrap();

        let staged = std::mem::take(&mut *staged.lock());
        assert!(
            staged.broken && staged.pairs == expected,
            "{} of {} pairs",
            staged.pairs.len(),
            expected.len()
        );
        let is_removed = async || engine.spaces().is_ok_and(|spaces| spaces.len() == 1);
        until("the spill is removed", is_removed).await;
        wal.close();
        Sent { chunks: staged.chunks, expected, spilled: state.has_abandoned(1) }
    })
}
