//! The data plane: reads, writes and scans of routers and direct clients.
//!
//! Each caller has one long-lived stream. Replies are sent as they become ready, several to a message. A node
//! serves only shards that it leads, or replicates for reads that may be stale, and only at the request's epoch or
//! a newer one (I6).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use borough_net::exchange::local::Replies;
use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::{ClusterMap, CollectionId, ShardId, wire};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt, TryFutureExt as _, TryStreamExt as _};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use wire::data_reply::Result as Answer;
use wire::data_request::Op;
use wire::{Fault, FaultCode};

use super::authorize::Peer;
use crate::base::clock::now_ms;
use crate::base::fault::reorder;
use crate::node::Node;
use crate::raft::{ReadError, Shortcuts};
use crate::shard::{Clock, Shard, ShardReadError, Wait};
use crate::transactions::{bulk, unreadable};

mod marks;
mod merge;
mod outbox;
mod read;
mod read_batch;
mod relay;
mod reshard;
mod room;
#[cfg(test)]
mod tests;
mod track;
pub(crate) mod vouch;
mod write;

use outbox::Outbox;
use read::Reading;
use read_batch::{Detached, ReadBatch};
use relay::Relay;
pub(crate) use room::Origin;
use room::{Outgoing, RequestMemory};
use track::Tracked;
use write::{serve_steps, serve_subscription, serve_write};

/// The most replies that one message's task queues at once. An [`Outbox`] must have room for more.
const READY_MAX: usize = 32;
/// The most messages of one stream in progress. No more are read until the caller takes some replies.
const MESSAGES_MAX: usize = 4096;
/// How long a replica may wait to catch up with a session before the leader is asked instead.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);
const FAULTS: &str = "borough_data_faults_total";
const FORWARDED: &str = "borough_data_forwarded_total";

/// What a caller sends on its stream.
type Incoming = BoxStream<'static, Result<wire::DataRequests, Status>>;

/// Serves `borough.v1.Data`.
pub struct DataService {
    node: Arc<Node>,
    relay: Arc<Relay>,
}

impl DataService {
    pub fn new(node: Arc<Node>) -> Self {
        metrics::counter!(FAULTS).increment(0);
        metrics::counter!(FORWARDED).increment(0);
        Self { relay: Arc::new(Relay::new(&node)), node }
    }

    /// Serves one caller's stream, in tasks of the current runtime.
    pub(crate) fn answer_stream(&self, requests: Incoming, origin: Origin) -> Replies {
        let node = &self.node;
        let (sender, outbox) = Outbox::new();
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(Arc::clone(&outbox).watch()));
        node.tasks.spawn(receive(Arc::clone(node), Arc::clone(&self.relay), requests, sender, origin));
        let (traffic, reports) = (Arc::clone(&node.admission.traffic), Arc::clone(&node.reports));
        let router = reports.router.get().filter(|_| !reports.router_drains.load(Ordering::Relaxed));
        let router_url = router.and_then(|router| router.url.clone());
        let mut announced = router_url.is_some();
        let first = announced.then(|| wire::DataReplies { router_url, ..Default::default() });
        let message = move |replies| {
            let withdrawn = announced && reports.router_drains.load(Ordering::Relaxed);
            announced &= !withdrawn;
            let router_url = withdrawn.then(String::new);
            wire::DataReplies { replies, shed_percent: traffic.shed_percent(), router_url }
        };
        futures::stream::iter(first).chain(outbox.messages().map(message)).map(Ok).boxed()
    }

    /// Serves one request in the caller's task. Only a read may be given up halfway.
    pub(crate) async fn answer_one(&self, request: wire::DataRequest) -> wire::DataReply {
        let mut tracked = Tracked::new(&self.node, std::slice::from_ref(&request));
        let reordering = reorder::Stream::default();
        let work = Work::New(request, Origin::ThisProcess);
        let (Outgoing { reply, .. }, _permit) =
            serve_unbatched(&self.node, &self.relay, work, &reordering).await;
        tracked.answered(std::iter::once(&reply));
        reply
    }
}

