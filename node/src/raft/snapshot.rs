//! Streams a point-in-time scan of one replica to another.
//!
//! A transfer has its own connection and a rate limit. Each chunk has a CRC-32 and is acknowledged, so an
//! interrupted transfer resumes at the receiver's position. The receiver stages the data in a new generation
//! of its space and installs it at the end. Chunks are compressed, but the rate limit and the metrics count their
//! bytes before compression.
//!
//! When a write overwrites a key that the scan has not reached, the old value is sent early instead of kept in
//! memory. The receiver accepts keys in any order, so the scan rarely has to spill to disk.

pub(crate) mod compression;
pub(crate) mod staging;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::snapshot::PointInTime;
use borough_node_storage::store::{Batch, StoreError};
use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::wire::raft_client::RaftClient;
use borough_proto::{GroupId, NodeId, ReplicaId, wire};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::compression::Payload;
use self::staging::Staging;
use super::group::Group;
use super::state_machine::{ReplicaState, SnapshotData};
use super::transport::peers::{PeerError, Peers};
use super::transport::validate;
use super::types::{
    SnapshotMeta, StoredMembership, Vote, log_id_from_wire, log_id_to_wire, membership_from_wire,
    membership_to_wire, vote_from_wire, vote_to_wire,
};
use crate::base::config::buffers::Buffers;
use crate::base::pace::Pacer;

const CHUNK_BYTES: usize = 256 << 10;
/// More than a sender can put into a chunk. Empty pairs would take eight times their size in memory (I10).
const CHUNK_PAIRS_MAX: usize = 4 * CHUNK_BYTES;
/// Incoming transfers divide their memory into this many shares. Smaller ones would make tiny tables.
const HELD_SHARES_MIN: usize = 2;
const HELD_SHARES_MAX: usize = 8;
/// Chunks sent and not yet acknowledged.
const WINDOW: usize = 8;
/// Snapshots sent at once by a node.
const SENDS_MAX: usize = 2;
/// Without an acknowledgement for this long a transfer counts as broken.
const STALL: Duration = Duration::from_secs(20);
/// How many attempts in a row may fail without progress.
const ATTEMPTS_MAX: u32 = 5;
/// How long a resumed transfer waits for the broken connection's handler to end.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The refusal of a node whose disk is full.
const FULL: &str = "the disk is full";

/// Counts the bytes of data that this node has sent to new replicas.
pub const MOVED_BYTES: &str = "borough_moved_bytes_total";

/// Why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("scan the replica: {0}")]
    Store(#[from] StoreError),
    #[error("the receiver refused: {0}")]
    Refused(String),
    #[error("the transfer failed: {0}")]
    Broken(Status),
    /// The entries after it may have been purged before the transfer held the log.
    #[error("a newer snapshot exists")]
    Outdated,
    #[error("no acknowledgement for {STALL:?}")]
    Stalled,
    #[error("the receiver closed the stream")]
    Closed,
    #[error("the scan task failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl SendError {
    fn is_resumable(&self) -> bool {
        match self {
            Self::Broken(_) | Self::Stalled | Self::Closed => true,
            Self::Peer(_) | Self::Outdated | Self::Store(_) | Self::Refused(_) | Self::Task(_) => false,
        }
    }
}

/// Sends snapshots, a few at a time, within the node's rate.
pub struct SnapshotSender {
    permits: Semaphore,
    pub(super) pacer: Arc<Pacer>,
    /// The groups whose snapshots do not give way to requests.
    pub(super) urgent: Mutex<Vec<GroupId>>,
}

struct Transfer {
    scan: Arc<Mutex<PointInTime>>,
    header: wire::SnapshotHeader,
    /// Chunks sent and not acknowledged, with their sequence.
    unacknowledged: VecDeque<(u64, Sent)>,
    /// The number of acknowledged chunks.
    acknowledged: u64,
    /// The last scanned key in those chunks.
    scanned: Option<Bytes>,
    /// Chunks of overwritten values that were lost with a connection.
    lost: VecDeque<Bytes>,
}

/// A chunk that may have to be sent again.
enum Sent {
    /// The scan can read it again. This is its last key.
    Scanned(Bytes),
    /// Overwritten values, which the scan no longer has.
    Overwritten(Bytes),
}

