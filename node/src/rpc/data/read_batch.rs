//! Linearizable reads that came in one message, answered without a future or a timer for each.
//!
//! What they have in common is done once: the map is looked up, each group is asked once whether it leads (all of them
//! arrived before it is asked), and one timer waits for the nearest deadline. As soon as a group has its answer its
//! reads are served from the cache or the engine, whatever other groups do: the barrier before hits and misses alike is
//! that answer (I7). A read that has to wait for anything else goes on alone, from where it stands.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use borough_proto::{ClusterMap, wire};
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::{Instant, Sleep};
use wire::data_request::Op;

use super::{
    Completed, READY_MAX, Served, admit, deadline, knows, read_failed, read_fault, read_time, read_timed_out,
    with_deadline,
};
use crate::fault::defect::{self, Defect};
use crate::node::Node;
use crate::shard::{Clock, ReadNow, Shard};

/// The reads of a message that wait for their groups.
pub(super) struct ReadBatch<'a> {
    node: &'a Node,
    map: Arc<ClusterMap>,
    arrived: Instant,
    groups: Vec<PendingGroup<'a>>,
    /// Set for the nearest deadline, once there is something to wait for.
    timer: Option<Pin<Box<Sleep>>>,
}

/// A group that was asked whether it leads, and what is read of it.
struct PendingGroup<'a> {
    shard: Shard,
    id: u32,
    epoch: u64,
    leads: oneshot::Receiver<bool>,
    /// What came of it.
    confirmed: Option<bool>,
    reads: Vec<PendingRead<'a>>,
}

struct PendingRead<'a> {
    call: u64,
    read: wire::Read,
    deadline: Instant,
    /// Its place among the requests in flight (I8).
    permit: SemaphorePermit<'a>,
}

/// A read that goes on alone.
pub(super) struct Detached<'a> {
    shard: Shard,
    epoch: u64,
    arrived: Instant,
    waiting: PendingRead<'a>,
    next: Next,
}

/// What it has to wait for.
enum Next {
    /// The question whether the group leads had no answer: the group's own messages ask it.
    Barrier,
    /// Another reader's load, or the shard's time.
    Read,
    /// What was read, until all later reads see it, too.
    Visible(Vec<wire::ReadItem>),
}

impl<'a> ReadBatch<'a> {
    /// For the reads of a message that has arrived just now.
    pub(super) fn new(node: &'a Node) -> Self {
        Self { node, map: node.map.get(), arrived: Instant::now(), groups: Vec::new(), timer: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Takes a request, or gives it back if it is no linearizable read or would be refused.
    pub(super) fn take(&mut self, request: wire::DataRequest) -> Option<wire::DataRequest> {
        let Some(Op::Read(read)) = &request.op else { return Some(request) };
        let allows_stale =
            read.freshness.is_some_and(|wanted| wanted.max_stale_ms.is_some() || wanted.min_index.is_some());
        if allows_stale
            || defect::has(Defect::ReadWithoutQuorum)
            || super::reshard::involves(&self.map, request.shard)
            || !read.keys.iter().all(|key| knows(&self.map, key.collection))
        {
            return Some(request);
        }
        let Ok((shard, epoch)) = admit(self.node, &self.map, &request) else { return Some(request) };
        let Ok(permit) = self.node.requests.try_acquire() else { return Some(request) };
        let pending = match self.groups.iter().position(|pending| pending.id == request.shard) {
            Some(index) => self.groups.get_mut(index),
            None => shard.group.ask_whether_it_leads().map(|leads| {
                let id = request.shard;
                let pending = PendingGroup { shard, id, epoch, leads, confirmed: None, reads: Vec::new() };
                self.groups.push_mut(pending)
            }),
        };
        let Some(pending) = pending else { return Some(request) };
        let deadline = deadline(&request, self.arrived);
        let wire::DataRequest { call, op: Some(Op::Read(read)), .. } = request else { return None };
        pending.reads.push(PendingRead { call, read, deadline, permit });
        None
    }

    /// Adds to `ready` what can be answered now and to `detached` what has to wait for more than its group, until there are
    /// [`READY_MAX`] of both. Below that the task is woken when there is more.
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
            if pending.confirmed.is_none()
                && let Poll::Ready(leads) = Pin::new(&mut pending.leads).poll(cx)
            {
                pending.confirmed = Some(leads.unwrap_or(false));
            }
            let Some(confirmed) = pending.confirmed else {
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

    /// Answers reads whose time is up, at most [`READY_MAX`].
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
                ready.push((served.into_reply(self.node, waiting.call), Some(waiting.permit)));
            }
        }
        self.groups.retain(|pending| !pending.reads.is_empty());
    }
}

impl<'a> PendingGroup<'a> {
    /// Serves reads after the group has said whether it leads.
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
            && let Some(waiting) = self.reads.pop()
        {
            let read = leads.then(|| self.shard.read_now(&waiting.read.keys, now));
            let next = match read {
                Some(Ok(ReadNow::Done(items, index))) => {
                    let served = Served::read(node, self.epoch, arrived, items, index);
                    ready.push((served.into_reply(node, waiting.call), Some(waiting.permit)));
                    continue;
                }
                Some(Err(error)) => {
                    let served = Served { epoch: self.epoch, ..Served::fault(read_failed(error.into())) };
                    ready.push((served.into_reply(node, waiting.call), Some(waiting.permit)));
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
        let Self { shard, epoch, arrived, waiting: PendingRead { call, read, deadline, permit }, next } =
            self;
        let reading = async {
            if matches!(next, Next::Barrier) {
                let asking = shard.group.read_index_by_heartbeat();
                with_deadline(deadline, asking).await?.map_err(read_fault)?;
            }
            let read = async {
                match next {
                    Next::Visible(items) => Ok(shard.settle(items).await),
                    Next::Barrier | Next::Read => {
                        shard.read(&read.keys, read_time(&shard), Clock::Leader).await
                    }
                }
            };
            with_deadline(deadline, read).await?.map_err(read_failed)
        };
        let served = match reading.await {
            Ok((items, index)) => Served::read(node, epoch, arrived, items, index),
            Err(fault) => Served { epoch, ..Served::fault(fault) },
        };
        (served.into_reply(node, call), Some(permit))
    }
}