#[tonic::async_trait]
impl wire::data_server::Data for DataService {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<wire::DataReplies, Status>> + Send>>;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::DataRequests>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let is_node = request.extensions().get::<Arc<Peer>>().is_none_or(|peer| peer.may_vouch());
        let requests = request.into_inner();
        let requests = if is_node {
            requests.boxed()
        } else {
            requests.map_ok(vouch::discard).map_ok(marks::discard).boxed()
        };
        Ok(Response::new(self.answer_stream(requests, Origin::Network)))
    }
}

async fn receive(
    node: Arc<Node>,
    relay: Arc<Relay>,
    mut requests: Incoming,
    replies: mpsc::Sender<Outgoing>,
    origin: Origin,
) {
    let messages = Arc::new(Semaphore::new(MESSAGES_MAX));
    let reordering = Arc::new(reorder::Stream::default());
    loop {
        let message = tokio::select! {
            message = requests.next() => message,
            () = node.stop.cancelled() => return,
        };
        let Some(Ok(mut message)) = message else { return };
        // Stop reading from a caller that does not take its replies (I8). The semaphore is never closed.
        let Ok(message_permit) = Arc::clone(&messages).acquire_owned().await else { return };
        // For each message, because the sender may be replaced while its stream is open.
        vouch::keep_admitted(&node.map.get(), &mut message.requests);
        let (batch_node, replies, reordering) = (Arc::clone(&node), replies.clone(), Arc::clone(&reordering));
        let relay = Arc::clone(&relay);
        let tracked = Tracked::new(&node, &message.requests);
        // One task per message instead of per request, so that requests that arrive together are answered together.
        node.tasks.spawn(async move {
            answer_all(&batch_node, &relay, message.requests, origin, &replies, &reordering, tracked).await;
            drop(message_permit);
        });
    }
}

/// A reply, with the permit that its request holds until the reply is queued.
type Completed<'a> = (Outgoing, Option<SemaphorePermit<'a>>);

/// Answers the requests of one message, each when it is ready.
async fn answer_all(
    node: &Arc<Node>,
    relay: &Relay,
    requests: Vec<wire::DataRequest>,
    origin: Origin,
    replies: &mpsc::Sender<Outgoing>,
    reordering: &reorder::Stream,
    mut tracked: Tracked,
) {
    let mut batch = ReadBatch::new(node, origin);
    let mut unbatched = FuturesUnordered::new();
    let in_order = reordering.in_order();
    for request in requests {
        // Requests that a test reorders are not batched.
        let separate = if in_order { batch.take(request) } else { Some(request) };
        if let Some(request) = separate {
            unbatched.push(serve_unbatched(node, relay, Work::New(request, origin), reordering));
        }
    }
    loop {
        let (mut ready, mut detached) = (Vec::new(), Vec::new());
        std::future::poll_fn(|cx| {
            // Poll these first, so that many reads cannot delay a write.
            take_ready(&mut unbatched, cx, &mut ready);
            batch.poll(cx, &mut ready, &mut detached);
            let full = ready.len() + detached.len() >= READY_MAX;
            unbatched.extend(
                detached
                    .drain(..)
                    .map(|detached| serve_unbatched(node, relay, Work::Detached(detached), reordering)),
            );
            take_ready(&mut unbatched, cx, &mut ready);
            if !ready.is_empty() || (batch.is_empty() && unbatched.is_empty()) {
                return Poll::Ready(());
            }
            if full {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
        if ready.is_empty() {
            return;
        }
        tracked.answered(ready.iter().map(|(outgoing, _)| &outgoing.reply));
        let full = ready.len() >= READY_MAX;
        // If the caller is gone, the other requests still run, because their writes were accepted.
        if let Ok(slots) = replies.reserve_many(ready.len()).await {
            for (slot, (reply, _permit)) in slots.zip(ready) {
                slot.send(reply);
            }
        }
        if full {
            // Let other tasks run after a full batch.
            tokio::task::yield_now().await;
        }
    }
}

/// Moves the replies of finished unbatched requests to `ready`, until it is full.
fn take_ready<'a>(
    unbatched: &mut FuturesUnordered<impl Future<Output = Completed<'a>>>,
    cx: &mut Context<'_>,
    ready: &mut Vec<Completed<'a>>,
) {
    while ready.len() < READY_MAX
        && let Poll::Ready(Some(answered)) = unbatched.poll_next_unpin(cx)
    {
        ready.push(answered);
    }
}

/// A request that is served by its own future.
#[expect(clippy::large_enum_variant, reason = "a box would cost each new request an allocation")]
enum Work<'a> {
    New(wire::DataRequest, Origin),
    Detached(Detached<'a>),
}

/// Serves or relays one request, honouring the test-only reordering.
async fn serve_unbatched<'a>(
    node: &'a Arc<Node>,
    relay: &Relay,
    work: Work<'a>,
    reordering: &reorder::Stream,
) -> Completed<'a> {
    let (mut room, request) = match work {
        Work::New(request, origin) => (RequestMemory::new(node, &request, origin), request),
        Work::Detached(detached) => return Box::pin(detached.answer(node)).await,
    };
    reordering.delay_request().await;
    let permit = node.admission.requests.try_acquire().ok();
    let call = request.call;
    // Steps need no permit, because their coordinators hold one. Nodes full of coordinators would otherwise refuse
    // each other for ever.
    let is_step = matches!(request.op, Some(Op::Steps(_)));
    let reply = if permit.is_none() && !is_step {
        let busy = Fault::new(FaultCode::Busy, "too many requests in flight (limits.requests-max)");
        Served::fault(busy).into_reply(node, call)
    } else if let Err(busy) = room.receive(&request) {
        Served::fault(busy).into_reply(node, call)
    } else if let Some(target) = relay::Target::of(node, &request) {
        let relayed = Box::pin(relay.send(node, target, request)).await;
        relayed.unwrap_or_else(|fault| Served::fault(fault).into_reply(node, call))
    } else {
        serve(node, request, &mut room).await.into_reply(node, call)
    };
    reordering.delay_reply().await;
    (room.send(reply), permit)
}