/// The bytes to charge for a chunk while the pacer runs at `share` of its rate. The discount grows as writes
/// fill the scan's overlay (`filled`, from 0 to 1), because a slow transfer would let it spill to disk.
fn charged_bytes(bytes: usize, share: f64, filled: f64) -> usize {
    (bytes as f64 * share / share.max(filled)) as usize
}

impl SnapshotSender {
    /// Limits transfers to `bytes_per_second`. With `gives_way`, they slow down while requests are slow.
    pub fn new(bytes_per_second: u64, gives_way: bool) -> Arc<Self> {
        let pacer = Arc::new(Pacer::new(bytes_per_second, gives_way));
        Arc::new(Self { permits: Semaphore::new(SENDS_MAX), pacer, urgent: Mutex::default() })
    }

    /// Sends a snapshot of `state`, and returns when the receiver has installed it.
    pub async fn send(
        &self,
        peers: &Peers,
        state: &ReplicaState,
        to: ReplicaId,
        node: NodeId,
        vote: Vote,
    ) -> Result<Vote, SendError> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await.map_err(|_| SendError::Closed)?;
        let (scan, meta) = state.begin_scan();
        let header = wire::SnapshotHeader {
            group: state.group.get(),
            from: state.id.get(),
            to: to.get(),
            vote: Some(vote_to_wire(&vote)),
            last: meta.last_log_id.as_ref().map(log_id_to_wire),
            membership_id: meta.last_membership.log_id().as_ref().map(log_id_to_wire),
            membership: Some(membership_to_wire(meta.last_membership.membership())),
            snapshot: rand::rng().random(),
        };
        let mut transfer = Transfer {
            scan: Arc::new(Mutex::new(scan)),
            header,
            unacknowledged: VecDeque::new(),
            acknowledged: 0,
            scanned: None,
            lost: VecDeque::new(),
        };
        let started = Instant::now();
        let mut attempt = 0;
        loop {
            let acknowledged = transfer.acknowledged;
            let result = self.attempt(peers, node, state.group, &mut transfer).await;
            // A large transfer would never end on a link that breaks now and then, if every break counted.
            attempt = if transfer.acknowledged > acknowledged { 1 } else { attempt + 1 };
            match result {
                Ok((vote, bytes)) => {
                    tracing::info!(group = %state.group, %to, bytes, ms = started.elapsed().as_millis(), "snapshot installed");
                    return Ok(vote);
                }
                Err(error) if error.is_resumable() && attempt < ATTEMPTS_MAX => {
                    tracing::info!(group = %state.group, %to, %error, "resuming snapshot transfer");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until a chunk of `group` may be sent. [`charged_bytes`] explains `filled`.
    async fn pace(&self, group: GroupId, bytes: usize, filled: f64) {
        let is_urgent = self.urgent.lock().contains(&group);
        if is_urgent {
            return self.pacer.wait_at_full_rate(bytes).await;
        }
        self.pacer.wait(charged_bytes(bytes, self.pacer.share(), filled)).await;
    }

    async fn attempt(
        &self,
        peers: &Peers,
        node: NodeId,
        group: GroupId,
        transfer: &mut Transfer,
    ) -> Result<(Vote, u64), SendError> {
        let mut client = RaftClient::new(peers.channel(node)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let (sender, receiver) = mpsc::channel(WINDOW);
        let open = wire::SnapshotChunk { header: Some(transfer.header.clone()), ..Default::default() };
        sender.send(open).await.map_err(|_| SendError::Closed)?;
        let mut acks = client
            .install_snapshot(ReceiverStream::new(receiver))
            .await
            .map_err(SendError::Broken)?
            .into_inner();
        let first = next_ack(&mut acks).await?;
        let mut sequence = transfer.resume(first.next)?;
        let mut bytes = 0_u64;
        let mut ended = false;
        loop {
            if !ended && transfer.unacknowledged.len() < WINDOW {
                let data = transfer.next_chunk(sequence).await?;
                ended = data.is_none();
                let data = data.unwrap_or_default();
                let filled = transfer.scan.lock().filled();
                self.pace(group, data.len(), filled).await;
                let sent = data.len() as u64;
                bytes += sent;
                metrics::counter!(MOVED_BYTES, "way" => "snapshot").increment(sent);
                let Payload { data, plain_bytes } =
                    crate::base::blocking::run(move || Payload::compressed(data)).await?;
                let crc32 = crc32fast::hash(&data);
                let chunk =
                    wire::SnapshotChunk { header: None, sequence, crc32, data, end: ended, plain_bytes };
                sender.send(chunk).await.map_err(|_| SendError::Closed)?;
                sequence += 1;
                continue;
            }
            let ack = next_ack(&mut acks).await?;
            if ack.installed {
                return Ok((vote_from_wire(&ack.vote.unwrap_or_default()), bytes));
            }
            transfer.acknowledge(ack.next);
        }
    }
}

async fn next_ack(acks: &mut tonic::Streaming<wire::SnapshotAck>) -> Result<wire::SnapshotAck, SendError> {
    let ack = tokio::time::timeout(STALL, acks.message()).await.map_err(|_| SendError::Stalled)?;
    let ack = ack.map_err(SendError::Broken)?.ok_or(SendError::Closed)?;
    if ack.refused.is_empty() { Ok(ack) } else { Err(SendError::Refused(ack.refused)) }
}

impl Transfer {
    /// The next chunk, which then counts as sent; `None` at the end.
    async fn next_chunk(&mut self, sequence: u64) -> Result<Option<Bytes>, SendError> {
        if let Some(lost) = self.lost.pop_front() {
            self.unacknowledged.push_back((sequence, Sent::Overwritten(lost.clone())));
            return Ok(Some(lost));
        }
        let scan = Arc::clone(&self.scan);
        let read = move || {
            let mut scan = scan.lock();
            let overwritten = scan.take_replaced(CHUNK_BYTES)?;
            let scanned = if overwritten.is_none() { scan.next_chunk(CHUNK_BYTES)? } else { None };
            Ok::<_, StoreError>((overwritten, scanned))
        };
        let (overwritten, scanned) = crate::base::blocking::run(read).await??;
        let last = scanned.as_ref().and_then(|pairs| pairs.last()).map(|(key, _)| key.clone());
        let Some(mut pairs) = overwritten.or(scanned) else { return Ok(None) };
        if defect::has(Defect::ForgetRequests) {
            pairs.retain(|(key, _)| !borough_state::is_memory_of_requests(key));
        }
        let data = encode_pairs(&pairs);
        let sent = last.map_or_else(|| Sent::Overwritten(data.clone()), Sent::Scanned);
        self.unacknowledged.push_back((sequence, sent));
        Ok(Some(data))
    }

    /// Records that all chunks below `next` are staged, so the scan can drop the old values of their keys.
    fn acknowledge(&mut self, next: u64) {
        while let Some((_, sent)) = self.unacknowledged.pop_front_if(|(sequence, _)| *sequence < next) {
            self.acknowledged += 1;
            if let Sent::Scanned(last) = sent {
                self.scanned = Some(last);
            }
        }
        if let Some(key) = &self.scanned {
            self.scan.lock().acknowledge(key.clone());
        }
    }

    /// Rewinds to the receiver's position.
    fn resume(&mut self, next: u64) -> Result<u64, SendError> {
        self.acknowledge(next);
        if self.acknowledged != next {
            let position = self.acknowledged;
            return Err(SendError::Refused(format!(
                "the receiver is at chunk {next}, but the sender is at {position}"
            )));
        }
        self.lost.extend(self.unacknowledged.drain(..).filter_map(|(_, sent)| match sent {
            Sent::Overwritten(data) => Some(data),
            Sent::Scanned(_) => None,
        }));
        self.scan.lock().resume_from(self.scanned.clone())?;
        Ok(next)
    }
}

pub(crate) fn encode_pairs(pairs: &[(Bytes, Bytes)]) -> Bytes {
    let size = pairs.iter().map(|(key, value)| key.len() + value.len() + 8).sum();
    let mut data = BytesMut::with_capacity(size);
    for part in pairs.iter().flat_map(|(key, value)| [key, value]) {
        data.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
        data.put_slice(part);
    }
    data.freeze()
}

/// The inverse of [`encode_pairs`]; `None` for malformed bytes (I10).
pub(crate) fn decode_pairs(mut data: Bytes) -> Option<Batch> {
    let mut part = move || -> Option<Option<Bytes>> {
        if data.is_empty() {
            return Some(None);
        }
        if data.len() < 4 {
            return None;
        }
        let len = usize::try_from(data.get_u32()).ok()?;
        if len > data.len() { None } else { Some(Some(data.split_to(len))) }
    };
    let mut changes = Vec::new();
    while let Some(key) = part()? {
        let value = part()?.filter(|_| changes.len() < CHUNK_PAIRS_MAX)?;
        changes.push((key, Some(value)));
    }
    Some(Batch { changes })
}

/// Receives snapshots for the replicas of this node.
pub struct SnapshotReceiver {
    /// Each replica's interrupted transfer. It is kept until it resumes or the replica reaches its index.
    partial: Mutex<HashMap<ReplicaId, Partial>>,
    /// Each replica's running transfer: the snapshot's id, and a token that is cancelled when it ends.
    receiving: Mutex<HashMap<ReplicaId, (u64, CancellationToken)>>,
    /// The memory in which the running transfers sort their records (I8).
    held_bytes: usize,
}

/// A guard for a running transfer.
struct Receiving<'a> {
    receiver: &'a SnapshotReceiver,
    replica: ReplicaId,
    ended: CancellationToken,
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        self.ended.cancel();
        let mut receiving = self.receiver.receiving.lock();
        // The entry may belong to a later transfer that is still running.
        if receiving.get(&self.replica).is_some_and(|(_, ended)| ended.is_cancelled()) {
            receiving.remove(&self.replica);
        }
    }
}

struct Partial {
    snapshot: u64,
    /// The last log index that the snapshot includes.
    last_index: u64,
    next: u64,
    generation: u64,
    staging: Staging,
}

impl SnapshotReceiver {
    pub(crate) fn new(buffers: Buffers) -> Self {
        Self {
            partial: Mutex::default(),
            receiving: Mutex::default(),
            held_bytes: usize::try_from(buffers.incoming_snapshots_bytes()).unwrap_or(usize::MAX),
        }
    }

    /// Receives one snapshot for `group`; `chunks` are those after the header.
    ///
    /// # Errors
    /// A message for the sender. After a damaged chunk, the staged data is kept so that the transfer can resume.
    pub async fn receive(
        &self,
        group: &Group,
        header: wire::SnapshotHeader,
        mut chunks: tonic::Streaming<wire::SnapshotChunk>,
        acks: mpsc::Sender<Result<wire::SnapshotAck, Status>>,
        disk_full: &AtomicBool,
    ) -> Result<(), String> {
        validate::snapshot(&header, group.replica)?;
        let meta = snapshot_meta(&header)?;
        let _receiving = self.begin(group.replica, header.snapshot).await;
        if disk_full.load(Ordering::Relaxed) {
            let staged = self.partial.lock().remove(&group.replica);
            if let Some(staged) = staged {
                discard(&group.state, staged).await;
            }
            return Err(FULL.to_owned());
        }
        let last_index = meta.last_log_id.as_ref().map_or(0, |last| last.index);
        let mut partial = self.resume_or_stage(group, header.snapshot, last_index).await?;
        let hello = wire::SnapshotAck { next: partial.next, takes_lz4: true, ..Default::default() };
        let mut alive = acks.send(Ok(hello)).await.is_ok();
        while alive {
            let chunk = match chunks.message().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) | Err(_) => break,
            };
            if disk_full.load(Ordering::Relaxed) {
                discard(&group.state, partial).await;
                return Err(FULL.to_owned());
            }
            if chunk.sequence != partial.next || crc32fast::hash(&chunk.data) != chunk.crc32 {
                self.keep(group, partial).await;
                return Err(format!("chunk {} is out of order or damaged", chunk.sequence));
            }
            if chunk.end {
                if let Err(error) = keep_alive(&acks, partial.next, partial.staging.finish()).await {
                    discard(&group.state, partial).await;
                    return Err(format!("stage the last records: {error}"));
                }
                crash::reached("snapshot-staged");
                let data = SnapshotData::Staged { generation: partial.generation };
                let vote = vote_from_wire(&header.vote.unwrap_or_default());
                let installed = group.install_snapshot(vote, meta, data).await;
                if group.state.space().number != partial.generation {
                    discard(&group.state, partial).await;
                }
                let vote = installed?;
                crash::reached("snapshot-installed");
                let done = wire::SnapshotAck {
                    next: chunk.sequence + 1,
                    installed: true,
                    vote: Some(vote_to_wire(&vote)),
                    ..Default::default()
                };
                // If this is lost, the sender retries, and the snapshot stays installed.
                let _ = acks.send(Ok(done)).await;
                return Ok(());
            }
            let payload = Payload { data: chunk.data, plain_bytes: chunk.plain_bytes };
            let staged =
                keep_alive(&acks, partial.next, partial.staging.add(payload, self.held_share())).await;
            let arrived = match staged {
                Ok(plain_bytes) => plain_bytes as u64,
                Err(error) => {
                    // The staged data may lack records, and a full disk needs the space.
                    discard(&group.state, partial).await;
                    return Err(format!("stage chunk {}: {error}", chunk.sequence));
                }
            };
            partial.next += 1;
            crash::reached("snapshot-chunk-staged");
            group.state.staged_bytes.fetch_add(arrived, Ordering::Relaxed);
            let ack = wire::SnapshotAck { next: partial.next, ..Default::default() };
            alive = acks.send(Ok(ack)).await.is_ok();
        }
        self.keep(group, partial).await;
        Ok(())
    }

