//! Raft messages from other nodes, and snapshots.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_net::exchange::turn::{Batching, others_first};
use borough_proto::{ReplicaId, wire};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::raft_frame::Body;

use crate::base::fault::reorder;
use crate::node::Node;

const REPLIES_QUEUED_MAX: usize = 4096;
const REPLIES_PACKED_MAX: usize = 512;
const ACKS_QUEUED_MAX: usize = 16;

/// Serves `borough.v1.Raft`.
pub struct RaftService(pub Arc<Node>);

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl wire::raft_server::Raft for RaftService {
    type ExchangeStream = Replies<wire::RaftFrames>;
    type InstallSnapshotStream = Replies<wire::SnapshotAck>;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::RaftFrames>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (sender, receiver) = mpsc::channel(REPLIES_QUEUED_MAX);
        let node = Arc::clone(&self.0);
        let tasks = node.tasks.clone();
        let (metadata, _, frames) = request.into_parts();
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = super::fence::sender_superseded(&node, &metadata) => {}
                () = receive(Arc::clone(&node), frames, sender) => {}
            }
        });
        Ok(Response::new(Box::pin(packed(receiver))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.and_then(|chunk| chunk.header);
        let header = first.ok_or_else(|| Status::invalid_argument("the first message has no header"))?;
        let (sender, receiver) = mpsc::channel(ACKS_QUEUED_MAX);
        let node = Arc::clone(&self.0);
        let tasks = node.tasks.clone();
        tasks.spawn(async move {
            let refused = match node.groups.voter(ReplicaId(header.to)) {
                Some(group) if group.group.get() == header.group => {
                    let reserve = &node.disk.reserve;
                    let full =
                        if reserve.takes_snapshot(group.group) { &reserve.low } else { &node.disk.full };
                    let receiving =
                        node.groups.receiver.receive(&group, header, chunks, sender.clone(), full);
                    tokio::select! {
                        result = receiving => result.err(),
                        () = node.stop.cancelled() => Some("the node is stopping".to_owned()),
                    }
                }
                Some(_) | None => Some(format!("there is no replica r{} here", header.to)),
            };
            if let Some(refused) = refused {
                tracing::warn!(reason = %refused, "snapshot refused");
                // The sender may be gone.
                let _ = sender.send(Ok(wire::SnapshotAck { refused, ..Default::default() })).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Packs all replies that are ready into one message.
fn packed(receiver: mpsc::Receiver<wire::RaftFrame>) -> impl Stream<Item = Result<wire::RaftFrames, Status>> {
    futures::stream::unfold((receiver, Batching::default()), |(mut receiver, mut batching)| async move {
        let mut frames = vec![receiver.recv().await?];
        if batching.should_yield() {
            others_first().await;
        }
        while frames.len() < REPLIES_PACKED_MAX
            && let Ok(next) = receiver.try_recv()
        {
            frames.push(next);
        }
        batching.record(frames.len());
        Some((Ok(wire::RaftFrames { frames }), (receiver, batching)))
    })
}

async fn receive(
    node: Arc<Node>,
    mut frames: Streaming<wire::RaftFrames>,
    replies: mpsc::Sender<wire::RaftFrame>,
) {
    let reordering = Arc::new(reorder::Stream::default());
    loop {
        let message = tokio::select! {
            message = frames.message() => message,
            () = node.stop.cancelled() => return,
        };
        let Ok(Some(message)) = message else { return };
        let (serving, replies, reordering) = (Arc::clone(&node), replies.clone(), Arc::clone(&reordering));
        let mut answering = Box::pin(async move {
            let frames = message.frames.into_iter();
            let mut pending: FuturesUnordered<_> =
                frames.map(|frame| answer_reordered(&serving, frame, &reordering)).collect();
            while let Some(reply) = pending.next().await {
                // If the peer has disconnected, Raft retries on the next stream.
                let _ = replies.send(reply).await;
            }
        });
        // Tasks start in any order, but pipelined appends should reach Raft in the order of their messages.
        if futures::poll!(&mut answering).is_pending() {
            node.tasks.spawn(answering);
        }
    }
}

/// [`answer`], with the delays and duplicates that a test has asked for.
async fn answer_reordered(
    node: &Arc<Node>,
    frame: wire::RaftFrame,
    reordering: &Arc<reorder::Stream>,
) -> wire::RaftFrame {
    reordering.delay_request().await;
    if reorder::duplicates() {
        let (node, again, reordering) = (Arc::clone(node), frame.clone(), Arc::clone(reordering));
        node.tasks.clone().spawn(async move {
            reordering.delay_request().await;
            // Only the first reply is sent.
            answer(&node, again).await
        });
    }
    let reply = answer(node, frame).await;
    reordering.delay_reply().await;
    reply
}

/// About what the entries of `frame` take in the log.
fn log_bytes(frame: &wire::RaftFrame) -> u64 {
    const HEADERS_BYTES: u64 = 128;
    let Some(Body::Append(request)) = &frame.body else { return 0 };
    request.entries.iter().map(|entry| entry.payload.len() as u64 + HEADERS_BYTES).sum()
}

async fn answer(node: &Node, frame: wire::RaftFrame) -> wire::RaftFrame {
    let (call, group, from, to) = (frame.call, frame.group, frame.from, frame.to);
    if let Some(Body::Confirm(request)) = &frame.body {
        let body = Some(Body::ConfirmReply(node.groups.confirm(request)));
        return wire::RaftFrame { call, body, ..Default::default() };
    }
    if let Some(Body::Acknowledged(acknowledged)) = &frame.body {
        node.check_acknowledged(acknowledged);
        return wire::RaftFrame { from: to, to: from, ..frame };
    }
    // Replica ids are never reused: a frame for another replica of the group is refused.
    let body = match node.groups.voter(ReplicaId(to)) {
        Some(replica) if replica.group.get() == group => {
            // Entries can use up the reserve between two periodic checks.
            let free = || borough_node_storage::disk::free_bytes(node.disk.dir.path()).unwrap_or(0);
            if node.disk.full.load(Ordering::Relaxed)
                && !node.disk.reserve.follows(replica.group, free)
                && !node.disk.reserve.allows(replica.group, log_bytes(&frame))
            {
                let limit = node.config.limits.disk_free_bytes_min;
                replica
                    .handle_on_full_disk(frame, || crate::raft::has_reserve(node.disk.dir.path(), limit))
                    .await
            } else {
                replica.handle(frame).await
            }
        }
        Some(_) | None => Body::Refused(format!("there is no replica r{to} of group {group} here")),
    };
    wire::RaftFrame { call, group, from: to, to: from, body: Some(body) }
}