struct Served {
    answer: Answer,
    epoch: u64,
    index: u64,
    successors: Vec<wire::Participant>,
}

impl Served {
    fn new(answer: Answer, epoch: u64, index: u64) -> Self {
        Self { answer, epoch, index, successors: Vec::new() }
    }

    fn fault(fault: Fault) -> Self {
        Self::new(Answer::Fault(fault), 0, 0)
    }

    fn read(epoch: u64, items: Vec<wire::ReadItem>, index: u64) -> Self {
        Self::new(Answer::Read(wire::ReadReply { items }), epoch, index)
    }

    fn into_reply(mut self, node: &Node, call: u64) -> wire::DataReply {
        if let Answer::Fault(fault) = &mut self.answer {
            metrics::counter!(FAULTS).increment(1);
            // Callers of release 0.7 would not retry a code that they do not know.
            if fault.code() == FaultCode::Sealed {
                fault.set_code(FaultCode::NotFresh);
            }
        }
        wire::DataReply {
            call,
            result: Some(self.answer),
            node: node.node_id().get(),
            epoch: self.epoch,
            index: self.index,
            successors: self.successors,
        }
    }
}

/// When the caller stops waiting. It is capped at the API's longest deadline, so that no request holds a permit for
/// longer.
fn deadline(request: &wire::DataRequest, arrived: Instant) -> Instant {
    arrived + Duration::from_millis(u64::from(request.timeout_ms)).min(DEADLINE_MAX)
}

