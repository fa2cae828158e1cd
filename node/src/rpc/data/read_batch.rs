//! Serves the linearizable reads of one message as a batch, without a future or a timer for each.
//!
//! The reads share one map lookup, one timer for the nearest deadline, and one leadership confirmation per group,
//! which starts after all of them have arrived. Once a group is confirmed, its reads are served from the cache or
//! the engine without waiting for other groups. That confirmation is the read barrier for hits and misses alike
//! (I7). A read with a vouch or a lease needs no confirmation. One that has to wait for anything else is detached
//! from the batch, and continues on its own.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::{ClusterMap, wire};
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::{Instant, Sleep};
use wire::data_request::Op;

use super::read::{bytes_of, documents};
use super::{
    Completed, Origin, READY_MAX, RequestMemory, Served, admit, allows_lease, deadline, is_linearizable,
    knows, read_failed, read_fault, read_time, read_timed_out, with_deadline,
};
use crate::node::Node;
use crate::raft::Shortcuts;
use crate::shard::{Clock, ReadNow, Shard, Wait};

/// The reads of a message that wait for their groups.
pub(super) struct ReadBatch<'a> {
    node: &'a Node,
    origin: Origin,
    map: Arc<ClusterMap>,
    arrived: Instant,
    groups: Vec<PendingGroup<'a>>,
    /// Set for the nearest deadline, once there is something to wait for.
    timer: Option<Pin<Box<Sleep>>>,
}

/// A group whose leadership is being confirmed, and its reads.
struct PendingGroup<'a> {
    shard: Shard,
    id: u32,
    epoch: u64,
    leads: Leads,
    reads: Vec<PendingRead<'a>>,
}

enum Leads {
    Asked(oneshot::Receiver<bool>),
    Known(bool),
}

struct PendingRead<'a> {
    call: u64,
    read: wire::Read,
    deadline: Instant,
    /// Counts it among the requests in flight (I8).
    permit: SemaphorePermit<'a>,
    room: RequestMemory<'a>,
}

impl<'a> PendingRead<'a> {
    /// Background work gives way only to callers' reads.
    fn note_answered(&self, node: &Node, arrived: Instant) {
        if !self.read.for_claim {
            node.admission.answered(false, arrived.elapsed());
        }
    }

    fn complete(self, node: &Node, served: Served) -> Completed<'a> {
        (self.room.send(served.into_reply(node, self.call)), Some(self.permit))
    }
}

/// A read that has left the batch and continues on its own.
pub(super) struct Detached<'a> {
    shard: Shard,
    epoch: u64,
    arrived: Instant,
    waiting: PendingRead<'a>,
    next: Next,
}

/// What a detached read has to wait for.
enum Next {
    /// The confirmation failed, so heartbeats have to confirm the leader.
    Barrier,
    /// Another reader's load, the shard's time, or memory.
    Read,
    /// The documents were read, but must not be returned until all later reads would see them too.
    Visible(Vec<wire::ReadItem>),
}

impl<'a> ReadBatch<'a> {
    /// Starts a batch for a message that has just arrived.
    pub(super) fn new(node: &'a Node, origin: Origin) -> Self {
        Self { node, origin, map: node.map.get(), arrived: Instant::now(), groups: Vec::new(), timer: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Adds a request to the batch. Returns it instead if it is not a linearizable read, or would be refused.
    pub(super) fn take(&mut self, request: wire::DataRequest) -> Option<wire::DataRequest> {
        let Some(Op::Read(read)) = &request.op else { return Some(request) };
        if !is_linearizable(read.freshness)
            || defect::has(Defect::ReadWithoutQuorum)
            || super::reshard::involves(&self.map, request.shard)
            || !read.keys.iter().all(|key| knows(&self.map, key.collection))
        {
            return Some(request);
        }
        let Ok((shard, epoch)) = admit(self.node, &self.map, &request) else { return Some(request) };
        let Ok(permit) = self.node.admission.requests.try_acquire() else { return Some(request) };
        let shortcuts = Shortcuts { vouches: &request.vouches, lease: allows_lease(request.op.as_ref()) };
        let (id, is_proven) = (request.shard, shard.group.leads_by(shortcuts));
        // A shortcut proves nothing for the other reads, which may have begun later or allow no lease (I19).
        let is_alike = |pending: &PendingGroup<'_>| {
            pending.id == id
                && (matches!(pending.leads, Leads::Known(_)) == is_proven || defect::has(Defect::ShareVouch))
        };
        let pending = match self.groups.iter().position(is_alike) {
            Some(index) => self.groups.get_mut(index),
            None => {
                let leads = if is_proven {
                    Some(Leads::Known(true))
                } else {
                    shard.group.ask_whether_it_leads().map(Leads::Asked)
                };
                leads.map(|leads| {
                    self.groups.push_mut(PendingGroup { shard, id, epoch, leads, reads: Vec::new() })
                })
            }
        };
        let Some(pending) = pending else { return Some(request) };
        let (deadline, room) =
            (deadline(&request, self.arrived), RequestMemory::new(self.node, &request, self.origin));
        let wire::DataRequest { call, op: Some(Op::Read(read)), .. } = request else { return None };
        pending.reads.push(PendingRead { call, read, deadline, permit, room });
        None
    }

    /// Adds finished reads to `ready`, and those that must wait for more than their group to `detached`, until the
    /// two hold [`READY_MAX`] together. With fewer, the task is woken when there is more to do.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        ready: &mut Vec<Completed<'a>>,
        detached: &mut Vec<Detached<'a>>,
    ) {
        let mut index = 0;
        while ready.len() + detached.len() < READY_MAX
            && let Some(pending) = self.groups.get_mut(index)
        {
            if let Leads::Asked(outcome) = &mut pending.leads
                && let Poll::Ready(leads) = Pin::new(outcome).poll(cx)
            {
                let leads = leads.unwrap_or(false);
                if leads {
                    pending.shard.group.count_confirmed(pending.reads.len());
                }
                pending.leads = Leads::Known(leads);
            }
            let Leads::Known(confirmed) = pending.leads else {
                index += 1;
                continue;
            };
            pending.serve(confirmed, self.node, self.arrived, ready, detached);
            if pending.reads.is_empty() {
                self.groups.swap_remove(index);
            }
        }
        if ready.is_empty() {
            self.expire(cx, ready);
        }
    }