    /// Waits until an earlier connection for the same snapshot has released its staged data. The sender may
    /// notice a broken connection first, and would otherwise have to start over.
    async fn begin(&self, replica: ReplicaId, snapshot: u64) -> Receiving<'_> {
        let before = self.receiving.lock().get(&replica).cloned();
        if let Some((_, ended)) = before.filter(|(other, _)| *other == snapshot) {
            // After the timeout, the transfer starts over in a new space.
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, ended.cancelled()).await;
        }
        let ended = CancellationToken::new();
        self.receiving.lock().insert(replica, (snapshot, ended.clone()));
        Receiving { receiver: self, replica, ended }
    }

    /// The bytes of records that each running transfer may hold in memory.
    fn held_share(&self) -> usize {
        self.held_bytes / self.receiving.lock().len().clamp(HELD_SHARES_MIN, HELD_SHARES_MAX)
    }

    /// Keeps the staged data so that the transfer can resume.
    async fn keep(&self, group: &Group, mut partial: Partial) {
        // Any number of transfers may be interrupted, so they keep nothing in memory (I8).
        if let Err(error) = partial.staging.finish().await {
            tracing::warn!(group = %group.group, %error, "failed to stage a snapshot; its transfer will start over");
            return discard(&group.state, partial).await;
        }
        let replaced = self.partial.lock().insert(group.replica, partial);
        // Two transfers overlap if a connection hung while the next one started.
        if let Some(replaced) = replaced {
            discard(&group.state, replaced).await;
        }
    }

    /// Whether any interrupted transfer has staged data.
    pub fn has_partial(&self) -> bool {
        !self.partial.lock().is_empty()
    }

    /// Removes an interrupted transfer's staged data if the replica has since reached its index, through the
    /// log or another leader's snapshot.
    pub async fn discard_useless(&self, group: &Group) {
        let useless = {
            let mut all = self.partial.lock();
            let applied = group.state.applied();
            let useless = all.get(&group.replica).is_some_and(|partial| partial.last_index <= applied);
            if useless { all.remove(&group.replica) } else { None }
        };
        if let Some(useless) = useless {
            discard(&group.state, useless).await;
        }
    }

    async fn resume_or_stage(
        &self,
        group: &Group,
        snapshot: u64,
        last_index: u64,
    ) -> Result<Partial, String> {
        let old = self.partial.lock().remove(&group.replica);
        if let Some(old) = old {
            if old.snapshot == snapshot {
                return Ok(old);
            }
            discard(&group.state, old).await;
        }
        group.state.staged_bytes.store(0, Ordering::Relaxed);
        group.state.begin_copy(last_index);
        let state = Arc::clone(&group.state);
        let staged = crate::base::blocking::run(move || state.stage()).await;
        let (generation, space) =
            staged.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let writes_tables = group.state.has_tables();
        Ok(Partial { snapshot, last_index, next: 0, generation, staging: Staging::new(space, writes_tables) })
    }

    /// Forgets the interrupted transfer of a removed replica.
    pub fn forget(&self, replica: ReplicaId) {
        self.partial.lock().remove(&replica);
    }
}