/// Checks that this node may serve the request. Returns its replica, and the shard's epoch in this node's map.
fn admit(node: &Node, map: &ClusterMap, request: &wire::DataRequest) -> Result<(Shard, u64), Box<Served>> {
    let id = ShardId(request.shard);
    let info = map.shard(id);
    let epoch = info.map_or(0, |info| info.epoch);
    let refused = |epoch: u64, detail: String| {
        Box::new(Served { epoch, ..Served::fault(Fault::new(FaultCode::WrongEpoch, detail)) })
    };
    let Some(shard) = node.shard(id) else {
        return Err(refused(0, format!("this node has no replica of shard {id}")));
    };
    if request.epoch > epoch && !defect::has(Defect::IgnoreEpoch) {
        // With an older map than the caller's, this node may be wrong about the shard's members (I6).
        return Err(refused(
            epoch,
            format!(
                "shard {id} is at epoch {epoch} on this node, but the request is for epoch {}",
                request.epoch
            ),
        ));
    }
    let own = node.node_id().get();
    if !info.is_some_and(|info| info.replicas.iter().any(|replica| replica.node == own)) {
        // The map has removed this node's replica, which is not closed yet (I6).
        return Err(refused(epoch, format!("this node has no replica of shard {id} at epoch {epoch}")));
    }
    if !shard.has_its_data(map) {
        let behind =
            Fault::new(FaultCode::NotFresh, "this replica has not received all of the new shard yet");
        return Err(Box::new(Served { epoch, ..Served::fault(behind) }));
    }
    let here = |id: &str| map.shard_of_id(id).is_some_and(|info| info.id == request.shard);
    let all_here = match &request.op {
        Some(Op::Read(read)) => read.keys.iter().all(|key| here(&key.id)),
        Some(Op::Write(write)) => units(write).filter_map(|unit| unit.ops.first()).all(|op| here(&op.id)),
        Some(Op::Steps(steps)) => steps.units.iter().flat_map(|unit| &unit.ops).all(|op| here(&op.id)),
        Some(Op::Scan(scan)) => scan.partition.as_deref().is_none_or(here),
        Some(Op::IndexScan(_) | Op::Subscription(_)) | None => true,
    };
    if !all_here {
        return Err(refused(epoch, format!("an id in the request does not belong to shard {id}")));
    }
    if !map.wire().restores.is_empty()
        && let Some(fault) = restoring(map, request)
    {
        return Err(Box::new(Served { epoch, ..Served::fault(fault) }));
    }
    Ok((shard, epoch))
}

/// Refuses a request for a collection that is being restored. The steps of a transaction were checked by its coordinator.
fn restoring(map: &ClusterMap, request: &wire::DataRequest) -> Option<Fault> {
    let closed = |id: u32| map.restore_of(id).and(map.collection_by_id(CollectionId(id)));
    let info = match request.op.as_ref()? {
        Op::Read(read) if read.for_claim => None,
        Op::Read(read) => read.keys.iter().find_map(|key| closed(key.collection)),
        Op::Write(write) => {
            units(write).flat_map(|unit| &unit.ops).flat_map(wire::Op::collections).find_map(closed)
        }
        Op::Scan(scan) => closed(scan.collection),
        Op::IndexScan(scan) => closed(scan.collection),
        Op::Steps(_) | Op::Subscription(_) => None,
    }?;
    Some(crate::transactions::closed_by_restore(map, &format!("collection {}", info.name)))
}

fn units(write: &wire::Write) -> impl Iterator<Item = &wire::Unit> {
    write.command.iter().flat_map(|command| &command.units)
}

/// The claims of an index are a collection under its id.
fn knows(map: &ClusterMap, collection: u32) -> bool {
    map.collection_by_id(CollectionId(collection)).is_some() || map.index(collection).is_some()
}

/// Deleting an id everywhere is not held up by a collection that was deleted meanwhile.
fn knows_all(map: &ClusterMap, op: &wire::Op) -> bool {
    knows(map, op.collection) || (op.deletes_all() && op.collection == 0)
}

async fn serve(node: &Arc<Node>, request: wire::DataRequest, room: &mut RequestMemory<'_>) -> Served {
    let arrived = Instant::now();
    let deadline = deadline(&request, arrived);
    let (map, shard) = (node.map.get(), request.shard);
    let is_involved = reshard::involves(&map, shard);
    let mut served = if is_involved {
        Box::pin(reshard::serve(node, request, room, arrived, deadline)).await
    } else {
        serve_here(node, &map, request, room, arrived, deadline).await
    };
    if is_involved || reshard::participants(&served.answer).next().is_some() {
        reshard::name_late_sources(node.map.get().wire(), shard, &mut served);
    }
    served
}