    /// Fails up to [`READY_MAX`] reads whose deadline has passed.
    fn expire(&mut self, cx: &mut Context<'_>, ready: &mut Vec<Completed<'a>>) {
        let waiting = self.groups.iter().flat_map(|pending| &pending.reads);
        let Some(nearest) = waiting.map(|waiting| waiting.deadline).min() else { return };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(nearest)));
        if timer.deadline() != nearest {
            timer.as_mut().reset(nearest);
        }
        if timer.as_mut().poll(cx).is_pending() {
            return;
        }
        self.timer = None;
        for pending in &mut self.groups {
            let room = READY_MAX.saturating_sub(ready.len());
            let late = pending.reads.extract_if(.., |waiting| waiting.deadline <= nearest).take(room);
            for waiting in late {
                let served = Served { epoch: pending.epoch, ..Served::fault(read_timed_out()) };
                ready.push(waiting.complete(self.node, served));
            }
        }
        self.groups.retain(|pending| !pending.reads.is_empty());
    }
}

impl<'a> PendingGroup<'a> {
    /// Serves the group's reads once its confirmation has succeeded or failed.
    fn serve(
        &mut self,
        leads: bool,
        node: &Node,
        arrived: Instant,
        ready: &mut Vec<Completed<'a>>,
        detached: &mut Vec<Detached<'a>>,
    ) {
        let now = read_time(&self.shard);
        while ready.len() + detached.len() < READY_MAX
            && let Some(mut waiting) = self.reads.pop()
        {
            let read = leads.then(|| self.shard.read_now(&waiting.read.keys, now, waiting.room.credit()));
            let next = match read {
                Some(Ok(ReadNow::Done(items, _) | ReadNow::Found(items)))
                    if items.len() < waiting.read.keys.len() || !waiting.room.fits(bytes_of(&items)) =>
                {
                    Next::Read
                }
                Some(Ok(ReadNow::Done(items, index))) => {
                    waiting.note_answered(node, arrived);
                    let served = Served::read(self.epoch, items, index);
                    ready.push(waiting.complete(node, served));
                    continue;
                }
                Some(Err(error)) => {
                    let served = Served { epoch: self.epoch, ..Served::fault(read_failed(error.into())) };
                    ready.push(waiting.complete(node, served));
                    continue;
                }
                Some(Ok(ReadNow::Found(items))) => Next::Visible(items),
                Some(Ok(ReadNow::Waits)) => Next::Read,
                None => Next::Barrier,
            };
            detached.push(Detached { shard: self.shard.clone(), epoch: self.epoch, arrived, waiting, next });
        }
    }
}

impl<'a> Detached<'a> {
    pub(super) async fn answer(self, node: &Node) -> Completed<'a> {
        let Self { shard, epoch, arrived, mut waiting, next } = self;
        let (read, room, deadline) = (&waiting.read, &mut waiting.room, waiting.deadline);
        let reading = async {
            if matches!(next, Next::Barrier) {
                let asking = shard.group.read_index_by_heartbeat();
                with_deadline(deadline, asking).await?.map_err(read_fault)?;
                shard.group.count_confirmed(1);
            }
            match next {
                Next::Visible(items) => {
                    with_deadline(deadline, shard.finish_read(&read.keys, items)).await?.map_err(read_failed)
                }
                Next::Barrier | Next::Read => {
                    documents(&shard, read, Wait::ForOutcomes(Clock::Leader), room, deadline).await
                }
            }
        };
        let served = match reading.await {
            Ok((items, index)) => {
                waiting.note_answered(node, arrived);
                Served::read(epoch, items, index)
            }
            Err(fault) => Served { epoch, ..Served::fault(fault) },
        };
        waiting.complete(node, served)
    }
}