/// Repeats the acknowledgement of the chunks below `next` during `work`. A table may wait for a compaction, and the sender
/// must not take that for a broken transfer.
async fn keep_alive<T>(
    acks: &mpsc::Sender<Result<wire::SnapshotAck, Status>>,
    next: u64,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(STALL / 4, work.as_mut()).await {
            Ok(done) => return done,
            // If the queue is full, the sender has enough to read.
            Err(_) => drop(acks.try_send(Ok(wire::SnapshotAck { next, ..Default::default() }))),
        }
    }
}

/// Removes the staged data.
async fn discard(state: &Arc<ReplicaState>, mut partial: Partial) {
    // Its outcome no longer matters.
    let _ = partial.staging.wait_for_table().await;
    let state = Arc::clone(state);
    let removing = move || {
        drop(partial.staging);
        if let Err(error) = state.unstage(partial.generation) {
            tracing::warn!(group = %state.group, %error, "failed to remove a staged snapshot; will retry at the next start or purge");
        }
    };
    // This fails only if the runtime is shutting down.
    let _ = crate::base::blocking::run(removing).await;
}

pub(crate) fn snapshot_meta(header: &wire::SnapshotHeader) -> Result<SnapshotMeta, String> {
    let membership = header.membership.as_ref().ok_or("the snapshot header has no membership")?;
    let membership = membership_from_wire(membership).map_err(|error| error.to_string())?;
    let stored = StoredMembership::new(header.membership_id.as_ref().map(log_id_from_wire), membership);
    Ok(SnapshotMeta { last_log_id: header.last.as_ref().map(log_id_from_wire), last_membership: stored })
}