async fn serve_here(
    node: &Arc<Node>,
    map: &ClusterMap,
    request: wire::DataRequest,
    room: &mut RequestMemory<'_>,
    arrived: Instant,
    deadline: Instant,
) -> Served {
    let (shard, epoch) = match admit(node, map, &request) {
        Ok(admitted) => admitted,
        Err(refused) => return *refused,
    };
    let known = |collection: u32| knows(map, collection);
    let shortcuts = Shortcuts { vouches: &request.vouches, lease: allows_lease(request.op.as_ref()) };
    let (caller, reading) = (request.caller, Reading { map, shard: &shard, shortcuts, deadline });
    // Background work must not give way to its own reads and writes.
    let is_request = match &request.op {
        Some(Op::Read(read)) => !read.for_claim,
        Some(Op::Write(wire::Write { command: Some(command) })) => {
            caller != borough_net::load::caller::NODE && !bulk::is_bulk(&shard, command, deadline)
        }
        _ => true,
    };
    let result = match request.op {
        Some(Op::Read(read)) => {
            if read.keys.iter().all(|key| known(key.collection)) {
                reading.read(read, room).await
            } else {
                Err(unknown_collection())
            }
        }
        Some(Op::Scan(scan)) => {
            if known(scan.collection) {
                Box::pin(reading.scan(scan, room)).await
            } else {
                Err(unknown_collection())
            }
        }
        Some(Op::Write(write)) => {
            if units(&write).flat_map(|unit| &unit.ops).all(|op| knows_all(map, op)) {
                let command = write.command.unwrap_or_default();
                // Boxed, or every read's future would be as large as a write's.
                Box::pin(serve_write(node, map, shard, room, command, deadline)).await
            } else {
                Err(unknown_collection())
            }
        }
        Some(Op::IndexScan(scan)) if scan.map_epoch > map.epoch() => {
            Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"))
        }
        Some(Op::IndexScan(scan))
            if known(scan.collection)
                && (scan.index == 0 || known(scan.index) || map.index_or_successor(scan.index).is_some()) =>
        {
            Box::pin(reading.index_scan(node, scan, room)).await
        }
        Some(Op::IndexScan(_)) => Err(unknown_collection()),
        Some(Op::Subscription(call)) => Box::pin(serve_subscription(node, shard, room, call, deadline)).await,
        Some(Op::Steps(steps)) => Box::pin(serve_steps(node, shard, caller, steps, deadline)).await,
        None => Err(Fault::new(FaultCode::Invalid, "the request has no operation")),
    };
    match result {
        Ok((answer, index)) => {
            match &answer {
                _ if !is_request => {}
                Answer::Read(_) => node.admission.answered(false, arrived.elapsed()),
                Answer::Write(_) => node.admission.answered(true, arrived.elapsed()),
                Answer::Scan(_) | Answer::IndexScan(_) => {
                    node.admission.pacer.answered_query(arrived.elapsed())
                }
                Answer::Subscription(_) | Answer::Fault(_) => {}
            }
            Served::new(answer, epoch, index)
        }
        Err(fault) => Served { epoch, ..Served::fault(fault) },
    }
}

fn unknown_collection() -> Fault {
    Fault::new(FaultCode::UnknownCollection, "there is no such collection")
}

/// A read changes nothing, so its outcome is always known.
fn read_timed_out() -> Fault {
    Fault::new(FaultCode::DeadlineExceeded, "the deadline passed").with_outcome(wire::Outcome::NotApplied)
}

/// Runs a read until its deadline. An `async fn` would hold `reading` twice, and copy it when it starts.
fn with_deadline<F: Future>(deadline: Instant, reading: F) -> impl Future<Output = Result<F::Output, Fault>> {
    tokio::time::timeout_at(deadline, reading).map_err(|_| read_timed_out())
}

fn read_fault(error: ReadError) -> Fault {
    match error {
        ReadError::NotLeader { leader } => Fault::not_leader(leader),
        ReadError::NotFresh(detail) => Fault::new(FaultCode::NotFresh, detail),
    }
}