#[cfg(test)]
mod tests {
    use borough_proto::ShardId;
    use proptest::prelude::*;

    use super::*;
    use crate::base::pace::tests::make_writes_suffer;

    #[tokio::test(start_paused = true)]
    async fn only_urgent_snapshots_keep_the_full_rate_while_requests_suffer() {
        let [urgent, other] = [1, 2].map(|id| GroupId::from(ShardId(id)));
        for (group, seconds) in [(urgent, 1), (other, 16)] {
            let sender = SnapshotSender::new(1000, true);
            *sender.urgent.lock() = vec![urgent];
            make_writes_suffer(&sender.pacer).await;
            let started = Instant::now();
            sender.pace(group, 1000, 0.0).await;
            sender.pace(group, 0, 0.0).await;
            assert_eq!(started.elapsed().as_secs_f64().round(), f64::from(seconds), "{group}");
        }
    }

    proptest! {
        #[test]
        fn chunks_round_trip(pairs in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 0..9), proptest::collection::vec(any::<u8>(), 0..9)), 0..9)) {
            let pairs: Vec<(Bytes, Bytes)> = pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
            let batch = decode_pairs(encode_pairs(&pairs)).unwrap();
            let expected: Vec<_> = pairs.into_iter().map(|(key, value)| (key, Some(value))).collect();
            prop_assert_eq!(batch.changes, expected);
        }

        #[test]
        fn hostile_chunks_never_panic(data in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_pairs(data.into());
        }
    }

    #[test]
    fn throttling_eases_as_the_overlay_fills() {
        assert_eq!(charged_bytes(1_600, 1.0 / 16.0, 0.0), 1_600, "the slowed rate");
        assert_eq!(charged_bytes(1_600, 1.0 / 16.0, 0.5), 200, "half of the rate");
        assert_eq!(charged_bytes(1_600, 1.0 / 16.0, 1.0), 100, "the full rate");
        assert_eq!(charged_bytes(1_600, 1.0, 1.0), 1_600, "never above the full rate");
    }
}