fn is_linearizable(freshness: Option<wire::Freshness>) -> bool {
    freshness.is_none_or(|wanted| wanted.max_stale_ms.is_none() && wanted.min_index.is_none())
}

/// Whether a wrong clock could do no more harm than one stale reply. A stale claim could duplicate a unique value for
/// good (I19).
fn allows_lease(op: Option<&Op>) -> bool {
    match op {
        Some(Op::Read(read)) => !read.for_claim || defect::has(Defect::LeaseForClaims),
        Some(Op::Scan(scan)) => scan.allow_lease,
        Some(Op::IndexScan(_)) => true,
        Some(Op::Write(_) | Op::Steps(_) | Op::Subscription(_)) | None => false,
    }
}

/// Waits until this replica may serve a read with that freshness. Returns what the read itself waits for.
async fn barrier(
    map: &ClusterMap,
    shard: &Shard,
    freshness: Option<wire::Freshness>,
    shortcuts: Shortcuts<'_>,
    deadline: Instant,
) -> Result<Wait, Fault> {
    let not_fresh = |detail: String| Fault::new(FaultCode::NotFresh, detail);
    if is_linearizable(freshness) {
        if !shard.group.leads_by(shortcuts) {
            with_deadline(deadline, shard.group.read_index()).await?.map_err(read_fault)?;
            shard.group.count_confirmed(1);
        }
        return Ok(Wait::ForOutcomes(Clock::Leader));
    }
    let freshness = freshness.unwrap_or_default();
    shard.group.expect_reads(Duration::ZERO);
    // Any age needs no freshness bound, which a restart loses. A new replica would answer as if its shard were empty.
    let state = &shard.group.state;
    let any_age = freshness.max_stale_ms == Some(u32::MAX)
        && state.applied() > 0
        && state.is_voter(shard.group.replica)
        && (shard.machine.header().is_filled()
            || !shard.group.group.shard().is_some_and(|id| map.was_target(id)));
    if any_age && freshness.min_index.is_none() {
        return Ok(Wait::Never);
    }
    let wait_until = deadline.min(Instant::now() + shard.group.extend_wait(CATCH_UP_MAX, 2));
    if let Some(index) = freshness.min_index.filter(|_| !defect::has(Defect::ForgetSession)) {
        let waiting = tokio::time::timeout_at(wait_until, shard.group.wait_applied(index)).await;
        waiting
            .map_err(|_| not_fresh(format!("this replica has not applied entry {index} yet")))?
            .map_err(read_fault)?;
    }
    if let Some(stale) = freshness.max_stale_ms.filter(|_| !any_age && !defect::has(Defect::ForgetStaleness))
    {
        let stale = Duration::from_millis(u64::from(stale));
        let confirming = Box::pin(shard.group.fresh_within(stale, wait_until));
        let confirming = tokio::time::timeout_at(wait_until, confirming).await;
        confirming
            .map_err(|_| not_fresh("timed out confirming freshness with the leader".to_owned()))?
            .map_err(read_fault)?;
    }
    Ok(Wait::ForOutcomes(Clock::Local))
}

pub(super) fn read_failed(error: ShardReadError) -> Fault {
    match error {
        ShardReadError::Barrier(error) => read_fault(error),
        ShardReadError::Sealed => crate::shard::sealed(),
        error @ ShardReadError::NoMoment => Fault::new(FaultCode::Busy, error.to_string()),
        error @ ShardReadError::Interrupted(_) => Fault::new(FaultCode::NotFresh, error.to_string()),
        ShardReadError::Time(detail) => Fault::new(FaultCode::NotFresh, detail),
        ShardReadError::Store(error) => {
            if !error.is_dropped() {
                tracing::error!(%error, "engine read failed");
            }
            unreadable(&error)
        }
    }
}

/// The time for a read. It is never before the shard's time, so a document that an entry saw expire stays expired.
fn read_time(shard: &Shard) -> u64 {
    now_ms().max(shard.machine.header().time_ms)
}
